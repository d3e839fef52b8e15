//! Rows whose keys differ only by a number, such as entries, receipts and outbox rows.

use std::ops::Range;

use prost::Message;

use crate::storage::keys::Key;
use crate::storage::{self, Column, Error, Read, value};

/// Returns the existing rows in a range of numbers, decoded and in order, each with its number.
pub(crate) fn rows<'a, R: Message + Default>(
    read: &'a dyn Read,
    numbers: Range<u64>,
    key: impl Fn(u64) -> Key<'a> + Send + 'a,
) -> impl Iterator<Item = Result<(u64, R), Error>> {
    storage::read_numbered(read, numbers, move |number| key(number).encode()).map(|row| {
        let (bytes, value) = row?;
        let key = Key::decode(Column::State, &bytes)?;
        let number = match key {
            Key::Entry(_, _, number)
            | Key::Receipt(_, _, number)
            | Key::Outbox(_, _, number)
            | Key::Member(_, _, number)
            | Key::GroupReceipts(_, _, number) => number,
            _ => 0,
        };
        Ok((number, value::decode(key.kind_name(), &bytes, value)?))
    })
}
