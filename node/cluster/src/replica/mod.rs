//! This node's replicas: proposals, confirmed reads, leadership and delivery.
//!
//! A [`Replica`] is this node's copy of one shard. [`Replicas`] holds all of them and serves
//! requests from the router and from other nodes. This module does not send requests to other
//! shards; the router does that.

mod append_backpressure;
mod backup_snapshot;
mod cleanup_marks;
pub mod clock;
mod consistency_check;
mod delivery;
mod device_last_seen;
mod due_time;
mod error;
mod exchange_check;
mod external_job_queues;
mod global_rate_limit;
mod leader_transfer;
mod leadership_checks;
mod linger;
#[cfg(test)]
mod login_and_timer_tests;
mod maintenance;
mod node_readiness;
mod outbox_signals;
pub mod ownership;
pub mod proposal_encoding;
mod proposal_fair_share;
#[cfg(test)]
mod proposal_rejection_tests;
mod proposer;
mod push_scanner;
mod quorum_loss_recovery;
mod read_barrier;
mod reads;
mod registry;
mod split;
#[cfg(test)]
mod split_tests;
#[cfg(test)]
mod stalled_disk_tests;
mod status;
mod timers;

use std::sync::Arc;

pub use backup_snapshot::Checkpoints;
use clock::{PeerHealth, ShardClock, Time};
use consistency_check::Checksums;
use delivery::Delivery;
pub use delivery::{DeliveryTarget, ENTRY_OVERHEAD_BYTES, body_bytes};
use device_last_seen::LastSeenTracker;
pub use error::Error;
pub use external_job_queues::{ExternalJob, JobQueues, JobReceivers, PerWorker};
pub use linger::Linger;
pub use outbox_signals::OutboxSignals;
use parking_lot::Mutex;
use proposer::Proposer;
pub use proposer::{BatchRules, ProposerLimits, RulesProvider};
use push_scanner::PushScanner;
use read_barrier::ReadBarrier;
use reads::DeviceLookup;
pub use registry::{Replicas, limits};
use roost_base::admission_policy::Reveals;
use roost_base::auth::ClusterSecret;
use roost_base::ids::{NodeId, OutboxId, ReplicaId, ShardId, UserId, UserRef, user_hash};
use roost_base::rate_limiters::KeyedRateLimiter;
use roost_base::{admission_policy, versions};
use roost_proto::peer::{
    AttachRequest, AttachResponse, EphemeralResponse, GrantCredits, NoAccount, ShardResponse,
    shard_request, shard_response,
};
use roost_proto::storage::{OutboxTrim, Outcome, Proposal, command, outcome};
use roost_proto::v1::{self, Code};
use roost_state::shard::read::{Reader, authorized_queries};
use roost_state::shard::{Effects, read};
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

use crate::peer::LinkId;
use crate::raft::{RaftGroup, Role, View};

/// Maximum number of completed uploads that a replica holds for the file inventory. Beyond it, the
/// inventory checks all of the replica's files.
const COMPLETED_FILES_MAX: usize = 1_024;

/// This node's copy of one shard.
pub struct Replica {
    shard: ShardId,
    id: ReplicaId,
    group: Arc<RaftGroup>,
    proposer: Proposer,
    barrier: ReadBarrier,
    delivery: Arc<Delivery>,
    clock: Arc<ShardClock>,
    /// The dedup window from this node's settings. Only the leader's value takes effect.
    dedup_window_ms: u64,
    /// The `app.restrict_users` setting.
    restricts_app_users: bool,
    outbox: Arc<OutboxSignals>,
    /// Wakes the maintenance task when there are entries to delete.
    trim_needed: Notify,
    /// Wakes the timer task when an external job is added or a device needs a push notification.
    job_added: Notify,
    external_jobs: JobQueues,
    last_seen: LastSeenTracker,
    push_scanner: PushScanner,
    /// Per-user and per-network usage of the cluster-wide rate limits.
    rate_limiter: KeyedRateLimiter<(u64, u32)>,
    secret: ClusterSecret,
    disk_low: Arc<dyn Fn() -> bool + Send + Sync>,
    peer_health: Arc<PeerHealth>,
    disk_stalled: watch::Receiver<bool>,
    ticker_origin: tokio::time::Instant,
    /// See [`Replica::leader`].
    leader: watch::Sender<Option<NodeId>>,
    rules: RulesProvider,
    checksums: Checksums,
    /// See [`Replica::take_completed_files`].
    completed_files: Mutex<Vec<(String, String)>>,
    corruption: Arc<Mutex<Option<String>>>,
    stop: CancellationToken,
}

