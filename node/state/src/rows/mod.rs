//! The row types of the state machines, and typed access to them.
//!
//! Each row type is declared once, in `declarations.rs`, with its key, its value and its [`Rules`].
//! Splits, erasures, exports, purges, restores and changes of owner all follow these declarations,
//! so none of them keeps a list of its own. CONTRIBUTING.md shows how to add a row type.

mod cache;
mod declarations;
mod export;
mod new_owner;
mod purge;
mod restore;
mod rules;
mod table;
#[cfg(test)]
mod tests;
mod txn;
mod view;

pub use cache::RowCache;
pub use declarations::*;
pub(crate) use export::restriction as export_restriction;
pub use purge::{
    is_user_key, is_write_once, purged_row, purged_with_erasure, section_of, series_of,
};
pub(crate) use restore::is_restore_gap;
pub use restore::{LEAP_DISTANCE_MIN, Leap, SKIPPED_MAX};
pub use rules::*;
pub use table::{Half, Table};
pub use txn::{RowMut, Txn};
pub use view::{Scan, View, scan_range};
