//! Disk faults (power loss, full disk, read-only file system), and the file systems that they need.
//!
//! Each node's data lives on its own loop-mounted ext4 file system. `EXT4_IOC_SHUTDOWN` without a
//! journal flush simulates power loss: unsynced data is lost.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context as _, Result, bail, ensure};
use tokio::process::Command;

use super::{EFFECT_TIMEOUT, Fault, FaultContext, FaultFuture};
use roost_test_harness::test_cluster::{TestCluster, with_timeout};

/// Size of a node's disk image, a sparse file.
const IMAGE_BYTES: u64 = 1 << 30;
/// Calls `EXT4_IOC_SHUTDOWN` with `EXT4_GOING_FLAGS_NOLOGFLUSH` on each given directory. A single
/// process handles all directories, so the file systems stop within microseconds of each other.
/// Written in Perl, which every Debian system has, because an ioctl would require unsafe Rust.
const SHUTDOWN_SCRIPT: &str = r#"
    my @open = map { open(my $d, "<", $_) or die "$_: $!"; $d } @ARGV;
    my $flag = pack("L", 2);
    for (@open) { ioctl($_, 0x8004587d, $flag) or die "ioctl: $!"; }
"#;
/// File that is written before the power loss and never synced.
pub(super) const CANARY_FILE: &str = "canary";
const CANARY_BYTES: usize = 1 << 16;
/// Size of a probe file, too large to fit on a full disk.
const PROBE_BYTES: usize = 1 << 20;
/// Maximum number of attempts to fill a disk before giving up. The node may free space between
/// attempts.
const FILL_ATTEMPTS: usize = 5;
const FILLER_FILE: &str = "filler";

