//! The sends of one device to one recipient. Only one is in flight, so retries cannot reorder them.

use std::collections::VecDeque;

use roost_client::wire::v1::{Cursor, Kind, Reference, Relation, Send};

use super::device::{BODY_BYTES, Outgoing, random_body};
use crate::users;

#[derive(Default)]
pub(super) struct Conversation {
    pub(super) queued: VecDeque<Outgoing>,
    pub(super) in_flight: Option<Box<Send>>,
    producer_id: u64,
    position: u64,
    /// The last accepted message, unless it was an edit or a deletion.
    last_original: Option<Cursor>,
}

impl Conversation {
    /// Returns the next queued message, unless one is in flight.
    pub(super) fn start_next(&mut self, account: u32, now_ms: u64) -> Option<Send> {
        if self.in_flight.is_some() {
            return None;
        }
        let Outgoing { id, to, relation } = self.queued.pop_front()?;
        if self.position == 0 {
            self.producer_id = rand::random_range(1..u64::MAX);
        }
        self.position += 1;
        let relation = relation.filter(|_| self.last_original.is_some());
        let is_deletion = relation == Some(Relation::Deletion);
        let send = Send {
            id: id.to_string(),
            to,
            producer_id: self.producer_id,
            position: self.position,
            kind: Kind::Text.into(),
            body: random_body(if is_deletion { 0 } else { BODY_BYTES }).into(),
            sent_at_ms: now_ms,
            relates_to: relation.map(|relation| {
                Box::new(Reference {
                    relation: relation.into(),
                    author: users::name(account),
                    message_ref: self.last_original,
                })
            }),
            ..Send::default()
        };
        self.in_flight = Some(Box::new(send.clone()));
        Some(send)
    }

    pub(super) fn on_accepted(&mut self, message_ref: Option<Cursor>) {
        let original = self
            .in_flight
            .take()
            .filter(|send| send.relates_to.is_none());
        self.last_original = original.and(message_ref);
    }

    /// Moves the message in flight to a new producer, after the server has pruned the old one.
    pub(super) fn replace_producer(&mut self) {
        (self.producer_id, self.position) = (rand::random_range(1..u64::MAX), 1);
        if let Some(send) = &mut self.in_flight {
            (send.producer_id, send.position) = (self.producer_id, self.position);
        }
    }
}
