//! Round-trip, corruption and golden tests for the codec.

#![allow(clippy::unwrap_used)]

use proptest::collection::{btree_map, vec};
use proptest::prelude::*;

use super::*;

fn log_ids() -> impl Strategy<Value = LogId> {
    (any::<u64>(), any::<u64>(), any::<u64>())
        .prop_map(|(term, node, index)| LogId::new(CommittedLeaderId::new(term, node), index))
}

fn votes() -> impl Strategy<Value = Vote> {
    (any::<u64>(), any::<u64>(), any::<bool>()).prop_map(|(term, node, committed)| {
        let mut vote = Vote::new(term, node);
        vote.committed = committed;
        vote
    })
}

fn memberships() -> impl Strategy<Value = Membership> {
    (
        btree_map(
            any::<u64>(),
            any::<[u8; 16]>().prop_map(NodeId::from_bytes),
            1..6,
        ),
        vec(vec(any::<prop::sample::Index>(), 1..4), 1..3),
    )
        .prop_map(|(nodes, configs)| {
            let ids: Vec<u64> = nodes.keys().copied().collect();
            let voters = |config: Vec<prop::sample::Index>| {
                config.iter().map(|index| *index.get(&ids)).collect()
            };
            Membership::new(configs.into_iter().map(voters).collect(), nodes)
        })
}

fn entries() -> impl Strategy<Value = Entry> {
    let payload = prop_oneof![
        Just(Payload::Blank),
        vec(any::<u8>(), 0..300).prop_map(|bytes| Payload::Normal(BatchBytes(bytes.into()))),
        memberships().prop_map(Payload::Membership),
    ];
    (log_ids(), payload).prop_map(|(log_id, payload)| Entry { log_id, payload })
}

fn appends() -> impl Strategy<Value = AppendRequest> {
    (
        votes(),
        prop::option::of(log_ids()),
        prop::option::of(log_ids()),
        vec(entries(), 0..5),
    )
        .prop_map(
            |(vote, prev_log_id, leader_commit, entries)| AppendRequest {
                vote,
                prev_log_id,
                leader_commit,
                entries,
            },
        )
}

fn append_responses() -> impl Strategy<Value = AppendResponse> {
    // The type is not `Clone`, so `Just` cannot be used.
    prop_oneof![
        any::<()>().prop_map(|()| AppendResponse::Success),
        any::<()>().prop_map(|()| AppendResponse::Conflict),
        prop::option::of(log_ids()).prop_map(AppendResponse::PartialSuccess),
        votes().prop_map(AppendResponse::HigherVote),
    ]
}

fn disk_round_trip<T: Codec>(value: &T) -> T {
    decode("value", encode(value)).unwrap()
}

fn wire_round_trip<T: Codec>(value: &T) -> T {
    decode_message("message", encode_message(value)).unwrap()
}

proptest! {
    #[test]
    fn votes_round_trip(vote in votes()) {
        prop_assert_eq!(disk_round_trip(&vote), vote);
    }

    #[test]
    fn entries_round_trip(entry in entries()) {
        prop_assert_eq!(disk_round_trip(&entry), entry);
    }

    #[test]
    fn progress_round_trips(
        applied in prop::option::of(log_ids()),
        membership_log_id in prop::option::of(log_ids()),
        membership in memberships(),
    ) {
        let progress = Progress {
            applied,
            membership: StoredMembership::new(membership_log_id, membership),
        };
        prop_assert_eq!(disk_round_trip(&progress), progress);
    }

    #[test]
    fn appends_round_trip(append in appends()) {
        let decoded = wire_round_trip(&append);
        prop_assert_eq!(decoded.vote, append.vote);
        prop_assert_eq!(decoded.prev_log_id, append.prev_log_id);
        prop_assert_eq!(decoded.leader_commit, append.leader_commit);
        prop_assert_eq!(decoded.entries, append.entries);
    }

    #[test]
    fn responses_and_vote_requests_round_trip(
        response in append_responses(),
        vote in votes(),
        last_log_id in prop::option::of(log_ids()),
        vote_granted: bool,
    ) {
        prop_assert_eq!(wire_round_trip(&response), response);
        let request = VoteRequest { vote, last_log_id };
        prop_assert_eq!(wire_round_trip(&request), request);
        let response = VoteResponse { vote, vote_granted, last_log_id };
        prop_assert_eq!(wire_round_trip(&response), response);
    }

    /// A bit flipped in transit is detected before anything is written.
    #[test]
    fn rejects_flipped_bit(append in appends(), bit: prop::sample::Index) {
        let mut bytes = encode_message(&append).to_vec();
        let bit = bit.index(bytes.len() * 8);
        bytes[bit / 8] ^= 1 << (bit % 8);
        let is_rejected = matches!(
            decode_message::<AppendRequest>("append", bytes.into()),
            Err(Error::Corrupt { .. })
        );
        prop_assert!(is_rejected);
    }

    /// Decoding arbitrary bytes returns a value or an error.
    #[test]
    fn decoding_never_panics(bytes in vec(any::<u8>(), 0..200)) {
        let mut with_format_byte = vec![FORMAT];
        with_format_byte.extend_from_slice(&bytes);
        let with_format_byte = Bytes::from(with_format_byte);
        let _ = decode::<Entry>("entry", with_format_byte.clone());
        let _ = decode::<AppendRequest>("append", with_format_byte.clone());
        let _ = decode::<Progress>("progress", with_format_byte);
        let _ = decode_message::<AppendRequest>("append", bytes.into());
    }

    #[test]
    fn rejects_truncated_entry(entry in entries(), end: prop::sample::Index) {
        let bytes = encode(&entry);
        let truncated = bytes.slice(..end.index(bytes.len()));
        let is_rejected = matches!(decode::<Entry>("entry", truncated), Err(Error::Corrupt { .. }));
        prop_assert!(is_rejected);
    }
}

/// The on-disk format must not change by accident.
#[test]
fn layout_matches_golden_bytes() {
    let mut vote = Vote::new(0x0102, 3);
    vote.committed = true;
    let mut expected = vec![FORMAT];
    expected.extend([0, 0, 0, 0, 0, 0, 1, 2, 0, 0, 0, 0, 0, 0, 0, 3, 1]);
    assert_eq!(encode(&vote), expected);

    let entry = Entry {
        log_id: LogId::new(CommittedLeaderId::new(1, 2), 3),
        payload: Payload::Normal(BatchBytes(Bytes::from_static(b"x"))),
    };
    let mut expected = vec![FORMAT];
    for number in [1_u64, 2, 3] {
        expected.extend(number.to_be_bytes());
    }
    expected.extend([1, 0, 0, 0, 1, b'x']);
    assert_eq!(encode(&entry), expected);
}

#[test]
fn distinguishes_newer_format_from_corruption() {
    let mut bytes = encode(&Vote::new(1, 2)).to_vec();
    bytes[0] = FORMAT + 1;
    assert!(matches!(
        decode::<Vote>("vote", bytes.into()),
        Err(Error::UnknownFormat {
            row_kind: "vote",
            version: 2,
            newest_supported: 1
        })
    ));
}

#[test]
fn rejects_voter_without_node() {
    let mut out = BytesMut::new();
    vec![vec![1_u64]].put(&mut out);
    Vec::<(u64, NodeId)>::new().put(&mut out);
    assert!(Membership::read(&mut out.freeze()).is_none());
}
