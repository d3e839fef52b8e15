//! Keeps a follower from filling its disk (contract C12).
//!
//! A leader accepts messages while a majority has space, so the disk of the remaining follower
//! could fill up until the node can no longer start. That follower instead falls behind, and later
//! catches up from the log or from a snapshot, like one that was down.

use std::time::Duration;

use prost::Message as _;
use roost_base::ids::ShardId;
use roost_proto::peer::RaftRequest;
use tokio::time::{Instant, sleep};

use super::{Error, Replica, Replicas};
use crate::raft::append_lag;
use crate::space::RETRY_INTERVAL;

/// Maximum time that an append waits for disk space. After a rejection, the leader sends the same
/// entries again at once.
const SPACE_WAIT_MAX: Duration = Duration::from_secs(30);
/// Maximum number of entries by which a replica on a full disk may lag and still follow a shard that
/// rejects messages.
pub(super) const FULL_DISK_LAG_MAX: u64 = 16;

impl Replicas {
    /// Waits until `replica` may store the entries in `request`, if it has any.
    ///
    /// # Errors
    /// [`Error::DiskLow`] if the disk stays full.
    pub(super) async fn wait_for_log_space(
        &self,
        replica: &Replica,
        request: &RaftRequest,
    ) -> Result<(), Error> {
        // The meta shard is small, and the node needs it to be drained or removed.
        if replica.shard() == ShardId::META {
            return Ok(());
        }
        let Some(lag) = append_lag(request) else {
            return Ok(());
        };
        // If most disks are low, only acks and expirations arrive, and they free space.
        let frees_space = || !replica.majority_has_disk_space() && lag <= FULL_DISK_LAG_MAX;
        let deadline = Instant::now() + SPACE_WAIT_MAX;
        let bytes = request.encoded_len() as u64;
        while !(frees_space() || self.context.space.try_admit_entries(bytes)) {
            if Instant::now() >= deadline {
                return Err(Error::DiskLow);
            }
            sleep(RETRY_INTERVAL).await;
        }
        Ok(())
    }
}
