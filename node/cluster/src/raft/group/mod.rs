//! One replica of a shard: the Raft group interface for higher layers.
//!
//! Guarantees: a proposal completes only after it is applied, and is applied only after it is
//! durable on a majority. Votes and log entries are durable before they are acknowledged. A group
//! never retries, batches or reads the wall clock: the layer above decides what to propose, when,
//! and how long to wait. A group does *not* send heartbeats itself. The node's ticker sends them
//! for all groups every [`Timing::heartbeat`] ([`Heartbeater`]), and stops when the disk hangs.
//!
//! Submodules: [`state`] exposes a group's state to higher layers, [`membership`] changes its
//! membership, [`leader_transfer`] transfers leadership, [`progress`] gives it up without a
//! successor, and [`purge`] removes old log entries.

mod heartbeat;
mod leader_transfer;
mod membership;
mod progress;
mod purge;
mod state;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use bytes::Bytes;
use openraft::error::{CheckIsLeaderError, ClientWriteError, RaftError};
use parking_lot::Mutex;
use prost::Message as _;
use roost_base::ids::{NodeId, ReplicaId, ShardId};
use roost_proto::peer::failure::Reason;
use roost_proto::peer::raft_request::Body;
use roost_proto::peer::{Failure, RaftRequest, RaftResponse};
use roost_proto::storage::{Batch, Outcome};
use roost_state::shard::Machine;
use roost_state::storage;
use roost_state::storage::Store;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::Instant;

pub use self::heartbeat::Heartbeater;
pub use self::membership::{ChangeError, DesiredReplicas, Members, MembershipStep};
pub use self::state::{GroupFailure, LeaderInfo, LogEnd, Role, State, StateWatch};
use super::adapter::{self, LinkFactory, StateMachine};
use super::apply::{Applier, EffectSink, SplitStep, StateGenerations, View};
use super::election::{CampaignLimit, Candidate, Voter};
use super::error::{ProposeError, ReadError, failure};
use super::log::{CacheLimit, LogStore, PurgeTracker};
use super::replication::{Follower, LastContact, Local, Remotes};
use super::snapshot::{Export, ReceiveProgress, SnapshotLimits, SnapshotReceiver, SplitHold};
use super::timing::Timing;
use super::types::{BatchBytes, Payload, Raft};
use crate::peer::Peers;
use crate::space::Budget;
use crate::syncer::Syncer;

/// Dependencies and settings of a group.
pub struct GroupConfig {
    /// The shard, used only for logging.
    pub shard: ShardId,
    /// The id of this replica. Its row in the store, if any, records the current generation of its
    /// state.
    pub replica: ReplicaId,
    /// The node's store.
    pub store: Arc<dyn Store>,
    /// The node's syncer for the same store.
    pub syncer: Arc<Syncer>,
    /// The state machine that applies batches.
    pub machine: Arc<dyn Machine>,
    /// The links to the other nodes.
    pub peers: Arc<dyn Peers>,
    /// Timeouts, which must be the same across the cluster.
    pub timing: Timing,
    /// Limit on the recent log entries, and on the recent changes, that are cached in memory.
    pub cache_limit: CacheLimit,
    /// The node's rate limit for snapshots.
    pub snapshot_limits: Arc<SnapshotLimits>,
    /// Delays snapshots and log purges after a split.
    pub split_hold: SplitHold,
    /// The members of a new group. Every initial member must pass the same members. Ignored if the
    /// replica already has a log.
    pub initial_members: Option<BTreeMap<ReplicaId, NodeId>>,
    /// Additional time that this replica waits for a group's first leader before it campaigns. This
    /// lets the preferred leader win the first election.
    pub first_election_delay: Duration,
    /// The node's limit on concurrent campaigns.
    pub campaign_limit: CampaignLimit,
    /// Receives the effects of applied entries; see [`EffectSink`].
    pub effects: EffectSink,
}

