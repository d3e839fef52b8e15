//! Tracks which files each of this node's replicas lacks.
//!
//! A replica's rows are scanned once it has caught up, and again after a snapshot, a split or a
//! corrupt copy. In between, each upload is checked as it completes. Routine scans, which a status
//! request brings forward, find copies that have disappeared from the disk.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use roost_base::failpoints::{self, Failpoint};
use roost_base::ids::{ReplicaId, ShardId, UserRef};
use roost_base::metrics;
use roost_proto::peer::FileReport;
use roost_state::storage::keys::StatePrefix;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, timeout};

use super::pass_interval;
use super::scan::{Findings, Priority, RequiredFile, Scanner};
use crate::blobs::BlobId;
use crate::replica::{Replica, reader};
use crate::router::Router;

/// Interval between rounds, and the time after which a round starts no more routine scans.
const ROUND_INTERVAL: Duration = Duration::from_secs(1);
/// Time that a status request waits for a round before it uses earlier results.
const REFRESH_TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum average number of rows per second that a node's routine scans examine. Replicas that
/// lack files have a separate budget of the same size.
const SCANNED_ROWS_PER_SECOND_MAX: u64 = 2_000;

/// The files that this node lacks.
#[derive(Default)]
pub(in crate::router) struct Inventory {
    shards: Mutex<BTreeMap<ShardId, ShardFiles>>,
    /// Number of refreshes that have been requested, and the number that have been served.
    requested: watch::Sender<u64>,
    served: watch::Sender<u64>,
    /// Notified while files are queued for repair.
    pub(super) has_work: Notify,
}

struct ShardFiles {
    /// The replica and generation that were scanned.
    prefix: StatePrefix,
    /// Time of the last scan, or `None` if the next one is due immediately.
    scanned_at: Option<Instant>,
    findings: Findings,
}

/// A file that is queued for repair.
pub(super) struct Repair {
    shard: ShardId,
    priority: Priority,
    pub(super) file: RequiredFile,
}

impl Inventory {
    /// Brings the reports up to date, as far as is possible within [`REFRESH_TIMEOUT`].
    pub(in crate::router) async fn refresh(&self) {
        self.requested.send_modify(|count| *count += 1);
        let request = *self.requested.borrow();
        let mut served = self.served.subscribe();
        let _ = timeout(REFRESH_TIMEOUT, served.wait_for(|count| *count >= request)).await;
    }

    /// Returns what a replica lacks, or `None` if its current state has not been scanned.
    pub(in crate::router) fn report(&self, replica: &Replica) -> Option<FileReport> {
        if failpoints::is_enabled(Failpoint::MoveWithoutFiles) {
            return Some(FileReport::default());
        }
        let prefix = replica.view().prefix();
        let shards = self.shards.lock();
        let files = shards
            .get(&replica.shard())
            .filter(|files| files.prefix == prefix)?;
        Some(files.findings.report.clone())
    }

    /// Returns the most urgent repair of any file except those in `active`.
    pub(super) fn next_repair(&self, active: &BTreeSet<BlobId>) -> Option<Repair> {
        let shards = self.shards.lock();
        let candidates = shards.iter().filter_map(|(shard, files)| {
            let mut queue = files.findings.queue.iter();
            Some((*shard, queue.find(|(_, file)| !active.contains(&file.id))?))
        });
        let (shard, (priority, file)) = candidates.min_by_key(|(_, (priority, _))| *priority)?;
        Some(Repair {
            shard,
            priority: *priority,
            file: file.clone(),
        })
    }

    /// Removes a file from the queue. If it is still missing, a later scan queues it again.
    pub(super) fn finish_repair(&self, repair: &Repair, is_repaired: bool) {
        let mut shards = self.shards.lock();
        let Some(ShardFiles {
            findings,
            scanned_at,
            ..
        }) = shards.get_mut(&repair.shard)
        else {
            return;
        };
        let Some(file) = findings
            .queue
            .remove(&repair.priority)
            .filter(|_| is_repaired)
        else {
            return;
        };
        findings.report.missing -= 1;
        if let [holder] = file.holders[..] {
            findings
                .report
                .sole_copies
                .entry(holder.to_string())
                .and_modify(|count| *count -= 1);
        }
        if findings.queue.is_empty() && findings.report.missing > 0 {
            *scanned_at = None;
        }
    }

    /// Drops the results that no longer apply, and expedites the scans of damaged replicas.
    fn invalidate(&self, router: &Router) {
        let damaged_owners = router.context.blobs.take_damaged_owners();
        self.shards.lock().retain(|shard, files| {
            let Some(view) = router.replicas.get(*shard).map(|replica| replica.view()) else {
                return false;
            };
            if damaged_owners.iter().any(|owner| view.owns(*owner)) {
                files.scanned_at = None;
            }
            files.prefix == view.prefix()
        });
    }

