//! The time-outs and intervals of a group.

use std::time::Duration;

/// The time-outs and intervals of a group. All replicas of a cluster use the same.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timing {
    /// Interval between two heartbeats of a leader.
    pub heartbeat: Duration,
    /// How long an election may take. Also how long a replica that hears a leader grants no vote to another one.
    pub election_min: Duration,
    /// Half of the time that a replica waits without a sign of its leader before it sends a pre-vote request. The difference
    /// between `election_max` and `election_min` is the range of the random part.
    pub election_max: Duration,
    /// A disk with a slower sync counts as hanging.
    pub sync_max: Duration,
    /// Time-out for one chunk of a snapshot; for the last chunk that includes a sync.
    pub snapshot_chunk_timeout: Duration,
    /// Time-out for one whole snapshot. Until then it keeps deleted rows on the sender's disk.
    pub snapshot_lifetime: Duration,
}

impl Timing {
    /// For a local network.
    pub const LOCAL: Self = Self {
        heartbeat: Duration::from_millis(100),
        election_min: Duration::from_millis(200),
        election_max: Duration::from_millis(300),
        sync_max: Duration::from_millis(600),
        snapshot_chunk_timeout: Duration::from_secs(5),
        snapshot_lifetime: Duration::from_secs(600),
    };

    /// All times that follow from the minimum time for an election.
    ///
    /// Appends wait for a sync on the follower, and are repeated after half of `election_min`. If that is five round trips, it
    /// leaves room for the sync and for a queue. A sync hangs when it takes as long as followers wait for their leader.
    #[must_use]
    pub fn for_elections(election_min: Duration) -> Self {
        let election_max = election_min * 3 / 2;
        let sync_max = election_max * 2;
        Self {
            heartbeat: (election_min / 2).min(HEARTBEAT_MAX),
            election_min,
            election_max,
            sync_max,
            snapshot_chunk_timeout: Self::LOCAL.snapshot_chunk_timeout.max(sync_max * 2),
            ..Self::LOCAL
        }
    }

    /// How long a replica must be without a sign of a leader before it grants a pre-vote. This is a little longer than the time
    /// for which openraft grants no vote, so that the vote is granted after the pre-vote.
    pub(super) fn pre_vote_silence_min(&self) -> Duration {
        self.election_min * 5 / 4
    }

    /// How long a replica waits without a sign of a leader before it sends a pre-vote request, without the random part
    /// ([`Timing::spread`]). The wait is longer if the leader's node is still connected: the leader or the network may
    /// only be slow.
    pub(super) fn election_timeout(&self, is_connected: bool) -> Duration {
        if is_connected {
            self.election_max * 2
        } else {
            self.pre_vote_silence_min()
        }
    }

    /// Upper limit of the random time that is added to each [`Timing::patience`], so that two survivors seldom start an
    /// election at once.
    pub(super) fn election_jitter(&self) -> Duration {
        self.election_max - self.election_min
    }

    /// How long a voter may take to answer a candidate. Its vote may wait for a sync that is running, and then for its own
    /// sync.
    pub(super) fn vote_timeout(&self) -> Duration {
        self.election_min + self.sync_max * 2
    }

    /// A leader without answers from a majority for this long sends no heartbeats or entries until a majority answers.
    pub(super) fn quorum_silence_max(&self) -> Duration {
        self.election_max
    }

    /// How long heartbeats may bypass openraft's cores on the leader and its followers; see `heartbeat`.
    pub(super) fn core_silence_max(&self) -> Duration {
        Duration::from_secs(1).max(self.heartbeat * 5)
    }

    /// Back-off after a replica could not be reached. It is one heartbeat interval: in a longer pause a follower that has
    /// returned would hear no leader and start an election.
    pub(super) fn backoff(&self) -> Duration {
        self.heartbeat
    }

    /// If a receiver has had no chunk of a snapshot for this long, the sender has given up.
    pub(super) fn snapshot_silence_max(&self) -> Duration {
        (self.snapshot_chunk_timeout + self.backoff()) * (CHUNK_ATTEMPTS_MAX + 1)
    }
}

/// Longest interval between heartbeats. A leader that hears no majority for a second serves no reads
/// ([`roost_base::failure_detector::QUORUM_SILENCE_MAX`]), so several heartbeats must fit into a second.
const HEARTBEAT_MAX: Duration = Duration::from_millis(300);

/// How often a chunk of a snapshot is sent before the transfer is given up.
pub(super) const CHUNK_ATTEMPTS_MAX: u32 = 3;