/// The Raft group of one replica. Stop it with [`RaftGroup::shutdown`].
pub struct RaftGroup {
    replica: ReplicaId,
    pub(super) raft: Raft,
    state: StateWatch,
    leader_info: watch::Receiver<LeaderInfo>,
    has_deferred: Arc<AtomicBool>,
    generations: Arc<StateGenerations>,
    log: LogStore,
    follower: Follower,
    voter: Voter,
    snapshots: SnapshotReceiver,
    split_hold: SplitHold,
    purge_tracker: Mutex<PurgeTracker>,
    contact: LastContact,
    timing: Timing,
    /// See [`Machine::has_effects_on_all_replicas`].
    has_effects_on_all_replicas: bool,
    /// Task that updates `leader_info`.
    leader_watch_task: JoinHandle<()>,
    /// Task that starts elections.
    election_task: JoinHandle<()>,
}

/// Delay before retrying a failed quorum check, to allow for followers with slow disks.
const READ_RETRY_DELAY: Duration = Duration::from_millis(10);

/// Number of entries at the end of the log that [`RaftGroup::log_end`] scans to find a batch. The
/// last entry may not be a batch, because elections and membership changes also add entries.
const LOG_END_SCAN_ENTRIES: u64 = 16;

impl RaftGroup {
    /// Opens a replica: reads the applied position of its state and the log entries after that
    /// position, makes both durable, and joins the group.
    ///
    /// # Errors
    /// [`storage::Error::Corrupt`] if the replica is corrupt and must be replaced. After any other
    /// error, the node must exit.
    pub async fn open(config: GroupConfig) -> Result<Self, storage::Error> {
        let replica = config.replica;
        let generations = Arc::new(StateGenerations::open(
            config.store.clone(),
            config.shard,
            replica,
        )?);
        let log = LogStore::open(
            replica,
            config.store,
            config.syncer,
            config.cache_limit.clone(),
            generations.progress()?.applied,
        )
        .await?;
        if let Some(members) = config.initial_members {
            log.initialize(members).await?;
        }
        let has_effects_on_all_replicas = config.machine.has_effects_on_all_replicas();
        let applier = Applier::open(
            replica,
            generations.clone(),
            config.machine,
            config.effects,
            config.cache_limit,
        )?;
        let has_deferred = applier.deferred_flag();
        let machine = StateMachine::new(applier, generations.clone(), log.clone());
        let contact = LastContact::new(replica);
        let timing = config.timing;
        let remotes = Remotes {
            local_replica: replica,
            peers: config.peers,
            timing,
            contact: contact.clone(),
        };
        let space = Arc::clone(&config.snapshot_limits.space);
        let links = LinkFactory {
            remotes: remotes.clone(),
            log: log.clone(),
            snapshot_limits: config.snapshot_limits,
            split_hold: config.split_hold.clone(),
        };
        let raft_config = Arc::new(adapter::config(&timing, &config.shard.to_string()));
        let raft = Raft::new(replica.0, raft_config, links, log.clone(), machine).await;
        let raft = raft.map_err(|fatal| {
            log.first_error()
                .get()
                .unwrap_or_else(|| storage::Error::Corrupt {
                    row_kind: "log and state",
                    detail: fatal.to_string(),
                })
        })?;
        let (leader_info, watch_leader) = state::watch_leadership(&raft, contact.clone());
        let state = StateWatch::new(&raft, generations.clone(), log.first_error().clone());
        let local = Local {
            raft,
            log,
            contact,
            timing,
        };
        let candidate = Candidate {
            local: local.clone(),
            remotes,
            limit: config.campaign_limit,
            first_election_delay: config.first_election_delay,
        };
        Ok(Self {
            replica,
            follower: Follower::new(local.clone()),
            voter: Voter(local.clone()),
            snapshots: SnapshotReceiver::new(local.clone(), generations.clone(), space),
            split_hold: config.split_hold,
            purge_tracker: Mutex::new(PurgeTracker::new(local.log.extent())),
            leader_watch_task: tokio::spawn(watch_leader),
            election_task: tokio::spawn(candidate.run()),
            state,
            leader_info,
            has_deferred,
            generations,
            raft: local.raft,
            log: local.log,
            contact: local.contact,
            timing,
            has_effects_on_all_replicas,
        })
    }

