//! The order of a chat, which is the same on all devices of all participants. See "The order of a
//! chat" in `docs/reference/protocol.md`.
//!
//! A sort key consists of four hexadecimal numbers: an epoch (the incarnation of a group), the
//! server's order, a tie-breaker, and the local id. The first three are the message's *place*.

use super::Transaction;
use crate::text::is_group;
use crate::{Cursor, DeliveryStatus, Message, Result, clamp};

/// Sorts after every key.
pub(crate) const END: &str = "g";
/// The highest number that the TypeScript SDK can represent.
pub(super) const NUMBER_MAX: i64 = (1 << 53) - 1;
const NUMBER_DIGITS: usize = 14;
/// The place of queued messages, at the bottom of the chat.
const QUEUED: &str = "ffffffffffffffffffffffffffffffffffff";
/// The tie-breaker of a message that has no order of its own.
const UNORDERED: &str = "ffffffff";

impl Message {
    /// Gives the message the place that the server has assigned. An `order` of 0 stands for the seq
    /// of the ref. `put_message` completes the key.
    pub(crate) fn set_order(&mut self, message_ref: Cursor, order: u64) {
        let epoch = if is_group(&self.chat) {
            message_ref.incarnation.min(NUMBER_MAX)
        } else {
            0
        };
        let order = match order {
            0 => message_ref.seq,
            order => clamp(order),
        };
        let tie = fnv1a(&format!("{} {}", self.author, self.id));
        self.sort_key = format!("{epoch:014x}{:014x}{tie:08x}", order.min(NUMBER_MAX));
    }

    /// Returns the epoch and order that the server has assigned. For a change to a group, they are
    /// the ref of its notice.
    pub(crate) fn order(&self) -> Option<Cursor> {
        let place = self.place()?;
        parse(place).filter(|_| self.message_ref.is_some() || !place.ends_with(UNORDERED))
    }

    fn place(&self) -> Option<&str> {
        let place = self.sort_key.get(..QUEUED.len());
        place.filter(|place| *place != QUEUED)
    }
}

impl Transaction<'_> {
    /// Returns the key under which a message is stored. One that the server has not placed follows
    /// the newest message, and then stays there.
    pub(super) fn sort_key(&self, message: &Message) -> Result<String> {
        let place = match message.place() {
            _ if message.status == Some(DeliveryStatus::Queued) => QUEUED.to_owned(),
            Some(place) => place.to_owned(),
            None => {
                let Cursor { incarnation, seq } = self.newest_order(&message.chat)?;
                format!("{incarnation:014x}{seq:014x}{UNORDERED}")
            }
        };
        Ok(format!("{place}{:014x}", message.local_id.min(NUMBER_MAX)))
    }

    /// Returns the epoch and order of a chat's newest message that is not queued, or zeros.
    pub(super) fn newest_order(&self, chat: &str) -> Result<Cursor> {
        const SQL: &str = "SELECT max(sort_key) FROM messages WHERE chat = ? AND sort_key < ?";
        let key = self.value::<String>(SQL, (chat, QUEUED))?;
        Ok(key.as_deref().and_then(parse).unwrap_or_default())
    }

    /// Returns the stored message that has the same place, author and id. Unlike its ref, a
    /// message keeps these when it is resent after a restore.
    pub(crate) fn find_in_place(&self, message: &Message) -> Result<Option<Message>> {
        let Some(place) = message.place() else {
            return Ok(None);
        };
        let stored = self.messages_from(&message.chat, place, 1)?.pop();
        Ok(stored.filter(|it| {
            (it.place(), &it.author, &it.id) == (Some(place), &message.author, &message.id)
        }))
    }
}

fn parse(key: &str) -> Option<Cursor> {
    let number = |start| i64::from_str_radix(key.get(start..start + NUMBER_DIGITS)?, 16).ok();
    Some(Cursor {
        incarnation: number(0)?,
        seq: number(NUMBER_DIGITS)?,
    })
}

/// The 32-bit FNV-1a hash.
fn fnv1a(text: &str) -> u32 {
    text.bytes().fold(0x811c_9dc5, |hash, byte| {
        (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193)
    })
}
