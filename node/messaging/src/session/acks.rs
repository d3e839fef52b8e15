//! Commits a client's acks and read marks, one command at a time, on the node's background tick.
//! Pending acks are merged into one, which also carries the read mark that follows it. An ack may
//! overtake a read mark, but a read mark never overtakes an ack.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures::future::BoxFuture;
use roost_base::ids::UserId;
use roost_base::metrics;
use roost_cluster::replica::Linger;
use roost_cluster::replica::proposal_encoding::{encode, encode_lingering};
use roost_cluster::router;
use roost_cluster::router::client_errors;
use roost_proto::encryption::UNREADABLE_RANGES_MAX;
use roost_proto::storage::{self, Outcome, command, outcome};
use roost_proto::v1::server_frame::Frame;
use roost_proto::v1::{AckResponse, Code, Cursor, Error, Range, ReadMark, ReadResponse};
use tokio::runtime::Handle;
use tokio::time::{Instant, Sleep, sleep_until};

use super::SessionContext;

/// Maximum number of pending read marks; additional ones are rejected. Acks do not accumulate,
/// because they are merged into one.
const PENDING_MAX: usize = 256;

/// The client's acks and read marks that are not yet committed.
pub(super) struct Acks {
    context: Arc<SessionContext>,
    pending: VecDeque<PendingAck>,
    /// Delays acks so that several merge into one command. The first ack after an idle period is
    /// not delayed, so that the sender of an occasional message sees it delivered promptly.
    linger: Linger,
    /// The tick on which the pending items are proposed.
    tick: Option<Instant>,
    timer: Option<Pin<Box<Sleep>>>,
    /// Returns the response, and whether the first pending read mark was committed too.
    in_flight: Option<BoxFuture<'static, (Frame, bool)>>,
    /// Whether the first pending item is a read mark that was committed with its ack.
    is_first_committed: bool,
}

enum PendingAck {
    /// `is_client_waiting` is set if the client is receiving a backlog and waits for the response
    /// to this ack before sending the next one.
    Ack {
        cursor: Cursor,
        unreadable: Vec<Range>,
        is_client_waiting: bool,
    },
    Read(ReadMark),
}

impl Acks {
    pub(super) fn new(context: Arc<SessionContext>) -> Self {
        Self {
            context,
            pending: VecDeque::new(),
            tick: None,
            is_first_committed: false,
            linger: Linger::elapsed(),
            timer: None,
            in_flight: None,
        }
    }

    /// Records that the client has received everything up to `cursor`. The caller must have
    /// verified that those entries were sent. `is_client_waiting` is set if the client is receiving
    /// a backlog.
    pub(super) fn push_ack(
        &mut self,
        cursor: Cursor,
        unreadable: Vec<Range>,
        is_client_waiting: bool,
    ) {
        // The merged ack is proposed before any read marks that arrived in between. This is safe,
        // because a read mark only needs to come after the ack that covers it.
        let existing_ack = self.pending.iter_mut().find_map(|mark| match mark {
            PendingAck::Ack {
                cursor: last,
                unreadable,
                is_client_waiting,
            } if last.incarnation == cursor.incarnation => {
                Some((last, unreadable, is_client_waiting))
            }
            _ => None,
        });
        match existing_ack {
            Some((last, ranges, is_waiting)) => {
                // Every ack repeats the ranges that are not committed yet.
                *ranges = unreadable;
                last.seq = last.seq.max(cursor.seq);
                *is_waiting |= is_client_waiting;
            }
            None => self.enqueue(PendingAck::Ack {
                cursor,
                unreadable,
                is_client_waiting,
            }),
        }
    }

