//! The stream on which an attached session receives pushes from the shard leader.

use std::sync::Arc;

use futures::StreamExt as _;
use futures::channel::mpsc;
use roost_base::ids::{NodeId, ShardId};
use roost_proto::peer::{Detach, GrantCredits, Push};

use super::Background;
use super::leader_cache::LeaderWatch;
use crate::peer::{AttachmentId, Peers};

/// Flow-control credits that a session grants for pushes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Credits {
    /// Number of queue entries.
    pub entries: u32,
    /// Total size of the entries' bodies, in bytes.
    pub bytes: u64,
    /// Number of receipts plus pushes that only report expired entries.
    pub notices: u32,
}

/// The stream of an attachment's pushes. Dropping it detaches the session.
pub struct PushStream {
    pub(super) background: Arc<Background>,
    pub(super) peers: Arc<dyn Peers>,
    pub(super) node: NodeId,
    pub(super) attachment_id: AttachmentId,
    pub(super) shard: ShardId,
    pub(super) pushes: mpsc::UnboundedReceiver<Push>,
    pub(super) leader_watch: LeaderWatch,
}

impl PushStream {
    /// Returns the next push. Returns `None` if the link is broken, or if another node has become
    /// the leader while the old one is partitioned or frozen and has not noticed. The session must
    /// then reattach.
    pub async fn next(&mut self) -> Option<Push> {
        tokio::select! {
            biased;
            push = self.pushes.next() => push,
            () = self.leader_watch.wait_for_other_leader() => None,
        }
    }

    /// Grants more credits for pushes.
    pub fn grant(&self, credits: Credits) {
        let grant = GrantCredits {
            entries: credits.entries,
            bytes: credits.bytes,
            notifications: credits.notices,
            ..self.empty_grant()
        };
        self.peers.grant(self.node, grant);
    }

    /// Grants memory for more entries, in bytes. See
    /// [`AttachRequest::memory_bytes`](roost_proto::peer::AttachRequest::memory_bytes).
    pub fn grant_memory(&self, memory_bytes: u64) {
        let grant = GrantCredits {
            memory_bytes,
            ..self.empty_grant()
        };
        self.peers.grant(self.node, grant);
    }

    /// Asks the leader to return the memory that it has not used.
    pub fn reclaim_memory(&self) {
        let grant = GrantCredits {
            reclaims_memory: true,
            ..self.empty_grant()
        };
        self.peers.grant(self.node, grant);
    }

    fn empty_grant(&self) -> GrantCredits {
        GrantCredits {
            attachment: self.attachment_id.0,
            shard: self.shard.0,
            ..GrantCredits::default()
        }
    }

    /// Tells the leader that the device has all receipts up to `revision`. There is no response: if
    /// this is lost, the device's next session receives them again.
    pub fn ack_receipts(&self, revision: u64) {
        let ack = GrantCredits {
            receipt_revision: revision,
            ..self.empty_grant()
        };
        self.background.queue_receipt_ack(self.node, ack);
    }
}

impl Drop for PushStream {
    fn drop(&mut self) {
        self.background.flush_receipt_ack(self.attachment_id.0);
        self.peers.detach(
            self.node,
            Detach {
                attachment: self.attachment_id.0,
                shard: self.shard.0,
            },
        );
    }
}
