//! Typed reads, which are the same inside and outside a transaction.

use std::ops::Range;

use bytes::Bytes;

use super::rules::Row;
use crate::storage::keys::{self, Prefix, StatePrefix};
use crate::storage::{Error, value};

/// Maximum number of numbered rows that are read with point lookups. For more rows, an iterator is
/// cheaper because it keeps its position in each file.
const POINT_LOOKUPS_MAX: u64 = 16;

/// An iterator whose items can fail to be read.
pub type Scan<'a, T> = Box<dyn Iterator<Item = Result<T, Error>> + 'a>;

/// Read access to the rows of one replica. Every method fails if the store fails or a row is
/// corrupt.
#[expect(clippy::missing_errors_doc, reason = "the trait documents them")]
pub trait View: Sized {
    /// Returns the key prefix of the state.
    fn prefix(&self) -> StatePrefix;

    /// Returns the encoded value of a key.
    fn get_raw(&self, key: &[u8]) -> Result<Option<Bytes>, Error>;

    /// Returns the encoded rows of a range, in order.
    fn scan_raw(&self, range: Range<Bytes>) -> Scan<'_, (Bytes, Bytes)>;

    /// Returns a row.
    fn get<R: Row>(&self, row: R, key: R::Key<'_>) -> Result<Option<R::Value>, Error> {
        let key = row.key(self.prefix(), key);
        let value = self.get_raw(&key)?;
        value.map(|it| value::decode(R::NAME, &key, it)).transpose()
    }

    /// Returns a row, or the default value if it does not exist.
    fn get_or_default<R: Row>(&self, row: R, key: R::Key<'_>) -> Result<R::Value, Error> {
        Ok(self.get(row, key)?.unwrap_or_default())
    }

    /// Returns the rows whose keys start with these components, in order.
    fn scan<'k, R: Row>(
        &self,
        row: R,
        prefix: impl Prefix<R::Key<'k>>,
    ) -> Scan<'_, (R::OwnedKey, R::Value)> {
        self.scan_after(row, prefix, None)
    }

    /// Like [`View::scan`], but skips the rows up to the key `after`.
    fn scan_after<'k, R: Row>(
        &self,
        row: R,
        prefix: impl Prefix<R::Key<'k>>,
        after: Option<R::Key<'k>>,
    ) -> Scan<'_, (R::OwnedKey, R::Value)> {
        let mut range = row.range(self.prefix(), prefix);
        if let Some(after) = after {
            range.start = keys::key_after(&row.key(self.prefix(), after));
        }
        scan_range(self, row, range)
    }

    /// Returns the existing rows whose keys end with these numbers, in order.
    fn numbered<'a, R: Row>(
        &'a self,
        row: R,
        numbers: Range<u64>,
        key: impl Fn(u64) -> R::Key<'a> + 'a,
    ) -> Scan<'a, (u64, R::Value)> {
        if numbers.end.saturating_sub(numbers.start) <= POINT_LOOKUPS_MAX {
            return Box::new(numbers.filter_map(move |number| {
                let value = self.get(row, key(number)).transpose()?;
                Some(value.map(|value| (number, value)))
            }));
        }
        let bound = |number| row.encode_key(self.prefix(), key(number));
        let rows = self.scan_raw(bound(numbers.start)..bound(numbers.end));
        Box::new(rows.map(|result| {
            let (key, value) = result?;
            let number = u64::from_be_bytes(*key.last_chunk().ok_or_else(Error::unknown_key)?);
            Ok((number, value::decode(R::NAME, &key, value)?))
        }))
    }
}

/// Returns the rows in a range of keys that are all of one type.
pub fn scan_range<R: Row>(
    view: &impl View,
    row: R,
    range: Range<Bytes>,
) -> Scan<'_, (R::OwnedKey, R::Value)> {
    Box::new(view.scan_raw(range).map(move |result| {
        let (key, value) = result?;
        Ok((row.decode_key(&key)?, value::decode(R::NAME, &key, value)?))
    }))
}
