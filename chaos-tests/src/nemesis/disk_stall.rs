//! Disks that stop responding, either until healed or briefly and repeatedly.

use std::fs::File;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Result, ensure};
use tokio::process::{Child, Command};
use tokio::time::{sleep, timeout};

use super::disk::{CANARY_FILE, run};
use super::{EFFECT_TIMEOUT, Fault, FaultContext, FaultFuture};
use roost_test_harness::test_cluster::with_timeout;

/// A sync that takes longer than this counts as hung.
const HANG_THRESHOLD: Duration = Duration::from_secs(1);
/// Duration of each stall in [`StallMode::Intermittent`].
const STALL_DURATION: Duration = Duration::from_millis(500);
/// A slow disk alternates between being frozen for `SLOW_FROZEN_TIME` and working for
/// `SLOW_THAWED_TIME`.
const SLOW_FROZEN_TIME: Duration = Duration::from_millis(60);
const SLOW_THAWED_TIME: Duration = Duration::from_millis(10);
/// Alternates `FIFREEZE` and `FITHAW` until its stdin closes. Stdin also closes if the test
/// crashes, so no disk stays frozen. A single process does all the work, because on a busy machine
/// spawning a process per call takes longer than `SLOW_THAWED_TIME`.
const SLOW_SCRIPT: &str = r#"
    my ($directory, $pause, $moment) = @ARGV;
    open(my $d, "<", $directory) or die "$directory: $!";
    my $over = 0;
    until ($over) {
        ioctl($d, 0xc0045877, 0) or die "freeze: $!";
        select(undef, undef, undef, $pause);
        ioctl($d, 0xc0045878, 0) or die "thaw: $!";
        my $input = "";
        vec($input, fileno(STDIN), 1) = 1;
        $over = select($input, undef, undef, $moment);
    }
"#;
/// Number of synced writes used to measure a slow disk, and the required increase in their median
/// latency.
const SLOW_PROBES: usize = 15;
const SLOW_MEDIAN_INCREASE: Duration = Duration::from_millis(10);
/// Maximum number of measurements of a slow disk. One takes less than a second, for much of which a
/// busy machine may not schedule the process that freezes the disk.
const SLOW_MEASUREMENTS_MAX: usize = 4;
/// Delay between probe writes, so that they do not all hit the same phase of the freeze cycle.
const SLOW_PROBE_INTERVAL: Duration = Duration::from_millis(23);

/// Kind of disk stall.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StallMode {
    /// The disk hangs until it is healed.
    Hang,
    /// The disk repeatedly stalls for 500 ms.
    Intermittent,
    /// The disk is frozen most of the time.
    Slow,
}

/// A disk that stops responding, continuously or intermittently.
#[derive(Debug)]
pub struct DiskStall {
    mode: StallMode,
    node: u16,
    probe: Option<Child>,
    /// Mount point of the frozen disk. A process that accesses a frozen disk cannot even be killed,
    /// so the disk must be thawed no matter how the run ends.
    frozen_dir: Option<PathBuf>,
    freezer: Option<Child>,
    /// Median latency of a synced write before the fault.
    baseline_latency: Duration,
}

impl DiskStall {
    /// Creates a stall with the given mode.
    #[must_use]
    pub fn new(mode: StallMode) -> Self {
        Self {
            mode,
            node: 0,
            probe: None,
            frozen_dir: None,
            freezer: None,
            baseline_latency: Duration::ZERO,
        }
    }

    fn canary_path(&self, ctx: &FaultContext) -> PathBuf {
        ctx.cluster
            .local
            .node(self.node)
            .data_dir()
            .join(CANARY_FILE)
    }

    async fn run_fsfreeze(&self, ctx: &FaultContext, flag: &str) -> Result<()> {
        fsfreeze(&ctx.cluster.local.node(self.node).data_dir(), flag).await
    }

    fn spawn_write(&self, ctx: &FaultContext) -> Result<Child> {
        let mut write = Command::new("dd");
        let target = format!("of={}", self.canary_path(ctx).display());
        write.args(["if=/dev/zero", "bs=4k", "count=1", "conv=fsync", &target]);
        write.stdin(Stdio::null()).stderr(Stdio::null());
        Ok(write.spawn()?)
    }

    /// Freezes the disk for [`STALL_DURATION`] and checks that a write blocks until the disk is
    /// thawed.
    async fn stall(&self, ctx: &FaultContext) -> Result<()> {
        self.run_fsfreeze(ctx, "--freeze").await?;
        let writer = self.spawn_write(ctx);
        sleep(STALL_DURATION).await;
        let exit = writer.map(|mut writer| (writer.try_wait(), writer));
        self.run_fsfreeze(ctx, "--unfreeze").await?;
        let (early_exit, mut writer) = exit?;
        ensure!(early_exit?.is_none(), "a write completed on a frozen disk");
        let status = with_timeout(
            EFFECT_TIMEOUT,
            "a write to complete after the stall",
            writer.wait(),
        )
        .await??;
        ensure!(status.success(), "a write failed after a stall: {status}");
        Ok(())
    }