/// Dependencies and settings of a [`Replica`].
pub struct ReplicaConfig {
    /// The shard that the replica belongs to.
    pub shard: ShardId,
    /// The open Raft group.
    pub group: Arc<RaftGroup>,
    /// The cluster secret.
    pub secret: ClusterSecret,
    /// Source of shard time.
    pub clock: Arc<ShardClock>,
    /// Source of the rules that the leader passes to the state machine with every batch.
    pub rules: RulesProvider,
    /// Limits for the proposer.
    pub limits: ProposerLimits,
    /// Maximum combined number of attachments and watches on the shard.
    pub attachments_max: usize,
    /// Wakes the outbox relay.
    pub outbox: Arc<OutboxSignals>,
    /// Queues for jobs that call services outside the cluster.
    pub external_jobs: JobQueues,
    /// Whether this node's free disk space is below its reserve.
    pub disk_low: Arc<dyn Fn() -> bool + Send + Sync>,
    /// Clock and disk reports from the other nodes.
    pub peer_health: Arc<PeerHealth>,
    /// Whether a sync of this node's store is taking longer than
    /// [`Timing::sync_max`](crate::raft::Timing::sync_max).
    pub disk_stalled: watch::Receiver<bool>,
    /// Reference time for periodic tasks, shared by all replicas on the node.
    pub ticker_origin: tokio::time::Instant,
}

impl Replica {
    /// Starts the replica's tasks.
    #[must_use]
    pub fn start(id: ReplicaId, config: ReplicaConfig) -> Arc<Self> {
        let stop_token = CancellationToken::new();
        let group = config.group;
        let proposer = Proposer::start(
            config.shard,
            Arc::clone(&group),
            Arc::clone(&config.clock),
            Arc::clone(&config.rules),
            config.limits,
            stop_token.clone(),
        );
        let corruption = Arc::new(Mutex::new(None));
        let replica = Arc::new(Self {
            shard: config.shard,
            id,
            proposer,
            barrier: ReadBarrier::start(config.shard, Arc::clone(&group), stop_token.clone()),
            delivery: Delivery::start(
                config.shard,
                Arc::clone(&group),
                Arc::clone(&config.clock),
                config.attachments_max,
                Arc::clone(&corruption),
                stop_token.clone(),
            ),
            group,
            clock: config.clock,
            dedup_window_ms: (config.rules)().limits.dedup_window_ms,
            restricts_app_users: (config.rules)().limits.restricts_app_users,
            outbox: config.outbox,
            trim_needed: Notify::new(),
            job_added: Notify::new(),
            external_jobs: config.external_jobs,
            last_seen: LastSeenTracker::default(),
            push_scanner: PushScanner::default(),
            rate_limiter: KeyedRateLimiter::default(),
            secret: config.secret,
            corruption,
            disk_low: config.disk_low,
            peer_health: config.peer_health,
            disk_stalled: config.disk_stalled,
            ticker_origin: config.ticker_origin,
            leader: watch::Sender::default(),
            rules: config.rules,
            checksums: Checksums::default(),
            completed_files: Mutex::default(),
            stop: stop_token,
        });
        let leadership_task = Arc::clone(&replica);
        tokio::spawn(async move {
            leadership_task
                .stop
                .run_until_cancelled(leadership_task.watch_leadership())
                .await
        });
        let maintenance_task = Arc::clone(&replica);
        tokio::spawn(async move {
            maintenance_task
                .stop
                .run_until_cancelled(maintenance::run(&maintenance_task))
                .await
        });
        let timer_task = Arc::clone(&replica);
        tokio::spawn(async move {
            timer_task
                .stop
                .run_until_cancelled(timers::run(&timer_task))
                .await
        });
        replica
    }

