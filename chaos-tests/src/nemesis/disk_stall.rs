//! Disks that stop answering: until they are healed, or briefly and repeatedly.

use std::fs::File;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Result, ensure};
use tokio::process::{Child, Command};
use tokio::time::{sleep, timeout};

use super::disk::{CANARY, run};
use super::{EFFECT_LIMIT, Fault, Field, Step};
use crate::test_cluster::within;

/// A sync that takes longer than this counts as hanging.
const STANDSTILL: Duration = Duration::from_secs(1);
/// Duration of one stall of [`Pace::Stalls`].
const STALL: Duration = Duration::from_millis(500);
/// A slow disk is frozen for `SLOW_PAUSE`, then works for `SLOW_MOMENT`, and so on.
const SLOW_PAUSE: Duration = Duration::from_millis(60);
const SLOW_MOMENT: Duration = Duration::from_millis(10);
/// Calls `FIFREEZE` and `FITHAW` in turn until its standard input ends, also because the test died, so no disk stays frozen.
/// One process does it all: on a busy machine, starting one for each call takes longer than `SLOW_MOMENT`.
const SLOW: &str = r#"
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
/// Number of synced writes that measure a slow disk, and by how much their median must grow.
const SLOW_PROBES: usize = 15;
const SLOW_MIDDLE: Duration = Duration::from_millis(10);
/// Pause between two of these writes, so that they do not all meet the same phase of the freeze.
const SLOW_STEP: Duration = Duration::from_millis(23);

/// How long a disk stops answering.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pace {
    /// Until it is healed.
    Hangs,
    /// For 500 ms, repeatedly.
    Stalls,
    /// Most of the time.
    Slow,
}

/// A disk that stops answering, permanently or repeatedly.
#[derive(Debug)]
pub struct Frozen {
    pace: Pace,
    node: u16,
    probe: Option<Child>,
    /// Directory of the frozen disk. A process that touches it cannot even be killed, so the disk must be thawed however the
    /// run ends.
    hanging: Option<PathBuf>,
    slowly: Option<Child>,
    /// Median duration of a synced write before the fault.
    usually: Duration,
}

impl Frozen {
    /// A disk of this pace.
    #[must_use]
    pub fn new(pace: Pace) -> Self {
        Self {
            pace,
            node: 0,
            probe: None,
            hanging: None,
            slowly: None,
            usually: Duration::ZERO,
        }
    }

    fn canary(&self, field: &Field) -> PathBuf {
        field.cluster.local.node(self.node).data_dir().join(CANARY)
    }

    async fn freeze(&self, field: &Field, flag: &str) -> Result<()> {
        freeze(&field.cluster.local.node(self.node).data_dir(), flag).await
    }

    fn write(&self, field: &Field) -> Result<Child> {
        let mut write = Command::new("dd");
        let target = format!("of={}", self.canary(field).display());
        write.args(["if=/dev/zero", "bs=4k", "count=1", "conv=fsync", &target]);
        write.stdin(Stdio::null()).stderr(Stdio::null());
        Ok(write.spawn()?)
    }

    /// Freezes the disk for [`STALL`], and checks that a write waits for the thaw.
    async fn stall(&self, field: &Field) -> Result<()> {
        self.freeze(field, "--freeze").await?;
        let written = self.write(field);
        sleep(STALL).await;
        let ended = written.map(|mut written| (written.try_wait(), written));
        self.freeze(field, "--unfreeze").await?;
        let (early, mut written) = ended?;
        ensure!(early?.is_none(), "a write completed on a frozen disk");
        let status = within(
            EFFECT_LIMIT,
            "the end of a write after a stall",
            written.wait(),
        )
        .await??;
        ensure!(status.success(), "a write failed after a stall: {status}");
        Ok(())
    }

    /// Measures synced writes: their median and their maximum.
    async fn measure(&self, field: &Field) -> Result<(Duration, Duration)> {
        let canary = self.canary(field);
        let measured = tokio::task::spawn_blocking(move || -> Result<Vec<Duration>> {
            let mut took = Vec::new();
            for _ in 0..SLOW_PROBES {
                let start = std::time::Instant::now();
                let mut file = File::create(&canary)?;
                file.write_all(&[b'c'; 4096])?;
                file.sync_all()?;
                took.push(start.elapsed());
                std::thread::sleep(SLOW_STEP);
            }
            Ok(took)
        });
        let mut took = measured.await??;
        took.sort_unstable();
        Ok((took[took.len() / 2], took[took.len() - 1]))
    }

