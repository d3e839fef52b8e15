//! Which copies of a shard vote.

/// The copies of a shard that vote, of those that it should have: all of them. Of exactly two only the first votes: if both did,
/// the shard would stop whenever either node restarts. So the second one cannot lead.
#[must_use]
pub fn voters<C>(replicas: &[C]) -> &[C] {
    match replicas {
        [first, _] => std::slice::from_ref(first),
        all => all,
    }
}

/// Whether most of the voters among these copies are not lost. Otherwise Raft can neither add nor remove a copy.
#[must_use]
pub fn keeps_majority<C>(replicas: &[C], is_lost: impl Fn(&C) -> bool) -> bool {
    let voters = voters(replicas);
    let lost = voters.iter().filter(|replica| is_lost(replica)).count();
    voters.is_empty() || 2 * lost < voters.len()
}
