//! The node's budget of disk space for its own work (contract C12).
//!
//! Everything that copies data onto the disk first takes a [`Reservation`]. The budget starts from
//! the free space that the file system reports, so an old copy counts until its files are gone.
//! Copies leave room for three things:
//!
//! 1. The *headroom*, in which the store flushes and compacts. No copy may use it.
//! 2. The *reserve* (`storage.disk_reserve_percent`), below which messages are rejected. Only a
//!    copy that replaces a replica may borrow it, because a stale replica may be what fills the
//!    disk.
//! 3. A second reserve, below which uploads are rejected. Only one copy at a time may use it.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use roost_base::config::Config;
use roost_base::ids::ShardId;
use tokio::time::{Instant, sleep};

use crate::rocks::{DiskSpace, disk_space};

/// Interval at which work that waits for space tries again.
pub const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Time without another attempt after which work no longer counts as waiting.
const WAIT_EXPIRY: Duration = Duration::from_secs(10);

/// Time that the store gets to remove an old copy before the next copy may use a reserve.
const SETTLE_TIME: Duration = Duration::from_secs(2);

/// The headroom as a share of the disk. The store sizes its files to fit into it.
const HEADROOM_PERCENT: u64 = 5;
/// The headroom on a large disk, on which the store's files have their full size.
const HEADROOM_BYTES_MAX: u64 = 1 << 30;

/// Space that pending flushes and compactions take even on the smallest disk, twice over.
const FULL_DISK_BYTES_MIN: u64 = 32 << 20;
/// Copies that a new entry has for a moment: in the log and in the state, each in the write-ahead
/// log and in a table file.
const ENTRY_COPIES: u64 = 4;

/// Work that needs disk space. A split yields to everything that sorts before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Work {
    /// Recovering a shard that has lost its majority.
    Recovery(ShardId),
    /// Receiving a shard's snapshot, for a stale replica or for a move.
    Snapshot(ShardId),
    /// Copying a shard for the split that creates this child.
    Split(ShardId),
    /// Restoring a shard's state or files from a backup.
    Restore(ShardId),
    /// Fetching a user file that this node lacks.
    FileRepair,
}

/// A request for disk space.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Request {
    /// The work that needs the space.
    pub work: Work,
    /// Expected size of the copy.
    pub bytes: u64,
    /// Size of the replica that the copy replaces, if the shard cannot do without the copy.
    pub replaced_bytes: u64,
}

/// The reason why work has to wait for disk space.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub struct Shortage {
    request: Request,
    /// Additional free space with which the work would fit.
    missing_bytes: u64,
    /// Whether other copies hold space or come first.
    is_queued: bool,
}

/// The urgency of freeing disk space.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pressure {
    /// There is room for all work.
    None,
    /// Uploads are rejected, or soon will be.
    Tight,
    /// Work waits for space, or messages are rejected, or soon will be.
    Short,
}

/// One node's budget; see the module docs. The default has no limit.
#[derive(Default)]
pub struct Budget {
    measure: Option<Box<dyn Fn() -> Option<DiskSpace> + Send + Sync>>,
    state: Mutex<State>,
}

/// Space that is set aside until this is dropped. Bytes that the copy has already written count
/// twice in the meantime, which can only delay other copies.
#[derive(Debug)]
pub struct Reservation {
    budget: Arc<Budget>,
    request: Request,
    /// The free space that the copy was expected to leave.
    floor_bytes: u64,
}

#[derive(Debug, Default)]
struct State {
    reserve_percent: u32,
    reserved_bytes: u64,
    /// Number of reservations that [replace a replica](Work::replaces_replica).
    replacements: usize,
    /// The time at which the last of those ended.
    replaced_at: Option<Instant>,
    /// The bytes of entries that were admitted lately, and the time of the first.
    admitted: Option<(u64, Instant)>,
    /// The last refusal of each waiting work: at most three per shard.
    waiting: BTreeMap<Work, (Shortage, Instant)>,
}

/// The sizes that decide a request, in bytes.
struct Levels {
    /// Free space that is not reserved.
    free: u64,
    reserve: u64,
    headroom: u64,
}