    async fn prove_slow(&self, field: &Field) -> Result<String> {
        let (middle, worst) = self.measure(field).await?;
        let (node, usually) = (self.node, self.usually);
        ensure!(
            middle >= usually + SLOW_MIDDLE,
            "the median of a synced write on node {node} is {middle:?}; before the fault it was {usually:?}"
        );
        Ok(format!(
            "synced writes on node {node}: median {middle:?}, maximum {worst:?}; median before the fault {usually:?}"
        ))
    }
}

impl Fault for Frozen {
    fn name(&self) -> String {
        match self.pace {
            Pace::Hangs => "disk that hangs".to_owned(),
            Pace::Stalls => format!("disk that stalls for {STALL:?} repeatedly"),
            Pace::Slow => format!("disk that stops answering for {SLOW_PAUSE:?} at a time"),
        }
    }

    fn victims(&self) -> Vec<u16> {
        vec![self.node]
    }

    fn inject<'a>(&'a mut self, field: &'a mut Field) -> Step<'a> {
        Box::pin(async move {
            self.node = field.any_leader().await?.0;
            let words = format!("{} of node {}", self.name(), self.node);
            field.cluster.fault(words);
            match self.pace {
                Pace::Stalls => self.stall(field).await?,
                Pace::Hangs => {
                    self.hanging = Some(field.cluster.local.node(self.node).data_dir());
                    self.freeze(field, "--freeze").await?;
                    self.probe = Some(self.write(field)?);
                }
                Pace::Slow => {
                    self.usually = self.measure(field).await?.0;
                    let mut slow = Command::new("perl");
                    slow.args(["-e", SLOW])
                        .arg(field.cluster.local.node(self.node).data_dir())
                        .args([SLOW_PAUSE, SLOW_MOMENT].map(|time| time.as_secs_f64().to_string()));
                    self.slowly = Some(slow.stdin(Stdio::piped()).spawn()?);
                }
            }
            Ok(())
        })
    }

    fn prove<'a>(&'a mut self, field: &'a mut Field) -> Step<'a, String> {
        Box::pin(async move {
            let node = self.node;
            let Some(probe) = &mut self.probe else {
                return match self.pace {
                    Pace::Slow => self.prove_slow(field).await,
                    Pace::Stalls | Pace::Hangs => {
                        Ok(format!("a write on node {node} waited {STALL:?}"))
                    }
                };
            };
            ensure!(
                timeout(STANDSTILL, probe.wait()).await.is_err(),
                "a write on node {node} completed"
            );
            Ok(format!(
                "a write on node {node} hangs for more than {STANDSTILL:?}"
            ))
        })
    }

    fn go_on<'a>(&'a mut self, field: &'a mut Field) -> Step<'a, bool> {
        Box::pin(async move {
            if self.pace == Pace::Stalls {
                self.stall(field).await?;
            }
            Ok(true)
        })
    }

    fn heal<'a>(&'a mut self, field: &'a mut Field) -> Step<'a> {
        Box::pin(async move {
            field
                .cluster
                .fault(format!("disk of node {} answers again", self.node));
            if let Some(mut slow) = self.slowly.take() {
                drop(slow.stdin.take());
                let ended = within(
                    EFFECT_LIMIT,
                    "the end of the process that freezes the disk",
                    slow.wait(),
                )
                .await??;
                ensure!(
                    ended.success(),
                    "the process that freezes the disk failed: {ended}"
                );
            }
            if let Some(mut probe) = self.probe.take() {
                self.freeze(field, "--unfreeze").await?;
                self.hanging = None;
                within(EFFECT_LIMIT, "the end of the probe write", probe.wait()).await??;
            }
            field.start(&[self.node])
        })
    }
}

impl Drop for Frozen {
    fn drop(&mut self) {
        if let Some(directory) = self.hanging.take() {
            let mut thaw = std::process::Command::new("fsfreeze");
            // An error cannot be reported here.
            let _ = thaw.arg("--unfreeze").arg(directory).status();
        }
    }
}

async fn freeze(directory: &Path, flag: &str) -> Result<()> {
    run(Command::new("fsfreeze").arg(flag).arg(directory)).await
}
