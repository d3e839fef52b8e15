//! A small ext4 file system on a loop device that can simulate a power loss, which discards
//! unsynced data, including the journal.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};

use crate::system_commands::run;

/// Size of the image, a sparse file.
const SIZE_BYTES: u64 = 1 << 30;
/// Perl script that calls `EXT4_IOC_SHUTDOWN` with `EXT4_GOING_FLAGS_NOLOGFLUSH` on each given
/// directory. A single process makes all the calls, so that the file systems stop within
/// microseconds of each other. Calling an ioctl from Rust would require unsafe code, and every
/// Debian system has Perl.
const SHUTDOWN_SCRIPT: &str = r#"
    my @open = map { open(my $d, "<", $_) or die "$_: $!"; $d } @ARGV;
    my $flag = pack("L", 2);
    for (@open) { ioctl($_, 0x8004587d, $flag) or die "ioctl: $!"; }
"#;
/// Name of a file that is written but never synced. Its absence after the power loss proves that
/// the fault occurred.
const CANARY: &str = "canary";
const CANARY_BYTES: usize = 1 << 16;

/// A mounted file system. It is unmounted when dropped.
#[derive(Debug)]
pub(crate) struct Disk {
    image: PathBuf,
    mount: PathBuf,
}

impl Disk {
    /// Creates a file system in `image` and mounts it on `mount`.
    pub(crate) fn create(image: PathBuf, mount: PathBuf) -> Result<Self> {
        let uid = fs::metadata("/proc/self")
            .map(|metadata| std::os::unix::fs::MetadataExt::uid(&metadata));
        ensure!(
            uid? == 0,
            "simulating a power loss requires root to mount file systems"
        );
        File::create(&image)?.set_len(SIZE_BYTES)?;
        fs::create_dir_all(&mount)?;
        run(Command::new("mkfs.ext4")
            .args(["-q", "-F", "-m", "0"])
            .arg(&image))?;
        let disk = Self { image, mount };
        disk.mount()?;
        // The node requires an empty directory.
        fs::remove_dir(disk.mount.join("lost+found"))?;
        run(&mut Command::new("sync"))?;
        Ok(disk)
    }

    fn mount(&self) -> Result<()> {
        run(Command::new("mount")
            .args(["-o", "loop"])
            .arg(&self.image)
            .arg(&self.mount))
    }

    /// Writes the canary without syncing it.
    pub(crate) fn write_canary(&self) -> Result<()> {
        fs::write(self.mount.join(CANARY), vec![b'c'; CANARY_BYTES])
            .context("failed to write the canary")
    }

    /// Remounts the file system after a power loss. No process may have files open on it.
    pub(crate) fn power_on(&self) -> Result<()> {
        run(Command::new("umount").arg(&self.mount))?;
        self.mount()?;
        let canary = fs::read(self.mount.join(CANARY)).unwrap_or_default();
        ensure!(
            canary != vec![b'c'; CANARY_BYTES],
            "{} still has unsynced data, so the power loss had no effect",
            self.mount.display()
        );
        let _ = fs::remove_file(self.mount.join(CANARY));
        Ok(())
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        let _ = run(Command::new("umount").arg("--lazy").arg(&self.mount));
    }
}

/// Cuts power to all file systems simultaneously.
pub(crate) fn power_off(disks: &[Disk]) -> Result<()> {
    let mounts = disks.iter().map(|disk| disk.mount.as_path());
    run(Command::new("perl")
        .args(["-e", SHUTDOWN_SCRIPT])
        .args(mounts.map(Path::as_os_str)))
}

/// The simulated power loss is effective: a synced file survives it, and an unsynced file does not.
#[test]
#[ignore = "run as root with `cargo xtask test process`"]
fn only_synced_files_survive_a_power_loss() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let disk = Disk::create(
        directory.path().join("image"),
        directory.path().join("mount"),
    )?;
    let synced_path = disk.mount.join("kept");
    let file = File::create(&synced_path)?;
    std::io::Write::write_all(&mut &file, b"synced")?;
    file.sync_all()?;
    disk.write_canary()?;
    let disks = [disk];
    power_off(&disks)?;
    drop(file);
    disks[0].power_on()?;
    ensure!(
        fs::read(&synced_path)? == b"synced",
        "the synced file is corrupt"
    );
    Ok(())
}
