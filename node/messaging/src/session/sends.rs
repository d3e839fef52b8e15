//! A session's sends. Each conversation has only one batch on its way at a time, which keeps its messages in order.
//!
//! Messages that arrive for a recipient while a batch is on its way go with the next batch. Conversations do not wait for each
//! other. Three bounds keep room for other recipients: one conversation may use a share of what the session may have in flight,
//! one shard may use half of it, and all shards that do not answer may together use half of it. A message that exceeds a bound is
//! rejected at once and takes no position.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use prost::Message as _;
use roost_base::metrics;
use roost_base::types::{ShardId, UserId, check_message_id};
use roost_cluster::router::client_errors;
use roost_proto::storage::{self, SendItem, outcome};
use roost_proto::v1::{Code, Error, Kind, Reference, Send, SendResponse, Status};
use tokio::runtime::Handle;
use tokio::time::{Instant, Interval, MissedTickBehavior};
use tokio_util::sync::CancellationToken;

use super::SessionContext;

const BATCH_ITEMS: usize = 128;
/// Maximum size of one batch, unless a single message is larger.
const BATCH_BYTES: usize = 512 * 1024;
/// Interval between two checks for shards that do not answer.
const LOOK_EVERY: Duration = Duration::from_millis(100);

/// The messages of a session that are not yet answered.
pub(super) struct Sends {
    context: Arc<SessionContext>,
    /// The conversations that have a batch on its way.
    conversations: BTreeMap<UserId, Conversation>,
    on_their_way: FuturesUnordered<BoxFuture<'static, BatchAnswer>>,
    in_flight: usize,
    /// `in_flight` for each shard that has any.
    shards: BTreeMap<ShardId, usize>,
    /// Timer of the check for shards that do not answer. It is created when more than half of `in_flight_max` is in flight for
    /// the first time, which most sessions never reach.
    looks: Option<Box<Interval>>,
}

struct Conversation {
    shard: ShardId,
    /// Messages that wait until the current batch is answered.
    behind: VecDeque<QueuedSend>,
    /// Number of messages in `behind` and in the current batch.
    in_flight: usize,
    /// Cancelled when the session gives up the current batch, because the shard does not answer.
    given_up: CancellationToken,
}

struct QueuedSend {
    item: SendItem,
    since: Instant,
}

/// What is kept of a message while its batch is on its way.
struct OpenSend {
    id: String,
    since: Instant,
}

struct BatchAnswer {
    to: UserId,
    sent: Vec<OpenSend>,
    answers: Result<Vec<SendResponse>, Error>,
}

impl Conversation {
    fn new(shard: ShardId) -> Self {
        Self {
            shard,
            behind: VecDeque::new(),
            in_flight: 0,
            given_up: CancellationToken::new(),
        }
    }
}

impl Sends {
    pub(super) fn new(context: Arc<SessionContext>) -> Self {
        Self {
            context,
            conversations: BTreeMap::new(),
            on_their_way: FuturesUnordered::new(),
            in_flight: 0,
            shards: BTreeMap::new(),
            looks: None,
        }
    }

    /// Queues a message. Returns an answer only if it is rejected.
    pub(super) fn push(&mut self, send: Send) -> Option<SendResponse> {
        let (to, shard) = match self.room().and_then(|()| self.address(&send)) {
            Ok(address) => address,
            Err(error) => return Some(reject(send.id, send.to, error)),
        };
        let waiting = QueuedSend {
            item: self.item(send),
            since: Instant::now(),
        };
        self.in_flight += 1;
        *self.shards.entry(shard).or_default() += 1;
        metrics::IN_FLIGHT_SENDS.handle().increment(1.0);
        let conversation = self.conversations.entry(to.clone());
        let conversation = conversation.or_insert_with(|| Conversation::new(shard));
        let first = conversation.in_flight == 0;
        conversation.in_flight += 1;
        conversation.behind.push_back(waiting);
        if first {
            self.start(&to);
        }
        None
    }

    /// The next answers. Waits for ever while nothing is on its way.
    pub(super) async fn next(&mut self) -> Vec<SendResponse> {
        loop {
            let may_crowd = self.in_flight > self.half();
            if may_crowd && self.looks.is_none() {
                let mut looks = tokio::time::interval(LOOK_EVERY);
                looks.set_missed_tick_behavior(MissedTickBehavior::Delay);
                self.looks = Some(Box::new(looks));
            }
            tokio::select! {
                biased;
                Some(done) = self.on_their_way.next() => return self.finish(done),
                () = look(&mut self.looks), if may_crowd => self.make_room(),
                else => std::future::pending().await,
            }
        }
    }