    /// Returns the id of this replica.
    #[must_use]
    pub fn replica(&self) -> ReplicaId {
        self.replica
    }

    /// Proposes an encoded `storage.Batch` and waits until this replica has applied it or lost
    /// leadership. Without a majority, this waits indefinitely. Drop the future to stop waiting;
    /// the proposal may or may not be committed.
    ///
    /// # Errors
    /// [`ProposeError`] if this replica is not the leader, the outcome is unknown, or the group has
    /// stopped.
    pub async fn propose(&self, batch: Bytes) -> Result<Vec<Outcome>, ProposeError> {
        #[expect(clippy::disallowed_methods, reason = "passed to `run_write`")]
        let write = async {
            let response = self.raft.client_write_ff(BatchBytes(batch)).await;
            Ok(response.map_err(|_| ProposeError::Stopped)?.await)
        };
        match self.run_write(write).await.ok_or(ProposeError::Unknown)?? {
            Ok(Ok(write_response)) => Ok(write_response.data.0),
            Ok(Err(ClientWriteError::ForwardToLeader(redirect))) => Err(ProposeError::NotLeader {
                hint: redirect.leader_node,
            }),
            // openraft returns this error only for membership changes.
            Ok(Err(ClientWriteError::ChangeMembershipError(_))) | Err(_) => {
                Err(ProposeError::Unknown)
            }
        }
    }

    /// Runs an openraft write. Returns `None`, with the outcome unknown, if this replica's
    /// leadership ends or a newer term begins first.
    ///
    /// Every write must go through this method, because openraft never completes one whose log
    /// entry was replaced by an installed snapshot.
    async fn run_write<T>(&self, write: impl Future<Output = T>) -> Option<T> {
        self.contact.wake();
        let mut leader_info = self.leader_info();
        let (was_leader, term) = {
            let leader_info = leader_info.borrow_and_update();
            (leader_info.role == Role::Leader, leader_info.term)
        };
        let has_ended = |current: &LeaderInfo| {
            current.term > term || was_leader && current.role != Role::Leader
        };
        tokio::select! {
            biased;
            response = write => Some(response),
            // An error means that the group has stopped, and openraft then fails the write itself.
            Ok(_) = leader_info.wait_for(has_ended) => None,
        }
    }

    /// Waits until [`RaftGroup::view`] contains everything that any leader accepted before this
    /// call. This holds once a majority has confirmed this replica's leadership and the replica has
    /// applied all committed entries. Each call costs a round of heartbeats, so concurrent reads
    /// should share a call.
    ///
    /// # Errors
    /// [`ReadError`] if this replica is not the leader, a majority does not respond, or the group
    /// has stopped.
    pub async fn confirm_read(&self) -> Result<(), ReadError> {
        self.contact.wake();
        // Retry, because openraft waits for only one heartbeat interval, and a follower does not
        // respond while it syncs entries.
        let deadline = Instant::now() + self.log.election_sync_time();
        loop {
            match self.confirm_once().await {
                Err(ReadError::NoQuorum) if Instant::now() < deadline => {
                    tokio::time::sleep(READ_RETRY_DELAY).await;
                }
                result => return result,
            }
        }
    }

    async fn confirm_once(&self) -> Result<(), ReadError> {
        match self.raft.ensure_linearizable().await {
            Ok(_) => self.wait_for_own_term_applied().await,
            Err(RaftError::APIError(CheckIsLeaderError::ForwardToLeader(redirect))) => {
                Err(ReadError::NotLeader {
                    hint: redirect.leader_node,
                })
            }
            Err(RaftError::APIError(CheckIsLeaderError::QuorumNotEnough(_))) => {
                Err(ReadError::NoQuorum)
            }
            Err(RaftError::Fatal(_)) => Err(ReadError::Stopped),
        }
    }