    /// Records that the client has read a conversation up to `mark`. Returns a response only if the
    /// mark is rejected.
    pub(super) fn push_read_mark(&mut self, mark: ReadMark) -> Option<ReadResponse> {
        let reject = |mark, error| Some(read_response(mark, Some(error)));
        if !(mark.is_private && mark.from.is_empty())
            && let Err(error) = UserId::parse(&mark.from)
        {
            return reject(
                mark,
                client_errors::permanent(Code::Invalid, &error.to_string()),
            );
        }
        if self.pending.len() >= PENDING_MAX {
            return reject(
                mark,
                client_errors::throttled(Code::Overloaded, "too many pending read marks", 50),
            );
        }
        self.enqueue(PendingAck::Read(mark));
        None
    }

    /// Proposes the next command and returns the response for the client. Does not complete while
    /// there is nothing to propose.
    pub(super) async fn next(&mut self) -> Frame {
        // The future is stored until it completes, because the caller may cancel this call at any
        // await.
        let in_flight = match &mut self.in_flight {
            Some(in_flight) => in_flight,
            None => match (
                self.next_due().await,
                std::mem::take(&mut self.is_first_committed),
            ) {
                (PendingAck::Read(mark), true) => return Frame::Read(read_response(mark, None)),
                (item, _) => {
                    let proposal = self.propose(item);
                    self.in_flight.insert(proposal)
                }
            },
        };
        let (response, is_read) = in_flight.await;
        (self.in_flight, self.is_first_committed) = (None, is_read);
        response
    }

    /// Returns the next item once it is due. Does not complete while nothing is pending.
    async fn next_due(&mut self) -> PendingAck {
        if self.should_linger() {
            self.wait_until(self.linger.deadline()).await;
        }
        match self.pending.front() {
            None
            | Some(PendingAck::Ack {
                is_client_waiting: true,
                ..
            }) => {}
            Some(_) => {
                let background = &self.context.router.background;
                let tick = *self.tick.get_or_insert_with(|| background.next_tick());
                self.wait_until(tick).await;
            }
        }
        let Some(item) = self.pending.pop_front() else {
            return std::future::pending().await;
        };
        if self.pending.is_empty() {
            self.tick = None;
        }
        metrics::PENDING_ACKS.handle().decrement(1.0);
        if matches!(item, PendingAck::Ack { .. }) {
            self.linger.restart();
        }
        item
    }

    /// Whether to delay the next proposal. True if the only pending item is an ack that arrived
    /// soon after the previous ack, and the client is not waiting for the response.
    fn should_linger(&self) -> bool {
        let is_ack = matches!(
            self.pending.front(),
            Some(PendingAck::Ack {
                is_client_waiting: false,
                ..
            })
        );
        is_ack && self.pending.len() == 1 && !self.linger.is_elapsed()
    }

    /// Sleeps on a timer that is reused for the whole session. A new timer would have to be
    /// registered after every other session event.
    async fn wait_until(&mut self, deadline: Instant) {
        if deadline <= Instant::now() {
            return;
        }
        let timer = self
            .timer
            .get_or_insert_with(|| Box::pin(sleep_until(deadline)));
        if timer.deadline() != deadline {
            timer.as_mut().reset(deadline);
        }
        timer.await;
    }

    pub(super) fn is_idle(&self) -> bool {
        self.pending.is_empty() && self.in_flight.is_none()
    }

    fn enqueue(&mut self, item: PendingAck) {
        metrics::PENDING_ACKS.handle().increment(1.0);
        self.pending.push_back(item);
    }

    fn propose(&self, item: PendingAck) -> BoxFuture<'static, (Frame, bool)> {
        let context = Arc::clone(&self.context);
        match item {
            PendingAck::Ack {
                cursor,
                unreadable,
                is_client_waiting,
            } => {
                let ack = storage::Ack {
                    unreadable,
                    user: context.identity.user.to_string(),
                    device: context.identity.device,
                    cursor: Some(cursor),
                    read: match self.pending.front() {
                        Some(PendingAck::Read(mark)) => Some(mark_read(&context, mark).into()),
                        Some(PendingAck::Ack { .. }) | None => None,
                    },
                };
                Box::pin(async move { propose_ack(&context, ack, is_client_waiting).await })
            }
            PendingAck::Read(mark) => {
                Box::pin(
                    async move { (Frame::Read(propose_read_mark(&context, mark).await), false) },
                )
            }
        }
    }
}

