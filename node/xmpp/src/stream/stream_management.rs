//! What each side has of the other (XEP-0198): acknowledgements, questions after long silence, and resumption.

use std::time::Duration;

use roost_client::Cursor;
use roost_state::shard::{DEVICE_NAMES, DEVICE_NOTES};
use tokio::time::{Instant, timeout};
use uuid::Uuid;

use super::resumption::RESUME_WITHIN;
use super::{Outcome, Resumption, Stream};
use crate::ns;
use crate::stream_error::End;
use crate::transport::Wire;
use crate::xml::Element;

/// A client that was silent for this long is asked whether it is still there.
const SILENCE_MAX: Duration = Duration::from_secs(5 * 60);

/// A client that does not answer within this time has gone.
const ANSWER_WITHIN: Duration = Duration::from_secs(60);

/// Maximum bytes of messages between two requests for an acknowledgement, besides the last message.
/// A slow client then acknowledges its backlog step by step.
const REQUEST_EVERY_BYTES: usize = 128 * 1024;

/// A client gets the time to read the bytes ahead of a request at this rate.
const SLOW_BYTES_PER_SECOND: usize = 2_000;

/// Time limit for stanzas that are not handled yet when the client resumes. The login has a limit, too.
const SETTLE_WITHIN: Duration = Duration::from_secs(3);

/// Ids of the server's pings begin like this. The number of the last stanza before the ping follows.
const PING_ID: &str = "after-";

impl Stream {
    /// Handles the elements of XEP-0198.
    pub(super) fn stream_management(
        &mut self,
        wire: &mut impl Wire,
        name: &str,
        element: &Element,
    ) -> Result<(), End> {
        match name {
            "enable" if self.unacked.is_enabled() => {
                let why = Element::new(ns::STANZA_ERRORS, "unexpected-request");
                wire.put(&Element::new(ns::ACKS, "failed").holding(why));
            }
            "enable" => {
                let resumes = element.attribute("resume");
                let resumes = resumes.is_some_and(|resume| ["true", "1"].contains(&resume));
                self.unacked.enable(resumes);
                self.stanzas.begin_count();
                let mut enabled = Element::new(ns::ACKS, "enabled");
                if resumes {
                    let id = Uuid::new_v4().to_string();
                    enabled = enabled
                        .with("id", &*id)
                        .with("resume", "true")
                        .with("max", RESUME_WITHIN.as_secs().to_string());
                    self.let_resume(id);
                }
                wire.put(&enabled);
            }
            // Otherwise the client is told when the next stanza is handled.
            "r" if self.stanzas.is_empty() => self.tell_count(wire),
            "r" => {}
            "a" => self.take_count(element)?,
            _ => {}
        }
        Ok(())
    }

    fn let_resume(&mut self, id: String) {
        let wanted = self.resumable.register(&id, &self.identity);
        self.resumption = Some(Resumption { id, wanted });
    }

    /// Takes `h`, the number of stanzas that the client has.
    fn take_count(&mut self, element: &Element) -> Result<(), End> {
        let count = element.attribute("h").and_then(|count| count.parse().ok());
        let acked = count.and_then(|count| self.unacked.ack_count(count).ok());
        let Some(acked) = acked else {
            let why = "the client has acknowledged more stanzas than it was sent";
            return Err(End::error("undefined-condition", why));
        };
        self.acked(acked);
        Ok(())
    }

    pub(super) fn tell_count(&self, wire: &mut impl Wire) {
        wire.put(&Element::new(ns::ACKS, "a").with("h", self.stanzas.count().to_string()));
    }

    fn acked(&mut self, up_to: Option<Cursor>) {
        self.asked_at = None;
        self.ticks.acked(self.unacked.acked());
        if let Some(cursor) = up_to {
            self.client.ack(cursor);
        }
    }

