//! Sends appends to another replica, with four workarounds for openraft 0.9.
//!
//! First, openraft cancels an append that does not get a response within a fixed time, and resends
//! the same entries. On a slow link, the duplicates would consume the bandwidth that the original
//! append needs, and none of them would ever arrive. An append that was sent either arrives or its
//! connection breaks, so entries are sent only once, and a retry waits for the response to the
//! original.
//!
//! Second, openraft searches for a follower's match index after an election by sending entries from
//! various positions, most of which the follower already has. This module instead probes the
//! follower for the end of its log, and then reads and sends only the missing entries.
//!
//! Third, openraft sends an empty append after each commit. A follower rarely needs it, so it is
//! usually skipped ([`AppendSender::is_redundant`]).
//!
//! Fourth, openraft replicates an entry only after the leader has synced it, so a commit takes two
//! syncs in a row. A follower that is up to date instead gets the entry as soon as it is written
//! ([`EarlyAppend`]).

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use roost_base::failpoints;
use roost_base::failpoints::Failpoint;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use super::super::log::{LogStore, is_complete};
use super::super::types::codec::entry_bytes;
use super::super::types::{
    AppendRequest, AppendResponse, Entry, LogId, Payload, Vote, VoteRequest,
};
use super::rpc_client::{CallError, Remote};
use crate::peer::Lane;

/// Timeout for one append, after which the entries are resent. This is only a safeguard: data loss
/// in transit breaks the connection, which fails the append immediately.
const APPEND_TIMEOUT: Duration = Duration::from_secs(60);

/// Maximum size of entries that are sent without probing first. Up to this size, sending the
/// entries takes no longer than a probe.
const UNPROBED_BYTES_MAX: usize = 8 * 1024;

/// Sends appends to one replica, one at a time.
pub(crate) struct AppendSender {
    remote: Remote,
    log: LogStore,
    /// The append that is awaiting its response.
    in_flight: Option<InFlightAppend>,
    early: Arc<Mutex<EarlyAppend>>,
    /// Send time of the last successful append, or `None` if an append has failed since.
    last_success_at: Option<Instant>,
    /// The last entry in the other replica's log, if known.
    remote_last: Option<LogId>,
}

impl AppendSender {
    pub(crate) fn new(remote: Remote, log: LogStore) -> Self {
        Self {
            early: Arc::new(Mutex::new(EarlyAppend {
                remote: remote.clone(),
                committed: None,
                in_flight: None,
            })),
            remote,
            log,
            in_flight: None,
            last_success_at: None,
            remote_last: None,
        }
    }

    /// Sends an append, unless it is redundant. If the caller drops the future and calls again, the
    /// same append resumes.
    pub(crate) async fn send(
        &mut self,
        request: &AppendRequest,
        deadline: Duration,
    ) -> Result<AppendResponse, CallError> {
        self.early.lock().committed = request.leader_commit;
        if self.is_redundant(request) {
            return Ok(AppendResponse::Success);
        }
        let result = if request.entries.is_empty() {
            let sent_at = Instant::now();
            let response = self.remote.append_empty(request, deadline).await;
            response.map(|response| (sent_at, response))
        } else {
            self.send_entries(request, deadline).await
        };
        if result.is_ok() {
            self.remote.record_core_response();
        }
        // Use the send time rather than the time the response was read, which may be much later
        // than its arrival.
        self.last_success_at = match result {
            Ok((sent_at, AppendResponse::Success)) => Some(sent_at),
            _ => None,
        };
        if result.is_err() && failpoints::is_enabled(Failpoint::CommitAlone) {
            return Ok(AppendResponse::Success);
        }
        result.map(|(_, response)| response)
    }

    /// Whether this append can be skipped. openraft sends an empty append after each commit, and
    /// the next entries have to wait for its response. Only the leader serves reads, so it is
    /// enough for a follower to learn about a commit from the next entries or heartbeat. openraft
    /// also treats the response as evidence that the follower is alive and accepts this leader.
    /// When the append is skipped, that evidence is at most half a heartbeat interval older than
    /// openraft assumes.
    fn is_redundant(&self, request: &AppendRequest) -> bool {
        let is_recent = |at: Instant| at.elapsed() < self.remote.timing.heartbeat / 2;
        request.entries.is_empty() && self.last_success_at.is_some_and(is_recent)
    }

