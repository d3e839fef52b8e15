//! Derives default settings from the memory available to this process: the machine's memory, or the
//! cgroup limit if that is lower, as in a container.

use std::fs;
use std::ops::RangeInclusive;
use std::path::Path;
use std::sync::LazyLock;

/// Mount point of the cgroup file system.
const CGROUP_ROOT: &str = "/sys/fs/cgroup";
/// Memory budget per idle session. The most expensive transport, XMPP with TLS, uses 52 KiB.
/// `tests/integration/process/abuse/connection_memory.rs` checks all transports against this value.
const SESSION_BYTES: u64 = 56 << 10;
/// Upper bound on the session limit that is derived from memory. A higher limit must be set
/// explicitly and requires a higher open file limit.
const SESSIONS_MAX: u64 = 100_000;
/// Range of the default size of the caches and write buffers, in bytes.
const STORAGE_BYTES: RangeInclusive<u64> = 48 << 20..=64 << 30;

/// Returns the number of sessions that fit in three quarters of the memory. The rest is reserved
/// for caches and in-flight messages.
pub(super) fn session_capacity() -> usize {
    sessions_for_memory(available_bytes())
}

/// Returns the size of the caches and write buffers: 1/32 of the memory. The kernel's page cache
/// also holds table files, and unlike these caches it shrinks when sessions need the memory.
pub(super) fn storage_bytes() -> u64 {
    storage_bytes_for_memory(available_bytes())
}

/// Returns the memory for messages and files in flight: 1/8 of the memory.
pub(super) fn in_flight_bytes() -> u64 {
    (available_bytes() / 8).clamp(8 << 20, 64 << 30)
}

/// Returns the resident memory above which connections are closed: 7/8 of the memory.
pub(super) fn resident_bytes() -> u64 {
    (available_bytes() / 8 * 7).max(32 << 20)
}

fn available_bytes() -> u64 {
    static BYTES: LazyLock<u64> = LazyLock::new(|| {
        let machine = rustix::system::sysinfo();
        let machine = machine.totalram.saturating_mul(machine.mem_unit.into());
        let cgroups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
        let limit = cgroup_memory_limit(Path::new(CGROUP_ROOT), &cgroups);
        machine.min(limit.unwrap_or(u64::MAX))
    });
    *BYTES
}

fn storage_bytes_for_memory(memory: u64) -> u64 {
    (memory / 32).clamp(*STORAGE_BYTES.start(), *STORAGE_BYTES.end())
}

fn sessions_for_memory(memory: u64) -> usize {
    let capacity = memory / 4 * 3 / SESSION_BYTES;
    capacity.clamp(1, SESSIONS_MAX) as usize
}

/// Returns the lowest memory limit among a process's cgroups, given in the format of
/// `/proc/self/cgroup`. Inside a container, the paths may be the host's. In that case only the root
/// directory exists, and it is the container's own cgroup.
fn cgroup_memory_limit(root: &Path, cgroups: &str) -> Option<u64> {
    let limits = cgroups.lines().flat_map(|group| {
        let mut parts = group.splitn(3, ':').skip(1);
        let controllers = parts.next().unwrap_or_default();
        let path = parts.next();
        let (root, file) = match controllers {
            "" => (root.to_owned(), "memory.max"),
            _ => (root.join("memory"), "memory.limit_in_bytes"),
        };
        let has_memory_controller =
            controllers.is_empty() || controllers.split(',').any(|c| c == "memory");
        let path = path.filter(|_| has_memory_controller).map(Path::new);
        let directories = path.into_iter().flat_map(Path::ancestors);
        directories.filter_map(move |directory| {
            let directory = directory.strip_prefix("/").unwrap_or(directory);
            let text = fs::read_to_string(root.join(directory).join(file)).ok()?;
            text.trim().parse().ok()
        })
    });
    limits.min()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression: a pod with 2 GiB allowed 100,000 sessions and was killed at 59,000.
    #[test]
    fn session_capacity_scales_with_memory() {
        for (memory, sessions) in [
            (512 << 20, 7_021),
            (2 << 30, 28_086),
            (64 << 30, 100_000),
            (0, 1),
        ] {
            assert_eq!(sessions_for_memory(memory), sessions);
        }
    }

    #[test]
    fn storage_memory_scales_with_memory() {
        for (memory, storage) in [
            (512 << 20, 48 << 20),
            (2 << 30, 64 << 20),
            (128 << 30, 4 << 30),
            (u64::MAX, 64 << 30),
        ] {
            assert_eq!(storage_bytes_for_memory(memory), storage);
        }
    }

    #[test]
    fn uses_lowest_limit_across_cgroup_v1_and_v2() {
        let dir = tempfile::tempdir().expect("failed to create a temporary directory");
        let write = |file: &str, text: &str| {
            let file = dir.path().join(file);
            fs::create_dir_all(file.parent().expect("the file should have a parent"))
                .expect("failed to create the directory");
            fs::write(file, text).expect("failed to write the file");
        };
        let limit = |cgroups| cgroup_memory_limit(dir.path(), cgroups);
        assert_eq!(limit("0::/\n"), None, "the limit file does not exist");
        write("system.slice/memory.max", "5000\n");
        write("system.slice/roost.service/memory.max", "max\n");
        assert_eq!(limit("0::/system.slice/roost.service\n"), Some(5000));
        write("memory/memory.limit_in_bytes", "4000\n");
        write("memory/pod/memory.limit_in_bytes", "3000\n");
        assert_eq!(limit("5:cpu,memory:/pod\n0::/\n"), Some(3000));
        let host_cgroups = "5:memory:/kubepods/burstable/pod1/c1\n1:cpu:/pod\n0::/\n";
        assert_eq!(limit(host_cgroups), Some(4000));
    }
}