impl Budget {
    /// Creates a budget for the disk that `measure` describes. While it returns `None`, all
    /// requests are granted.
    pub fn new(measure: impl Fn() -> Option<DiskSpace> + Send + Sync + 'static) -> Self {
        Self {
            measure: Some(Box::new(measure)),
            state: Mutex::default(),
        }
    }

    /// Creates the budget for a node's data directory.
    #[must_use]
    pub fn of_data_dir(config: &Config) -> Self {
        let path = config.data_dir.clone();
        // The node's disk monitor logs the error.
        let budget = Self::new(move || disk_space(&path).ok());
        budget.set_reserve_percent(config.storage.disk_reserve_percent);
        budget
    }

    /// Applies `storage.disk_reserve_percent`.
    pub fn set_reserve_percent(&self, percent: u32) {
        self.state.lock().reserve_percent = percent;
    }

    /// Reserves space.
    ///
    /// # Errors
    /// Fails if the copy does not fit now. The work then counts as waiting for as long as it
    /// repeats the request every [`RETRY_INTERVAL`].
    pub fn try_reserve(self: &Arc<Self>, request: Request) -> Result<Reservation, Shortage> {
        let disk = self.measure();
        let mut state = self.state();
        let decision = disk.map_or(Ok(0), |disk| state.decide(&disk, request));
        let floor_bytes = decision.inspect_err(|shortage| {
            let refusal = (*shortage, Instant::now());
            let previous = state.waiting.insert(request.work, refusal);
            match (previous.map(|it| it.0.is_queued), shortage.is_queued) {
                (None, true) => tracing::info!(reason = %shortage, "waiting for disk space"),
                (None | Some(true), false) => {
                    tracing::warn!(reason = %shortage, "waiting for disk space");
                }
                (Some(_), true) | (Some(false), false) => {}
            }
        })?;
        state.waiting.remove(&request.work);
        state.reserved_bytes += request.bytes;
        state.replacements += usize::from(request.work.replaces_replica());
        Ok(Reservation {
            budget: Arc::clone(self),
            request,
            floor_bytes,
        })
    }

    /// Like [`Budget::try_reserve`], but waits for the space.
    ///
    /// # Errors
    /// Fails if the copy still does not fit after `timeout`.
    pub async fn reserve(
        self: &Arc<Self>,
        request: Request,
        timeout: Duration,
    ) -> Result<Reservation, Shortage> {
        let deadline = Instant::now() + timeout;
        loop {
            match self.try_reserve(request) {
                Err(_) if Instant::now() < deadline => sleep(RETRY_INTERVAL).await,
                result => return result,
            }
        }
    }

    /// Returns the work that waits for space, with the largest shortfall first.
    #[must_use]
    pub fn waiting(&self) -> Vec<Shortage> {
        let mut waiting: Vec<_> = self.state().waiting.values().map(|it| it.0).collect();
        waiting.sort_by_key(|it| std::cmp::Reverse((!it.is_queued, it.missing_bytes)));
        waiting
    }

    /// Returns the total size of all reservations.
    #[must_use]
    pub fn reserved_bytes(&self) -> u64 {
        self.state.lock().reserved_bytes
    }

    /// Returns the urgency of freeing space.
    #[must_use]
    pub fn pressure(&self) -> Pressure {
        let Some(disk) = self.measure() else {
            return Pressure::None;
        };
        let state = self.state();
        let levels = state.levels(&disk);
        let is_blocked = state.waiting.values().any(|it| !it.0.is_queued);
        if is_blocked || levels.is_nearly_low(&disk) {
            Pressure::Short
        } else if levels.free < 2 * levels.reserve + levels.headroom {
            Pressure::Tight
        } else {
            Pressure::None
        }
    }

    /// Whether messages are rejected for lack of space, or soon will be. Work that cannot know its
    /// size in advance must then give up its space.
    #[must_use]
    pub fn is_exhausted(&self) -> bool {
        let disk = self.measure();
        disk.is_some_and(|disk| self.state.lock().levels(&disk).is_nearly_low(&disk))
    }

