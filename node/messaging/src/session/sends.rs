//! Batches and proposes the messages that a session sends. Each conversation has only one batch in
//! flight at a time, which keeps its messages in order.
//!
//! Messages that arrive for a recipient while a batch is in flight go into the next batch.
//! Conversations do not block each other. Three limits reserve capacity for other recipients: one
//! conversation may use only a fraction of the session's in-flight limit, one shard may use half of
//! it, and all unresponsive shards together may use half of it. A message that exceeds a limit is
//! rejected immediately and does not consume a position.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use prost::Message as _;
use roost_base::failpoints::{self, Failpoint};
use roost_base::ids::{ShardId, UserId, validate_message_id};
use roost_base::metrics;
use roost_cluster::blobs::BlobId;
use roost_cluster::router::{BatchLimit, client_errors};
use roost_proto::content::{Body, Content, Invalid};
use roost_proto::encryption::{BODY_OVERHEAD_BYTES, MEMBERS_MAX, USER_KEYS_BYTES_MAX};
use roost_proto::storage::{self, SendItem, SendOrigin, outcome};
use roost_proto::v1::{Code, Error, Kind, Send, SendResponse, Status};
use tokio::runtime::Handle;
use tokio::time::{Instant, Interval, MissedTickBehavior};
use tokio_util::sync::CancellationToken;

use super::send_budget::Charge;
use super::{Origin, SessionContext, SessionHook, order};
use crate::webhooks::before_send;

const ITEMS_PER_BATCH: usize = 128;
/// Maximum length of `Send.excluded`.
const EXCLUDED_MAX: usize = 1_024;
/// Interval between checks for unresponsive shards.
const SHED_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// A session's messages that are awaiting a response.
pub(super) struct Sends {
    context: Arc<SessionContext>,
    /// The conversations that have a batch in flight.
    conversations: BTreeMap<UserId, Conversation>,
    batches: FuturesUnordered<BoxFuture<'static, BatchResult>>,
    in_flight: usize,
    /// Total of the messages' charges.
    in_flight_bytes: u64,
    /// Number of in-flight messages per shard. Shards with no messages in flight are omitted.
    in_flight_by_shard: BTreeMap<ShardId, usize>,
    /// Timer for the periodic check for unresponsive shards. It is created lazily, the first time
    /// that more than half of `in_flight_max` is in use, which never happens in most sessions.
    shed_timer: Option<Box<Interval>>,
}

struct Conversation {
    shard: ShardId,
    /// Messages waiting for the current batch to complete.
    queued: VecDeque<QueuedSend>,
    /// Number of messages in `queued` and in the current batch.
    in_flight: usize,
    /// Canceled when the session abandons the current batch because the shard is unresponsive.
    cancel: CancellationToken,
    batch_limit: BatchLimit,
    /// The size in bytes and the send time of the current batch.
    batch: (usize, Instant),
}

struct QueuedSend {
    item: SendItem,
    received_at: Instant,
    charge: Charge,
}

/// The state retained for a message while its batch is in flight.
struct InFlightSend {
    id: String,
    received_at: Instant,
    charge: Charge,
}

struct BatchResult {
    to: UserId,
    sent: Vec<InFlightSend>,
    responses: Result<Vec<SendResponse>, Error>,
    /// Time spent waiting for the before-send hook, which says nothing about the network.
    hook_time: Duration,
}

impl Conversation {
    fn new(shard: ShardId) -> Self {
        Self {
            shard,
            queued: VecDeque::new(),
            in_flight: 0,
            cancel: CancellationToken::new(),
            batch_limit: BatchLimit::default(),
            batch: (0, Instant::now()),
        }
    }
}

impl Sends {
    pub(super) fn new(context: Arc<SessionContext>) -> Self {
        Self {
            context,
            conversations: BTreeMap::new(),
            batches: FuturesUnordered::new(),
            in_flight: 0,
            in_flight_bytes: 0,
            in_flight_by_shard: BTreeMap::new(),
            shed_timer: None,
        }
    }

