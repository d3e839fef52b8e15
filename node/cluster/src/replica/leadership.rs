//! Whether this replica leads its shard, which node does otherwise, and what a leader may serve.

use roost_base::failpoints;
use roost_base::failpoints::Break;
use roost_base::failure_detector::QUORUM_SILENCE_MAX;
use roost_base::types::NodeId;
use tokio::sync::watch;

use super::clock::Time;
use super::{Error, Replica, reader};
use crate::raft::Role;

impl Replica {
    /// The node that leads the shard, as far as this replica knows. `None` while this node's disk hangs, because the
    /// replica cannot learn of a new leader then.
    #[must_use]
    pub fn leader(&self) -> watch::Receiver<Option<NodeId>> {
        self.leader.subscribe()
    }

    /// Whether this replica may serve reads and attachments: it leads, has applied everything from before its term, has
    /// heard from a quorum lately, has found no damage, and its disk answers.
    #[must_use]
    pub fn serves(&self) -> bool {
        // Call `silence` before `borrow`: both borrow the same watch, and nested borrows can deadlock.
        let hears = self.group.silence() <= QUORUM_SILENCE_MAX;
        let lead = self.group.lead();
        let lead = lead.borrow();
        lead.role == Role::Leader
            && self.damage.lock().is_none()
            && lead.applied_own_term
            && !*self.disk_hangs.borrow()
            && (failpoints::on(Break::StaleReads) || lead.is_followed && hears)
    }

    /// Runs `work`, which only a leader can do, but gives up when the node's disk hangs. Then nothing can be committed or
    /// confirmed here, and the caller should ask the next leader instead of waiting for this disk.
    ///
    /// # Errors
    /// [`Error::Unknown`] when the disk hangs; otherwise the errors of `work`.
    pub(super) async fn unless_disk_hangs<T>(
        &self,
        work: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        let mut hangs = self.disk_hangs.clone();
        tokio::select! {
            done = work => done,
            Ok(_) = hangs.wait_for(|hangs| *hangs) => Err(Error::Unknown),
        }
    }

    /// Begins and ends terms of leadership. All pending work is stored in rows, so a new leader starts by scanning them.
    pub(super) async fn follow_leadership(&self) {
        let mut lead = self.group.lead();
        let mut disk_hangs = self.disk_hangs.clone();
        let mut leading = None;
        loop {
            let hangs = *disk_hangs.borrow_and_update();
            let (term, leads, leader) = {
                let lead = lead.borrow_and_update();
                let leads = lead.role == Role::Leader && lead.applied_own_term;
                // A replica that has stopped would name the last leader forever.
                let knows = lead.role != Role::Stopped && !hangs;
                let leader = lead.leader.filter(|_| knows).map(|(_, node)| node);
                (lead.term, leads && !hangs, leader)
            };
            self.leader.send_if_modified(|known| {
                let modified = *known != leader;
                *known = leader;
                modified
            });
            // A session may have attached in a term that began and ended since the last check.
            if !leads || leading.is_some_and(|led| led != term) {
                self.delivery.end_all(leader);
                leading = None;
            }
            if leads && leading.is_none() {
                leading = Some(term);
                self.begin_term(term);
            }
            tokio::select! {
                changed = lead.changed() => if changed.is_err() { return },
                Ok(()) = disk_hangs.changed() => {}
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
                self.clock.begin(Time {
                    shard_ms: applied.time_ms,
                    ahead_ms: applied.ahead_ms,
                });
                for (destination, head) in heads {
                    if head.rows > 0 {
                        self.outbox.raise(self.shard, destination);
                    }
                }
            }
            Err(error) => {
                tracing::error!(shard = %self.shard, %error, "a new leader cannot read its state")
            }
        }
        self.trims.notify_one();
        self.sleepers.search();
        tracing::info!(shard = %self.shard, term, "this replica leads");
    }

    /// Checks that this replica may accept new messages: it leads, its time is settled, and there is room on its disk and
    /// on the disks of a majority.
    pub(super) fn takes_messages(&self) -> Result<(), Error> {
        self.term_led()?;
        if (self.disk_low)() || !self.majority_has_room() {
            return Err(Error::DiskLow);
        }
        self.wait_for_time()
    }

    /// Whether fewer than half of the voters' nodes report a full disk. Otherwise messages are rejected, and the full disks
    /// only have to store acknowledgements and expiry.
    pub(super) fn majority_has_room(&self) -> bool {
        let nodes = self.group.lead().borrow().voting_nodes();
        let full = nodes.iter().filter(|node| self.vitals.lacks_room(**node));
        2 * full.count() < nodes.len()
    }

    /// Returns [`Error::NotLeader`] until civil time has agreed with the wall clock, so that the router retries requests
    /// that depend on the time.
    pub(super) fn wait_for_time(&self) -> Result<(), Error> {
        let settled = self.clock.is_settled();
        settled.then_some(()).ok_or_else(|| self.not_leader())
    }

    pub(super) fn term_led(&self) -> Result<u64, Error> {
        let term = {
            let lead = self.group.lead();
            let lead = lead.borrow();
            (lead.role == Role::Leader).then_some(lead.term)
        };
        term.ok_or_else(|| self.not_leader())
    }

    pub(super) fn not_leader(&self) -> Error {
        Error::NotLeader {
            leader: *self.leader.borrow(),
        }
    }
}
