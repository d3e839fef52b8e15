//! Disks that lose power, fill up or become read-only, and the file systems for these tests.
//!
//! Each node's data is on its own ext4 file system in a file. `EXT4_IOC_SHUTDOWN` without a flush of the journal simulates a
//! loss of power: unsynced data is gone.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context as _, Result, bail, ensure};
use tokio::process::Command;

use super::{EFFECT_LIMIT, Fault, Field, Step};
use crate::test_cluster::{TestCluster, within};

/// Size of a node's disk image, a sparse file.
const SIZE_BYTES: u64 = 1 << 30;
/// Calls `EXT4_IOC_SHUTDOWN` with `EXT4_GOING_FLAGS_NOLOGFLUSH` for every directory given. One process does it for all, so
/// that they stop within microseconds. In Perl, which every Debian has, because an ioctl needs unsafe Rust.
const SHUTDOWN: &str = r#"
    my @open = map { open(my $d, "<", $_) or die "$_: $!"; $d } @ARGV;
    my $flag = pack("L", 2);
    for (@open) { ioctl($_, 0x8004587d, $flag) or die "ioctl: $!"; }
"#;
/// File that is written before the power loss and never synced.
pub(super) const CANARY: &str = "canary";
const CANARY_BYTES: usize = 1 << 16;
/// Size of a probe file: too large for a full disk.
const PROBE_BYTES: usize = 1 << 20;
/// How many times a disk is filled again before the fault fails. The node may free space meanwhile.
const FULL_PROBES: usize = 5;
const FILLER: &str = "filler";

/// Creates and mounts a file system for every node. The nodes must not have started yet.
///
/// # Errors
/// Without root, or when a command fails.
pub async fn prepare(cluster: &TestCluster) -> Result<()> {
    for node in cluster.local.nodes() {
        let image = image(cluster, node.name());
        File::create(&image)?.set_len(SIZE_BYTES)?;
        fs::create_dir_all(node.data_dir())?;
        run(Command::new("mkfs.ext4")
            .args(["-q", "-F", "-m", "0"])
            .arg(&image))
        .await?;
        mount(&image, &node.data_dir()).await?;
        // The node requires an empty directory.
        fs::remove_dir(node.data_dir().join("lost+found"))?;
    }
    Ok(())
}

fn image(cluster: &TestCluster, name: &str) -> PathBuf {
    cluster.directory().join(format!("{name}.ext4"))
}

async fn mount(image: &Path, at: &Path) -> Result<()> {
    let mut mount = Command::new("mount");
    run(mount.args(["-o", "loop"]).arg(image).arg(at)).await
}

/// Unmounts the file systems of [`prepare`], so that their directories can be removed.
///
/// # Errors
/// When a process has files open on one of them.
pub async fn take_off(cluster: &TestCluster) -> Result<()> {
    for node in cluster.local.nodes() {
        run(Command::new("umount").arg(node.data_dir())).await?;
    }
    Ok(())
}

/// Unmounts a node's disk and mounts it again, as after a reboot. No process may have files open on it.
async fn mount_again(cluster: &TestCluster, k: u16) -> Result<()> {
    let node = cluster.local.node(k);
    run(Command::new("umount").arg(node.data_dir())).await?;
    mount(&image(cluster, node.name()), &node.data_dir()).await
}

pub(super) async fn run(command: &mut Command) -> Result<()> {
    let shown = format!("{:?}", command.as_std());
    let output = command
        .stdin(Stdio::null())
        .kill_on_drop(true)
        .output()
        .await
        .with_context(|| format!("cannot start {shown}"))?;
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{shown}: {}", errors.trim());
    Ok(())
}

/// A loss of power of one node, or of all nodes at the same moment.
#[derive(Debug)]
pub struct PowerLoss {
    all: bool,
    dark: Vec<u16>,
}

impl PowerLoss {
    /// Power loss of one node.
    #[must_use]
    pub fn one() -> Self {
        Self {
            all: false,
            dark: Vec::new(),
        }
    }

    /// Power loss of all nodes.
    #[must_use]
    pub fn all() -> Self {
        Self {
            all: true,
            dark: Vec::new(),
        }
    }
}

impl Fault for PowerLoss {
    fn name(&self) -> String {
        let whose = if self.all { "all nodes" } else { "one node" };
        format!("power loss of {whose}")
    }

    fn keeps_majority(&self) -> bool {
        !self.all
    }

    fn victims(&self) -> Vec<u16> {
        self.dark.clone()
    }

    fn inject<'a>(&'a mut self, field: &'a mut Field) -> Step<'a> {
        Box::pin(async move {
            let count = if self.all { field.nodes() } else { 1 };
            self.dark = field.any_nodes(count);
            field
                .cluster
                .fault(format!("power loss of {:?}", self.dark));
            let mut shutdown = Command::new("perl");
            shutdown.args(["-e", SHUTDOWN]);
            for k in &self.dark {
                let directory = field.cluster.local.node(*k).data_dir();
                fs::write(directory.join(CANARY), vec![b'c'; CANARY_BYTES])?;
                shutdown.arg(directory);
            }
            run(&mut shutdown).await?;
            for k in &self.dark {
                let node = field.cluster.local.node_mut(*k);
                // A node without its disk may already have ended.
                if node.is_running() {
                    node.kill().await?;
                } else {
                    node.wait().await?;
                }
            }
            Ok(())
        })
    }