    /// Continues over a new connection. `asked` is the client's request. False if the stream cannot be resumed, because the cluster
    /// has not answered what the client had sent.
    pub(crate) async fn resume(
        &mut self,
        wire: &mut impl Wire,
        asked: &Element,
    ) -> Result<bool, End> {
        self.take_count(asked)?;
        // What the client has sent before is handled first, so that it knows what to send again.
        let mut done = Vec::new();
        let handling = async {
            while let Some(handled) = self.stanzas.next().await {
                done.push(handled);
            }
        };
        let is_late = timeout(SETTLE_WITHIN, handling).await.is_err();
        let has_failed = |(_, outcome): &(u64, Outcome)| {
            matches!(
                outcome,
                Outcome::Sent(_, _, Err(_)) | Outcome::Posted(_, _, Err(_))
            )
        };
        if is_late || done.iter().any(has_failed) {
            return Ok(false);
        }
        for (number, _) in &done {
            self.stanzas.settle(*number);
        }
        let id = asked.attribute("previd").unwrap_or_default().to_owned();
        let resumed = Element::new(ns::ACKS, "resumed")
            .with("h", self.stanzas.count().to_string())
            .with("previd", &*id);
        wire.put(&resumed);
        for stanza in self.unacked.kept() {
            self.bytes_since_request += wire.put(stanza);
        }
        for handled in done {
            self.handled(wire, handled)?;
        }
        self.let_resume(id);
        self.heard_at = Instant::now();
        self.asked_at = None;
        // The client says again whether it is active (XEP-0352, section 5).
        self.set_active(wire, true);
        Ok(true)
    }

    /// Whether further messages may be sent now.
    pub(super) fn has_room(&self, wire: &impl Wire) -> bool {
        wire.has_room() && self.bytes_since_request < REQUEST_EVERY_BYTES
    }

    /// Whether a signal may be sent now. Otherwise it is dropped, so that signals cannot fill the
    /// socket of a slow client ahead of its messages.
    pub(super) fn has_room_for_signals(&self, wire: &impl Wire) -> bool {
        wire.has_room() && self.bytes_since_request < 2 * REQUEST_EVERY_BYTES
    }

    /// Makes the client acknowledge what it has received.
    pub(super) fn ask(&mut self, wire: &mut impl Wire) {
        self.asked_at = Some(Instant::now());
        self.bytes_before_request = std::mem::take(&mut self.bytes_since_request);
        if self.unacked.is_enabled() {
            wire.put(&Element::new(ns::ACKS, "r"));
            return;
        }
        let ping = Element::new(ns::CLIENT, "iq")
            .with("type", "get")
            .with("id", format!("{PING_ID}{}", self.unacked.last()))
            .with("from", self.xmpp.domain())
            .with("to", &*self.received.full);
        self.say(wire, ping.holding(Element::new(ns::PING, "ping")));
    }

    /// Takes the answer to a ping. False if it is one to something else.
    pub(super) fn take_pong(&mut self, id: &str) -> bool {
        let number = id.strip_prefix(PING_ID);
        let Some(number) = number.and_then(|number| number.parse().ok()) else {
            return false;
        };
        let acked = self.unacked.ack(number);
        self.acked(acked);
        true
    }

    /// When the stream has to do something by itself. Group messages are due only with room.
    pub(super) fn wakes_at(&self, has_room: bool) -> Instant {
        let silent_until = self.silent_until();
        let waiting_until = self.received.groups.until().filter(|_| has_room);
        let due = [
            self.ticks.note_at(),
            self.received.names.note_at(),
            waiting_until,
            self.pongs_until,
        ];
        let due = due.into_iter().flatten();
        due.fold(silent_until, Instant::min)
    }

    /// Does what is due at [`Stream::wakes_at`].
    pub(super) fn wake(&mut self, wire: &mut impl Wire) -> Result<(), End> {
        let now = Instant::now();
        let is_due = |at: Option<Instant>| at.is_some_and(|at| at <= now);
        if is_due(self.ticks.note_at()) {
            let note = self.ticks.note();
            tokio::spawn(self.write_note(DEVICE_NOTES, note));
        }
        if is_due(self.received.names.note_at()) {
            let note = self.received.names.note();
            tokio::spawn(self.write_note(DEVICE_NAMES, note));
        }
        if self.silent_until() > now {
            return Ok(());
        }
        if self.is_unanswered() {
            return Err(End::Lost);
        }
        self.ask(wire);
        Ok(())
    }

    fn is_unanswered(&self) -> bool {
        self.asked_at
            .is_some_and(|asked_at| asked_at >= self.heard_at)
    }

    fn silent_until(&self) -> Instant {
        let reading = (self.bytes_before_request / SLOW_BYTES_PER_SECOND) as u64;
        let reading = Duration::from_secs(reading).min(SILENCE_MAX);
        match self.asked_at {
            Some(asked_at) if self.is_unanswered() => asked_at + ANSWER_WITHIN + reading,
            _ => self.heard_at + SILENCE_MAX,
        }
    }
}
