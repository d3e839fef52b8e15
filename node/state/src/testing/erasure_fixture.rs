//! A scenario in which Ann's account is erased.

use roost_proto::v1::Status;

use super::shard_fixture::*;

/// Ann's phone number. It does not share a prefix with Bob's, because table files prefix-compress
/// adjacent keys.
pub const ANN: &str = "+4915112345678";
pub const BOB: &str = "+33698765432";

/// Ann and Bob exchange messages and fetch all but one in each direction, and then Ann's account is
/// removed. Calls `after_step` after each step.
pub fn remove_ann(shard: &mut Shard, after_step: &mut impl FnMut(&Shard)) {
    let mut step = |shard: &mut Shard, command| {
        let outcome = shard.apply_one(command);
        after_step(shard);
        outcome
    };
    for user in [ANN, BOB] {
        step(shard, add(user, "phone"));
    }
    for (from, to) in [(ANN, BOB), (BOB, ANN)] {
        for position in 1..=2 {
            assert_eq!(
                shard.send_one(from, to, item(position)),
                Ok(Status::Accepted)
            );
            step(shard, ack(to, 1, 1, position));
            step(shard, read(to, 1, from, position));
            shard.relay_outbox();
        }
        shard.ack_receipts(from, 1, shard.user(from).receipts.last_revision());
        assert_eq!(shard.send_one(from, to, item(3)), Ok(Status::Accepted));
    }
    step(shard, remove_account(ANN));
}

/// Fetches Bob's remaining messages and receipts from Ann.
pub fn fetch_remaining(shard: &mut Shard) {
    shard.relay_outbox();
    assert_eq!(shard.ack(BOB, 1, 3), Ok((3, false)));
    shard.relay_outbox();
    shard.ack_receipts(BOB, 1, shard.user(BOB).receipts.last_revision());
}

pub fn contains_ann(bytes: &[u8]) -> bool {
    bytes
        .windows(ANN.len())
        .any(|window| window == ANN.as_bytes())
}
