//! An operator who follows the manual, and takes each step as soon as the cluster says that it is
//! safe.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use roost_base::ids::{ShardId, UserRef};
use roost_cluster::blobs::BlobId;
use roost_cluster::controller::disk_loss_impact::{Loss, analyze_loss};
use roost_cluster::replica::reader;
use roost_cluster::router::{Router, health};
use roost_proto::peer::StatusRequest;
use roost_proto::storage::{StartMove, command};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use super::cluster::NODES;
use super::file_workload::FileWorkload;
use super::scenario_driver::Scenario;

/// Time allowed for each step.
const STEP_TIMEOUT: Duration = Duration::from_secs(90);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum time for which a new disk cannot store files. It stands in for a long repair.
const REPAIR_DELAY_MAX_MS: usize = 10_000;
const SLOW_REPAIR_DELAY: Duration = Duration::from_secs(60);

/// The steps that follow the last random fault.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) enum Procedure {
    /// Every disk is replaced, each as soon as the cluster is healthy.
    ReplaceDisks,
    /// Like `ReplaceDisks`, but each repair takes longer than replacing the other disks would.
    ReplaceDisksWithSlowRepairs,
    /// Every disk is replaced, each as soon as a dry run reports no loss.
    ReplaceDisksAfterDryRun,
    /// Two of three disks are destroyed, and all shards are recovered from a lagging node.
    RecoverShards,
    /// All copies of a file become corrupt, and then a disk is replaced.
    CorruptAllCopies,
}

struct Operator<'a> {
    scenario: &'a Scenario,
    files: &'a FileWorkload<'a>,
    procedure: Procedure,
}

/// Runs a procedure, and waits until every file is fully replicated again.
pub(super) async fn run(scenario: &Scenario, files: &FileWorkload<'_>, procedure: Procedure) {
    let operator = Operator {
        scenario,
        files,
        procedure,
    };
    let node_count = scenario.cluster.node_count();
    match procedure {
        Procedure::RecoverShards if node_count == NODES => operator.recover_shards().await,
        Procedure::ReplaceDisks
        | Procedure::ReplaceDisksWithSlowRepairs
        | Procedure::RecoverShards => {
            for node in 0..node_count {
                operator.wait_until_healthy().await;
                operator.replace_disk(node).await;
            }
        }
        Procedure::ReplaceDisksAfterDryRun => {
            operator.wait_for_copies().await;
            for node in 0..node_count {
                operator.wait_for_dry_run(node).await;
                operator.replace_disk(node).await;
            }
        }
        Procedure::CorruptAllCopies => operator.corrupt_all_copies().await,
    }
    operator.wait_until_healthy().await;
    operator.wait_for_copies().await;
}