    /// Waits until [`RaftGroup::leader_info`], which may lag behind openraft's core, shows that an
    /// entry from this leader's own term has been applied.
    async fn wait_for_own_term_applied(&self) -> Result<(), ReadError> {
        let mut leader_info = self.leader_info();
        let applied = leader_info.wait_for(|leader_info| {
            leader_info.role != Role::Leader || leader_info.applied_own_term
        });
        let timeout = self.timing.election_max.max(self.log.election_sync_time());
        let applied = tokio::time::timeout(timeout, applied).await;
        let leader_info = applied
            .map_err(|_| ReadError::NoQuorum)?
            .map_err(|_| ReadError::Stopped)?;
        match leader_info.role {
            Role::Leader => Ok(()),
            _ => Err(ReadError::NotLeader {
                hint: leader_info.leader.map(|(_, node)| node),
            }),
        }
    }

    /// Returns a view of this replica's applied state. See [`RaftGroup::confirm_read`] for when
    /// reads may be served from it. On a follower, the state is at least as recent as the last
    /// [`RaftGroup::catch_up`].
    #[must_use]
    pub fn view(&self) -> View {
        self.generations.view()
    }

    /// Copies the next rows for the split that creates `child`, with a reservation from `space`.
    /// The copy is discarded if these calls stop.
    ///
    /// # Errors
    /// Fails if the store cannot be read or written, or the state is corrupt.
    pub fn prepare_split(
        &self,
        child: ShardId,
        space: &Arc<Budget>,
    ) -> Result<SplitStep, storage::Error> {
        self.generations.prepare_split(child, space)
    }

    /// Whether the shard has split, and the child has not elected a leader yet. See [`SplitHold`].
    #[must_use]
    pub fn has_new_child(&self) -> bool {
        self.split_hold.applies(self.view().shards())
    }

    /// Takes a snapshot of the applied state.
    ///
    /// # Errors
    /// Fails if the store cannot be read or the state is corrupt.
    pub fn export(&self) -> Result<Export, storage::Error> {
        let snapshot = self.generations.snapshot()?;
        Ok(Export::new(snapshot, self.timing.snapshot_lifetime))
    }

    /// Removes and returns the snapshot captured after the latest `CheckConsistency` command, if
    /// any. Call this regularly, because the snapshot is held until it is taken.
    #[must_use]
    pub fn take_check_snapshot(&self) -> Option<Export> {
        let snapshot = self.generations.take_check_snapshot()?;
        Some(Export::new(snapshot, self.timing.snapshot_lifetime))
    }

    /// Returns [`State::last_applied`] without building the rest of the state.
    #[must_use]
    pub fn last_applied(&self) -> Option<u64> {
        self.state.last_applied()
    }

    /// Returns a watch on the group's state.
    #[must_use]
    pub fn state(&self) -> StateWatch {
        self.state.clone()
    }

    /// Returns a watch on the group's leader.
    #[must_use]
    pub fn leader_info(&self) -> watch::Receiver<LeaderInfo> {
        self.leader_info.clone()
    }

    /// Returns the number of entries that this replica has yet to apply, including both the entries
    /// in its log and those that a leader has reported as committed. Returns `None` while the lag
    /// is unknown: on a follower until the first append since the group was opened, and on a leader
    /// until a majority has responded.
    #[must_use]
    pub fn lag_entries(&self) -> Option<u64> {
        let state = self.state.current();
        let last_index = state.last_log.unwrap_or_default();
        let highest_index = match (state.role, self.follower.known_committed()) {
            (Role::Leader, _) if state.quorum_age.is_some() => last_index,
            (Role::Leader, _) | (_, 0) => return None,
            (_, committed) => last_index.max(committed),
        };
        Some(highest_index.saturating_sub(state.last_applied.unwrap_or_default()))
    }