    /// Removes a finished batch and returns its answers.
    fn finish(&mut self, done: BatchAnswer) -> Vec<SendResponse> {
        let BatchAnswer {
            to,
            mut sent,
            answers: responses,
        } = done;
        let conversation = self.conversations.get_mut(&to);
        let conversation = conversation.expect("it is in the map until its batch ends");
        let responses = responses.unwrap_or_else(|error| {
            if error.retryable {
                // The messages behind a failed batch are rejected with it: proposed alone, they would only get `POSITION_GAP`.
                sent.extend(conversation.behind.drain(..).map(|waiting| OpenSend {
                    id: waiting.item.id,
                    since: waiting.since,
                }));
            }
            let reject = |sent: &OpenSend| reject(sent.id.clone(), to.to_string(), error.clone());
            sent.iter().map(reject).collect()
        });
        conversation.in_flight -= sent.len();
        self.in_flight -= sent.len();
        if let Some(of_shard) = self.shards.get_mut(&conversation.shard) {
            *of_shard -= sent.len();
            if *of_shard == 0 {
                self.shards.remove(&conversation.shard);
            }
        }
        metrics::IN_FLIGHT_SENDS
            .handle()
            .decrement(sent.len() as f64);
        self.start(&to);
        for (response, sent) in responses.iter().zip(&sent) {
            measure(response, sent.since);
        }
        responses
    }

    /// Gives up messages to shards that do not answer, as far as they exceed the common share of these shards. Whole
    /// conversations are given up, so that the other conversations keep what they have.
    fn make_room(&mut self) {
        let mut held = 0;
        for conversation in self.silent() {
            held += conversation.in_flight;
            if held > self.half() {
                conversation.given_up.cancel();
            }
        }
    }

    /// The conversations whose shards do not answer.
    fn silent(&self) -> impl Iterator<Item = &Conversation> {
        let conversations = self.conversations.values();
        conversations.filter(|conversation| self.context.router.is_silent(conversation.shard))
    }

    /// How many messages one shard may have in flight, and also all shards together that do not answer.
    fn half(&self) -> usize {
        (self.context.settings.in_flight_max as usize).div_ceil(2)
    }

    fn is_full(&self, shard: ShardId) -> bool {
        let in_flight = self.shards.get(&shard).copied().unwrap_or(0);
        in_flight >= self.half() && self.context.router.placement().shards > 1
    }

    pub(super) fn is_idle(&self) -> bool {
        self.on_their_way.is_empty()
    }

    /// Sends the next batch of a conversation, or removes the conversation if no message waits.
    fn start(&mut self, to: &UserId) {
        let Some(conversation) = self.conversations.get_mut(to) else {
            return;
        };
        let items_max = if UserId::is_group(to.as_str()) {
            let waiting = conversation.behind.iter().take(BATCH_ITEMS);
            let bodies = waiting.map(|waiting| waiting.item.body.len());
            self.context.limiter.rates.group_batch_max(bodies)
        } else {
            BATCH_ITEMS
        };
        let (mut items, mut sent, mut bytes) = (Vec::new(), Vec::new(), 0);
        while let Some(next) = conversation.behind.front() {
            bytes += next.item.encoded_len();
            if !items.is_empty() && (items.len() == items_max || bytes > BATCH_BYTES) {
                break;
            }
            let next = conversation.behind.pop_front().expect("it is not empty");
            sent.push(OpenSend {
                id: next.item.id.clone(),
                since: next.since,
            });
            items.push(next.item);
        }
        if items.is_empty() {
            self.conversations.remove(to);
            return;
        }
        let batch = storage::Send {
            from: self.context.identity.user.to_string(),
            device: self.context.identity.device,
            to: to.to_string(),
            items,
            copies: self.context.has_other_devices.load(Ordering::Relaxed),
            is_restricted: false,
        };
        let (context, to, shard) = (Arc::clone(&self.context), to.clone(), conversation.shard);
        if conversation.given_up.is_cancelled() {
            // The previous batch was answered at the moment when it was given up.
            conversation.given_up = CancellationToken::new();
        }
        let given_up = conversation.given_up.clone();
        self.on_their_way.push(Box::pin(async move {
            let responses = tokio::select! {
                biased;
                responses = propose(&context, (&to, shard), batch) => responses,
                () = given_up.cancelled() => Err(no_answer(Code::Unavailable)),
            };
            BatchAnswer {
                to,
                sent,
                answers: responses,
            }
        }));
    }

    fn room(&self) -> Result<(), Error> {
        if self.in_flight < self.context.settings.in_flight_max as usize {
            Ok(())
        } else {
            Err(overloaded(
                "more unanswered sends than Welcome.in_flight_max",
            ))
        }
    }

    /// Checks everything that a message needs to take a position, and returns the recipient and its shard.
    fn address(&self, send: &Send) -> Result<(UserId, ShardId), Error> {
        let to = address(send)?;
        let known = self.conversations.get(&to);
        let in_flight = known.map_or(0, |of| of.in_flight);
        if in_flight >= self.context.settings.conversation_in_flight_max as usize {
            return Err(overloaded(
                "more unanswered sends to this recipient than Welcome.conversation_in_flight_max",
            ));
        }
        let shard = known.map_or_else(|| self.context.router.shard_of(&to), |of| of.shard);
        if self.is_full(shard) {
            return Err(overloaded(
                "more unanswered sends to this recipient's shard than half of Welcome.in_flight_max",
            ));
        }
        if self.is_crowded(shard) {
            Err(no_answer(Code::Overloaded))
        } else {
            Ok((to, shard))
        }
    }

