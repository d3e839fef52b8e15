//! Commits a client's acks, read marks and receipt acks. They are proposed one at a time. An ack
//! may overtake a read mark, but a read mark never overtakes an ack. Pending acks are merged into
//! one. Receipt acks have their own linger timer.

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
use roost_proto::storage::{self, Outcome, command, outcome};
use roost_proto::v1::server_frame::Frame;
use roost_proto::v1::{AckResponse, Code, Cursor, Error, ReadMark, ReadResponse};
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
    /// The revision up to which the client has received all receipts, and the linger timer for the
    /// corresponding receipt ack. The ack can be delayed because no user is waiting for it.
    receipts: Option<(u64, Linger)>,
    /// Delays acks so that several merge into one command. The first ack after an idle period is
    /// proposed immediately, so that the sender of an occasional message sees it delivered
    /// promptly.
    linger: Linger,
    timer: Option<Pin<Box<Sleep>>>,
    in_flight: Option<BoxFuture<'static, Option<Frame>>>,
}

enum PendingAck {
    /// `is_client_waiting` is set if the client is receiving a backlog and waits for the response
    /// to this ack before sending the next one.
    Ack {
        cursor: Cursor,
        is_client_waiting: bool,
    },
    Read(ReadMark),
    Receipts(u64),
}

impl Acks {
    pub(super) fn new(context: Arc<SessionContext>) -> Self {
        Self {
            context,
            pending: VecDeque::new(),
            receipts: None,
            linger: Linger::elapsed(),
            timer: None,
            in_flight: None,
        }
    }

    /// Records that the client has received everything up to `cursor`. The caller must have
    /// verified that those entries were sent. `is_client_waiting` is set if the client is receiving
    /// a backlog.
    pub(super) fn push_ack(&mut self, cursor: Cursor, is_client_waiting: bool) {
        // The merged ack is proposed before any read marks that arrived in between. This is safe,
        // because a read mark only needs to come after the ack that covers it.
        let existing_ack = self.pending.iter_mut().find_map(|mark| match mark {
            PendingAck::Ack {
                cursor: last,
                is_client_waiting,
            } if last.incarnation == cursor.incarnation => Some((last, is_client_waiting)),
            _ => None,
        });
        match existing_ack {
            Some((last, is_waiting)) => {
                last.seq = last.seq.max(cursor.seq);
                *is_waiting |= is_client_waiting;
            }
            None => self.enqueue(PendingAck::Ack {
                cursor,
                is_client_waiting,
            }),
        }
    }

    /// Records that the client has read a conversation up to `mark`. Returns a response only if the
    /// mark is rejected.
    pub(super) fn push_read_mark(&mut self, mark: ReadMark) -> Option<ReadResponse> {
        let reject = |mark: ReadMark, error: Error| {
            Some(ReadResponse {
                from: mark.from,
                up_to: mark.up_to,
                error: Some(error),
            })
        };
        if let Err(error) = UserId::parse(&mark.from) {
            return reject(
                mark,
                client_errors::permanent(Code::Invalid, &error.to_string()),
            );
        }
        if self.pending.len() >= PENDING_MAX {
            return reject(
                mark,
                client_errors::retryable(Code::Overloaded, "too many pending read marks", 50),
            );
        }
        self.enqueue(PendingAck::Read(mark));
        None
    }

    /// Records that the client has received all receipts up to this revision.
    pub(super) fn push_receipt_ack(&mut self, revision: u64) {
        let first = || (revision, Linger::start());
        let (last, _) = self.receipts.get_or_insert_with(first);
        *last = revision.max(*last);
    }

    /// Proposes the next command and returns the response for the client, if any. Does not complete
    /// while there is nothing to propose.
    pub(super) async fn next(&mut self) -> Option<Frame> {
        if self.in_flight.is_none() {
            let item = self.next_due().await;
            self.in_flight = Some(self.propose(item));
        }
        // The future is stored until it completes, because the caller may cancel this call at any
        // await.
        let response = self.in_flight.as_mut()?.await;
        self.in_flight = None;
        response
    }