impl Operator<'_> {
    /// Replaces a disk. The node must regain its replicas even though it cannot copy any file yet.
    async fn replace_disk(&self, node: usize) {
        let cluster = &self.scenario.cluster;
        self.scenario
            .recorder
            .record_fault(format!("the disk of node {node} is replaced"));
        self.scenario.count_event("replaced disk");
        cluster.crash(node, 0);
        cluster.wipe(node);
        let volume = cluster.volume(node);
        volume.set_full(matches!(
            self.procedure,
            Procedure::ReplaceDisksWithSlowRepairs
        ));
        cluster.power_on(node).await;
        let context = Arc::clone(&self.router(node).context);
        context.health.set_file_space_low(true);
        self.wait_for("new replicas", async || cluster.health_problems())
            .await;
        let delay = match self.procedure {
            Procedure::ReplaceDisksWithSlowRepairs => SLOW_REPAIR_DELAY,
            _ => Duration::from_millis(self.files.pick(REPAIR_DELAY_MAX_MS) as u64),
        };
        tokio::spawn(async move {
            sleep(delay).await;
            context.health.set_file_space_low(false);
            volume.set_full(false);
        });
    }

    async fn recover_shards(&self) {
        let cluster = &self.scenario.cluster;
        let survivor = self.files.pick(NODES);
        self.wait_until_healthy().await;
        self.wait_for_copies().await;
        let safe_count = self.files.uploads.borrow().len();
        // The survivor misses the content of one file, and everything about the next.
        self.router(survivor)
            .context
            .health
            .set_file_space_low(true);
        self.files.send_file().await;
        cluster.crash(survivor, 0);
        self.files.send_file().await;
        for upload in &mut self.files.uploads.borrow_mut()[safe_count..] {
            upload.expected.may_be_gone = true;
        }
        self.scenario
            .recorder
            .record_fault(format!("only the disk of node {survivor} survives"));
        let mut lost_nodes = Vec::new();
        for node in (0..NODES).filter(|node| *node != survivor) {
            lost_nodes.push(cluster.node_id(node));
            cluster.crash(node, 0);
            cluster.wipe(node);
        }
        cluster.power_on(survivor).await;
        let router = self.router(survivor);
        let shards: Vec<_> = router.placement().all_shards().collect();
        for &shard in shards.iter().rev() {
            let recover = async || match router.replicas.recover(shard, lost_nodes.clone()).await {
                Ok(Some(_)) => Vec::new(),
                other => vec![format!("shard {shard}: {other:?}")],
            };
            self.wait_for("a recovery", recover).await;
            self.scenario.count_event("recovered shard");
        }
        let unrecorded = async || {
            let count = router.placement().recoveries.len();
            Vec::from_iter((count < shards.len()).then(|| format!("only {count}")))
        };
        self.wait_for("the records of all recoveries", unrecorded)
            .await;
        for node in 0..NODES {
            cluster.power_on(node).await;
        }
        join_all(
            shards
                .iter()
                .map(|shard| self.add_replicas(&router, *shard)),
        )
        .await;
    }

    /// Does the work of the planner, which is idle in this cluster.
    async fn add_replicas(&self, router: &Router, shard: ShardId) {
        let add_replica = async || {
            let placement = router.placement();
            match self.scenario.cluster.plan_move(shard, 0) {
                None => return Vec::new(),
                Some(start) if placement.move_of(shard).is_none() => {
                    let command = command::Command::StartMove(StartMove { from: 0, ..start });
                    // A failed command is proposed again.
                    let _ = router
                        .propose(ShardId::META, command, REQUEST_TIMEOUT)
                        .await;
                }
                Some(_) => {}
            }
            vec![format!("shard {shard} has {:?}", placement.replicas(shard))]
        };
        self.wait_for("three replicas", add_replica).await;
    }

    async fn corrupt_all_copies(&self) {
        self.files.send_file().await;
        self.wait_for_copies().await;
        if let Some(upload) = self.files.uploads.borrow_mut().last_mut() {
            upload.expected.may_be_gone = true;
            for node in 0..self.scenario.cluster.node_count() {
                self.scenario
                    .cluster
                    .volume(node)
                    .corrupt(blob_id(&upload.id), 0);
            }
        }
        let report = async || {
            let count = self.assess().await.lost_files;
            Vec::from_iter((count != 1).then(|| format!("{count} files are reported")))
        };
        self.wait_for("one lost file", report).await;
        // The loss remains confirmed while a node cannot be asked.
        self.scenario.cluster.crash(1, 0);
        self.wait_for_dry_run(1).await;
        self.replace_disk(1).await;
        self.scenario.count_event("lost file");
    }

    async fn assess(&self) -> health::Assessment {
        let (router, placement) = (self.router(0), self.scenario.cluster.latest_placement());
        let statuses = health::query_nodes(&router, &placement, StatusRequest::default()).await;
        health::assess(&router, &placement, &statuses)
    }

    /// Ignores lost files, which one procedure causes on purpose, and the lack of space that delays
    /// a repair, which would hide a failure to report the missing files.
    async fn wait_until_healthy(&self) {
        let problems = async || {
            let problems = self.assess().await.problems.into_iter();
            let problems =
                problems.filter(|it| !matches!(&*it.code, "files_lost" | "disk_space_low"));
            problems.map(|problem| problem.message).collect()
        };
        self.wait_for("a healthy cluster", problems).await;
    }

    async fn wait_for_dry_run(&self, node: usize) {
        let router = self.router(0);
        let node = self.scenario.cluster.node_id(node);
        let losses = async || {
            let losses = analyze_loss(&router, node, REQUEST_TIMEOUT)
                .await
                .into_iter();
            let losses =
                losses.filter(|(_, loss)| !matches!(loss, Loss::Nothing | Loss::StillReachable));
            losses
                .map(|(shard, loss)| format!("shard {shard} {loss}"))
                .collect()
        };
        self.wait_for("a dry run without loss", losses).await;
    }

    /// Inspects the disks until each file is intact on all nodes of its shard, and on no others.
    async fn wait_for_copies(&self) {
        let problems = async || {
            let nodes = 0..self.scenario.cluster.node_count();
            nodes.flat_map(|node| self.misplaced_files(node)).collect()
        };
        self.wait_for("the right copies", problems).await;
    }

    fn misplaced_files(&self, node: usize) -> Vec<String> {
        let router = self.router(node);
        let copies = self.scenario.cluster.volume(node).files();
        let nodes = 0..self.scenario.cluster.node_count();
        let volumes: Vec<_> = nodes
            .map(|it| self.scenario.cluster.volume(it).files())
            .collect();
        let uploads = self.files.uploads.borrow();
        let misplaced = uploads.iter().filter(|upload| {
            let copy = copies.get(&blob_id(&upload.id));
            let shard = ShardId::of_str(upload.owner, router.placement().shards);
            let Some(replica) = router.replicas.get(shard) else {
                return copy.is_some();
            };
            let row = reader(&replica.view()).media(UserRef::new(upload.owner), &upload.id);
            // A bit may have flipped in the checksums that follow the content.
            let mut all_copies = volumes.iter().filter_map(|it| it.get(&blob_id(&upload.id)));
            let is_intact = copy.is_some_and(|copy| {
                copy.starts_with(&upload.expected.content) && all_copies.all(|it| it == copy)
            });
            row.is_ok_and(|row| row.is_some()) && !upload.expected.may_be_gone && !is_intact
        });
        misplaced
            .map(|upload| format!("file {} on node {node}", upload.id))
            .collect()
    }

    /// Polls until there are no problems. A timeout is a violation.
    async fn wait_for(&self, goal: &str, problems: impl AsyncFn() -> Vec<String>) {
        let start = Instant::now();
        loop {
            let problems = problems().await;
            if problems.is_empty() {
                return;
            }
            if start.elapsed() > STEP_TIMEOUT {
                let description = format!("timed out waiting for {goal}: {problems:?}");
                return self.scenario.report_violation(description);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    fn router(&self, node: usize) -> Arc<Router> {
        self.scenario
            .cluster
            .router(node)
            .expect("the node is running")
    }
}

fn blob_id(id: &str) -> BlobId {
    BlobId::parse(id).expect("the server issued the id")
}
