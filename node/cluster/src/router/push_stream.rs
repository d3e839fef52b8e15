//! The session's end of an attachment's pushes.

use std::sync::Arc;

use futures::StreamExt as _;
use futures::channel::mpsc;
use roost_base::ids::{NodeId, ShardId};
use roost_proto::peer::{Detach, Grant, Push};

use super::leader_cache::LeaderWatch;
use crate::peer::{AttachmentId, Peers};

/// Flow-control credits that a session grants for pushes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Credits {
    /// Number of queue entries.
    pub entries: u32,
    /// Total size of the entries' bodies, in bytes.
    pub bytes: u64,
    /// Number of receipts, and of pushes that only list expired entries.
    pub notices: u32,
}

/// The stream of an attachment's pushes. Dropping it detaches the session.
pub struct PushStream {
    pub(super) peers: Arc<dyn Peers>,
    pub(super) node: NodeId,
    pub(super) number: AttachmentId,
    pub(super) shard: ShardId,
    pub(super) pushes: mpsc::UnboundedReceiver<Push>,
    pub(super) leader_watch: LeaderWatch,
}

impl PushStream {
    /// Returns the next push. Returns `None` if the link is broken, or if another node leads and
    /// the old leader is unaware because it is partitioned or frozen. The session must then
    /// reattach.
    pub async fn next(&mut self) -> Option<Push> {
        tokio::select! {
            biased;
            push = self.pushes.next() => push,
            () = self.leader_watch.wait_for_move() => None,
        }
    }

    /// Grants more credits for pushes.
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
