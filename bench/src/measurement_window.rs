//! One measurement under load: a warm-up followed by a measurement window.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use crate::generator_fleet::Fleet;
use crate::latency::Latencies;
use crate::load::{GeneratorCommand, Load, Outcome};
use crate::measurements::Run;
use crate::procfs::{self, Usage};
use crate::scenario_options::ScenarioOptions;
use crate::target::Target;
use crate::{paired, progress};

/// A system under load that has warmed up and is ready to be measured.
pub(crate) struct MeasurementWindow<'a> {
    scenario: &'a str,
    target: &'a Target,
    options: &'a ScenarioOptions,
    fleet: Fleet,
}

/// The results of a measurement window.
pub(crate) struct WindowResult {
    /// Metrics common to all systems.
    pub(crate) run: Run,
    pub(crate) outcome: Outcome,
    /// Bytes that the system wrote to disk.
    pub(crate) written_bytes: u64,
    /// The system's memory usage at the end of the window.
    pub(crate) memory_bytes: u64,
}

impl<'a> MeasurementWindow<'a> {
    /// Starts the load and waits for the warm-up to finish.
    ///
    /// # Errors
    /// Fails if a generator fails.
    pub(crate) async fn open(
        scenario: &'a str,
        target: &'a Target,
        load: Load,
        options: &'a ScenarioOptions,
    ) -> Result<Self> {
        let mut fleet = Fleet::start(target, load, options.processes).await?;
        paired::barrier().await?;
        fleet.broadcast(GeneratorCommand::Go).await?;
        fleet.run_for(options.warm_up(), |_, _| ()).await?;
        Ok(Self {
            scenario,
            target,
            options,
            fleet,
        })
    }

    /// Measures, then stops the load.
    ///
    /// # Errors
    /// Fails if a generator or server fails, or no message completed.
    pub(crate) async fn measure(mut self) -> Result<WindowResult> {
        let pids = &self.target.pids;
        let before = procfs::usage(pids)?;
        let benchmark_cpu_before = benchmark_cpu_time(&self.fleet)?;
        let network_bytes_before = procfs::loopback_bytes()?;
        let start = Instant::now();
        self.fleet.broadcast(GeneratorCommand::Measure).await?;
        let flame = self.options.flame().map(|flame| flame.record(pids));
        let flame = flame.transpose()?;
        let on_progress =
            |time, done| log_progress(self.scenario, self.target, &before, time, done);
        self.fleet
            .run_for(self.options.measurement_duration(), on_progress)
            .await?;
        let after = procfs::usage(pids)?;
        let network_bytes = procfs::loopback_bytes()? - network_bytes_before;
        let benchmark_cpu = benchmark_cpu_time(&self.fleet)? - benchmark_cpu_before;
        let elapsed = start.elapsed().as_secs_f64();
        let outcome = self.fleet.stop().await?;
        flame.map_or(Ok(()), |recording| recording.render(self.scenario))?;
        ensure!(
            outcome.completed > 0,
            "no messages completed in {elapsed:.0} s"
        );

        let messages = outcome.completed as f64;
        let cpu = (after.cpu - before.cpu).as_secs_f64();
        let mut run = Run::default();
        run.add("rate", "msg/s", messages / elapsed);
        run.add("per server CPU-second", "msg/CPU-s", messages / cpu);
        run.add("server CPU", "cores", cpu / elapsed);
        run.add(
            "generator CPU",
            "cores",
            benchmark_cpu.as_secs_f64() / elapsed,
        );
        add_latencies(&mut run, "accepted", &outcome.accepted);
        add_latencies(&mut run, "delivered", &outcome.delivered);
        add_latencies(&mut run, "receipt", &outcome.receipt);
        run.add(
            "network traffic, clients and nodes",
            "bytes per message",
            network_bytes as f64 / messages,
        );
        Ok(WindowResult {
            run,
            outcome,
            written_bytes: after.written_bytes - before.written_bytes,
            memory_bytes: after.memory_bytes,
        })
    }

    /// Measures until `is_done`, which is polled once a second, returns true.
    pub(crate) async fn measure_until(
        mut self,
        mut is_done: impl AsyncFnMut() -> Result<bool>,
    ) -> Result<Outcome> {
        self.fleet.broadcast(GeneratorCommand::Measure).await?;
        while !is_done().await? {
            self.fleet
                .run_for(Duration::from_secs(1), |_, _| ())
                .await?;
        }
        self.fleet.stop().await
    }
}

fn log_progress(scenario: &str, target: &Target, before: &Usage, time: Duration, done: u64) {
    let cpu = procfs::usage(&target.pids).map(|usage| usage.cpu - before.cpu);
    let cpu = cpu.unwrap_or_default().as_secs_f64();
    let time = time.as_secs_f64();
    let rate = done as f64 / time;
    let per_cpu = done as f64 / cpu.max(0.01);
    let name = target.name;
    let message =
        format!("{name} {time:3.0} s: {rate:.0} msg/s, {per_cpu:.0} per server CPU-second");
    progress::log(scenario, &message);
}

/// Returns the CPU time of the generators and this process.
fn benchmark_cpu_time(fleet: &Fleet) -> Result<Duration> {
    let mut pids = fleet.pids();
    pids.push(std::process::id());
    Ok(procfs::usage(&pids)?.cpu)
}

fn add_latencies(run: &mut Run, stage: &str, latencies: &Latencies) {
    if latencies.is_empty() {
        return;
    }
    for (name, quantile) in [("p50", 0.5), ("p99", 0.99), ("p99.9", 0.999)] {
        let latency_ms = latencies.quantile_ms(quantile);
        run.add(format!("{stage} {name}"), "ms", latency_ms);
    }
}
