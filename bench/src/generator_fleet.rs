//! The coordinator's handle to the generator processes of one measurement.

use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::process::{Child, ChildStdin, Command};
use tokio::sync::mpsc;

use crate::load::{Event, GeneratorCommand, Job, Load, Outcome};
use crate::target::Target;

/// Timeout for opening all sessions of a job.
const READY_TIMEOUT: Duration = Duration::from_secs(600);
/// Timeout for all generators to report their results.
const OUTCOME_TIMEOUT: Duration = Duration::from_secs(30);

/// Generators that share one job. Dropping the fleet kills them.
pub(crate) struct Fleet {
    generators: Vec<Generator>,
    events: mpsc::UnboundedReceiver<(usize, Result<Event>)>,
    /// Completed messages per generator.
    progress: Vec<u64>,
}

struct Generator {
    child: Child,
    stdin: ChildStdin,
}

impl Fleet {
    /// Starts the load in at most `processes` processes, and waits until all sessions are open.
    ///
    /// # Errors
    /// Fails if a generator fails or times out.
    pub(crate) async fn start(target: &Target, load: Load, processes: u32) -> Result<Self> {
        let (event_tx, events) = mpsc::unbounded_channel();
        let mut generators = Vec::new();
        let job = Job {
            baseline_protocol: target.baseline_protocol,
            servers: target.servers.clone(),
            certificate: target.certificate.clone(),
            load,
        };
        for (index, part) in job.split(processes).iter().enumerate() {
            generators.push(Generator::start(index, part, event_tx.clone()).await?);
        }
        let mut fleet = Self {
            progress: vec![0; generators.len()],
            generators,
            events,
        };
        let all_ready =
            fleet.collect_from_each(|event| matches!(event, Event::Ready).then_some(()));
        tokio::time::timeout(READY_TIMEOUT, all_ready)
            .await
            .context("timed out opening the sessions")??;
        Ok(fleet)
    }

    /// Runs a finite load to completion in a single process.
    ///
    /// # Errors
    /// Fails if the generator fails or the load takes longer than `timeout`.
    pub(crate) async fn run_to_completion(
        target: &Target,
        load: Load,
        timeout: Duration,
        on_progress: impl FnMut(Duration, u64),
    ) -> Result<()> {
        let mut fleet = Self::start(target, load, 1).await?;
        fleet.broadcast(GeneratorCommand::Go).await?;
        fleet.wait_finished(timeout, on_progress).await?;
        fleet.stop().await.map(drop)
    }

    /// Returns the generators' process IDs.
    pub(crate) fn pids(&self) -> Vec<u32> {
        self.generators
            .iter()
            .filter_map(|generator| generator.child.id())
            .collect()
    }

    /// Sends a command to all generators.
    ///
    /// # Errors
    /// Fails if a generator has exited.
    pub(crate) async fn broadcast(&mut self, command: GeneratorCommand) -> Result<()> {
        let line = serde_json::to_string(&command)? + "\n";
        for generator in &mut self.generators {
            generator.stdin.write_all(line.as_bytes()).await?;
        }
        Ok(())
    }

    /// Runs the job for `duration`. Calls `on_progress` every second with the elapsed time and the
    /// number of completed messages.
    ///
    /// # Errors
    /// Fails if a generator fails.
    pub(crate) async fn run_for(
        &mut self,
        duration: Duration,
        mut on_progress: impl FnMut(Duration, u64),
    ) -> Result<()> {
        let start = Instant::now();
        let end = tokio::time::sleep(duration);
        tokio::pin!(end);
        let mut ticker = tokio::time::interval(Duration::from_secs(1));
        ticker.tick().await;
        loop {
            tokio::select! {
                () = &mut end => return Ok(()),
                _ = ticker.tick() => on_progress(start.elapsed(), self.progress.iter().sum()),
                event = self.next_event() => { event?; }
            }
        }
    }

    /// Waits for the job to finish.
    ///
    /// # Errors
    /// Fails if a generator fails or the job takes longer than `timeout`.
    pub(crate) async fn wait_finished(
        &mut self,
        timeout: Duration,
        mut on_progress: impl FnMut(Duration, u64),
    ) -> Result<()> {
        let start = Instant::now();
        let mut ticker = tokio::time::interval(Duration::from_secs(1));
        ticker.tick().await;
        let mut remaining = self.generators.len();
        while remaining > 0 {
            tokio::select! {
                _ = ticker.tick() => on_progress(start.elapsed(), self.progress.iter().sum()),
                event = self.next_event() => {
                    remaining -= usize::from(matches!(event?, Event::Finished));
                }
            }
            ensure!(
                start.elapsed() < timeout,
                "job did not finish within {timeout:?}"
            );
        }
        Ok(())
    }

    /// Stops the job and returns the combined results.
    ///
    /// # Errors
    /// Fails if a generator fails.
    pub(crate) async fn stop(mut self) -> Result<Outcome> {
        self.broadcast(GeneratorCommand::Stop).await?;
        let outcomes = self.collect_from_each(|event| match event {
            Event::Outcome(outcome) => Some(outcome),
            _ => None,
        });
        let outcomes = tokio::time::timeout(OUTCOME_TIMEOUT, outcomes)
            .await
            .context("timed out waiting for a generator's results")??;
        let mut total = Outcome::default();
        outcomes.iter().for_each(|outcome| total.merge(outcome));
        Ok(total)
    }

    /// Waits until every generator has sent an event for which `extract` returns a value, and
    /// returns those values.
    async fn collect_from_each<T>(
        &mut self,
        extract: impl Fn(Event) -> Option<T>,
    ) -> Result<Vec<T>> {
        let mut values = Vec::new();
        while values.len() < self.generators.len() {
            values.extend(extract(self.next_event().await?));
        }
        Ok(values)
    }

    async fn next_event(&mut self) -> Result<Event> {
        let Some((index, event)) = self.events.recv().await else {
            bail!("all generators have exited");
        };
        let event = event.with_context(|| format!("generator {index}"))?;
        match event {
            Event::Progress(done) => self.progress[index] = done,
            Event::Failed(reason) => bail!("generator {index} failed: {reason}"),
            _ => {}
        }
        Ok(event)
    }
}

impl Generator {
    async fn start(
        index: usize,
        job: &Job,
        events: mpsc::UnboundedSender<(usize, Result<Event>)>,
    ) -> Result<Self> {
        let binary = std::env::current_exe().context("failed to locate the current executable")?;
        let mut child = Command::new(binary)
            .arg("worker")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .context("failed to start a generator")?;
        let mut stdin = child.stdin.take().context("stdin is not piped")?;
        let stdout = child.stdout.take().context("stdout is not piped")?;
        stdin
            .write_all((serde_json::to_string(job)? + "\n").as_bytes())
            .await?;
        tokio::spawn(async move {
            let mut lines = BufReader::new(stdout).lines();
            loop {
                let event = match lines.next_line().await {
                    Ok(Some(line)) => serde_json::from_str(&line).map_err(Into::into),
                    Ok(None) => Err(anyhow::anyhow!(
                        "the process exited; see its stderr for details"
                    )),
                    Err(error) => Err(error.into()),
                };
                let is_closed = event.is_err();
                if events.send((index, event)).is_err() || is_closed {
                    return;
                }
            }
        });
        Ok(Self { child, stdin })
    }
}
