//! The later ticks of the client's messages (delivered, read, expired), and the read marks that the client gives to others.
//!
//! A client may leave before its messages are delivered. So the messages whose ticks it still lacks are written into a note in its
//! account, and its next stream goes on with them, also at another node.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use roost_client::{Accepted, Answer, Client, Cursor, Error, Source, Status};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

/// Sent messages whose later ticks the client gets, and read marks on their way. Further ones are left out.
const TICKS_MAX: usize = 1024;

/// The newest of them that are written into the note.
const NOTED_MAX: usize = 128;

/// A message that is not delivered after this time is noted.
const NOTE_AFTER: Duration = Duration::from_secs(10);

/// A message that the client has sent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Message {
    pub(crate) to: String,
    /// The id that the client knows it by.
    pub(crate) stanza_id: String,
    pub(crate) wants_receipt: bool,
    pub(crate) wants_marker: bool,
}

/// A new status of a message.
pub(crate) struct Tick {
    pub(crate) message: Message,
    /// The status that was waited for.
    pub(crate) awaited: Status,
    pub(crate) answer: Answer,
    /// For [`Ticks::keep`].
    pub(crate) open: Open,
}

/// A message whose next tick the client lacks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Open {
    message: Message,
    accepted: Accepted,
    /// The client knows that the message is delivered.
    is_delivered: bool,
}

enum Waited {
    /// The answer for the open message with this number.
    Tick(u64, Result<Answer, Error>),
    /// The client is told nothing about a read mark.
    Mark,
}

/// Ticks and read marks that are waited for.
pub(crate) struct Ticks {
    client: Arc<Client>,
    waiting: FuturesUnordered<BoxFuture<'static, Waited>>,
    open: BTreeMap<u64, Open>,
    /// Messages whose tick was sent to the client and is not acknowledged, each with the number of the stanza.
    told: VecDeque<(u64, Open)>,
    next_number: u64,
    /// Since when the note differs from `open`.
    changed_at: Option<Instant>,
    /// Whether the account has a note.
    is_noted: bool,
}

impl Ticks {
    pub(crate) fn new(client: Arc<Client>) -> Self {
        Self {
            client,
            waiting: FuturesUnordered::new(),
            open: BTreeMap::new(),
            told: VecDeque::new(),
            next_number: 0,
            changed_at: None,
            is_noted: false,
        }
    }

    /// Waits until the message is delivered, or if it `is_delivered` until it is read, as far as the client wants to know.
    pub(crate) fn follow(&mut self, message: Message, response: &Answer, is_delivered: bool) {
        let wants = message.wants_marker || message.wants_receipt && !is_delivered;
        if let Some(accepted) = response.accepted().filter(|_| wants) {
            self.wait(
                Open {
                    message,
                    accepted,
                    is_delivered,
                },
                response.clone(),
            );
        }
    }

    fn wait(&mut self, open: Open, response: Answer) {
        if self.waiting.len() >= TICKS_MAX {
            return;
        }
        let (client, number) = (Arc::clone(&self.client), self.next_number);
        let awaited = awaited(&open);
        self.next_number += 1;
        self.open.insert(number, open);
        self.changed_at.get_or_insert_with(Instant::now);
        let tick =
            async move { Waited::Tick(number, client.wait_status(&response, awaited).await) };
        self.waiting.push(tick.boxed());
    }

    /// Tells the other user or the group that the client has read the conversation up to here.
    pub(crate) fn mark_read(&mut self, from: Source, up_to: Cursor) {
        if up_to.seq == 0 || self.waiting.len() >= TICKS_MAX {
            return;
        }
        let client = Arc::clone(&self.client);
        let marking = async move {
            if let Err(error) = client.mark_read(from, up_to).await {
                tracing::debug!(%error, "a read mark was rejected");
            }
            Waited::Mark
        };
        self.waiting.push(marking.boxed());
    }

    /// The next tick. `None` if nothing is waited for. Cancel-safe.
    pub(crate) async fn next(&mut self) -> Option<Tick> {
        loop {
            let Waited::Tick(number, response) = self.waiting.next().await? else {
                continue;
            };
            let response = match response {
                Ok(response) => response,
                // The server does not remember the message any more.
                Err(Error::Rejected(_)) => {
                    self.close(number);
                    continue;
                }
                // The client has ended, and the next stream asks again.
                Err(_) => continue,
            };
            if let Some(open) = self.close(number) {
                return Some(Tick {
                    awaited: awaited(&open),
                    message: open.message.clone(),
                    answer: response,
                    open,
                });
            }
        }
    }

    /// Keeps a message in the note until the client has acknowledged the stanza with its tick.
    pub(crate) fn keep(&mut self, stanza: u64, open: Open) {
        if self.told.len() == NOTED_MAX {
            self.told.pop_front();
        }
        self.told.push_back((stanza, open));
    }

    /// The client has acknowledged the stanzas up to this number.
    pub(crate) fn acked(&mut self, up_to: u64) {
        let is_acked = |(stanza, _): &mut (u64, Open)| *stanza <= up_to;
        while self.told.pop_front_if(is_acked).is_some() {
            self.changed_at.get_or_insert_with(Instant::now);
        }
    }

    fn close(&mut self, number: u64) -> Option<Open> {
        self.changed_at.get_or_insert_with(Instant::now);
        self.open.remove(&number)
    }

    /// When the note must be written although the stream goes on, because a message is still not delivered.
    pub(crate) fn note_at(&self) -> Option<Instant> {
        let waits = self.open.values().any(|open| !open.is_delivered);
        let changed_at = self.changed_at.filter(|_| waits);
        changed_at.map(|changed_at| changed_at + NOTE_AFTER)
    }

    /// The note as it should be; empty for none. `None` if it is so already.
    pub(crate) fn note(&mut self) -> Option<String> {
        self.changed_at.take()?;
        let told = self.told.iter().map(|(_, open)| open);
        let newest = self.open.values().rev().chain(told).take(NOTED_MAX);
        let newest: Vec<&Open> = newest.collect();
        if !self.is_noted && newest.is_empty() {
            return None;
        }
        self.is_noted = !newest.is_empty();
        if self.is_noted {
            serde_json::to_string(&newest).ok()
        } else {
            Some(String::new())
        }
    }

    /// Goes on with the messages of an earlier stream's note.
    pub(crate) fn restore(&mut self, note: &str) {
        self.is_noted |= !note.is_empty();
        let known: Vec<Open> = serde_json::from_str(note).unwrap_or_default();
        for open in known.into_iter().rev() {
            let response = Answer::from(open.accepted.clone());
            self.wait(open, response);
        }
    }
}

fn awaited(open: &Open) -> Status {
    if open.is_delivered {
        Status::Read
    } else {
        Status::Delivered
    }
}
