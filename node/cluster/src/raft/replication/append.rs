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
use roost_base::failpoints::Break;
use tokio::time::Instant;

use super::super::log::{LogStore, is_complete};
use super::super::types::codec::entry_bytes;
use super::super::types::{AppendRequest, AppendResponse, LogId, Vote, VoteRequest};
use super::remote::{CallError, Remote};
use crate::peer::Lane;

/// Time-out for one append, after which the entries are sent again. It is only a safeguard: data lost on the way breaks the
/// connection, which ends the append at once.
const LIFE: Duration = Duration::from_secs(60);

/// Up to this size, entries are sent without asking first: they take no longer than the question.
const UNASKED_BYTES_MAX: usize = 8 * 1024;

/// Sends appends to one replica, one after the other.
pub(crate) struct Appends {
    remote: Remote,
    log: LogStore,
    /// The append that has been sent and not yet answered.
    under_way: Option<UnderWay>,
    /// When the last successful append was sent; `None` if an append has failed since.
    agreed_at: Option<Instant>,
    /// The last entry of the other replica's log, if it is known.
    end: Option<LogId>,
}

impl Appends {
    pub(crate) fn new(remote: Remote, log: LogStore) -> Self {
        Self {
            remote,
            log,
            under_way: None,
            agreed_at: None,
            end: None,
        }
    }

    /// Sends an append, unless it is needless. If the caller drops the future and calls again, the same append continues.
    pub(crate) async fn send(
        &mut self,
        request: &AppendRequest,
        deadline: Duration,
    ) -> Result<AppendResponse, CallError> {
        if self.is_needless(request) {
            return Ok(AppendResponse::Success);
        }
        let sent = if request.entries.is_empty() {
            let begun = Instant::now();
            let response = self.remote.append_nothing(request, deadline).await;
            response.map(|response| (begun, response))
        } else {
            self.send_entries(request, deadline).await
        };
        if sent.is_ok() {
            self.remote.note_core();
        }
        // The time when the append was sent, not when its answer was read: the answer may have waited here for long.
        self.agreed_at = match sent {
            Ok((begun, AppendResponse::Success)) => Some(begun),
            _ => None,
        };
        if sent.is_err() && failpoints::on(Break::CommitAlone) {
            return Ok(AppendResponse::Success);
        }
        sent.map(|(_, response)| response)
    }

    /// Whether the follower can do without this append. openraft sends an append without entries after each commit, and the
    /// next entries wait for its answer. But only the leader's state is read, so a follower may learn of a commit with the next
    /// entries or the next heartbeat. openraft also takes the answer as proof that the follower is alive and agrees. That proof
    /// is then older than openraft assumes, by at most half a heartbeat interval.
    fn is_needless(&self, request: &AppendRequest) -> bool {
        let fresh = |at: Instant| at.elapsed() < self.remote.timing.heartbeat / 2;
        request.entries.is_empty() && self.agreed_at.is_some_and(fresh)
    }

    /// Returns when the entries were sent, and the answer.
    async fn send_entries(
        &mut self,
        request: &AppendRequest,
        deadline: Duration,
    ) -> Result<(Instant, AppendResponse), CallError> {
        let under_way = self.under_way.take();
        let under_way = under_way.filter(|under_way| under_way.answers(request));
        let is_asked_again = under_way.is_some();
        let under_way = match under_way {
            Some(under_way) => under_way,
            None => {
                self.remote.expect_majority(request, deadline).await?;
                let end = self.end.take();
                let ends_before = end.is_some() && end == request.prev_log_id;
                let (remote, log) = (self.remote.clone(), self.log.clone());
                let response = deliver(remote, log, request.clone(), ends_before);
                UnderWay::new(request, response)
            }
        };
        let under_way = self.under_way.insert(under_way);
        let (begun, delivered) = tokio::select! {
            answered = under_way.wait(request) => answered,
            // The entries are not sent again. Without another sign of its leader the follower would start an election.
            higher = deposed(&self.remote, request, deadline), if is_asked_again => {
                let response = AppendResponse::HigherVote(higher);
                (Instant::now(), Ok(Delivered { answer: response, end: None }))
            }
        };
        self.under_way = None;
        let Delivered {
            answer: response,
            end,
        } = delivered?;
        self.end = end;
        Ok((begun, response))
    }
}

/// Shows the other replica that this one leads. Returns only if the other replica answers with a higher vote.
async fn deposed(remote: &Remote, request: &AppendRequest, deadline: Duration) -> Vote {
    let sign = nothing_behind(request.vote, request.prev_log_id, request.leader_commit);
    match remote.append_nothing(&sign, deadline).await {
        Ok(AppendResponse::HigherVote(higher)) => higher,
        _ => std::future::pending().await,
    }
}

