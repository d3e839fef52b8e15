//! Groups: membership, message fan-out to members, and receipts.

mod changes;
pub(crate) mod fan_out;
pub(crate) mod file_recipients;
mod former_members;
pub mod group_receipts;
pub(crate) mod group_state;
pub(crate) mod management;
pub(crate) mod moderation;
pub(crate) mod user_group_list;