    /// Whether the shard does not answer, and all such shards together have used up their share.
    fn is_crowded(&self, shard: ShardId) -> bool {
        let max = self.half();
        self.in_flight >= max
            && self.context.router.is_silent(shard)
            && self.silent().map(|of| of.in_flight).sum::<usize>() >= max
    }

    /// The message as it is proposed. A body or setting out of bounds is rejected by apply, not here: a final rejection takes its
    /// position and is remembered, so the messages behind it can be accepted.
    fn item(&self, send: Send) -> SendItem {
        let queue = &self.context.settings.queue;
        // In a group, the place says whose message it is.
        let names = |about: &Reference| about.author.is_empty() || UserId::is_valid(&about.author);
        let is_valid = send.relates_to.as_deref().is_none_or(names);
        let reject = if send.body.len() as u64 > queue.body_bytes_max {
            Code::TooLarge
        } else if matches!(send.kind(), Kind::Unspecified | Kind::Notice)
            || send.ttl_ms > queue.ttl_max_ms
            || !is_valid
        {
            Code::Invalid
        } else {
            Code::Unspecified
        };
        SendItem {
            producer_id: send.producer_id,
            position: send.position,
            kind: send.kind,
            body: if reject == Code::Unspecified {
                send.body
            } else {
                bytes::Bytes::new()
            },
            sent_at_ms: send.sent_at_ms,
            ttl_ms: if send.ttl_ms == 0 {
                queue.ttl_max_ms
            } else {
                send.ttl_ms
            },
            id: send.id,
            rejection: reject.into(),
            urgent: send.urgent,
            relates_to: send.relates_to.filter(|_| is_valid),
            status_of: send.status_of,
            last_removal: send.last_removal,
        }
    }
}

/// Batches in flight are completed after the client has disconnected. Fan-out and lookups are
/// charged by their outcomes, so a client could otherwise avoid the charges.
impl Drop for Sends {
    fn drop(&mut self) {
        metrics::IN_FLIGHT_SENDS
            .handle()
            .decrement(self.in_flight as f64);
        // When the process ends there is no runtime.
        if !self.is_idle()
            && let Ok(runtime) = Handle::try_current()
        {
            let rest = std::mem::take(&mut self.on_their_way).count();
            let stopping = self.context.router.context.shutdown.clone();
            runtime.spawn(stopping.run_until_cancelled_owned(rest));
        }
    }
}

async fn look(looks: &mut Option<Box<Interval>>) {
    match looks {
        Some(looks) => drop(looks.tick().await),
        None => std::future::pending().await,
    }
}

fn overloaded(message: &str) -> Error {
    /// Room becomes free when sends are answered, which takes as long as a commit.
    const RETRY_MS: u64 = 50;
    client_errors::retryable(Code::Overloaded, message, RETRY_MS)
}

/// The shard has had no leader for a while, but may have one again at any time.
fn no_answer(code: Code) -> Error {
    const RETRY_MS: u64 = 500;
    let message =
        "the recipient's shard does not answer, and its share of in_flight_max is used up";
    client_errors::retryable(code, message, RETRY_MS)
}

fn address(send: &Send) -> Result<UserId, Error> {
    let invalid = |message: &str| client_errors::last(Code::Invalid, message);
    check_message_id(&send.id).map_err(|error| invalid(&error.to_string()))?;
    if send.status_of.is_none() && (send.producer_id == 0 || send.position == 0) {
        return Err(invalid("chain and position must be at least 1"));
    }
    UserId::parse(&send.to).map_err(|error| invalid(&error.to_string()))
}

async fn propose(
    context: &SessionContext,
    (to, shard): (&UserId, ShardId),
    batch: storage::Send,
) -> Result<Vec<SendResponse>, Error> {
    let asked = batch.items.len();
    let from = (&context.identity.user, &context.is_restricted);
    let limiter = &context.limiter;
    let outcome = limiter.send(from, (to, shard), batch, context.timeout());
    match outcome.await?.outcome {
        Some(outcome::Outcome::Send(send)) if send.responses.len() == asked => Ok(send.responses),
        _ => Err(client_errors::retryable(
            Code::Internal,
            "unexpected answer from the leader",
            0,
        )),
    }
}

pub(super) fn reject(id: String, to: String, error: Error) -> SendResponse {
    SendResponse {
        id,
        to,
        status: Status::Rejected.into(),
        error: Some(error),
        ..SendResponse::default()
    }
}

fn measure(response: &SendResponse, since: Instant) {
    match &response.error {
        None => metrics::ACCEPT_LATENCY.handle().record(since.elapsed()),
        Some(error) => metrics::REJECTED_SENDS
            .of(error.code().as_str_name())
            .increment(1),
    }
}

#[cfg(test)]
#[path = "sends_tests.rs"]
mod tests;
