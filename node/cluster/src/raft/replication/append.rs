//! Appends to another replica, and three corrections of openraft 0.9.
//!
//! openraft cancels an append that is not answered within a fixed time, and sends the same entries again. On a slow link the
//! copies would use up the bandwidth that the first append needs, and none would ever arrive. But an append that was sent does
//! arrive, or its connection breaks. So entries are sent once, and a repeated request waits for the answer to the first one.
//!
//! openraft also finds the index up to which a follower's log agrees with a new leader's by sending entries from different
//! places. The follower has most of them. So the follower is first asked how far its log reaches, and only the entries that it
//! lacks are read and sent.
//!
//! And openraft sends an append without entries after each commit, which a follower can mostly do without
//! ([`Appends::is_needless`]).

use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use roost_base::failpoints;
use roost_base::failpoints::Failpoint;
use tokio::time::Instant;

use super::super::log::{LogStore, is_complete};
use super::super::types::codec::entry_bytes;
use super::super::types::{AppendRequest, AppendResponse, LogId, Vote, VoteRequest};
use super::remote::{CallError, Remote};
use crate::peer::Lane;

/// Time-out for one append, after which the entries are sent again. It is only a safeguard: data lost on the way breaks the
/// connection, which ends the append at once.
const APPEND_TIMEOUT: Duration = Duration::from_secs(60);

/// Up to this size, entries are sent without asking first: they take no longer than the question.
const UNPROBED_BYTES_MAX: usize = 8 * 1024;

/// Sends appends to one replica, one after the other.
pub(crate) struct AppendSender {
    remote: Remote,
    log: LogStore,
    /// The append that has been sent and not yet answered.
    in_flight: Option<InFlightAppend>,
    /// When the last successful append was sent; `None` if an append has failed since.
    last_success_at: Option<Instant>,
    /// The last entry of the other replica's log, if it is known.
    remote_last: Option<LogId>,
}

impl AppendSender {
    pub(crate) fn new(remote: Remote, log: LogStore) -> Self {
        Self {
            remote,
            log,
            in_flight: None,
            last_success_at: None,
            remote_last: None,
        }
    }

    /// Sends an append, unless it is needless. If the caller drops the future and calls again, the same append continues.
    pub(crate) async fn send(
        &mut self,
        request: &AppendRequest,
        deadline: Duration,
    ) -> Result<AppendResponse, CallError> {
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
        // The time when the append was sent, not when its answer was read: the answer may have waited here for long.
        self.last_success_at = match result {
            Ok((sent_at, AppendResponse::Success)) => Some(sent_at),
            _ => None,
        };
        if result.is_err() && failpoints::on(Failpoint::CommitAlone) {
            return Ok(AppendResponse::Success);
        }
        result.map(|(_, response)| response)
    }

    /// Whether the follower can do without this append. openraft sends an append without entries after each commit, and the
    /// next entries wait for its answer. But only the leader's state is read, so a follower may learn of a commit with the next
    /// entries or the next heartbeat. openraft also takes the answer as proof that the follower is alive and agrees. That proof
    /// is then older than openraft assumes, by at most half a heartbeat interval.
    fn is_redundant(&self, request: &AppendRequest) -> bool {
        let is_recent = |at: Instant| at.elapsed() < self.remote.timing.heartbeat / 2;
        request.entries.is_empty() && self.last_success_at.is_some_and(is_recent)
    }

    /// Returns when the entries were sent, and the answer.
    async fn send_entries(
        &mut self,
        request: &AppendRequest,
        deadline: Duration,
    ) -> Result<(Instant, AppendResponse), CallError> {
        let in_flight = self.in_flight.take();
        let in_flight = in_flight.filter(|in_flight| in_flight.covers(request));
        let is_retry = in_flight.is_some();
        let in_flight = match in_flight {
            Some(in_flight) => in_flight,
            None => {
                self.remote.check_quorum(request, deadline).await?;
                let remote_last = self.remote_last.take();
                let is_next = remote_last.is_some() && remote_last == request.prev_log_id;
                let (remote, log) = (self.remote.clone(), self.log.clone());
                let response = deliver(remote, log, request.clone(), is_next);
                InFlightAppend::new(request, response)
            }
        };
        let in_flight = self.in_flight.insert(in_flight);
        let (sent_at, result) = tokio::select! {
            outcome = in_flight.wait(request) => outcome,
            // The entries are not sent again. Without another sign of its leader the follower would start an election.
            higher = wait_for_higher_vote(&self.remote, request, deadline), if is_retry => {
                let response = AppendResponse::HigherVote(higher);
                (Instant::now(), Ok(AppendOutcome { response, remote_last: None }))
            }
        };
        self.in_flight = None;
        let AppendOutcome {
            response,
            remote_last,
        } = result?;
        self.remote_last = remote_last;
        Ok((sent_at, response))
    }
}