/// An append that has been sent and not yet answered. Dropping it cancels the append.
struct UnderWay {
    vote: Vote,
    prev: Option<LogId>,
    last: Option<LogId>,
    begun: Instant,
    /// Never locked. openraft requires its networks to be `Sync`, and the mutex makes the future `Sync`.
    answer: Mutex<BoxFuture<'static, Result<Delivered, CallError>>>,
}

impl UnderWay {
    fn new(
        request: &AppendRequest,
        response: impl Future<Output = Result<Delivered, CallError>> + Send + 'static,
    ) -> Self {
        Self {
            vote: request.vote,
            prev: request.prev_log_id,
            last: upto(request),
            begun: Instant::now(),
            answer: Mutex::new(response.boxed()),
        }
    }

    /// Whether the answer to this append is also valid for `request`. Entries of one leader that follow the same entry are
    /// equal, as far as both requests go.
    fn answers(&self, request: &AppendRequest) -> bool {
        (self.vote, self.prev) == (request.vote, request.prev_log_id)
    }

    /// Returns when the append was sent, and its answer, adapted to `request`, which may have more entries. The caller may drop
    /// this future and call again. After it has returned, do not call it again.
    async fn wait(&mut self, request: &AppendRequest) -> (Instant, Result<Delivered, CallError>) {
        let mut delivered = self.answer.get_mut().await;
        if let Ok(Delivered {
            answer: response, ..
        }) = &mut delivered
            && *response == AppendResponse::Success
            && self.last < upto(request)
        {
            *response = AppendResponse::PartialSuccess(self.last);
        }
        (self.begun, delivered)
    }
}

/// The result of an append.
struct Delivered {
    answer: AppendResponse,
    /// The last entry of the other replica's log, if it is known.
    end: Option<LogId>,
}

/// Sends those of the entries that the other replica lacks. If its log `ends_before` them, sends all without asking first.
async fn deliver(
    remote: Remote,
    log: LogStore,
    mut request: AppendRequest,
    ends_before: bool,
) -> Result<Delivered, CallError> {
    let wanted = upto(&request);
    let bytes = || request.entries.iter().map(entry_bytes).sum::<usize>();
    let asks = !ends_before && (!is_complete(&request) || bytes() > UNASKED_BYTES_MAX);
    if asks && let Some(delivered) = has_already(&remote, &log, &request).await? {
        return Ok(delivered);
    }
    if !log.complete(&mut request)? {
        return Err(CallError::Overtaken);
    }
    let sent = upto(&request);
    let response = match remote.append(Lane::Traffic, &request, LIFE).await? {
        AppendResponse::Success if sent < wanted => AppendResponse::PartialSuccess(sent),
        response => response,
    };
    let end = sent.filter(|_| asks || ends_before);
    Ok(Delivered {
        answer: response,
        end,
    })
}

/// Asks how many of these entries the other replica has. Returns that as the answer to the append, or `None` if entries must be
/// sent.
async fn has_already(
    remote: &Remote,
    log: &LogStore,
    request: &AppendRequest,
) -> Result<Option<Delivered>, CallError> {
    let (prev, wanted) = (request.prev_log_id, upto(request));
    let question = VoteRequest::new(request.vote, prev);
    let voter = remote
        .pre_vote(&question, remote.timing.election_min)
        .await?;
    let last = voter.last_log_id;
    if last < prev {
        // The follower's log is shorter than this leader knew it to be. A newer leader may have truncated it. An append without
        // entries makes the follower's core check that.
        let question = nothing_behind(request.vote, prev, request.leader_commit);
        let response = remote.append(Lane::Control, &question, LIFE).await?;
        let lacks_it = response != AppendResponse::Success;
        return Ok(lacks_it.then_some(Delivered {
            answer: response,
            end: None,
        }));
    }
    // Logs that have the same entry at an index also agree on all entries before it.
    let Some(common) = last.min(wanted).filter(|common| Some(*common) != prev) else {
        return Ok(None);
    };
    if Some(common) != wanted && !log.has(common)? {
        return Ok(None);
    }
    // The follower may not have synced these entries yet. It answers this append only after the sync.
    let question = nothing_behind(request.vote, Some(common), request.leader_commit);
    let response = match remote.append(Lane::Control, &question, LIFE).await? {
        AppendResponse::Success if Some(common) < wanted => {
            AppendResponse::PartialSuccess(Some(common))
        }
        AppendResponse::Conflict | AppendResponse::PartialSuccess(_) => return Ok(None),
        response => response,
    };
    let end = last.filter(|last| *last == common);
    Ok(Some(Delivered {
        answer: response,
        end,
    }))
}

/// An append without entries. It shows that its sender leads, and asks whether the other replica has the entry `prev`.
pub(crate) fn nothing_behind(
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
fn upto(request: &AppendRequest) -> Option<LogId> {
    let last = request.entries.last().map(|entry| entry.log_id);
    last.or(request.prev_log_id)
}