    /// Enqueues a message. Returns a response only if it is rejected.
    pub(super) fn push(&mut self, send: Send) -> Option<SendResponse> {
        let (to, shard) = match self.check_capacity().and_then(|()| self.admit(&send)) {
            Ok(recipient) => recipient,
            Err(error) => return Some(reject(send.id, send.to, error)),
        };
        let queued = self.prepare(send);
        self.in_flight += 1;
        self.in_flight_bytes += queued.charge.bytes;
        *self.in_flight_by_shard.entry(shard).or_default() += 1;
        metrics::IN_FLIGHT_SENDS.handle().increment(1.0);
        let conversation = self.conversations.entry(to.clone());
        let conversation = conversation.or_insert_with(|| Conversation::new(shard));
        let is_first = conversation.in_flight == 0;
        conversation.in_flight += 1;
        conversation.queued.push_back(queued);
        if is_first {
            self.send_next_batch(&to);
        }
        None
    }

    /// Returns the next responses. Does not complete while nothing is in flight.
    pub(super) async fn next(&mut self) -> Vec<SendResponse> {
        loop {
            let may_shed = self.in_flight > self.shard_share();
            if may_shed && self.shed_timer.is_none() {
                let mut shed_timer = tokio::time::interval(SHED_CHECK_INTERVAL);
                shed_timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
                self.shed_timer = Some(Box::new(shed_timer));
            }
            tokio::select! {
                biased;
                Some(result) = self.batches.next() => return self.finish_batch(result),
                () = next_tick(&mut self.shed_timer), if may_shed => self.shed_unresponsive(),
                else => std::future::pending().await,
            }
        }
    }

    /// Removes a finished batch and returns its responses.
    fn finish_batch(&mut self, result: BatchResult) -> Vec<SendResponse> {
        let BatchResult {
            to,
            mut sent,
            responses,
            hook_time,
        } = result;
        let conversation = self.conversations.get_mut(&to);
        let conversation =
            conversation.expect("a conversation stays in the map until its batch completes");
        let (bytes, sent_at) = conversation.batch;
        let commit_time = sent_at.elapsed().saturating_sub(hook_time);
        conversation.batch_limit.record(bytes, commit_time);
        let responses = responses.unwrap_or_else(|error| {
            if error.retryable {
                // Also reject the messages queued behind the failed batch. If they were proposed on
                // their own, they would just fail with `POSITION_GAP`.
                sent.extend(conversation.queued.drain(..).map(|queued| InFlightSend {
                    id: queued.item.id,
                    received_at: queued.received_at,
                    charge: queued.charge,
                }));
            }
            let reject =
                |sent: &InFlightSend| reject(sent.id.clone(), to.to_string(), error.clone());
            sent.iter().map(reject).collect()
        });
        conversation.in_flight -= sent.len();
        self.in_flight -= sent.len();
        self.in_flight_bytes -= sent.iter().map(|it| it.charge.bytes).sum::<u64>();
        if let Some(shard_in_flight) = self.in_flight_by_shard.get_mut(&conversation.shard) {
            *shard_in_flight -= sent.len();
            if *shard_in_flight == 0 {
                self.in_flight_by_shard.remove(&conversation.shard);
            }
        }
        metrics::IN_FLIGHT_SENDS
            .handle()
            .decrement(sent.len() as f64);
        self.send_next_batch(&to);
        for (response, sent) in responses.iter().zip(sent) {
            record_metrics(response, sent.received_at);
        }
        self.context.settings.send_budget.record_usage();
        responses
    }

    /// Abandons messages to unresponsive shards in excess of those shards' combined share.
    /// Conversations are abandoned as a whole, so that the remaining conversations are unaffected.
    fn shed_unresponsive(&mut self) {
        let mut in_flight = 0;
        for conversation in self.unresponsive_conversations() {
            in_flight += conversation.in_flight;
            if in_flight > self.shard_share() {
                conversation.cancel.cancel();
            }
        }
    }