    /// Returns the end position of this replica's log.
    ///
    /// # Errors
    /// Fails if the store cannot be read or the log is corrupt.
    pub fn log_end(&self) -> Result<LogEnd, storage::Error> {
        let Some(last) = self.log.last() else {
            return Ok(LogEnd::default());
        };
        let first = last.index.saturating_sub(LOG_END_SCAN_ENTRIES);
        let entries = self.log.read(first..=last.index, usize::MAX)?;
        let newest_ms = entries.iter().rev().find_map(|entry| match &entry.payload {
            Payload::Normal(BatchBytes(bytes)) => Some(Batch::decode(&bytes[..]).ok()?.time_ms),
            _ => None,
        });
        Ok(LogEnd {
            term: last.leader_id.term,
            index: last.index,
            newest_ms: newest_ms.unwrap_or_default(),
        })
    }

    /// Returns the number of received appends that this replica has not responded to yet.
    #[must_use]
    pub fn pending_appends(&self) -> usize {
        self.follower.pending_appends()
    }

    /// Returns the progress of the snapshot being received, if any.
    #[must_use]
    pub fn incoming_snapshot(&self) -> Option<ReceiveProgress> {
        self.snapshots.progress()
    }

    /// Handles a request from another replica. Requests for a different replica id are rejected: a
    /// message for a removed replica must never reach its replacement.
    ///
    /// # Errors
    /// Returns the failure to send back if the request is misaddressed, invalid or cannot be
    /// served.
    pub async fn handle(&self, request: RaftRequest) -> Result<RaftResponse, Failure> {
        if request.replica != self.replica.0 {
            let message = "this node has a different replica of the shard";
            return Err(failure(Reason::NoReplica, message));
        }
        let body = match request.body {
            Some(Body::Append(bytes)) => {
                self.follower
                    .handle_append(bytes, request.min_retained_index)
                    .await
            }
            Some(Body::Vote(bytes)) => self.voter.handle_vote(bytes).await,
            Some(Body::PreVote(bytes)) => self.voter.handle_pre_vote(bytes),
            // Boxed, because this future is large and rare: inlining it would make the future of
            // every append just as large.
            Some(Body::SnapshotChunk(bytes)) => Box::pin(self.snapshots.handle_chunk(bytes)).await,
            None => Err(failure(Reason::Internal, "empty request")),
        };
        Ok(RaftResponse { body: body? })
    }

    /// Returns the time since this replica was last contacted by a leader or last received
    /// responses from a majority of the voters. On a leader, only the responses count, because its
    /// own heartbeats do not prove that it is connected.
    #[must_use]
    pub fn time_since_contact(&self) -> Duration {
        let time_since_quorum = self.contact.time_since_quorum();
        match self.leader_info.borrow().role {
            Role::Leader => time_since_quorum,
            _ => time_since_quorum.min(self.contact.last_leader_contact().elapsed()),
        }
    }

    /// Whether [`RaftGroup::time_since_contact`] is short enough for a leader to keep serving.
    #[must_use]
    pub fn has_recent_contact(&self) -> bool {
        let silence_max = roost_base::failure_detector::QUORUM_SILENCE_MAX;
        self.time_since_contact() <= silence_max.max(self.timing.election_min)
    }

    /// Returns the time since the given replica last responded or, if it never has, since this
    /// replica was opened.
    #[must_use]
    pub fn time_since_response(&self, replica: ReplicaId) -> Duration {
        self.contact.time_since_response(replica)
    }

    /// Stops the group and waits until it has stopped writing. The replica can then be reopened.
    pub async fn shutdown(&self) {
        if let Err(error) = self.generations.discard_split() {
            tracing::warn!(%error, "failed to delete the copy for a split");
        }
        self.generations.close();
        if self.raft.shutdown().await.is_err() {
            tracing::warn!(
                replica = %self.replica,
                "the group had already stopped because of an error"
            );
        }
    }
}

impl Drop for RaftGroup {
    fn drop(&mut self) {
        self.generations.close();
        self.leader_watch_task.abort();
        self.election_task.abort();
    }
}
