//! Timeouts and intervals for a Raft group.

use std::time::Duration;

/// Timeouts and intervals for a Raft group. All replicas in a cluster use the same values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timing {
    /// Interval between leader heartbeats.
    pub heartbeat: Duration,
    /// Time allowed for an election. It is also the leader lease: after contact with a leader, a
    /// replica does not vote for another candidate for this long.
    pub election_min: Duration,
    /// Half the time that a replica waits without leader contact before it sends a pre-vote
    /// request. The range of the random jitter is `election_max` minus `election_min`.
    pub election_max: Duration,
    /// Sync duration above which a disk counts as stalled.
    pub sync_max: Duration,
    /// Timeout for one snapshot chunk. For the last chunk, this includes a sync.
    pub snapshot_chunk_timeout: Duration,
    /// Timeout for an entire snapshot. Until it expires, the snapshot keeps deleted rows on the
    /// sender's disk.
    pub snapshot_lifetime: Duration,
}

impl Timing {
    /// Timing for a local network.
    pub const LOCAL: Self = Self {
        heartbeat: Duration::from_millis(100),
        election_min: Duration::from_millis(200),
        election_max: Duration::from_millis(300),
        sync_max: Duration::from_millis(600),
        snapshot_chunk_timeout: Duration::from_secs(5),
        snapshot_lifetime: Duration::from_secs(600),
    };

    /// Derives all timings from the minimum election timeout.
    ///
    /// Appends wait for a sync on the follower and are retried after half of `election_min`. An
    /// `election_min` of five round trips leaves time for the sync and for queueing. A sync counts
    /// as stalled once it has taken as long as a follower waits for its leader before starting an
    /// election.
    #[must_use]
    pub fn from_election_timeout(election_min: Duration) -> Self {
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

    /// Minimum time without leader contact before a replica grants a pre-vote. Slightly longer than
    /// openraft's leader lease, so that the vote that follows the pre-vote is granted too.
    pub(super) fn pre_vote_quiet_period(&self) -> Duration {
        self.election_min * 5 / 4
    }

    /// Time that a replica waits without leader contact before it sends a pre-vote request,
    /// excluding [`Timing::election_jitter`]. It is longer while the leader's node is still
    /// connected, because the leader or the network may just be slow.
    pub(super) fn election_timeout(&self, is_connected: bool) -> Duration {
        if is_connected {
            self.election_max * 2
        } else {
            self.pre_vote_quiet_period()
        }
    }

    /// Maximum random delay added to each [`Timing::election_timeout`], so that two surviving
    /// replicas rarely start an election simultaneously.
    pub(super) fn election_jitter(&self) -> Duration {
        self.election_max - self.election_min
    }

    /// Timeout for a vote request. The voter may have to wait for a sync in progress and then for
    /// its own sync.
    pub(super) fn vote_timeout(&self) -> Duration {
        self.election_min + self.sync_max * 2
    }

    /// Time without responses from a majority after which a leader stops sending heartbeats and
    /// entries. It resumes when a majority responds again.
    pub(super) fn quorum_timeout(&self) -> Duration {
        self.election_max
    }

    /// Time without a commit after which a leader with pending entries checks whether the other
    /// replicas would do better.
    #[must_use]
    pub fn commit_timeout(&self) -> Duration {
        Duration::from_secs(2).max(self.election_max * 2)
    }

    /// Maximum interval between heartbeats that go through openraft's cores on the leader and its
    /// followers; see the `heartbeat` module.
    pub(super) fn core_heartbeat_interval(&self) -> Duration {
        Duration::from_secs(1).max(self.heartbeat * 5)
    }

    /// Time without activity after which a group quiesces. By then, a core heartbeat has carried
    /// the last commit index to the followers.
    pub(super) fn idle_time(&self) -> Duration {
        self.core_heartbeat_interval() * 3
    }

    /// Delay before retrying a replica that was unreachable. It is one heartbeat interval, because
    /// with a longer delay, a follower that has reconnected would not be contacted by its leader in
    /// time and would start an election.
    pub(super) fn backoff(&self) -> Duration {
        self.heartbeat
    }

    /// Time without a snapshot chunk after which the receiver assumes that the sender has given up.
    pub(super) fn snapshot_idle_timeout(&self) -> Duration {
        (self.snapshot_chunk_timeout + self.backoff()) * (CHUNK_ATTEMPTS_MAX + 1)
    }
}

/// Maximum heartbeat interval. A leader that has been out of contact with a majority for a second
/// stops serving reads ([`roost_base::failure_detector::QUORUM_SILENCE_MAX`]), so several
/// heartbeats must fit into a second.
const HEARTBEAT_MAX: Duration = Duration::from_millis(300);

/// Maximum number of attempts to send a snapshot chunk before the transfer is aborted.
pub(super) const CHUNK_ATTEMPTS_MAX: u32 = 3;