/// Creates and mounts a file system for every node. Call this before the nodes start.
///
/// # Errors
/// Fails without root, or if a command fails.
pub async fn prepare(cluster: &TestCluster) -> Result<()> {
    for node in cluster.local.nodes() {
        let image = image_path(cluster, node.name());
        File::create(&image)?.set_len(IMAGE_BYTES)?;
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

fn image_path(cluster: &TestCluster, name: &str) -> PathBuf {
    cluster.directory().join(format!("{name}.ext4"))
}

async fn mount(image: &Path, mount_point: &Path) -> Result<()> {
    let mut mount = Command::new("mount");
    run(mount.args(["-o", "loop"]).arg(image).arg(mount_point)).await
}

/// Unmounts the file systems created by [`prepare`], so that their directories can be removed.
///
/// # Errors
/// Fails if a process has open files on one of them.
pub async fn unmount_all(cluster: &TestCluster) -> Result<()> {
    for node in cluster.local.nodes() {
        run(Command::new("umount").arg(node.data_dir())).await?;
    }
    Ok(())
}

/// Remounts a node's disk, as a reboot would. No process may have open files on it.
async fn remount(cluster: &TestCluster, node_number: u16) -> Result<()> {
    let node = cluster.local.node(node_number);
    run(Command::new("umount").arg(node.data_dir())).await?;
    mount(&image_path(cluster, node.name()), &node.data_dir()).await
}

pub(super) async fn run(command: &mut Command) -> Result<()> {
    let command_line = format!("{:?}", command.as_std());
    let output = command
        .stdin(Stdio::null())
        .kill_on_drop(true)
        .output()
        .await
        .with_context(|| format!("failed to start {command_line}"))?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(
        output.status.success(),
        "{command_line} failed: {}",
        stderr.trim()
    );
    Ok(())
}

/// Power loss on one node, or on all nodes simultaneously.
#[derive(Debug)]
pub struct PowerLoss {
    cluster_wide: bool,
    nodes: Vec<u16>,
}

impl PowerLoss {
    /// Cuts power to one node.
    #[must_use]
    pub fn single_node() -> Self {
        Self {
            cluster_wide: false,
            nodes: Vec::new(),
        }
    }

    /// Cuts power to all nodes.
    #[must_use]
    pub fn cluster_wide() -> Self {
        Self {
            cluster_wide: true,
            nodes: Vec::new(),
        }
    }
}

impl Fault for PowerLoss {
    fn description(&self) -> String {
        let scope = if self.cluster_wide {
            "all nodes"
        } else {
            "one node"
        };
        format!("power loss on {scope}")
    }

    fn keeps_majority(&self) -> bool {
        !self.cluster_wide
    }

    fn targets(&self) -> Vec<u16> {
        self.nodes.clone()
    }

    fn inject<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a> {
        Box::pin(async move {
            let count = if self.cluster_wide { ctx.nodes() } else { 1 };
            self.nodes = ctx.random_nodes(count);
            ctx.cluster
                .record_fault(format!("power loss on nodes {:?}", self.nodes));
            let mut shutdown = Command::new("perl");
            shutdown.args(["-e", SHUTDOWN_SCRIPT]);
            for node_number in &self.nodes {
                let directory = ctx.cluster.local.node(*node_number).data_dir();
                fs::write(directory.join(CANARY_FILE), vec![b'c'; CANARY_BYTES])?;
                shutdown.arg(directory);
            }
            run(&mut shutdown).await?;
            for node_number in &self.nodes {
                let node = ctx.cluster.local.node_mut(*node_number);
                // The node may already have exited after losing its disk.
                if node.is_running() {
                    node.kill().await?;
                } else {
                    node.wait().await?;
                }
            }
            Ok(())
        })
    }

    fn verify<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a, String> {
        Box::pin(async move {
            for node in &self.nodes {
                remount(&ctx.cluster, *node).await?;
                let canary = ctx.cluster.local.node(*node).data_dir().join(CANARY_FILE);
                let contents = fs::read(&canary).unwrap_or_default();
                ensure!(
                    contents != vec![b'c'; CANARY_BYTES],
                    "unsynced data survived on the disk of node {node}, so the power loss had no \
                     effect"
                );
                let _ = fs::remove_file(canary);
            }
            Ok(format!(
                "unsynced data was lost on the disks of nodes {:?}",
                self.nodes
            ))
        })
    }

    fn heal<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a> {
        Box::pin(async move { ctx.start(&self.nodes) })
    }
}

/// A full disk.
#[derive(Debug, Default)]
pub struct DiskFull {
    node: u16,
}

impl Fault for DiskFull {
    fn description(&self) -> String {
        "disk full".to_owned()
    }

    fn targets(&self) -> Vec<u16> {
        vec![self.node]
    }

    fn inject<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a> {
        Box::pin(async move {
            self.node = ctx.random_leader().await?.0;
            let filler = ctx
                .cluster
                .local
                .node(self.node)
                .data_dir()
                .join(FILLER_FILE);
            ctx.cluster
                .record_fault(format!("disk of node {} full", self.node));
            fill(&filler).await;
            Ok(())
        })
    }

    fn verify<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a, String> {
        Box::pin(async move {
            let directory = ctx.cluster.local.node(self.node).data_dir();
            let probe = directory.join(CANARY_FILE);
            let filler = directory.join(FILLER_FILE);
            for _ in 0..FILL_ATTEMPTS {
                let write_result = fs::write(&probe, vec![b'c'; PROBE_BYTES]);
                let _ = fs::remove_file(&probe);
                if let Err(error) = write_result {
                    return Ok(format!(
                        "writing a probe file on node {} failed: {error}",
                        self.node
                    ));
                }
                // The node may have just freed some space.
                fill(&filler).await;
            }
            bail!("the disk of node {} still accepts writes", self.node);
        })
    }

    fn advance<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a, bool> {
        Box::pin(async move {
            // Fill any space that the node frees.
            fill(
                &ctx.cluster
                    .local
                    .node(self.node)
                    .data_dir()
                    .join(FILLER_FILE),
            )
            .await;
            Ok(true)
        })
    }

    fn heal<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a> {
        Box::pin(async move {
            ctx.cluster
                .record_fault(format!("space freed on the disk of node {}", self.node));
            let node = ctx.cluster.local.node(self.node);
            fs::remove_file(node.data_dir().join(FILLER_FILE))?;
            // A node that could not write may have exited, which the contract allows.
            ctx.start(&[self.node])
        })
    }
}

/// Fills the disk completely, in blocks of 1 MiB and then 4 KiB.
async fn fill(filler: &Path) {
    let target = format!("of={}", filler.display());
    for block_size in ["bs=1M", "bs=4k"] {
        let mut fill = Command::new("dd");
        fill.args([
            "if=/dev/zero",
            block_size,
            "oflag=append",
            "conv=notrunc,fsync",
        ]);
        // `dd` is expected to fail once the disk is full.
        let _ = run(fill.arg(&target)).await;
    }
}

/// A file system that becomes read-only.
#[derive(Debug, Default)]
pub struct ReadOnlyDisk {
    node: u16,
}

impl Fault for ReadOnlyDisk {
    fn description(&self) -> String {
        "read-only file system".to_owned()
    }

    fn targets(&self) -> Vec<u16> {
        vec![self.node]
    }

    fn inject<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a> {
        Box::pin(async move {
            self.node = ctx.random_leader().await?.0;
            ctx.cluster
                .record_fault(format!("disk of node {} read-only", self.node));
            let directory = ctx.cluster.local.node(self.node).data_dir();
            let mut abort = Command::new("mount");
            run(abort.args(["-o", "remount,abort"]).arg(directory)).await
        })
    }

    fn verify<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a, String> {
        Box::pin(async move {
            let node = ctx.cluster.local.node_mut(self.node);
            let write_result = fs::write(node.data_dir().join(CANARY_FILE), b"c");
            let Err(error) = write_result else {
                bail!("the disk of node {} still accepts writes", self.node);
            };
            let exit = with_timeout(
                EFFECT_TIMEOUT,
                "the node to exit after its disk became read-only",
                node.wait(),
            );
            let status = exit.await??;
            ensure!(
                !status.success(),
                "node {} exited with code 0 even though it could not write",
                self.node
            );
            Ok(format!(
                "writing a probe file on node {} failed: {error}; the node exited: {status}",
                self.node
            ))
        })
    }

    fn heal<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a> {
        Box::pin(async move {
            remount(&ctx.cluster, self.node).await?;
            ctx.start(&[self.node])
        })
    }
}
