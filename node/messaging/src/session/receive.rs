//! A session's receiving side: its window, and its attachment to the shard's leader, which is renewed when another replica leads.
//!
//! A session that only sends is attached, too, so that it ends when its device is removed. Nothing else is pushed to it.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::BoxFuture;
use roost_base::failpoints::Break;
use roost_base::failure_detector::NO_LEADER_MAX;
use roost_base::{failpoints, metrics};
use roost_cluster::replica::body_bytes;
use roost_cluster::router;
use roost_cluster::router::{Allowance, PushStream, client_errors};
use roost_proto::peer::{AttachRequest, AttachResponse, EphemeralRequest, Push, push};
use roost_proto::v1::server_frame::Frame;
use roost_proto::v1::{AckResponse, Code, Cursor, Entries, Epoch, Error, Watching};
use tokio::time::{Instant, timeout_at};

use super::{HELLO_TIMEOUT, SessionContext};

/// Delay before the session tries to attach again after a failure.
const RETRY: Duration = Duration::from_millis(200);

/// Maximum number of receipts, signals, and pushes that only name expired entries, on their way to a session. Their room is granted
/// again when they are passed on, so they come as fast as the client reads.
const WINDOW_NOTICES: u32 = 1024;

/// A page that holds entries and acknowledges none for this long loses its session, with `SLOW_CONSUMER`. A frozen tab answers pings and
/// takes nothing, and only a device without a session is woken through its push service.
const PAGE_ACKS_WITHIN: Duration = Duration::from_secs(30);

/// What a session does besides sending.
pub(super) struct Purpose {
    /// Receive the device's queue.
    pub(super) attach: Option<Start>,
    /// Report receipts as they come.
    pub(super) watch: bool,
}

/// Where receiving starts, and how much may be unacknowledged.
pub(super) struct Start {
    pub(super) cursor: Cursor,
    pub(super) window_entries: u32,
    pub(super) window_bytes: u64,
    /// The epoch of this session; `client` is that of its client's first session.
    pub(super) epoch: Epoch,
    pub(super) client: Epoch,
    /// Attach only after the client has sent a frame. Before that, the client may have disconnected and connected elsewhere.
    pub(super) on_first_frame: bool,
    /// The client is a page in a browser, and must acknowledge within [`PAGE_ACKS_WITHIN`].
    pub(super) is_page: bool,
}

/// What the session does next with its client.
pub(super) enum Event {
    Frame(Frame),
    Signal(EphemeralRequest),
    Over(Error),
}

pub(super) struct Receive {
    context: Arc<SessionContext>,
    window: Option<Window>,
    watch: bool,
    source: Source,
    /// Receipts up to this revision were handed to the client; the next attachment continues after it.
    receipts_after: Option<u64>,
    /// Room that became free since the session attached, and that the leader does not know of yet.
    ungranted: Allowance,
}

enum Source {
    /// The session waits for the client's first frame before it attaches.
    Off,
    Attaching(BoxFuture<'static, Result<(PushStream, AttachResponse), router::Error>>),
    Attached(PushStream),
}

/// Entries that were handed to the client and are not acknowledged.
struct Window {
    start: Start,
    handed_seq: u64,
    unacknowledged: VecDeque<(u64, u64)>,
    bytes: u64,
    /// When the client has last acknowledged an entry, or was handed the first one after it had acknowledged all.
    waits_since: Instant,
}

impl Receive {
    pub(super) fn new(context: Arc<SessionContext>, purpose: Purpose) -> Self {
        let mut receive = Self {
            context,
            window: purpose.attach.map(Window::new),
            watch: purpose.watch,
            source: Source::Off,
            receipts_after: None,
            ungranted: Allowance::default(),
        };
        let waits = |window: &Window| window.start.on_first_frame;
        if !receive.window.as_ref().is_some_and(waits) {
            receive.attach(Duration::ZERO);
        }
        receive
    }

    /// The client has sent a frame, which shows that it has received the welcome.
    pub(super) fn client_is_here(&mut self) {
        if let Some(window) = &mut self.window
            && std::mem::take(&mut window.start.on_first_frame)
        {
            self.attach(Duration::ZERO);
        }
    }

    /// Whether entries or receipts can be pushed, not only the end of the session.
    pub(super) fn is_pushed_to(&self) -> bool {
        self.window.is_some() || self.watch
    }

    /// Whether this session receives the queue. One that only sends or watches receipts does not.
    pub(super) fn is_attached(&self) -> bool {
        self.window.is_some()
    }

