//! Internal protocols and formats, generated from this package's `.proto` files: the admin API, the
//! peer protocol and the storage format.
//!
//! The public protocol is re-exported from `roost-api`.

mod user_row;

pub use roost::admin::v1 as admin;
pub use roost::peer::v1 as peer;
pub use roost::storage::v1 as storage;
pub use roost_api::{accounts, chat_state, codec, content, encryption, status, tls, v1};

/// The client and admin .proto files as an encoded `FileDescriptorSet`, for gRPC server reflection.
/// Excludes the peer protocol.
pub const CLIENT_DESCRIPTORS: &[u8] =
    include_bytes!(concat!(env!("OUT_DIR"), "/client_descriptors.bin"));

/// All .proto files as an encoded `FileDescriptorSet`. A test compares these descriptors with those
/// of earlier versions.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));

impl storage::GroupEdit {
    /// Whether the edit removes `user` and does nothing else.
    #[must_use]
    pub fn only_removes(&self, user: &str) -> bool {
        *self
            == Self {
                remove: vec![user.to_owned()],
                ..Self::default()
            }
    }
}

impl From<storage::outcome::Outcome> for storage::Outcome {
    fn from(outcome: storage::outcome::Outcome) -> Self {
        Self {
            outcome: Some(outcome),
            fan_out: None,
        }
    }
}

impl storage::SendItem {
    /// Marks the message as rejected by its session, and removes its content.
    pub fn reject(&mut self, error: v1::Error) {
        (self.body, self.relates_to, self.excluded, self.file_id) = Default::default();
        self.wrapped_keys.clear();
        self.rejection = Some(Box::new(error));
    }

    /// Returns the wrapped keys for a user's devices, if there are any.
    #[must_use]
    pub fn keys_for(&self, user: &str) -> prost::bytes::Bytes {
        self.wrapped_keys.get(user).cloned().unwrap_or_default()
    }
}

// The modules mirror the protobuf packages, because generated code refers to other packages by
// relative path.
mod roost {
    pub mod admin {
        pub mod v1 {
            tonic::include_proto!("roost.admin.v1");
        }
    }
    pub mod storage {
        pub mod v1 {
            tonic::include_proto!("roost.storage.v1");
        }
    }
    pub mod peer {
        pub mod v1 {
            tonic::include_proto!("roost.peer.v1");
        }
    }
}
