//! The pushes of an attachment, at the session's side.

use std::sync::Arc;

use futures::StreamExt as _;
use futures::channel::mpsc;
use roost_base::types::{NodeId, ShardId};
use roost_proto::peer::{Detach, Grant, Push};

use super::leader_cache::LeaderWatch;
use crate::peer::{AttachmentId, Peers};

/// Room that a session grants for pushes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Credits {
    /// Entries of the session's queue.
    pub entries: u32,
    /// Bytes of their bodies.
    pub bytes: u64,
    /// Receipts, and pushes that only name expired entries.
    pub notices: u32,
}

/// The pushes of an attachment. Dropping the stream detaches the session.
pub struct PushStream {
    pub(super) peers: Arc<dyn Peers>,
    pub(super) node: NodeId,
    pub(super) number: AttachmentId,
    pub(super) shard: ShardId,
    pub(super) pushes: mpsc::UnboundedReceiver<Push>,
    pub(super) leader_watch: LeaderWatch,
}

impl PushStream {
    /// The next push. `None` if the link has broken, or if another node leads and the old leader does not know it because
    /// it is cut off or frozen. The session must then attach again.
    pub async fn next(&mut self) -> Option<Push> {
        tokio::select! {
            biased;
            push = self.pushes.next() => push,
            () = self.leader_watch.wait_for_move() => None,
        }
    }

    /// Grants more room for pushes.
    pub fn grant(&self, credits: Credits) {
        let grant = Grant {
            attachment: self.number.0,
            entries: credits.entries,
            bytes: credits.bytes,
            shard: self.shard.0,
            notices: credits.notices,
        };
        self.peers.grant(self.node, grant);
    }
}

impl Drop for PushStream {
    fn drop(&mut self) {
        self.peers.detach(
            self.node,
            Detach {
                attachment: self.number.0,
            },
        );
    }
}
