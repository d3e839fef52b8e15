//! Election timer and pre-vote.
//!
//! openraft's own election timer is disabled for two reasons. It randomizes its timeout only once
//! per instance, so two survivors can split the vote repeatedly. It also increments the term
//! without a pre-vote, so a replica that returns from a network partition deposes a healthy leader.
//!
//! Here the timeout is randomized for each attempt. It runs from the last leader contact that
//! *arrived* at this node, because openraft's core processes no messages while it waits for a hung
//! disk. When it expires, the replica sends a **pre-vote** request to all voters (Ongaro's thesis,
//! section 9.6), and starts an election only if a majority grants it.
//!
//! A pre-vote changes no voter's state, so safety still rests on openraft alone: elections merely
//! start less often. They still start whenever one is needed. A voter grants a pre-vote if it has
//! had no leader contact for a while and the candidate's log is at least as up to date as its own.
//! It ignores terms, because a vote for a replica that has since died must not delay the group.
//! Without a leader, the connected voter with the most up-to-date log therefore gets everyone's
//! pre-vote, and only the real votes decide its election.
//!
//! Votes are synced before the response is sent, so on a slow disk a candidate takes several times
//! longer than usual to send its first heartbeat as leader. Every replica waits at least as long as
//! an election's syncs take on its own disk
//! ([`LogStore::election_sync_time`](super::log::LogStore::election_sync_time)).
//!
//! A leader that gets no responses from a majority stops sending appends (`Remote::check_quorum`)
//! and grants pre-votes itself, so a leader that can send but not receive is also replaced.

mod candidate;
mod voter;

pub(super) use self::candidate::Candidate;
pub(super) use self::voter::Voter;