    /// Whether only the store's headroom is left. The node must then stop following the leaders
    /// that accept messages. This is always below the reserve, at which a majority rejects them.
    #[must_use]
    pub fn is_full(&self) -> bool {
        let disk = self.measure();
        disk.is_some_and(|disk| disk.available_bytes < self.state.lock().levels(&disk).full())
    }

    /// Returns whether a follower may store `bytes` of entries now, and if so, counts them. The
    /// file system shows them only once they are flushed, so replicas that all catch up at once
    /// would otherwise overrun the headroom.
    #[must_use]
    pub fn try_admit_entries(&self, bytes: u64) -> bool {
        let Some(disk) = self.measure() else {
            return true;
        };
        let mut state = self.state.lock();
        let recent = state
            .admitted
            .filter(|(_, at)| at.elapsed() < RETRY_INTERVAL);
        let (recent_bytes, since) = recent.unwrap_or((0, Instant::now()));
        let fits = disk.available_bytes >= state.levels(&disk).full() + ENTRY_COPIES * recent_bytes;
        if fits {
            state.admitted = Some((recent_bytes + bytes, since));
        }
        fits
    }

    /// Returns the space that the Raft logs may take for replicas that lag: what no other work
    /// needs, but enough for a replica to catch up after a snapshot.
    #[must_use]
    pub fn log_bytes_max(&self) -> u64 {
        self.measure().map_or(u64::MAX, |disk| {
            let levels = self.state.lock().levels(&disk);
            let spare = levels.free.saturating_sub(levels.reserve + levels.headroom);
            (spare / 2).max(levels.headroom / 2)
        })
    }

    fn measure(&self) -> Option<DiskSpace> {
        self.measure.as_ref().and_then(|measure| measure())
    }

    /// Locks the state, and forgets the work that has stopped waiting.
    fn state(&self) -> parking_lot::MutexGuard<'_, State> {
        let mut state = self.state.lock();
        (state.waiting).retain(|_, (_, refused_at)| refused_at.elapsed() < WAIT_EXPIRY);
        state
    }
}

impl Reservation {
    /// Checks that the copy may continue. Call this regularly, and delete the copy if it fails.
    ///
    /// # Errors
    /// Fails if the space is gone after all, because something else took it or the copy is larger
    /// than expected, or if more urgent work waits for it.
    pub fn check(&self) -> Result<(), Shortage> {
        let disk = self.budget.measure();
        let is_queued = self.budget.state().must_yield(self.request.work);
        // Half of the floor is tolerance for compactions and for inexact sizes.
        let free = disk.map_or(u64::MAX, |disk| disk.available_bytes);
        if is_queued || free < self.floor_bytes / 2 {
            return Err(Shortage {
                request: self.request,
                missing_bytes: self.floor_bytes.saturating_sub(free),
                is_queued,
            });
        }
        Ok(())
    }

    /// Records that the copy is complete, so that only the file system counts its size.
    pub fn mark_written(&mut self) {
        self.budget.state.lock().reserved_bytes -= std::mem::take(&mut self.request.bytes);
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        let mut state = self.budget.state.lock();
        state.reserved_bytes -= self.request.bytes;
        if self.request.work.replaces_replica() {
            state.replacements -= 1;
            state.replaced_at = Some(Instant::now());
        }
    }
}

impl Request {
    /// Creates a request that may not borrow the reserve.
    #[must_use]
    pub fn new(work: Work, bytes: u64) -> Self {
        Self {
            work,
            bytes,
            replaced_bytes: 0,
        }
    }
}

impl Shortage {
    /// Whether the work only waits for its turn, as far as is known.
    #[must_use]
    pub fn is_queued(&self) -> bool {
        self.is_queued
    }
}

impl Work {
    /// Whether the work leaves an old state behind, whose space soon becomes free.
    fn replaces_replica(self) -> bool {
        match self {
            Self::Recovery(_) | Self::Snapshot(_) | Self::Split(_) => true,
            Self::Restore(_) | Self::FileRepair => false,
        }
    }
}