    /// Returns the conversations whose shards are unresponsive.
    fn unresponsive_conversations(&self) -> impl Iterator<Item = &Conversation> {
        let conversations = self.conversations.values();
        conversations.filter(|conversation| self.context.router.is_unresponsive(conversation.shard))
    }

    /// Returns the in-flight limit for one shard, which is also the limit for all unresponsive
    /// shards combined.
    fn shard_share(&self) -> usize {
        (self.context.settings.in_flight_max as usize).div_ceil(2)
    }

    fn is_shard_full(&self, shard: ShardId) -> bool {
        let in_flight = self.in_flight_by_shard.get(&shard).copied().unwrap_or(0);
        in_flight >= self.shard_share() && self.context.router.placement().shards > 1
    }

    /// Whether the node has memory for another message. If not, a batch is in flight.
    pub(super) fn has_memory(&self) -> bool {
        let budget = &self.context.settings.send_budget;
        budget.allows_reading(self.in_flight_bytes)
    }

    pub(super) fn is_idle(&self) -> bool {
        self.batches.is_empty()
    }

    /// Sends a conversation's next batch, or removes the conversation if nothing is queued.
    fn send_next_batch(&mut self, to: &UserId) {
        let Some(conversation) = self.conversations.get_mut(to) else {
            return;
        };
        let items_max = if UserId::is_group(to.as_str()) {
            let queued = conversation.queued.iter().take(ITEMS_PER_BATCH);
            let bodies = queued.map(|queued| queued.item.body.len());
            self.context.limiter.rates.group_batch_max(bodies)
        } else {
            ITEMS_PER_BATCH
        };
        let bytes_max = match self.context.hook {
            Some(_) => (conversation.batch_limit.bytes()).min(before_send::BATCH_BYTES_MAX),
            None => conversation.batch_limit.bytes(),
        };
        let mut items = Vec::new();
        let mut sent = Vec::new();
        let mut bytes = 0;
        while let Some(next) = conversation.queued.front() {
            let new_bytes = bytes + next.item.encoded_len();
            let is_full = items.len() == items_max || new_bytes > bytes_max;
            if is_full && !items.is_empty() {
                break;
            }
            bytes = new_bytes;
            let next = conversation
                .queued
                .pop_front()
                .expect("the queue is not empty");
            sent.push(InFlightSend {
                id: next.item.id.clone(),
                received_at: next.received_at,
                charge: next.charge,
            });
            items.push(next.item);
        }
        if items.is_empty() {
            self.conversations.remove(to);
            return;
        }
        conversation.batch = (bytes, Instant::now());
        let batch = storage::Send {
            from: self.context.identity.user.to_string(),
            device: self.context.identity.device,
            to: to.to_string(),
            items,
            has_other_devices: self.context.has_other_devices.load(Ordering::Relaxed),
            hides_account_existence: false,
            origin: match self.context.origin {
                Origin::Client => SendOrigin::Client,
                Origin::Backend => SendOrigin::Backend,
                Origin::Replies { .. } => SendOrigin::Reply,
            }
            .into(),
        };
        let context = Arc::clone(&self.context);
        let to = to.clone();
        let shard = conversation.shard;
        if conversation.cancel.is_cancelled() {
            // The previous batch completed just as it was abandoned.
            conversation.cancel = CancellationToken::new();
        }
        let cancel = conversation.cancel.clone();
        self.batches.push(Box::pin(async move {
            let mut hook_time = Duration::ZERO;
            let responses = tokio::select! {
                biased;
                responses = propose(&context, (&to, shard), batch, &mut hook_time) => responses,
                () = cancel.cancelled() => Err(unresponsive_shard_error(Code::Unavailable)),
            };
            BatchResult {
                to,
                sent,
                responses,
                hook_time,
            }
        }));
    }

