//! When a replica starts an election.
//!
//! openraft's own election timer is disabled, for two reasons. It draws its time-out only once per instance, so two survivors
//! may tie again and again. And it raises the term without asking first, so a replica that returns after a network cut deposes
//! a healthy leader.
//!
//! Here the time-out is drawn anew each time. It counts from the last sign of a leader that *arrived* at this node, because
//! openraft's core processes no signs while it waits for a hung disk. After the time-out the replica sends a **pre-vote**
//! request to all voters (Ongaro's thesis, section 9.6). It starts an election only if a majority grants the pre-vote.
//!
//! A pre-vote changes nothing at any voter, so safety is still that of openraft: elections only begin less often. They still
//! begin whenever one is needed. A voter grants a pre-vote if it has had no sign of a leader for a while and the candidate's
//! log is at least as new as its own. It ignores terms, because a vote for a replica that has died must not delay the group. So
//! when there is no leader, the connected voter with the newest log gets the pre-votes of all others, and only the votes decide
//! its election.
//!
//! Votes are synced before they are answered. On a slow disk a candidate therefore takes several times as long as usual until
//! it sends its first heartbeat as a leader. All replicas wait at least as long as the syncs of an election take on their own
//! disks ([`LogStore::election_syncs`](super::log::LogStore::election_syncs)).
//!
//! A leader without answers from a majority sends no appends (`Remote::expect_majority`), and grants pre-votes itself. So a
//! leader that can send but not receive is replaced, too.

mod candidate;
mod voter;

pub(super) use self::candidate::Candidate;
pub(super) use self::voter::Voter;