impl State {
    fn levels(&self, disk: &DiskSpace) -> Levels {
        let percent = disk.total_bytes / 100;
        Levels {
            free: disk.available_bytes.saturating_sub(self.reserved_bytes),
            reserve: percent * u64::from(self.reserve_percent),
            headroom: (percent * HEADROOM_PERCENT).min(HEADROOM_BYTES_MAX),
        }
    }

    /// Whether this is a split that would hold space that an earlier split or a repair needs.
    /// Splits happen in order, and wait for lagging replicas, so that would be a deadlock.
    fn must_yield(&self, work: Work) -> bool {
        matches!(work, Work::Split(_)) && self.waiting.range(..work).next().is_some()
    }

    /// Returns the free space that the copy must leave, if it fits.
    fn decide(&self, disk: &DiskSpace, request: Request) -> Result<u64, Shortage> {
        let Levels {
            mut free,
            reserve,
            headroom,
        } = self.levels(disk);
        let is_settled = (self.replaced_at).is_none_or(|at| at.elapsed() >= SETTLE_TIME);
        let is_queued = request.work.replaces_replica() && (self.replacements > 0 || !is_settled);
        let mut floor = match request.work {
            Work::FileRepair => {
                // Each file also needs an inode.
                free = free.min((disk.free_ratio() * disk.total_bytes as f64) as u64);
                (2 * reserve).max(headroom)
            }
            Work::Restore(_) => reserve + headroom,
            Work::Recovery(_) | Work::Snapshot(_) | Work::Split(_) if is_queued => {
                2 * reserve + headroom
            }
            Work::Recovery(_) | Work::Snapshot(_) | Work::Split(_) => reserve + headroom,
        };
        // An estimate of 0 means that the state is still in the write buffer.
        let bytes = request.bytes.max(1);
        // A replica that has not doubled takes little more space than before. It is replaced even
        // on a disk that is already low, as it would also have followed the log there.
        let excess = bytes.saturating_sub(free.saturating_sub(floor));
        if !is_queued && (1..=request.replaced_bytes.saturating_mul(2)).contains(&excess) {
            floor = headroom.min(free / 2);
        }
        let missing_bytes = bytes.saturating_add(floor).saturating_sub(free);
        let must_yield = self.must_yield(request.work);
        if missing_bytes == 0 && !must_yield {
            return Ok(floor.min(reserve + headroom));
        }
        Err(Shortage {
            request,
            missing_bytes,
            is_queued: is_queued || must_yield,
        })
    }
}

impl Levels {
    /// Returns the free space below which the disk [is full](Budget::is_full).
    fn full(&self) -> u64 {
        (self.headroom.max(FULL_DISK_BYTES_MIN)).min(self.reserve / 8 * 7)
    }

    fn is_nearly_low(&self, disk: &DiskSpace) -> bool {
        disk.available_bytes < self.reserve + self.headroom / 2
    }
}

impl fmt::Debug for Budget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.state.fmt(f)
    }
}

impl fmt::Display for Shortage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mib = |bytes: u64| bytes.div_ceil(1 << 20);
        match self.request.work {
            Work::Recovery(shard) => write!(f, "the recovery of shard {shard}"),
            Work::Snapshot(shard) => write!(f, "the snapshot of shard {shard}"),
            Work::Split(child) => write!(f, "the split that creates shard {child}"),
            Work::Restore(shard) => write!(f, "the restore of shard {shard}"),
            Work::FileRepair => write!(f, "the repair of a user file"),
        }?;
        if self.is_queued {
            return write!(f, " waits for the disk space that other copies use");
        }
        let (size, missing) = (mib(self.request.bytes), mib(self.missing_bytes));
        write!(f, " ({size} MiB) needs {missing} MiB more disk space")?;
        if self.request.replaced_bytes > 0 {
            let old = mib(self.request.replaced_bytes);
            write!(
                f,
                "; the stale replica ({old} MiB) and its replacement cannot both fit"
            )?;
        }
        write!(f, "; free up space or expand the volume")
    }
}
