//! Election timer and pre-vote.
//!
//! openraft's own election timer is disabled for two reasons. It randomizes its timeout only once
//! per instance, so two surviving replicas can split the vote repeatedly. It also increments the
//! term without a pre-vote, so a replica that returns from a network partition deposes a healthy
//! leader.
//!
//! Here the timeout is randomized for each attempt. It is measured from when the leader's last
//! message *arrived* at this node, because openraft's core does not process messages while it waits
//! for a hung disk. When the timeout expires, the replica sends a **pre-vote** request to all
//! voters (Ongaro's thesis, section 9.6), and starts an election only if a majority grants it.
//!
//! A pre-vote does not change any voter's Raft state, so safety still rests on openraft alone.
//! Elections merely start less often, and they still start whenever one is needed. A voter grants a
//! pre-vote if it has not been contacted by a leader for a while and the candidate's log is at
//! least as up to date as its own. The voter ignores terms, because a vote for a replica that has
//! since died must not delay the group. When there is no leader, the connected voter with the most
//! up-to-date log therefore gets every pre-vote, and only the real votes decide whether it is
//! elected.
//!
//! Votes are synced before the response is sent, so on a slow disk a candidate takes several times
//! longer than usual to send its first heartbeat as leader. Every replica therefore waits at least
//! as long as an election's syncs take on its own disk
//! ([`LogStore::election_sync_time`](super::log::LogStore::election_sync_time)).
//!
//! A leader that is not getting responses from a majority stops sending appends
//! (`Remote::check_quorum`) and starts granting pre-votes itself, so a leader that can send but not
//! receive is also replaced.

mod candidate;
mod voter;

pub use self::candidate::CampaignLimit;
pub(super) use self::candidate::Candidate;
pub(super) use self::voter::Voter;
