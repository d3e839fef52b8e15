//! Read access to a shard's state for higher layers, outside of the apply path. Only a leader that
//! has applied the first entry of its own term may serve clients from these reads.

pub mod authorized_queries;
mod export;
mod files;
mod queue;
mod reader;

pub use export::{EXPORT_ROWS_MAX, export, export_restrictions};
pub use files::{describe_file, files};
pub use queue::{OLDEST_QUEUES_MAX, Slice};
pub use reader::{MediaPage, Reader};