    fn prove<'a>(&'a mut self, field: &'a mut Field) -> Step<'a, String> {
        Box::pin(async move {
            for k in &self.dark {
                mount_again(&field.cluster, *k).await?;
                let canary = field.cluster.local.node(*k).data_dir().join(CANARY);
                let kept = fs::read(&canary).unwrap_or_default();
                ensure!(
                    kept != vec![b'c'; CANARY_BYTES],
                    "the disk of node {k} still has unsynced data, so no power was lost"
                );
                let _ = fs::remove_file(canary);
            }
            Ok(format!(
                "unsynced data is gone from the disks of nodes {:?}",
                self.dark
            ))
        })
    }

    fn heal<'a>(&'a mut self, field: &'a mut Field) -> Step<'a> {
        Box::pin(async move { field.start(&self.dark) })
    }
}

/// A full disk.
#[derive(Debug, Default)]
pub struct Full {
    node: u16,
}

impl Fault for Full {
    fn name(&self) -> String {
        "disk full".to_owned()
    }

    fn victims(&self) -> Vec<u16> {
        vec![self.node]
    }

    fn inject<'a>(&'a mut self, field: &'a mut Field) -> Step<'a> {
        Box::pin(async move {
            self.node = field.any_leader().await?.0;
            let filler = field.cluster.local.node(self.node).data_dir().join(FILLER);
            field
                .cluster
                .fault(format!("disk of node {} full", self.node));
            fill(&filler).await;
            Ok(())
        })
    }

    fn prove<'a>(&'a mut self, field: &'a mut Field) -> Step<'a, String> {
        Box::pin(async move {
            let directory = field.cluster.local.node(self.node).data_dir();
            let (probe, filler) = (directory.join(CANARY), directory.join(FILLER));
            for _ in 0..FULL_PROBES {
                let rejected = fs::write(&probe, vec![b'c'; PROBE_BYTES]);
                let _ = fs::remove_file(&probe);
                if let Err(error) = rejected {
                    return Ok(format!(
                        "writing a probe file on node {} failed: {error}",
                        self.node
                    ));
                }
                // The node may just have freed space.
                fill(&filler).await;
            }
            bail!("the disk of node {} still accepts writes", self.node);
        })
    }

    fn go_on<'a>(&'a mut self, field: &'a mut Field) -> Step<'a, bool> {
        Box::pin(async move {
            // Fill the space that the node frees.
            fill(&field.cluster.local.node(self.node).data_dir().join(FILLER)).await;
            Ok(true)
        })
    }

    fn heal<'a>(&'a mut self, field: &'a mut Field) -> Step<'a> {
        Box::pin(async move {
            field
                .cluster
                .fault(format!("disk of node {} has free space", self.node));
            let node = field.cluster.local.node(self.node);
            fs::remove_file(node.data_dir().join(FILLER))?;
            // A node that could not write may have ended, which the contract allows.
            field.start(&[self.node])
        })
    }
}

/// Fills the disk until nothing more fits, in steps of 1 MiB, then of 4 KiB.
async fn fill(filler: &Path) {
    let target = format!("of={}", filler.display());
    for step in ["bs=1M", "bs=4k"] {
        let mut fill = Command::new("dd");
        fill.args(["if=/dev/zero", step, "oflag=append", "conv=notrunc,fsync"]);
        // `dd` fails when the disk is full, which is the goal.
        let _ = run(fill.arg(&target)).await;
    }
}

/// A file system that becomes read-only.
#[derive(Debug, Default)]
pub struct ReadOnly {
    node: u16,
}

impl Fault for ReadOnly {
    fn name(&self) -> String {
        "file system read-only".to_owned()
    }

    fn victims(&self) -> Vec<u16> {
        vec![self.node]
    }

    fn inject<'a>(&'a mut self, field: &'a mut Field) -> Step<'a> {
        Box::pin(async move {
            self.node = field.any_leader().await?.0;
            field
                .cluster
                .fault(format!("disk of node {} read-only", self.node));
            let directory = field.cluster.local.node(self.node).data_dir();
            let mut abort = Command::new("mount");
            run(abort.args(["-o", "remount,abort"]).arg(directory)).await
        })
    }

    fn prove<'a>(&'a mut self, field: &'a mut Field) -> Step<'a, String> {
        Box::pin(async move {
            let node = field.cluster.local.node_mut(self.node);
            let rejected = fs::write(node.data_dir().join(CANARY), b"c");
            let Err(error) = rejected else {
                bail!("the disk of node {} still accepts writes", self.node);
            };
            let ended = within(
                EFFECT_LIMIT,
                "the exit of a node that cannot write",
                node.wait(),
            );
            let status = ended.await??;
            ensure!(
                !status.success(),
                "node {} ended with exit code 0 although it could not write",
                self.node
            );
            Ok(format!(
                "writing a probe file on node {} failed: {error}; the node ended: {status}",
                self.node
            ))
        })
    }

    fn heal<'a>(&'a mut self, field: &'a mut Field) -> Step<'a> {
        Box::pin(async move {
            mount_again(&field.cluster, self.node).await?;
            field.start(&[self.node])
        })
    }
}