/// Proposes the pending acks even after the client has disconnected, because senders are waiting
/// for their receipts and the client may stay offline for a long time.
impl Drop for Acks {
    fn drop(&mut self) {
        let pending = std::mem::take(&mut self.pending);
        metrics::PENDING_ACKS
            .handle()
            .decrement(pending.len() as f64);
        let mut proposals: Vec<_> = self.in_flight.take().into_iter().collect();
        let acks = pending.into_iter();
        let acks = acks.filter(|mark| matches!(mark, PendingAck::Ack { .. }));
        proposals.extend(acks.map(|ack| self.propose(ack)));
        // There is no runtime while the process is exiting.
        if !proposals.is_empty()
            && let Ok(runtime) = Handle::try_current()
        {
            let flush = async move {
                for proposal in proposals {
                    proposal.await;
                }
            };
            self.context.tasks.spawn_on(flush, &runtime);
        }
    }
}

/// Checks the length of `Ack.unreadable`.
pub(super) fn validate_unreadable(ranges: Vec<Range>) -> Result<Vec<Range>, Error> {
    if ranges.len() > UNREADABLE_RANGES_MAX {
        let reason = "`unreadable` must hold at most 128 ranges";
        return Err(client_errors::permanent(Code::Invalid, reason));
    }
    Ok(ranges)
}

/// Returns the response, and whether the ack's read mark was committed.
async fn propose_ack(
    context: &SessionContext,
    ack: storage::Ack,
    is_client_waiting: bool,
) -> (Frame, bool) {
    let requested_cursor = ack.cursor;
    let command = command::Command::Ack(ack);
    let proposal = if is_client_waiting {
        encode(command)
    } else {
        encode_lingering(command)
    };
    loop {
        let (cursor, error, is_read) = match context.propose(proposal.clone()).await {
            Ok(Outcome {
                outcome: Some(outcome::Outcome::Ack(ack)),
                ..
            }) if ack.more => continue,
            Ok(Outcome {
                outcome: Some(outcome::Outcome::Ack(ack)),
                ..
            }) => (ack.cursor, None, ack.is_read),
            other => (requested_cursor, Some(to_client_error(other)), false),
        };
        return (Frame::Ack(AckResponse { cursor, error }), is_read);
    }
}

async fn propose_read_mark(context: &SessionContext, mark: ReadMark) -> ReadResponse {
    let command = command::Command::MarkRead(mark_read(context, &mark));
    let error = match context.propose(encode_lingering(command)).await {
        Ok(Outcome {
            outcome: Some(outcome::Outcome::Done(_)),
            ..
        }) => None,
        other => Some(to_client_error(other)),
    };
    read_response(mark, error)
}

fn mark_read(context: &SessionContext, mark: &ReadMark) -> storage::MarkRead {
    storage::MarkRead {
        user: context.identity.user.to_string(),
        device: context.identity.device,
        from: mark.from.clone(),
        up_to: mark.up_to,
        message_ref: mark.message_ref,
        is_private: mark.is_private,
        has_other_devices: context.has_other_devices.load(Ordering::Relaxed),
    }
}

fn read_response(mark: ReadMark, error: Option<Error>) -> ReadResponse {
    ReadResponse {
        from: mark.from,
        up_to: mark.up_to,
        error,
    }
}

fn to_client_error(outcome: Result<Outcome, router::Error>) -> Error {
    match outcome.map(|outcome| outcome.outcome) {
        Ok(Some(outcome::Outcome::Rejected(error))) => error,
        Ok(_) => client_errors::retryable(Code::Internal, "unexpected response from the leader", 0),
        Err(error) => client_errors::from_router(&error),
    }
}

#[cfg(test)]
#[path = "acks_tests.rs"]
mod tests;