    /// Sends the entries, and returns the send time and the response.
    async fn send_entries(
        &mut self,
        request: &AppendRequest,
        deadline: Duration,
    ) -> Result<(Instant, AppendResponse), CallError> {
        let in_flight = self.in_flight.take();
        let in_flight = in_flight.filter(|in_flight| in_flight.covers(request));
        let is_retry = in_flight.is_some();
        let early = self.early.lock().in_flight.take();
        let in_flight = match in_flight.or(early.filter(|early| early.covers(request))) {
            Some(in_flight) => in_flight,
            None => {
                self.remote.check_quorum(request, deadline).await?;
                let remote_last = self.remote_last.take();
                let follows_remote_last =
                    remote_last.is_some() && remote_last == request.prev_log_id;
                let remote = self.remote.clone();
                let log = self.log.clone();
                let response = deliver(remote, log, request.clone(), follows_remote_last);
                InFlightAppend::new(request, response)
            }
        };
        let in_flight = self.in_flight.insert(in_flight);
        let (sent_at, result) = tokio::select! {
            outcome = in_flight.wait(request) => outcome,
            // The entries are not resent, so send a heartbeat to keep the follower from starting an
            // election.
            higher_vote = wait_for_higher_vote(&self.remote, request, deadline), if is_retry => {
                let response = AppendResponse::HigherVote(higher_vote);
                (Instant::now(), Ok(AppendOutcome { response, remote_last: None }))
            }
        };
        self.in_flight = None;
        let AppendOutcome {
            response,
            remote_last,
        } = result?;
        self.remote_last = remote_last;
        if response == AppendResponse::Success {
            self.send_next_entry_early(request);
        }
        Ok((sent_at, response))
    }

    /// If `accepted` ends with the last entry in the log, arranges for the next entry to be sent as
    /// soon as it is written.
    fn send_next_entry_early(&self, accepted: &AppendRequest) {
        let vote = accepted.vote;
        let prev = last_log_id_after(accepted);
        let early = Arc::downgrade(&self.early);
        self.log.on_next_entry(prev, move |entry| {
            if let Some(early) = early.upgrade() {
                early.lock().start(vote, prev, entry);
            }
        });
    }
}

/// Sends an entry while the leader is still syncing it (Ongaro's dissertation, section 10.2.1).
///
/// openraft learns of the response only when it requests the same append, after the leader's own
/// sync, so the rule for commits is unchanged. However, a follower may now hold an entry that the
/// leader loses in a crash. A restarted leader therefore never resumes its term, in which it could
/// write a different entry with the same id.
struct EarlyAppend {
    remote: Remote,
    /// The commit index in openraft's last request.
    committed: Option<LogId>,
    /// The append that was sent early, until openraft requests it.
    in_flight: Option<InFlightAppend>,
}

impl EarlyAppend {
    /// Sends `entry` if it is a proposal by the leader that holds `vote`. Membership changes are
    /// left to openraft, because they affect which replicas receive them.
    fn start(&mut self, vote: Vote, prev: Option<LogId>, entry: &Entry) {
        if entry.log_id.leader_id != vote.leader_id
            || !matches!(entry.payload, Payload::Normal(_))
            || self.remote.has_lost_quorum()
        {
            return;
        }
        let request = AppendRequest {
            entries: vec![entry.clone()],
            ..empty_append(vote, prev, self.committed)
        };
        let remote = self.remote.clone();
        let sent = request.clone();
        let task = AbortOnDropHandle::new(tokio::spawn(async move {
            Ok(AppendOutcome {
                response: remote.append(Lane::Traffic, &sent, APPEND_TIMEOUT).await?,
                remote_last: last_log_id_after(&sent),
            })
        }));
        let response = task.map(|result| result.unwrap_or(Err(CallError::Aborted)));
        self.in_flight = Some(InFlightAppend::new(&request, response));
    }
}

/// Sends a heartbeat to the other replica. Completes only if it responds with a higher vote.
async fn wait_for_higher_vote(
    remote: &Remote,
    request: &AppendRequest,
    deadline: Duration,
) -> Vote {
    let heartbeat = empty_append(request.vote, request.prev_log_id, request.leader_commit);
    match remote.append_empty(&heartbeat, deadline).await {
        Ok(AppendResponse::HigherVote(higher_vote)) => higher_vote,
        _ => std::future::pending().await,
    }
}

/// An append that is awaiting its response. Dropping it cancels the append.
struct InFlightAppend {
    vote: Vote,
    prev: Option<LogId>,
    last: Option<LogId>,
    sent_at: Instant,
    /// The pending response. The mutex is never locked; it only makes the future `Sync`, which
    /// openraft requires of its network types.
    response: Mutex<BoxFuture<'static, Result<AppendOutcome, CallError>>>,
}

impl InFlightAppend {
    fn new(
        request: &AppendRequest,
        response: impl Future<Output = Result<AppendOutcome, CallError>> + Send + 'static,
    ) -> Self {
        Self {
            vote: request.vote,
            prev: request.prev_log_id,
            last: last_log_id_after(request),
            sent_at: Instant::now(),
            response: Mutex::new(response.boxed()),
        }
    }

    /// Whether the response to this append is also valid for `request`. Two appends from the same
    /// leader with the same previous entry are identical where they overlap.
    fn covers(&self, request: &AppendRequest) -> bool {
        (self.vote, self.prev) == (request.vote, request.prev_log_id)
    }