    fn check_capacity(&self) -> Result<(), Error> {
        if self.in_flight < self.context.settings.in_flight_max as usize {
            Ok(())
        } else {
            Err(overloaded("pending sends exceed Welcome.in_flight_max"))
        }
    }

    /// Runs all the checks that a message must pass before it consumes a position. Returns the
    /// recipient and their shard.
    fn admit(&self, send: &Send) -> Result<(UserId, ShardId), Error> {
        let to = parse_recipient(send)?;
        let existing = self.conversations.get(&to);
        let in_flight = existing.map_or(0, |conversation| conversation.in_flight);
        if in_flight >= self.context.settings.conversation_in_flight_max as usize {
            return Err(overloaded(
                "pending sends to this recipient exceed Welcome.conversation_in_flight_max",
            ));
        }
        let shard = existing.map_or_else(
            || self.context.router.shard_of(&to),
            |conversation| conversation.shard,
        );
        if self.is_shard_full(shard) {
            return Err(overloaded(
                "pending sends to this recipient's shard exceed half of Welcome.in_flight_max",
            ));
        }
        if self.is_unresponsive_share_full(shard) {
            Err(unresponsive_shard_error(Code::Overloaded))
        } else {
            Ok((to, shard))
        }
    }

    /// Whether the shard is unresponsive and the unresponsive shards have used up their combined
    /// share.
    fn is_unresponsive_share_full(&self, shard: ShardId) -> bool {
        let max = self.shard_share();
        self.in_flight >= max
            && self.context.router.is_unresponsive(shard)
            && self
                .unresponsive_conversations()
                .map(|conversation| conversation.in_flight)
                .sum::<usize>()
                >= max
    }

    /// Converts a message to the form used in proposals. An out-of-range body or option is only
    /// flagged here, and rejected when the command is applied. That way the permanent rejection is
    /// recorded and consumes its position, so that later messages can be accepted.
    fn prepare(&self, send: Send) -> QueuedSend {
        let bytes = send.content_bytes() + send.excluded.iter().map(String::len).sum::<usize>();
        let charge = self.context.settings.send_budget.charge(bytes);
        let queue = &self.context.settings.queue;
        let validation = validate(&send, queue.ttl_max_ms);
        let overhead_bytes = BODY_OVERHEAD_BYTES * usize::from(send.kind() == Kind::Encrypted);
        let rejection = match validation {
            _ if send.body.len().saturating_sub(overhead_bytes) as u64 > queue.body_bytes_max => {
                Some((Code::TooLarge, "the body exceeds Welcome.body_bytes_max"))
            }
            Err(Invalid(reason)) if !failpoints::is_enabled(Failpoint::ContentUnchecked) => {
                Some((Code::Invalid, reason))
            }
            Ok(_) | Err(_) => None,
        };
        let (after_order, original_order, restore_count) = self.order_bounds(&send);
        // If an edit or deletion expired, it would redact the queued message but leave the
        // delivered one.
        let redacts = (send.relates_to.as_ref()).is_some_and(|target| target.redacts());
        let Summary { file_id, is_hidden } = validation.unwrap_or_default();
        let mut queued = QueuedSend {
            received_at: Instant::now(),
            charge,
            item: SendItem {
                producer_id: send.producer_id,
                position: send.position,
                kind: send.kind,
                file_id,
                is_hidden,
                owner_since_ms: if redacts {
                    self.context.owner_since_ms
                } else {
                    0
                },
                body: send.body,
                sent_at_ms: send.sent_at_ms,
                ttl_ms: if send.ttl_ms == 0 || redacts {
                    queue.ttl_max_ms
                } else {
                    send.ttl_ms
                },
                id: send.id,
                rejection: None,
                content_hash: send.content_hash,
                urgent: send.urgent,
                relates_to: send.relates_to,
                status_of: send.status_of.map(Box::new),
                last_removal: send.last_removal,
                excluded: send.excluded,
                after_order,
                original_order,
                restore_count,
                wrapped_keys: send.wrapped_keys,
                keys_digest: send.keys_digest,
            },
        };
        if let Some((code, reason)) = rejection {
            queued.item.reject(client_errors::permanent(code, reason));
        }
        queued
    }

