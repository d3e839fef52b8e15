//! Roost's public protocol, generated from this package's `.proto` files: sessions ([`v1`]),
//! accounts ([`accounts`]) and history archives ([`history`]). [`content`] defines valid messages.

pub mod app_ids;
pub mod chat_state;
pub mod codec;
pub mod content;
pub mod encryption;
pub mod status;
pub mod tls;

pub use roost::accounts::v1 as accounts;
pub use roost::history::v1 as history;
pub use roost::v1;

impl v1::Reference {
    /// Whether the message edits or deletes the referenced message.
    #[must_use]
    pub fn redacts(&self) -> bool {
        use v1::Relation::{Deletion, Edit};
        matches!(self.relation(), Edit | Deletion)
    }
}

// The modules mirror the protobuf packages, because generated code refers to other packages by
// relative path.
mod roost {
    pub mod v1 {
        tonic::include_proto!("roost.v1");
    }
    pub mod history {
        pub mod v1 {
            tonic::include_proto!("roost.history.v1");
        }
    }
    pub mod accounts {
        pub mod v1 {
            tonic::include_proto!("roost.accounts.v1");
        }
    }
}