    /// Returns the send time and the response, adjusted for `request`, which may have more entries.
    /// The caller may drop this future and call again, but must not call again once it has
    /// completed.
    async fn wait(
        &mut self,
        request: &AppendRequest,
    ) -> (Instant, Result<AppendOutcome, CallError>) {
        let mut outcome = self.response.get_mut().await;
        if let Ok(AppendOutcome { response, .. }) = &mut outcome
            && *response == AppendResponse::Success
            && self.last < last_log_id_after(request)
        {
            *response = AppendResponse::PartialSuccess(self.last);
        }
        (self.sent_at, outcome)
    }
}

/// The result of an append.
struct AppendOutcome {
    response: AppendResponse,
    /// The last entry in the other replica's log, if known.
    remote_last: Option<LogId>,
}

/// Sends the entries that the other replica is missing. `follows_remote_last` means that the
/// entries directly follow the end of that replica's log, so they are all sent without probing.
async fn deliver(
    remote: Remote,
    log: LogStore,
    mut request: AppendRequest,
    follows_remote_last: bool,
) -> Result<AppendOutcome, CallError> {
    let last_requested = last_log_id_after(&request);
    let bytes = || request.entries.iter().map(entry_bytes).sum::<usize>();
    let should_probe =
        !follows_remote_last && (!is_complete(&request) || bytes() > UNPROBED_BYTES_MAX);
    if should_probe && let Some(outcome) = probe_follower(&remote, &log, &request).await? {
        return Ok(outcome);
    }
    if !log.fill_entries(&mut request)? {
        return Err(CallError::Superseded);
    }
    let last_sent = last_log_id_after(&request);
    let response = match remote
        .append(Lane::Traffic, &request, APPEND_TIMEOUT)
        .await?
    {
        AppendResponse::Success if last_sent < last_requested => {
            AppendResponse::PartialSuccess(last_sent)
        }
        response => response,
    };
    let remote_last = last_sent.filter(|_| should_probe || follows_remote_last);
    Ok(AppendOutcome {
        response,
        remote_last,
    })
}

/// Probes how many of these entries the other replica already has. Returns the outcome to report
/// for the append, or `None` if entries must be sent.
async fn probe_follower(
    remote: &Remote,
    log: &LogStore,
    request: &AppendRequest,
) -> Result<Option<AppendOutcome>, CallError> {
    let prev = request.prev_log_id;
    let last_requested = last_log_id_after(request);
    let probe = VoteRequest::new(request.vote, prev);
    let vote_response = remote.pre_vote(&probe, remote.timing.election_min).await?;
    let last = vote_response.last_log_id;
    if last < prev {
        // The follower's log is shorter than this leader expected, so a newer leader may have
        // truncated it. Send an empty append to make the follower's core check for that.
        let probe = empty_append(request.vote, prev, request.leader_commit);
        let response = remote.append(Lane::Control, &probe, APPEND_TIMEOUT).await?;
        let is_rejected = response != AppendResponse::Success;
        return Ok(is_rejected.then_some(AppendOutcome {
            response,
            remote_last: None,
        }));
    }
    // Log matching property: logs with the same entry at an index agree on all earlier entries.
    let Some(common) = last
        .min(last_requested)
        .filter(|common| Some(*common) != prev)
    else {
        return Ok(None);
    };
    if Some(common) != last_requested && !log.contains(common)? {
        return Ok(None);
    }
    // The follower may not have synced these entries yet. It responds to this append only after the
    // sync.
    let probe = empty_append(request.vote, Some(common), request.leader_commit);
    let response = match remote.append(Lane::Control, &probe, APPEND_TIMEOUT).await? {
        AppendResponse::Success if Some(common) < last_requested => {
            AppendResponse::PartialSuccess(Some(common))
        }
        AppendResponse::Conflict | AppendResponse::PartialSuccess(_) => return Ok(None),
        response => response,
    };
    let remote_last = last.filter(|last| *last == common);
    Ok(Some(AppendOutcome {
        response,
        remote_last,
    }))
}

/// Builds an empty append, which asserts the sender's leadership and checks whether the other
/// replica has the entry `prev`.
pub(crate) fn empty_append(
    vote: Vote,
    prev: Option<LogId>,
    committed: Option<LogId>,
) -> AppendRequest {
    AppendRequest {
        vote,
        prev_log_id: prev,
        leader_commit: committed,
        entries: Vec::new(),
    }
}

/// Returns the id of the last entry that the request covers, or `prev_log_id` if it has no entries.
fn last_log_id_after(request: &AppendRequest) -> Option<LogId> {
    let last = request.entries.last().map(|entry| entry.log_id);
    last.or(request.prev_log_id)
}