/// Shows the other replica that this one leads. Returns only if the other replica answers with a higher vote.
async fn wait_for_higher_vote(
    remote: &Remote,
    request: &AppendRequest,
    deadline: Duration,
) -> Vote {
    let heartbeat = empty_append(request.vote, request.prev_log_id, request.leader_commit);
    match remote.append_empty(&heartbeat, deadline).await {
        Ok(AppendResponse::HigherVote(higher)) => higher,
        _ => std::future::pending().await,
    }
}

/// An append that has been sent and not yet answered. Dropping it cancels the append.
struct InFlightAppend {
    vote: Vote,
    prev: Option<LogId>,
    last: Option<LogId>,
    sent_at: Instant,
    /// Never locked. openraft requires its networks to be `Sync`, and the mutex makes the future `Sync`.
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

    /// Whether the answer to this append is also valid for `request`. Entries of one leader that follow the same entry are
    /// equal, as far as both requests go.
    fn covers(&self, request: &AppendRequest) -> bool {
        (self.vote, self.prev) == (request.vote, request.prev_log_id)
    }

    /// Returns when the append was sent, and its answer, adapted to `request`, which may have more entries. The caller may drop
    /// this future and call again. After it has returned, do not call it again.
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
    /// The last entry of the other replica's log, if it is known.
    remote_last: Option<LogId>,
}

/// Sends those of the entries that the other replica lacks. If its log `ends_before` them, sends all without asking first.
async fn deliver(
    remote: Remote,
    log: LogStore,
    mut request: AppendRequest,
    is_next: bool,
) -> Result<AppendOutcome, CallError> {
    let last_requested = last_log_id_after(&request);
    let bytes = || request.entries.iter().map(entry_bytes).sum::<usize>();
    let should_probe = !is_next && (!is_complete(&request) || bytes() > UNPROBED_BYTES_MAX);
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
    let remote_last = last_sent.filter(|_| should_probe || is_next);
    Ok(AppendOutcome {
        response,
        remote_last,
    })
}

/// Asks how many of these entries the other replica has. Returns that as the answer to the append, or `None` if entries must be
/// sent.
async fn probe_follower(
    remote: &Remote,
    log: &LogStore,
    request: &AppendRequest,
) -> Result<Option<AppendOutcome>, CallError> {
    let (prev, last_requested) = (request.prev_log_id, last_log_id_after(request));
    let probe = VoteRequest::new(request.vote, prev);
    let vote_response = remote.pre_vote(&probe, remote.timing.election_min).await?;
    let last = vote_response.last_log_id;
    if last < prev {
        // The follower's log is shorter than this leader knew it to be. A newer leader may have truncated it. An append without
        // entries makes the follower's core check that.
        let probe = empty_append(request.vote, prev, request.leader_commit);
        let response = remote.append(Lane::Control, &probe, APPEND_TIMEOUT).await?;
        let is_rejected = response != AppendResponse::Success;
        return Ok(is_rejected.then_some(AppendOutcome {
            response,
            remote_last: None,
        }));
    }
    // Logs that have the same entry at an index also agree on all entries before it.
    let Some(common) = last
        .min(last_requested)
        .filter(|common| Some(*common) != prev)
    else {
        return Ok(None);
    };
    if Some(common) != last_requested && !log.contains(common)? {
        return Ok(None);
    }
    // The follower may not have synced these entries yet. It answers this append only after the sync.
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

/// An append without entries. It shows that its sender leads, and asks whether the other replica has the entry `prev`.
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

/// The last entry of a log that has accepted this request.
fn last_log_id_after(request: &AppendRequest) -> Option<LogId> {
    let last = request.entries.last().map(|entry| entry.log_id);
    last.or(request.prev_log_id)
}