    /// Returns a `SendItem`'s `after_order`, `original_order` and `restore_count`. A group's orders
    /// are seqs rather than times, so only the group can limit them.
    fn order_bounds(&self, send: &Send) -> (u64, u64, u32) {
        if UserId::is_group(&send.to) {
            let restore_count = match send.original_order {
                0 => 0,
                _ => order::later_restores(send, &self.context.router.placement().restores).count(),
            };
            return (0, send.original_order, restore_count as u32);
        }
        let original = match send.original_order {
            0 => 0,
            _ => order::original(send, &self.context.router.placement().restores),
        };
        let shard_time_ms = self.context.shard_time.now_ms();
        (order::after(send, shard_time_ms), original, 0)
    }
}

/// Lets in-flight batches complete after the client has disconnected. Fan-out and lookups are
/// charged based on the batches' outcomes, so a client could otherwise avoid the charges by
/// disconnecting.
impl Drop for Sends {
    fn drop(&mut self) {
        metrics::IN_FLIGHT_SENDS
            .handle()
            .decrement(self.in_flight as f64);
        if let Some(hook) = &self.context.hook {
            hook.closed.cancel();
        }
        // There is no runtime while the process is exiting.
        if !self.is_idle()
            && let Ok(runtime) = Handle::try_current()
        {
            let remaining = std::mem::take(&mut self.batches).count();
            let shutdown = self.context.router.context.shutdown.clone();
            runtime.spawn(shutdown.run_until_cancelled_owned(remaining));
        }
    }
}

async fn next_tick(shed_timer: &mut Option<Box<Interval>>) {
    match shed_timer {
        Some(shed_timer) => drop(shed_timer.tick().await),
        None => std::future::pending().await,
    }
}

fn overloaded(message: &str) -> Error {
    /// Capacity frees up as soon as sends complete, which takes about one Raft commit.
    const RETRY_AFTER_MS: u64 = 50;
    client_errors::throttled(Code::Overloaded, message, RETRY_AFTER_MS)
}

/// Returns the error for a shard that has had no leader for a while, but may elect one at any time.
fn unresponsive_shard_error(code: Code) -> Error {
    const RETRY_AFTER_MS: u64 = 500;
    let message =
        "the recipient's shard is not responding, and its share of in_flight_max is used up";
    client_errors::retryable(code, message, RETRY_AFTER_MS)
}

fn parse_recipient(send: &Send) -> Result<UserId, Error> {
    let invalid = |message: &str| client_errors::permanent(Code::Invalid, message);
    validate_message_id(&send.id).map_err(|error| invalid(&error.to_string()))?;
    if send.status_of.is_none() && (send.producer_id == 0 || send.position == 0) {
        return Err(invalid("producer_id and position must be at least 1"));
    }
    UserId::parse(&send.to).map_err(|error| invalid(&error.to_string()))
}

async fn propose(
    context: &SessionContext,
    (to, shard): (&UserId, ShardId),
    mut batch: storage::Send,
    hook_time: &mut Duration,
) -> Result<Vec<SendResponse>, Error> {
    if let Some(hook) = &context.hook {
        *hook_time = Box::pin(check(context, hook, &mut batch)).await?;
    }
    let item_count = batch.items.len();
    let payer = if UserId::is_group(to.as_str()) {
        context.payer()
    } else {
        &context.identity.user
    };
    let from = (payer, &context.is_lookup_budget_exhausted);
    let limiter = &context.limiter;
    let outcome = limiter.send(from, (to, shard), batch, context.timeout());
    match outcome.await?.outcome {
        Some(outcome::Outcome::Send(send)) if send.responses.len() == item_count => {
            Ok(send.responses)
        }
        _ => Err(client_errors::retryable(
            Code::Internal,
            "unexpected response from the leader",
            0,
        )),
    }
}

