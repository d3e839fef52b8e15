//! Leadership tracking: which node leads the shard, and which requests this replica may serve while
//! it is the leader.

use roost_base::failpoints;
use roost_base::failpoints::Failpoint;
use roost_base::ids::NodeId;
use tokio::sync::watch;

use super::clock::Time;
use super::{Error, Replica, reader};
use crate::raft::Role;

impl Replica {
    /// Returns a watch on the node that leads the shard, as far as this replica knows. The value is
    /// `None` while the local disk is stalled, because the replica cannot learn about a new leader
    /// during a stall.
    #[must_use]
    pub fn leader(&self) -> watch::Receiver<Option<NodeId>> {
        self.leader.subscribe()
    }

    /// Whether this replica may serve reads and attachments: it is the leader, has applied
    /// everything from earlier terms, has had recent contact with a quorum, has not detected
    /// corruption, and its disk is not stalled.
    #[must_use]
    pub fn is_serving(&self) -> bool {
        if self.group.leader_info().borrow().role != Role::Leader {
            return false;
        }
        // Call `has_recent_contact` before `borrow`: both borrow the same watch, and nested borrows
        // can deadlock.
        let has_quorum = self.group.has_recent_contact();
        let leader_info = self.group.leader_info();
        let leader_info = leader_info.borrow();
        leader_info.role == Role::Leader
            && self.corruption.lock().is_none()
            && leader_info.applied_own_term
            && !*self.disk_stalled.borrow()
            && (failpoints::is_enabled(Failpoint::StaleReads)
                || leader_info.has_quorum_ack && has_quorum)
    }

    /// Waits until this replica is the leader. Never completes once the group has stopped.
    pub(super) async fn wait_until_leader(&self) {
        let mut leader_info = self.group.leader_info();
        let election = leader_info.wait_for(|leader_info| leader_info.role == Role::Leader);
        if election.await.is_err() {
            std::future::pending().await
        }
    }

    /// Runs leader-only `work`, but aborts it if the node's disk stalls. Nothing can be committed
    /// or confirmed here during a stall, so the caller should try the next leader instead of
    /// waiting.
    ///
    /// # Errors
    /// [`Error::Unknown`] if the disk stalls; otherwise the errors of `work`.
    pub(super) async fn unless_disk_stalled<T>(
        &self,
        work: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        let mut stalled = self.disk_stalled.clone();
        tokio::select! {
            result = work => result,
            Ok(_) = stalled.wait_for(|stalled| *stalled) => Err(Error::Unknown),
        }
    }

    /// Handles gaining and losing leadership. All pending work is stored in the shard's state, so a
    /// new leader starts by scanning for it.
    pub(super) async fn watch_leadership(&self) {
        let mut leader_info = self.group.leader_info();
        let mut disk_stalled = self.disk_stalled.clone();
        let mut leader_term = None;
        loop {
            let is_stalled = *disk_stalled.borrow_and_update();
            let (term, is_leader, leader) = {
                let leader_info = leader_info.borrow_and_update();
                let is_leader = leader_info.role == Role::Leader && leader_info.applied_own_term;
                // A stopped replica would report the last leader forever.
                let is_current = leader_info.role != Role::Stopped && !is_stalled;
                let leader = leader_info
                    .leader
                    .filter(|_| is_current)
                    .map(|(_, node)| node);
                (leader_info.term, is_leader && !is_stalled, leader)
            };
            self.leader.send_if_modified(|current| {
                let modified = *current != leader;
                *current = leader;
                modified
            });
            // Also close attachments if the term changed: a session may have attached in a term
            // that began and ended since the last check.
            if !is_leader || leader_term.is_some_and(|previous| previous != term) {
                self.delivery.close_all(leader);
                self.proposer.marks.clear();
                leader_term = None;
            }
            if is_leader && leader_term.is_none() {
                leader_term = Some(term);
                self.begin_term(term);
            }
            tokio::select! {
                changed = leader_info.changed() => if changed.is_err() { return },
                Ok(()) = disk_stalled.changed() => {}
            }
        }
    }

    fn begin_term(&self, term: u64) {
        let view = self.view();
        let reader = reader(&view);
        match reader
            .applied()
            .and_then(|applied| Ok((applied, reader.outbox_heads()?)))
        {
            Ok((applied, heads)) => {
                self.clock.begin_term(Time {
                    shard_ms: applied.time_ms,
                    ahead_ms: applied.time_ahead_ms,
                });
                for (destination, head) in heads {
                    if head.rows > 0 {
                        self.outbox.raise(self.shard, destination);
                    }
                }
            }
            Err(error) => {
                tracing::error!(shard = %self.shard, %error, "new leader failed to read its state")
            }
        }
        self.trim_needed.notify_one();
        self.push_scanner.start_scan();
        tracing::info!(shard = %self.shard, term, "became leader");
    }

    /// Checks that this replica may accept new messages: it is the leader, its clock has settled,
    /// and both its node and a majority of the voters have disk space.
    pub(super) fn check_accepts_messages(&self) -> Result<(), Error> {
        self.leader_term()?;
        if (self.disk_low)() || !self.majority_has_disk_space() {
            return Err(Error::DiskLow);
        }
        self.check_clock_settled()
    }

    /// Whether fewer than half of the voters' nodes report a full disk. If this is false, messages
    /// are rejected, so that the full disks only have to store acks and expirations.
    pub(super) fn majority_has_disk_space(&self) -> bool {
        let nodes = self.group.leader_info().borrow().voting_nodes();
        let low_disk_nodes = nodes
            .iter()
            .filter(|node| self.peer_health.is_disk_low(**node));
        2 * low_disk_nodes.count() < nodes.len()
    }

    /// Whether another voter's node reports that its disk is below the reserve.
    #[must_use]
    pub fn has_peer_with_low_disk(&self) -> bool {
        let nodes = self.group.leader_info().borrow().voting_nodes();
        (nodes.iter()).any(|node| self.peer_health.is_disk_low(*node))
    }

    /// Returns [`Error::NotLeader`] until agreed time has matched the wall clock, so that the
    /// router retries time-dependent requests.
    pub(super) fn check_clock_settled(&self) -> Result<(), Error> {
        let is_settled = self.clock.is_settled();
        is_settled.then_some(()).ok_or_else(|| self.not_leader())
    }

    pub(super) fn leader_term(&self) -> Result<u64, Error> {
        let term = {
            let leader_info = self.group.leader_info();
            let leader_info = leader_info.borrow();
            (leader_info.role == Role::Leader).then_some(leader_info.term)
        };
        term.ok_or_else(|| self.not_leader())
    }

    pub(super) fn not_leader(&self) -> Error {
        Error::NotLeader {
            leader: *self.leader.borrow(),
        }
    }
}
