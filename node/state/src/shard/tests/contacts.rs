//! Contact lists: who sees when the other one is online.

use proptest::prelude::*;
use prost::Message as _;
use roost_proto::accounts::Profile;
use roost_proto::storage::command::Command;
use roost_proto::storage::{SetBlocked, SetContact, SetProfile, Subscribe};
use roost_proto::v1::{Code, Contact, Notice, Status, Subscription, notice};

use crate::testing::harness::*;

const WORDS: [Subscription; 4] = [
    Subscription::Subscribe,
    Subscription::Subscribed,
    Subscription::Unsubscribe,
    Subscription::Unsubscribed,
];

fn word(user: &str, peer: &str, word: Subscription) -> Command {
    Command::Subscribe(Subscribe {
        user: user.into(),
        by_device: 0,
        peer: peer.into(),
        action: word.into(),
    })
}

fn list(user: &str, peer: &str, removed: bool) -> Command {
    Command::SetContact(SetContact {
        user: user.into(),
        by_device: 0,
        peer: peer.into(),
        name: format!("my {peer}"),
        groups: vec!["friends".into()],
        removed,
    })
}

fn contact(shard: &Shard, user: &str, peer: &str) -> Contact {
    shard.read().contact(user, peer).unwrap().unwrap()
}

/// What Bob's devices were told that Alice has said.
fn told_bob(shard: &Shard) -> Vec<Subscription> {
    let slice = shard.read().entries("bob", 1, 99, u64::MAX).unwrap();
    let notices = slice.entries.into_iter().map(|(_, entry)| {
        let notice = Notice::decode(entry.envelope.unwrap().body).unwrap();
        match notice.notice.unwrap() {
            notice::Notice::ContactChanged(changed) => {
                assert_eq!(changed.contact.as_ref().unwrap().user, "alice");
                changed.action()
            }
            other => panic!("{other:?}"),
        }
    });
    notices.collect()
}

#[test]
fn two_people_agree_to_see_each_other() {
    let mut shard = Shard::new();
    assert_eq!(shard.done(list("alice", "bob", false)), Ok(false));
    for (user, peer) in [("alice", "bob"), ("bob", "alice")] {
        for said in [Subscription::Subscribe, Subscription::Subscribed] {
            let (user, peer) = match said {
                Subscription::Subscribe => (user, peer),
                _ => (peer, user),
            };
            assert_eq!(shard.done(word(user, peer, said)), Ok(false));
            shard.pump();
        }
    }
    let both = Contact {
        is_subscribed: true,
        is_subscriber: true,
        is_listed: true,
        ..Contact::default()
    };
    let named = Contact {
        name: "my bob".into(),
        groups: vec!["friends".into()],
        ..both.clone()
    };
    assert_eq!(contact(&shard, "alice", "bob"), named);
    assert_eq!(contact(&shard, "bob", "alice"), both);
    let unspecified = Subscription::Unspecified;
    assert_eq!(
        told_bob(&shard),
        [
            Subscription::Subscribe,
            unspecified,
            unspecified,
            Subscription::Subscribed
        ]
    );

    assert_eq!(shard.done(list("alice", "bob", true)), Ok(false));
    shard.pump();
    assert_eq!(contact(&shard, "alice", "bob"), Contact::default());
    let alone = Contact {
        is_listed: true,
        ..Contact::default()
    };
    assert_eq!(contact(&shard, "bob", "alice"), alone);
    let row = shard.read().account("alice").unwrap();
    assert_eq!((row.contacts, row.subscription_requests), (0, 0));
}

