//! Turns the changes in the store of the SDK into events of the history.
//!
//! The store is one client there, over all its processes: a kill excuses no gap, no repetition and no change of order.

use anyhow::{Context as _, Result, bail, ensure};

use super::subprocess::{Sent, Shown, Stored};
use super::text;
use crate::history::{ClientRun, Device, Digest, Event, History, Place, Tick};

/// A recovery leaps over at least so many seqs.
const LEAP_SEQS_MIN: u64 = 1 << 31;

/// The messages that the store has shown so far.
pub(super) struct Mirror {
    history: History,
    client: ClientRun,
    friend: Device,
    messages: Vec<Stored>,
    /// Number of messages at the start that need not be looked at again.
    done: usize,
    last_received: Option<Place>,
    /// Number of messages of the SDK, and of those that are read.
    pub(super) written: usize,
    pub(super) read: usize,
    pub(super) received: usize,
}

impl Mirror {
    pub(super) fn new(history: &History, device: &Device, friend: Device) -> Self {
        Self {
            history: history.clone(),
            client: history.start_client(device, None),
            friend,
            messages: Vec::new(),
            done: 0,
            last_received: None,
            written: 0,
            read: 0,
            received: 0,
        }
    }

    /// The order from which on the store may differ.
    pub(super) fn open_from(&self) -> u64 {
        let done = self.messages[..self.done].last();
        done.map_or(0, |message| message.order + 1)
    }

    /// Compares all messages again, because a new process has read them from the file.
    pub(super) fn reopen(&mut self) {
        self.done = 0;
    }

    /// Records what is new in `shown`, which has the messages from [`Mirror::open_from`] on.
    pub(super) fn take(&mut self, shown: Shown) -> Result<()> {
        let mut known = self.messages.split_off(self.done).into_iter();
        for message in shown.messages {
            match (known.next(), message.sent) {
                (Some(before), _) => self.compare(&before, &message)?,
                (None, Some(_)) => self.write(&message)?,
                (None, None) => self.receive(&message, shown.is_told_of_loss)?,
            }
            self.messages.push(message);
        }
        if let Some(lost) = known.next() {
            bail!("message {} is no longer in the store", lost.id);
        }
        let is_done = |message: &&Stored| matches!(message.sent, None | Some(Sent::Read));
        self.done += self.messages[self.done..]
            .iter()
            .take_while(is_done)
            .count();
        Ok(())
    }

    /// Records that the SDK has had the time for all its ticks.
    pub(super) fn settled(&self) {
        let client = self.client;
        self.history.record(Event::Settled { client });
    }

    fn compare(&mut self, before: &Stored, now: &Stored) -> Result<()> {
        if before == now {
            return Ok(());
        }
        let is_same = (before.order, &before.id, &before.text) == (now.order, &now.id, &now.text);
        ensure!(
            is_same && before.sent.is_some(),
            "the store has {now:?} where it had {before:?}"
        );
        self.advance(before.place, now)
    }

    /// The SDK chooses the id, so a send is recorded from the store. Its body is the text that was given for this turn.
    fn write(&mut self, message: &Stored) -> Result<()> {
        let client = self.client;
        // The SDK marks a chat as read when its user writes there.
        if let Some(cursor) = self.last_received {
            let from = self.friend.user.clone();
            self.history.record(Event::ReadCalled {
                client,
                from,
                cursor,
            });
        }
        self.history.record(Event::Sent {
            client,
            to: self.friend.user.clone(),
            id: message.id.clone(),
            body: Digest::of(text(self.written).as_bytes()),
            ttl_ms: None,
        });
        self.written += 1;
        match message.sent {
            Some(Sent::Queued) => Ok(()),
            _ => self.advance(None, message),
        }
    }

    /// Records the answer to a message of the SDK, and its tick.
    fn advance(&mut self, placed: Option<Place>, message: &Stored) -> Result<()> {
        let (client, to, id) = (self.client, self.friend.user.clone(), message.id.clone());
        let tick = match message.sent {
            Some(Sent::Accepted) => Tick::Accepted,
            Some(Sent::Delivered) => Tick::Delivered,
            Some(Sent::Read) => Tick::Read,
            Some(Sent::Rejected { code }) => bail!("{id} was rejected with code {code}"),
            other => bail!("{id} became {other:?}"),
        };
        if let Some(place) = message.place.filter(|place| Some(*place) != placed) {
            let (to, id) = (to.clone(), id.clone());
            self.history.record(Event::Accepted {
                client,
                to,
                id,
                place,
            });
        }
        self.history.record(Event::Ticked {
            client,
            to,
            id,
            tick,
        });
        self.read += usize::from(tick == Tick::Read);
        Ok(())
    }

    /// The store does not say which seqs were skipped. So its notice of a loss counts for the leap of a recovery, and for no smaller gap.
    fn receive(&mut self, message: &Stored, is_told_of_loss: bool) -> Result<()> {
        let (client, place) = (self.client, message.place.context("no place")?);
        if let Some(before) = self.last_received
            && is_told_of_loss
            && place.seq > before.seq + LEAP_SEQS_MIN
        {
            let seq = before.seq + 1;
            self.history.record(Event::Skipped {
                client,
                first: Place { seq, ..before },
                last: place.seq - 1,
            });
        }
        self.history.record(Event::Delivered {
            client,
            place,
            from: self.friend.clone(),
            id: message.id.clone(),
            body: Digest::of(message.text.as_bytes()),
        });
        // The SDK may acknowledge what it has stored, and nothing else.
        self.history.record(Event::AckCalled {
            client,
            cursor: place,
        });
        self.last_received = Some(place);
        self.received += 1;
        Ok(())
    }
}