/// Lets the before-send hook check a batch, and returns how long that took.
async fn check(
    context: &SessionContext,
    hook: &SessionHook,
    batch: &mut storage::Send,
) -> Result<Duration, Error> {
    let started_at = Instant::now();
    let check = (hook.client).check(batch, || (context.router.context.wall_clock)());
    let result = hook.closed.run_until_cancelled(check).await;
    let ended = || client_errors::retryable(Code::Unavailable, "the session has ended", 0);
    result.map(|()| started_at.elapsed()).ok_or_else(ended)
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

fn record_metrics(response: &SendResponse, received_at: Instant) {
    match &response.error {
        None => metrics::ACCEPT_LATENCY
            .handle()
            .record(received_at.elapsed()),
        Some(error) => metrics::REJECTED_SENDS
            .of(error.code().as_str_name())
            .increment(1),
    }
}

/// The facts about a body that the shard needs, so that it never has to decode one.
#[derive(Default)]
struct Summary {
    /// Empty unless the message has a file with a well-formed id.
    file_id: String,
    is_hidden: bool,
}

/// Checks a message's content and options.
fn validate(send: &Send, ttl_max_ms: u64) -> Result<Summary, Invalid> {
    let relates_to = send.relates_to.as_deref();
    let content = match send.kind() {
        Kind::Encrypted => validate_keys(send).and(Content::encrypted(false, relates_to))?,
        _ if !send.wrapped_keys.is_empty() => return Err(Invalid("plaintext has no wrapped keys")),
        kind => Content::parse(kind, &send.body, relates_to)?,
    };
    if send.ttl_ms > ttl_max_ms {
        return Err(Invalid("the time to live exceeds Welcome.ttl_max_ms"));
    }
    let excluded = &send.excluded;
    if excluded.len() > EXCLUDED_MAX || !excluded.iter().all(|user| UserId::is_valid(user)) {
        return Err(Invalid("`excluded` must hold at most 1,024 user ids"));
    }
    // The author may be empty, because in a group the message ref identifies the author.
    if let Some(target) = relates_to
        && !target.author.is_empty()
        && !UserId::is_valid(&target.author)
    {
        return Err(Invalid(
            "the author of the earlier message is not a user id",
        ));
    }
    let id = match send.kind() {
        // A moderator's deletion finds a file by its message, so only a post can have one.
        _ if !matches!(content, Content::Post { .. }) => None,
        Kind::Data | Kind::Custom | Kind::Encrypted => Some(&send.file_id),
        Kind::Text | Kind::File | Kind::Stanza | Kind::Notice | Kind::Unspecified => {
            content.file().map(|file| &file.id)
        }
    };
    let id = id.filter(|id| BlobId::parse(id).is_some());
    Ok(Summary {
        file_id: id.cloned().unwrap_or_default(),
        is_hidden: match content {
            Content::Post { body, .. } => {
                matches!(body, Body::Data) || matches!(body, Body::Encrypted) && send.is_hidden
            }
            _ => false,
        },
    })
}

fn validate_keys(send: &Send) -> Result<(), Invalid> {
    let keys = &send.wrapped_keys;
    let is_valid = |(user, keys): (&String, &bytes::Bytes)| {
        UserId::is_valid(user) && keys.len() <= USER_KEYS_BYTES_MAX
    };
    if send.keys_digest.unwrap_or(0) == 0 {
        Err(Invalid(
            "an encrypted message needs the digest of its chat's keys",
        ))
    } else if keys.len() > MEMBERS_MAX || !keys.iter().all(is_valid) {
        Err(Invalid(
            "`wrapped_keys` must hold at most 2,304 bytes for each of at most 256 users",
        ))
    } else {
        Ok(())
    }
}

#[cfg(test)]
#[path = "sends_tests.rs"]
mod tests;