/// A new account of somebody who saw the other one before asks again, and needs no second answer.
#[test]
fn a_new_account_with_an_earlier_permission_is_answered_at_once() {
    let mut shard = Shard::new();
    shard
        .done(word("alice", "bob", Subscription::Subscribe))
        .unwrap();
    shard.pump();
    shard
        .done(word("bob", "alice", Subscription::Subscribed))
        .unwrap();
    shard.pump();
    shard.done(remove_account("alice")).unwrap();
    shard.add("alice", "phone");
    assert_eq!(contact(&shard, "alice", "bob"), Contact::default());
    shard
        .done(word("alice", "bob", Subscription::Subscribe))
        .unwrap();
    shard.pump();
    shard.pump();
    assert!(contact(&shard, "alice", "bob").is_subscribed);
}

#[test]
fn a_blocked_user_cannot_ask() {
    let mut shard = Shard::new();
    let block = Command::SetBlocked(SetBlocked {
        user: "bob".into(),
        by_device: 1,
        peer: "alice".into(),
        blocked: true,
    });
    shard.done(block).unwrap();
    shard
        .done(word("alice", "bob", Subscription::Subscribe))
        .unwrap();
    shard.pump();
    assert_eq!(shard.read().contacts("bob").unwrap(), []);
    assert_eq!(shard.read().contact("bob", "alice").unwrap(), None);
    for peer in ["bob", "", "with\0nul"] {
        let rejected = shard.done(word("bob", peer, Subscription::Subscribe));
        assert_eq!(rejected, Err(Code::Invalid), "{peer:?}");
    }
}

/// Regression: a stranger filled the queue of somebody who was away with notices, and messages of friends were rejected.
#[test]
fn notices_by_others_leave_room_for_messages() {
    let mut shard = Shard::new();
    shard.limits.queue_entries_max = 100;
    for _ in 0..100 {
        for step in [Subscription::Subscribe, Subscription::Unsubscribe] {
            assert_eq!(shard.done(word("alice", "bob", step)), Ok(false));
            shard.pump();
        }
    }
    assert_eq!(shard.user("bob").entries, 50);
    assert_eq!(shard.say("alice", "bob", item(1)), Ok(Status::Accepted));
}

#[test]
fn a_profile_is_set_and_deleted() {
    let mut shard = Shard::new();
    let named = Profile {
        name: "Bob".into(),
        ..Profile::default()
    };
    for profile in [named, Profile::default()] {
        let set = SetProfile {
            user: "bob".into(),
            by_device: 1,
            profile: Some(profile.clone()),
        };
        assert_eq!(shard.done(Command::SetProfile(set)), Ok(false));
        assert_eq!(shard.read().profile("bob").unwrap(), profile);
    }
}

proptest! {
    /// Goal: two people never disagree about who sees whom, and the counts of the entries are right. Method: random words and
    /// changes of both, each heard before the next.
    #[test]
    fn both_entries_agree(steps in prop::collection::vec((any::<bool>(), 0..6_usize), 1..30)) {
        let mut shard = Shard::new();
        for (is_alice, step) in steps {
            let (user, peer) = if is_alice { ("alice", "bob") } else { ("bob", "alice") };
            let command = match WORDS.get(step) {
                Some(said) => word(user, peer, *said),
                None => list(user, peer, step == 5),
            };
            prop_assert_eq!(shard.done(command), Ok(false));
            shard.pump();
            shard.pump();
            let (alice, bob) = (contact(&shard, "alice", "bob"), contact(&shard, "bob", "alice"));
            for (one, other) in [(&alice, &bob), (&bob, &alice)] {
                prop_assert_eq!(one.is_subscribed, other.is_subscriber);
                prop_assert_eq!(one.is_pending_out, other.is_pending_in);
                prop_assert!(!(one.is_subscribed && one.is_pending_out));
            }
            for (user, contact) in [("alice", &alice), ("bob", &bob)] {
                let row = shard.read().account(user).unwrap();
                let is_question = contact.is_pending_in && !contact.is_listed;
                prop_assert_eq!(row.contacts, u32::from(contact.is_listed));
                prop_assert_eq!(row.subscription_requests, u32::from(is_question));
            }
        }
    }
}