    /// The shard that the replica belongs to.
    #[must_use]
    pub fn shard(&self) -> ShardId {
        self.shard
    }

    /// The replica's id.
    #[must_use]
    pub fn id(&self) -> ReplicaId {
        self.id
    }

    /// The replica's Raft group.
    #[must_use]
    pub fn group(&self) -> &Arc<RaftGroup> {
        &self.group
    }

    /// Returns the shard's current time, which is valid only on the leader.
    #[must_use]
    pub fn time(&self) -> Time {
        self.clock.now()
    }

    /// Returns the state applied so far. Only a leader may expose it to clients, and only after a
    /// confirmed read.
    #[must_use]
    pub fn view(&self) -> View {
        self.group.view()
    }

    /// Handles a request addressed to the shard's leader.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn handle(&self, request: shard_request::Request) -> Result<ShardResponse, Error> {
        self.unless_disk_stalled(self.dispatch(request)).await
    }

    async fn dispatch(&self, request: shard_request::Request) -> Result<ShardResponse, Error> {
        let revealed_user = match admission_policy::query_cost(&request).reveals {
            Reveals::Account(user) => Some(user.to_owned()),
            Reveals::Nothing | Reveals::Accounts(_) => None,
        };
        // The state machine checks the ownership of commands.
        let subjects = match &request {
            shard_request::Request::Propose(_) => ownership::Subjects::new(),
            query => ownership::subjects(query),
        };
        let mut response = match request {
            shard_request::Request::Propose(proposal) => {
                proposal_encoding::verify_checksum(&proposal)?;
                shard_response::Response::Outcome(self.propose_encoded(proposal).await?)
            }
            shard_request::Request::Authenticate(request) => {
                shard_response::Response::AuthenticateResponse(self.authenticate(&request).await?)
            }
            shard_request::Request::ListUsers(request) => shard_response::Response::Users(
                self.read(|rows| authorized_queries::users(rows, &request))
                    .await?,
            ),
            shard_request::Request::ListFiles(request) => shard_response::Response::Files(
                self.read(|rows| Ok(read::files(rows, request)?)).await?,
            ),
            shard_request::Request::ReadCluster(request) => shard_response::Response::Cluster(
                Box::new(self.read_cluster(request.known_epoch).await?),
            ),
            shard_request::Request::ReadAccount(request) => shard_response::Response::Account(
                self.read(|rows| {
                    authorized_queries::account(rows, &self.secret, UserRef::new(&request.user))
                })
                .await?,
            ),
            shard_request::Request::ExportUser(request) => shard_response::Response::Export(
                self.read(|rows| Ok(read::export(rows, &request)?)).await?,
            ),
            shard_request::Request::ExportRestrictions(request) => {
                let read = self.read(|rows| Ok(read::export_restrictions(rows, &request)?));
                shard_response::Response::Export(read.await?)
            }
            shard_request::Request::ReadContacts(request) => {
                shard_response::Response::Contacts(self.read_contacts(&request).await?)
            }
            shard_request::Request::ReadProfile(request) => shard_response::Response::Profile(
                self.read(|rows| authorized_queries::profile(rows, &request))
                    .await?,
            ),
            shard_request::Request::ReadKeys(request) => shard_response::Response::Keys(
                self.read(|rows| {
                    authorized_queries::keys(rows, &request, self.restricts_app_users)
                })
                .await?,
            ),
            shard_request::Request::ReadMemberKeys(request) => shard_response::Response::Keys(
                self.read(|rows| authorized_queries::keys_of(rows, &request.users))
                    .await?,
            ),
            shard_request::Request::FindUsers(request) => shard_response::Response::FoundUsers(
                self.read(|rows| authorized_queries::find_users(rows, request))
                    .await?,
            ),
            shard_request::Request::ReadPublishedItems(request) => {
                shard_response::Response::PublishedItems(
                    self.read(|rows| authorized_queries::published(rows, &request))
                        .await?,
                )
            }
            shard_request::Request::ReadGroup(request) => shard_response::Response::Group(
                self.read(|rows| authorized_queries::group(rows, &request))
                    .await?,
            ),
            shard_request::Request::ReadGroupReceipts(request) => {
                shard_response::Response::GroupReceipts(
                    self.read(|rows| authorized_queries::message_receipts(rows, &request))
                        .await?,
                )
            }
            shard_request::Request::ReadAccessList(request) => {
                shard_response::Response::AccessList(
                    self.read(|rows| authorized_queries::access_list(rows, &request))
                        .await?,
                )
            }
            shard_request::Request::ReadChatStates(request) => {
                shard_response::Response::ChatStates(
                    self.read(|rows| {
                        authorized_queries::chat_states(rows, UserRef::new(&request.user))
                    })
                    .await?,
                )
            }
            shard_request::Request::ReadGroups(request) => shard_response::Response::Groups(
                self.read(|rows| authorized_queries::groups(rows, UserRef::new(&request.user)))
                    .await?,
            ),
            shard_request::Request::ReadFileRecipients(request) => {
                shard_response::Response::FileRecipients(
                    self.read(|rows| {
                        authorized_queries::file_recipients(rows, &self.secret, &request)
                    })
                    .await?,
                )
            }
            shard_request::Request::ReadMedia(request) => {
                shard_response::Response::MediaLookupResponse(self.read_media(&request).await?)
            }
            shard_request::Request::FindRequiredMedia(request) => {
                shard_response::Response::MediaLookupResponse(self.find_media(request).await?)
            }
            shard_request::Request::CheckQuorum(request) => {
                shard_response::Response::CheckQuorumResponse(
                    self.read_majority(&request.excluded_node).await?,
                )
            }
            shard_request::Request::ReadLogPosition(_) => {
                shard_response::Response::LogPosition(self.read_log_position().await?)
            }
            shard_request::Request::ChargeBudget(request) => {
                shard_response::Response::ChargeBudgetResponse(self.charge(&request)?)
            }
            shard_request::Request::ReadLookupBudget(request) => {
                shard_response::Response::LookupBudget(self.read_lookups(request)?)
            }
            shard_request::Request::PrepareBackup(prepare) => {
                shard_response::Response::PrepareBackup(self.prepare_backup(prepare).await?)
            }
            shard_request::Request::Ephemeral(request) => {
                let devices = self.deliver_ephemeral(*request)?;
                shard_response::Response::Ephemeral(EphemeralResponse { devices })
            }
        };
        if let Some(user) = revealed_user
            && !self.has_account(&user)?
        {
            response = shard_response::Response::NoAccount(NoAccount {});
        }
        self.check_ownership(&subjects)?;
        Ok(ShardResponse {
            response: Some(response),
        })
    }

    /// Proposes a command and waits until it is applied locally.
    ///
    /// # Errors
    /// [`Error::DiskLow`] for new messages while free disk space is below the reserve; otherwise
    /// see [`Error`].
    pub async fn propose(&self, command: command::Command) -> Result<Outcome, Error> {
        let proposal = proposal_encoding::encode(command);
        proposal_encoding::check_level(&proposal, (self.rules)().level).map_err(Error::Internal)?;
        self.propose_encoded(proposal).await
    }

    /// Like [`Replica::propose`], but takes an encoded command.
    ///
    /// # Errors
    /// See [`Replica::propose`].
    pub async fn propose_encoded(&self, proposal: Proposal) -> Result<Outcome, Error> {
        if proposal.enqueues_messages {
            self.check_accepts_messages()?;
        }
        // Without this check, a new cluster's first commands would have timestamps in 1970.
        if proposal.needs_time {
            self.check_clock_settled()?;
        }
        if !versions::supports_level(proposal.feature_level) {
            let reason = "this node's version is too old to support the command";
            return Err(Error::Internal(reason.to_owned()));
        }
        let outcome = self.proposer.propose(proposal).await?;
        match outcome.outcome {
            Some(outcome::Outcome::Moved(moved)) => Err(Error::Moved {
                shards: moved.shards,
            }),
            _ => Ok(outcome),
        }
    }

    /// Attaches a session; see [`Delivery::attach`].
    ///
    /// # Errors
    /// See [`Error`]. Rejections are returned in the response.
    pub async fn attach(
        &self,
        request: AttachRequest,
        target: DeliveryTarget,
    ) -> Result<AttachResponse, Error> {
        self.unless_disk_stalled(self.barrier.confirm()).await?;
        if !self.is_serving() {
            return Err(Error::NotLeader { leader: None });
        }
        let user =
            UserId::parse(&request.user).map_err(|error| Error::Internal(error.to_string()))?;
        let subjects = [user_hash(&request.user)];
        // Read this before the row, because a mark is forgotten once the row shows it.
        let acked_revision = self
            .proposer
            .marks
            .acked_revision(&request.user, request.device);
        let lookup = self.device(&request.user, request.device)?;
        self.check_ownership(&subjects)?;
        let (row, device) = match lookup {
            DeviceLookup::Found(row, device) => (row, device),
            lookup => return Ok(rejected_response(lookup.rejection())),
        };
        let mut request = request;
        if let Some(cursor) = &mut request.cursor {
            if cursor.incarnation != row.incarnation || cursor.seq >= row.queue.next_seq {
                return Ok(rejected_response(rejection(
                    Code::BadCursor,
                    "the cursor does not belong to this queue; reconnect without a cursor",
                )));
            }
            cursor.seq = cursor.seq.max(device.cursor_seq);
        }
        let latest_revision = row.receipts.next_revision.saturating_sub(1);
        let receipts_after = match (request.receipts_after, request.cursor) {
            (Some(after), _) => after.min(latest_revision),
            (None, Some(_)) => acked_revision
                .filter(|revision| (device.receipt_revision..=latest_revision).contains(revision))
                .unwrap_or(device.receipt_revision),
            (None, None) => latest_revision,
        };
        let link = target.link;
        let attach_result = self.delivery.attach(user, &request, receipts_after, target);
        // Check again: leadership may have been lost, or the user's devices may have changed, just
        // before the attachment was registered.
        if !self.is_serving() {
            self.delivery.detach(link, request.attachment);
            return Err(Error::NotLeader { leader: None });
        }
        let lookup = self.device(&request.user, request.device)?;
        self.check_ownership(&subjects)
            .inspect_err(|_| self.delivery.detach(link, request.attachment))?;
        let row = match lookup {
            DeviceLookup::Found(row, _) => row,
            lookup => {
                self.delivery.detach(link, request.attachment);
                return Ok(rejected_response(lookup.rejection()));
            }
        };
        Ok(AttachResponse {
            error: attach_result.err(),
            cursor: request.cursor,
            receipts_after,
            has_other_devices: row.devices.len() > 1,
            is_lookup_budget_exhausted: self.is_lookup_budget_exhausted(&request.user)?,
        })
    }

    /// Adds credits to a session's window, or records its receipt ack.
    pub fn grant(&self, link: LinkId, grant: &GrantCredits) {
        if grant.receipt_revision == 0 {
            self.delivery.grant(link, grant);
        } else if let Some((user, device)) = self.delivery.device_of(link, grant.attachment) {
            self.proposer
                .marks
                .ack_receipts(user.as_str(), device.0, grant.receipt_revision);
        }
    }

    /// Deletes an outbox's rows up to `number` with the next log entry, unless a backup has paused
    /// trimming or leadership changes first. The destination must have committed them.
    pub(crate) fn trim_outbox_later(&self, destination: OutboxId, number: u64) {
        self.proposer.marks.trim_outbox(destination, number);
    }

    /// Proposes an entry that carries only the pending cleanup and this node's shard count.
    pub(crate) async fn propose_no_op(&self) -> Result<(), Error> {
        let no_op = command::Command::OutboxTrim(OutboxTrim::default());
        self.propose(no_op).await.map(drop)
    }

    /// The attachments of this shard.
    #[must_use]
    pub fn delivery(&self) -> &Delivery {
        &self.delivery
    }

    /// Performs the side effects of applied commands. A follower does not have attachments and does
    /// not wake any tasks; the next leader finds the pending work in the shard's state.
    pub fn apply_effects(&self, mut effects: Effects) {
        if !effects.completed_files.is_empty() {
            let mut files = self.completed_files.lock();
            files.append(&mut effects.completed_files);
            files.truncate(COMPLETED_FILES_MAX);
        }
        let receipt_users = effects.receipts.iter().map(|(user, _)| user);
        self.delivery
            .wake(effects.woken_users.iter().chain(receipt_users));
        for (user, device, reason) in &effects.closed_sessions {
            self.delivery.disconnect_device(user, *device, *reason);
        }
        if effects.split.is_some() {
            self.delivery.release_moved_users();
        }
        for user in &effects.reattach {
            self.delivery.force_reattach(user);
        }
        if self.group.leader_info().borrow().role == Role::Leader {
            if !effects.trims.is_empty() {
                self.trim_needed.notify_one();
            }
            let is_offline =
                |(user, device): &(UserId, _)| !self.delivery.is_attached(user, *device);
            let candidates: Vec<_> = effects
                .push_candidates
                .iter()
                .filter(|device| is_offline(device))
                .chain(&effects.called_devices)
                .collect();
            if effects.has_external_job || !candidates.is_empty() {
                self.push_scanner.add(candidates.into_iter().cloned());
                self.job_added.notify_one();
            }
            status::record_effect_metrics(&effects);
            // A split copies the rows that the shard has pending for itself.
            let child_outboxes = effects
                .split
                .map(|child| [child.receipt_outbox(), child.copy_outbox()]);
            for destination in effects
                .outbox
                .into_iter()
                .chain(child_outboxes.into_iter().flatten())
            {
                self.outbox.raise(self.shard, destination);
            }
        }
    }

    /// Returns the owner and id of each upload that has completed since the last call, or `None` if
    /// there were too many.
    pub(crate) fn take_completed_files(&self) -> Option<Vec<(String, String)>> {
        let files = std::mem::take(&mut *self.completed_files.lock());
        (files.len() < COMPLETED_FILES_MAX).then_some(files)
    }

    /// Converts a storage error from a read that happened outside of applying a batch. Corruption
    /// is recorded so that the supervisor takes the replica out of service.
    pub fn handle_read_error(&self, error: roost_state::storage::Error) -> Error {
        if matches!(error, roost_state::storage::Error::Corrupt { .. }) {
            self.corruption
                .lock()
                .get_or_insert_with(|| error.to_string());
        }
        Error::Internal(error.to_string())
    }

    /// Returns the corruption that a read has detected, if any.
    #[must_use]
    pub fn corruption(&self) -> Option<String> {
        self.corruption.lock().clone()
    }

    /// Closes the attachments, then stops the replica's tasks, and finally stops its Raft group.
    pub async fn stop(&self) {
        self.delivery.close();
        self.stop.cancel();
        self.group.shutdown().await;
    }
}

/// Returns a reader for the rows of a view.
#[must_use]
pub fn reader(view: &View) -> Reader<'_> {
    Reader::new(view.store().as_ref(), view.prefix())
}

fn rejected_response(error: v1::Error) -> AttachResponse {
    AttachResponse {
        error: Some(error),
        ..AttachResponse::default()
    }
}

fn rejection(code: Code, message: &str) -> v1::Error {
    v1::Error {
        code: code.into(),
        message: message.to_owned(),
        ..v1::Error::default()
    }
}

impl From<crate::raft::ReadError> for Error {
    fn from(error: crate::raft::ReadError) -> Self {
        match error {
            crate::raft::ReadError::NotLeader { hint } => Self::NotLeader { leader: hint },
            crate::raft::ReadError::NoQuorum => Self::NotLeader { leader: None },
            crate::raft::ReadError::Stopped => Self::NoReplica,
        }
    }
}