    /// Checks a client's acknowledgement and frees the room of the entries that it covers. A cursor beyond the last entry handed
    /// out is rejected. The returned flag says that the client receives a backlog: the room just freed, or the entries still
    /// unacknowledged, are at least a quarter of its window. Such a client may wait for the answer before it acknowledges more,
    /// so the answer must not be delayed.
    pub(super) fn on_ack(&mut self, cursor: Option<Cursor>) -> Result<(Cursor, bool), AckResponse> {
        let reject = |message: &str| AckResponse {
            cursor,
            error: Some(client_errors::last(Code::BadCursor, message)),
        };
        let Some(acked) = cursor else {
            return Err(reject("an Ack needs a cursor"));
        };
        let Some(window) = &mut self.window else {
            return Err(reject("this session does not receive a queue"));
        };
        let beyond = acked.seq > window.handed_seq && !failpoints::on(Break::CursorUnchecked);
        if acked.incarnation != window.start.cursor.incarnation || beyond {
            return Err(reject(
                "the cursor is of another incarnation, or beyond the last entry sent in this session",
            ));
        }
        let (entries, bytes) = window.free_up_to(acked.seq);
        self.ungranted.entries += entries;
        self.ungranted.bytes += bytes;
        let is_amid_much =
            window.is_worth_a_grant(&self.ungranted) || window.is_worth_a_grant(&window.held());
        self.grant();
        Ok((acked, is_amid_much))
    }

    /// Tells the leader of freed room, once it is enough. While the session attaches, the room is kept for later: the attach
    /// request on its way names less room, and a full window would otherwise stay closed.
    fn grant(&mut self) {
        let (window, room) = (self.window.as_ref(), &self.ungranted);
        let is_worth_it = room.notices >= WINDOW_NOTICES / 4
            || window.is_some_and(|window| window.is_worth_a_grant(room));
        if is_worth_it && let Source::Attached(attached) = &self.source {
            attached.grant(std::mem::take(&mut self.ungranted));
        }
    }

    /// The next frame for the client, or the end of the session.
    pub(super) async fn next(&mut self) -> Event {
        loop {
            match &mut self.source {
                // A client that has sent nothing since `Hello` is gone. The leader does not know this session, and could not end it.
                Source::Off => {
                    Box::pin(tokio::time::sleep(HELLO_TIMEOUT)).await;
                    let why = "no frame was received after Hello";
                    return Event::Over(client_errors::retryable(Code::Unavailable, why, 0));
                }
                Source::Attaching(attaching) => {
                    let response = attaching.await;
                    if let Some(received) = self.on_attached(response) {
                        return received;
                    }
                }
                Source::Attached(attached) => {
                    let push = match self.window.as_ref().and_then(Window::ack_due) {
                        Some(due) => Box::pin(timeout_at(due, attached.next())).await,
                        None => Ok(attached.next().await),
                    };
                    let Ok(push) = push else {
                        let why = "the page has acknowledged no entry for 30 s";
                        return Event::Over(client_errors::retryable(Code::SlowConsumer, why, 0));
                    };
                    if let Some(received) = self.on_push(push) {
                        return received;
                    }
                }
            }
        }
    }

    fn on_attached(
        &mut self,
        reply: Result<(PushStream, AttachResponse), router::Error>,
    ) -> Option<Event> {
        let (attached, response) = match reply {
            Ok(reply) => reply,
            Err(router::Error::Unavailable { .. }) => {
                let why = "this node finds no leader of the account's shard";
                return Some(Event::Over(client_errors::retryable(
                    Code::Redirect,
                    why,
                    0,
                )));
            }
            Err(error) => {
                tracing::debug!(%error, "attaching failed; the session tries again");
                self.attach(RETRY);
                return None;
            }
        };
        match response.error {
            // The user has too many sessions. A session that only sends ends; one that receives tries again.
            Some(error) if error.code() == Code::Overloaded && !self.is_pushed_to() => {
                Some(Event::Over(error))
            }
            Some(error) if error.retryable => {
                self.attach(RETRY);
                None
            }
            Some(error) => Some(Event::Over(error)),
            None => {
                let others = &self.context.has_other_devices;
                others.store(response.has_other_devices, Ordering::Relaxed);
                let is_restricted = &self.context.is_restricted;
                is_restricted.store(response.is_restricted, Ordering::Relaxed);
                self.source = Source::Attached(attached);
                self.grant();
                // A renewed attachment continues behind the last revision. The client is told of any receipts that it missed, so
                // `Watching` is sent only once.
                let first = self.receipts_after.is_none();
                self.receipts_after.get_or_insert(response.receipts_after);
                (first && self.watch).then(|| Event::Frame(Frame::Watching(Watching {})))
            }
        }
    }

    fn on_push(&mut self, push: Option<Push>) -> Option<Event> {
        match push.and_then(|push| push.push) {
            Some(push::Push::Entries(entries)) => {
                self.window.as_mut()?.hand(&entries);
                self.free_notices(usize::from(entries.entries.is_empty()));
                Some(Event::Frame(Frame::Entries(entries)))
            }
            Some(push::Push::Receipts(receipts)) => {
                let last = receipts.receipts.last();
                let reached = last.map_or(receipts.missed_up_to, |receipt| receipt.revision);
                self.receipts_after = self.receipts_after.max(Some(reached));
                self.free_notices(receipts.receipts.len().max(1));
                Some(Event::Frame(Frame::Receipts(receipts)))
            }
            Some(push::Push::Ephemeral(signal)) => {
                self.free_notices(1);
                Some(Event::Signal(*signal))
            }
            Some(push::Push::Ended(ended)) => match ended.error {
                Some(error) => Some(Event::Over(error)),
                None => {
                    self.attach(Duration::ZERO);
                    None
                }
            },
            None => {
                self.attach(Duration::ZERO);
                None
            }
        }
    }