    /// Returns the next item once it is due. Does not complete while nothing is pending.
    async fn next_due(&mut self) -> PendingAck {
        loop {
            // Fast path: most sessions are idle, and this runs after every frame.
            if self.pending.is_empty() && self.receipts.is_none() {
                return std::future::pending().await;
            }
            if let Some((revision, _)) = self.receipts.take_if(|(_, linger)| linger.is_elapsed()) {
                return PendingAck::Receipts(revision);
            }
            if !self.should_linger()
                && let Some(item) = self.pending.pop_front()
            {
                metrics::PENDING_ACKS.handle().decrement(1.0);
                if matches!(item, PendingAck::Ack { .. }) {
                    self.linger.restart();
                }
                return item;
            }
            let ack = (!self.pending.is_empty()).then(|| self.linger.deadline());
            let receipts = self.receipts.as_ref().map(|(_, linger)| linger.deadline());
            if let Some(deadline) = ack.into_iter().chain(receipts).min() {
                self.wait_until(deadline).await;
            }
        }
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
        let timer = self
            .timer
            .get_or_insert_with(|| Box::pin(sleep_until(deadline)));
        if timer.deadline() != deadline {
            timer.as_mut().reset(deadline);
        }
        timer.await;
    }

    pub(super) fn is_idle(&self) -> bool {
        self.pending.is_empty() && self.receipts.is_none() && self.in_flight.is_none()
    }

    fn enqueue(&mut self, item: PendingAck) {
        metrics::PENDING_ACKS.handle().increment(1.0);
        self.pending.push_back(item);
    }

    fn propose(&self, mark: PendingAck) -> BoxFuture<'static, Option<Frame>> {
        let context = Arc::clone(&self.context);
        Box::pin(async move {
            match mark {
                PendingAck::Ack {
                    cursor,
                    is_client_waiting,
                } => Some(Frame::Ack(
                    propose_ack(&context, cursor, is_client_waiting).await,
                )),
                PendingAck::Read(mark) => {
                    Some(Frame::Read(propose_read_mark(&context, mark).await))
                }
                PendingAck::Receipts(revision) => {
                    let command = command::Command::ReceiptAck(storage::ReceiptAck {
                        user: context.identity.user.to_string(),
                        device: context.identity.device,
                        revision,
                    });
                    // The client does not get a response, because unacknowledged receipts are
                    // simply resent.
                    drop(context.propose(encode_lingering(command)).await);
                    None
                }
            }
        })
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

async fn propose_ack(
    context: &SessionContext,
    cursor: Cursor,
    is_client_waiting: bool,
) -> AckResponse {
    loop {
        let ack = storage::Ack {
            user: context.identity.user.to_string(),
            device: context.identity.device,
            cursor: Some(cursor),
        };
        let command = command::Command::Ack(ack);
        let command = if is_client_waiting {
            encode(command)
        } else {
            encode_lingering(command)
        };
        match context.propose(command).await {
            Ok(Outcome {
                outcome: Some(outcome::Outcome::Ack(ack)),
                ..
            }) if ack.more => {}
            Ok(Outcome {
                outcome: Some(outcome::Outcome::Ack(ack)),
                ..
            }) => {
                return AckResponse {
                    cursor: ack.cursor,
                    error: None,
                };
            }
            other => {
                return AckResponse {
                    cursor: Some(cursor),
                    error: Some(to_client_error(other)),
                };
            }
        }
    }
}

async fn propose_read_mark(context: &SessionContext, mark: ReadMark) -> ReadResponse {
    let command = command::Command::MarkRead(storage::MarkRead {
        user: context.identity.user.to_string(),
        device: context.identity.device,
        from: mark.from.clone(),
        up_to: mark.up_to,
        message_ref: mark.message_ref,
        has_other_devices: context.has_other_devices.load(Ordering::Relaxed),
    });
    let error = match context.propose(encode_lingering(command)).await {
        Ok(Outcome {
            outcome: Some(outcome::Outcome::Done(_)),
            ..
        }) => None,
        other => Some(to_client_error(other)),
    };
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