    /// Returns the shards whose next scan is due, the longest waiting first. Those that lack no
    /// files wait for at least `interval`.
    fn due_shards(&self, interval: Duration) -> Vec<ShardId> {
        let shards = self.shards.lock();
        let mut due = Vec::new();
        for (lacks_files, interval) in [(true, Duration::ZERO), (false, interval)] {
            let class = shards
                .iter()
                .filter(|(_, it)| (it.findings.report.missing > 0) == lacks_files);
            let rows: u64 = class.clone().map(|(_, files)| files.findings.rows).sum();
            let interval = interval.max(Duration::from_millis(
                rows * 1_000 / SCANNED_ROWS_PER_SECOND_MAX,
            ));
            let scans = class.map(|(shard, files)| (files.scanned_at, *shard));
            due.extend(
                scans.filter(|(time, _)| time.is_none_or(|time| time.elapsed() >= interval)),
            );
        }
        due.sort_unstable();
        due.into_iter().map(|(_, shard)| shard).collect()
    }

    /// Checks all of a replica's files. Returns `None` if it cannot be read; it will be replaced.
    async fn scan(&self, scanner: &mut Scanner<'_>, replica: &Replica) -> Option<()> {
        replica.group().apply_deferred().await;
        replica.take_completed_files();
        let view = replica.view();
        let mut after = None;
        let mut findings = Findings::default();
        loop {
            let page = reader(&view).media_page(&mut after);
            let page = page
                .map_err(|error| replica.handle_read_error(error))
                .ok()?;
            if page.is_empty() {
                break;
            }
            findings.merge(scanner.check(replica.shard(), page).await?);
        }
        let files = ShardFiles {
            prefix: view.prefix(),
            scanned_at: Some(Instant::now()),
            findings,
        };
        self.shards.lock().insert(replica.shard(), files);
        self.has_work.notify_one();
        Some(())
    }

    /// Checks the uploads that have completed since the last check. Returns `None` if only a scan
    /// can tell what the replica lacks.
    async fn check_new_files(&self, scanner: &mut Scanner<'_>, replica: &Replica) -> Option<()> {
        let mut page = Vec::new();
        for (owner, id) in replica.take_completed_files()? {
            let row = reader(&replica.view())
                .media(UserRef::new(&owner), &id)
                .ok()?;
            page.extend(row.map(|row| (owner, id, row)));
        }
        if !page.is_empty() {
            let findings = scanner.check(replica.shard(), page).await?;
            self.shards
                .lock()
                .get_mut(&replica.shard())?
                .findings
                .merge(findings);
        }
        Some(())
    }

    fn publish(&self) {
        let shards = self.shards.lock();
        let reports = || shards.values().map(|files| &files.findings.report);
        let missing: u64 = reports().map(|report| report.missing).sum();
        metrics::MISSING_FILES.handle().set(missing as f64);
        metrics::LOST_FILES
            .handle()
            .set(reports().map(|report| report.lost).sum::<u64>() as f64);
        if missing > 0 {
            self.has_work.notify_one();
        }
    }
}

/// The log index that each replica must reach before its first scan: the highest index that it knew
/// of when a leader first contacted it. An earlier scan would find too few rows.
#[derive(Default)]
struct CatchUpTargets(BTreeMap<ShardId, (ReplicaId, u64)>);

impl CatchUpTargets {
    fn is_reached(&mut self, replica: &Replica) -> bool {
        let group = replica.group();
        let id = replica.id();
        let (Some(lag), Some(applied)) = (group.lag_entries(), group.last_applied()) else {
            return false;
        };
        let earlier = self
            .0
            .remove(&replica.shard())
            .filter(|(earlier_id, _)| *earlier_id == id);
        let target = earlier
            .map_or(u64::MAX, |(_, index)| index)
            .min(applied + lag);
        if applied < target {
            self.0.insert(replica.shard(), (id, target));
        }
        applied >= target
    }
}

/// Keeps the inventory up to date. Never returns.
pub(super) async fn run(router: Arc<Router>) {
    let inventory = &router.inventory;
    let mut targets = CatchUpTargets::default();
    let mut requests = inventory.requested.subscribe();
    loop {
        let request = *requests.borrow_and_update();
        let is_requested = request > *inventory.served.borrow();
        run_round(&router, &mut targets, is_requested).await;
        inventory.served.send_replace(request);
        let _ = timeout(ROUND_INTERVAL, requests.changed()).await;
    }
}

async fn run_round(router: &Router, targets: &mut CatchUpTargets, is_requested: bool) {
    let inventory = &router.inventory;
    let mut scanner = Scanner::new(router);
    inventory.invalidate(router);
    for replica in router.replicas.all() {
        if is_requested {
            replica.group().apply_deferred().await;
        }
        let is_known = inventory.shards.lock().contains_key(&replica.shard());
        let needs_scan = if is_known {
            inventory
                .check_new_files(&mut scanner, &replica)
                .await
                .is_none()
        } else {
            targets.is_reached(&replica)
        };
        if needs_scan {
            inventory.shards.lock().remove(&replica.shard());
            inventory.scan(&mut scanner, &replica).await;
        }
    }
    let interval = if is_requested {
        Duration::ZERO
    } else {
        pass_interval(&router.context)
    };
    let start = Instant::now();
    for shard in inventory.due_shards(interval) {
        if let Some(replica) = router
            .replicas
            .get(shard)
            .filter(|_| start.elapsed() < ROUND_INTERVAL)
            && inventory.scan(&mut scanner, &replica).await.is_none()
        {
            inventory.shards.lock().remove(&shard);
        }
    }
    inventory.publish();
}