    /// Frees the room of receipts and notices that were passed on to the client.
    fn free_notices(&mut self, notices: usize) {
        self.ungranted.notices += u32::try_from(notices).unwrap_or(u32::MAX);
        self.grant();
    }

    /// Attaches after the last entry that was handed to the client, with the room that its window has left.
    fn attach(&mut self, after: Duration) {
        let (room_entries, room_bytes) = self.window.as_ref().map_or((0, 0), Window::room);
        self.ungranted = Allowance::default();
        let identity = &self.context.identity;
        let request = AttachRequest {
            shard: identity.shard.0,
            attachment: 0,
            user: identity.user.to_string(),
            device: identity.device,
            cursor: self.window.as_ref().map(Window::handed),
            receipts: self.is_pushed_to(),
            window_entries: room_entries,
            window_bytes: room_bytes,
            epoch: self.window.as_ref().map(|window| window.start.epoch),
            receipts_after: self.receipts_after,
            client: self.window.as_ref().map(|window| window.start.client),
            window_notices: WINDOW_NOTICES,
        };
        let context = Arc::clone(&self.context);
        self.source = Source::Attaching(Box::pin(async move {
            tokio::time::sleep(after).await;
            let within = context.timeout().min(NO_LEADER_MAX);
            context.router.attach(request, within).await
        }));
    }
}

impl Window {
    fn new(start: Start) -> Self {
        Self {
            handed_seq: start.cursor.seq,
            start,
            unacknowledged: VecDeque::new(),
            bytes: 0,
            waits_since: Instant::now(),
        }
    }

    /// When a page must have acknowledged an entry. `None` if it holds none, and for other clients.
    fn ack_due(&self) -> Option<Instant> {
        let waits = self.start.is_page && !self.unacknowledged.is_empty();
        waits.then(|| self.waits_since + PAGE_ACKS_WITHIN)
    }

    /// Room is granted in quarters of the window, not entry by entry. The leader can use the other quarters meanwhile.
    fn is_worth_a_grant(&self, room: &Allowance) -> bool {
        let (entries, bytes) = (self.start.window_entries / 4, self.start.window_bytes / 4);
        room.entries >= entries.max(1) || room.bytes >= bytes.max(1)
    }

    fn handed(&self) -> Cursor {
        Cursor {
            incarnation: self.start.cursor.incarnation,
            seq: self.handed_seq,
        }
    }

    /// What the client has not acknowledged.
    fn held(&self) -> Allowance {
        Allowance {
            entries: u32::try_from(self.unacknowledged.len()).unwrap_or(u32::MAX),
            bytes: self.bytes,
            notices: 0,
        }
    }

    fn room(&self) -> (u32, u64) {
        let held = self.held();
        let entries = self.start.window_entries.saturating_sub(held.entries);
        (entries, self.start.window_bytes.saturating_sub(held.bytes))
    }

    fn hand(&mut self, entries: &Entries) {
        if self.unacknowledged.is_empty() {
            self.waits_since = Instant::now();
        }
        for entry in &entries.entries {
            let bytes = body_bytes(entry) as u64;
            self.unacknowledged.push_back((entry.seq, bytes));
            self.bytes += bytes;
            self.handed_seq = self.handed_seq.max(entry.seq);
            metrics::WINDOW_BYTES.handle().increment(bytes as f64);
        }
        for skipped in &entries.skipped {
            self.handed_seq = self.handed_seq.max(skipped.last);
        }
        metrics::WINDOW_ENTRIES
            .handle()
            .increment(entries.entries.len() as f64);
    }

    fn free_up_to(&mut self, seq: u64) -> (u32, u64) {
        let (mut entries, mut freed) = (0, 0);
        while let Some((first, bytes)) = self.unacknowledged.front()
            && *first <= seq
        {
            entries += 1;
            freed += bytes;
            self.unacknowledged.pop_front();
        }
        self.bytes -= freed;
        if entries > 0 {
            self.waits_since = Instant::now();
        }
        metrics::WINDOW_ENTRIES
            .handle()
            .decrement(f64::from(entries));
        metrics::WINDOW_BYTES.handle().decrement(freed as f64);
        (entries, freed)
    }
}

impl Drop for Window {
    fn drop(&mut self) {
        metrics::WINDOW_ENTRIES
            .handle()
            .decrement(self.unacknowledged.len() as f64);
        metrics::WINDOW_BYTES.handle().decrement(self.bytes as f64);
    }
}

#[cfg(test)]
#[path = "receive_tests.rs"]
mod tests;