    /// Returns the median and maximum latency of synced writes.
    async fn measure_write_latency(&self, ctx: &FaultContext) -> Result<(Duration, Duration)> {
        let canary = self.canary_path(ctx);
        let measurement = tokio::task::spawn_blocking(move || -> Result<Vec<Duration>> {
            let mut latencies = Vec::new();
            for _ in 0..SLOW_PROBES {
                let start = std::time::Instant::now();
                let mut file = File::create(&canary)?;
                file.write_all(&[b'c'; 4096])?;
                file.sync_all()?;
                latencies.push(start.elapsed());
                std::thread::sleep(SLOW_PROBE_INTERVAL);
            }
            Ok(latencies)
        });
        let mut latencies = measurement.await??;
        latencies.sort_unstable();
        Ok((
            latencies[latencies.len() / 2],
            latencies[latencies.len() - 1],
        ))
    }

    async fn verify_slow(&self, ctx: &FaultContext) -> Result<String> {
        let node = self.node;
        let baseline_latency = self.baseline_latency;
        let (mut median, mut max) = (Duration::ZERO, Duration::ZERO);
        for _ in 0..SLOW_MEASUREMENTS_MAX {
            (median, max) = self.measure_write_latency(ctx).await?;
            if median >= baseline_latency + SLOW_MEDIAN_INCREASE {
                break;
            }
        }
        ensure!(
            median >= baseline_latency + SLOW_MEDIAN_INCREASE,
            "the median latency of a synced write on node {node} is {median:?}; before the fault \
             it was {baseline_latency:?}"
        );
        Ok(format!(
            "synced writes on node {node}: median {median:?}, maximum {max:?}; median before the \
             fault {baseline_latency:?}"
        ))
    }
}

impl Fault for DiskStall {
    fn description(&self) -> String {
        match self.mode {
            StallMode::Hang => "hung disk".to_owned(),
            StallMode::Intermittent => {
                format!("disk that repeatedly stalls for {STALL_DURATION:?}")
            }
            StallMode::Slow => {
                format!("disk that stops responding for {SLOW_FROZEN_TIME:?} at a time")
            }
        }
    }

    fn targets(&self) -> Vec<u16> {
        vec![self.node]
    }

    fn inject<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a> {
        Box::pin(async move {
            self.node = ctx.random_leader().await?.0;
            let description = format!("{} on node {}", self.description(), self.node);
            ctx.cluster.record_fault(description);
            match self.mode {
                StallMode::Intermittent => self.stall(ctx).await?,
                StallMode::Hang => {
                    self.frozen_dir = Some(ctx.cluster.local.node(self.node).data_dir());
                    self.run_fsfreeze(ctx, "--freeze").await?;
                    self.probe = Some(self.spawn_write(ctx)?);
                }
                StallMode::Slow => {
                    self.baseline_latency = self.measure_write_latency(ctx).await?.0;
                    let mut freezer = Command::new("perl");
                    freezer
                        .args(["-e", SLOW_SCRIPT])
                        .arg(ctx.cluster.local.node(self.node).data_dir())
                        .args(
                            [SLOW_FROZEN_TIME, SLOW_THAWED_TIME]
                                .map(|time| time.as_secs_f64().to_string()),
                        );
                    self.freezer = Some(freezer.stdin(Stdio::piped()).spawn()?);
                }
            }
            Ok(())
        })
    }

    fn verify<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a, String> {
        Box::pin(async move {
            let node = self.node;
            let Some(probe) = &mut self.probe else {
                return match self.mode {
                    StallMode::Slow => self.verify_slow(ctx).await,
                    StallMode::Intermittent | StallMode::Hang => Ok(format!(
                        "a write on node {node} blocked for {STALL_DURATION:?}"
                    )),
                };
            };
            ensure!(
                timeout(HANG_THRESHOLD, probe.wait()).await.is_err(),
                "a write on node {node} completed"
            );
            Ok(format!(
                "a write on node {node} hung for more than {HANG_THRESHOLD:?}"
            ))
        })
    }

    fn advance<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a, bool> {
        Box::pin(async move {
            if self.mode == StallMode::Intermittent {
                self.stall(ctx).await?;
            }
            Ok(true)
        })
    }

    fn heal<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a> {
        Box::pin(async move {
            ctx.cluster
                .record_fault(format!("disk of node {} is responding again", self.node));
            if let Some(mut freezer) = self.freezer.take() {
                drop(freezer.stdin.take());
                let exit = with_timeout(
                    EFFECT_TIMEOUT,
                    "the process that freezes the disk to exit",
                    freezer.wait(),
                )
                .await??;
                ensure!(
                    exit.success(),
                    "the process that freezes the disk failed: {exit}"
                );
            }
            if let Some(mut probe) = self.probe.take() {
                self.run_fsfreeze(ctx, "--unfreeze").await?;
                self.frozen_dir = None;
                with_timeout(EFFECT_TIMEOUT, "the probe write to complete", probe.wait()).await??;
            }
            ctx.start(&[self.node])
        })
    }
}

impl Drop for DiskStall {
    fn drop(&mut self) {
        if let Some(directory) = self.frozen_dir.take() {
            let mut thaw = std::process::Command::new("fsfreeze");
            // An error cannot be reported from `drop`.
            let _ = thaw.arg("--unfreeze").arg(directory).status();
        }
    }
}

async fn fsfreeze(directory: &Path, flag: &str) -> Result<()> {
    run(Command::new("fsfreeze").arg(flag).arg(directory)).await
}
