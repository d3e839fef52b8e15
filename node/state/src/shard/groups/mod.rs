//! Groups: membership, message fan-out to members, and receipts.

pub(crate) mod changes;
pub(crate) mod fan_out;
pub(crate) mod file_recipients;
pub(crate) mod former_members;
pub mod group_receipts;
pub(crate) mod group_state;
pub(crate) mod management;
pub(crate) mod member_delivery;
pub(crate) mod moderation;
