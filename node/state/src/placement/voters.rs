//! Determines which replicas of a shard vote.

/// Returns the voters among a shard's intended replicas. All replicas vote, except when there are
/// exactly two: if both voted, the shard would stall whenever either node restarted. With two
/// replicas, only the first is a voter, and the second cannot lead.
#[must_use]
pub fn voters<C>(replicas: &[C]) -> &[C] {
    match replicas {
        [first, _] => std::slice::from_ref(first),
        all => all,
    }
}

/// Whether a majority of the voters among these replicas is not lost. Without a majority, Raft
/// cannot add or remove replicas.
#[must_use]
pub fn keeps_majority<C>(replicas: &[C], is_lost: impl Fn(&C) -> bool) -> bool {
    let voters = voters(replicas);
    let lost_count = voters.iter().filter(|replica| is_lost(replica)).count();
    voters.is_empty() || 2 * lost_count < voters.len()
}
