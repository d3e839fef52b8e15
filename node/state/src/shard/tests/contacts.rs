//! Contact lists and presence subscriptions.

use proptest::prelude::*;
use prost::Message as _;
use roost_base::ids::UserRef;
use roost_proto::accounts::{Avatar, Profile, UpdateProfileRequest};
use roost_proto::storage::command::Command;
use roost_proto::storage::{SetBlocked, SetContact, SetProfile, Subscribe};
use roost_proto::v1::{Code, Contact, Notice, Status, Subscription, notice};

use crate::rows::{self, View as _};
use crate::testing::shard_fixture::*;

const ACTIONS: [Subscription; 4] = [
    Subscription::Subscribe,
    Subscription::Subscribed,
    Subscription::Unsubscribe,
    Subscription::Unsubscribed,
];

fn subscription(user: &str, peer: &str, action: Subscription) -> Command {
    Command::Subscribe(Subscribe {
        user: user.into(),
        by_device: 0,
        peer: peer.into(),
        action: action.into(),
    })
}

fn set_contact(user: &str, peer: &str, removed: bool) -> Command {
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
    shard
        .reader()
        .contact(UserRef::new(user), UserRef::new(peer))
        .unwrap()
        .unwrap()
}

/// Returns Alice's subscription actions, as reported to Bob's devices.
fn notices_to_bob(shard: &Shard) -> Vec<Subscription> {
    let slice = shard
        .reader()
        .entries("bob".into(), 1, 99, u64::MAX)
        .unwrap();
    let notices = slice.entries.into_iter().map(|(_, entry)| {
        let notice = Notice::decode(entry.envelope.unwrap().body).unwrap();
        match notice.notice.unwrap() {
            notice::Notice::ContactChanged(change) => {
                assert_eq!(change.contact.as_ref().unwrap().user, "alice");
                change.action()
            }
            other => panic!("{other:?}"),
        }
    });
    notices.collect()
}

#[test]
fn users_subscribe_to_each_other() {
    let mut shard = Shard::new();
    assert_eq!(shard.execute(set_contact("alice", "bob", false)), Ok(false));
    for (user, peer) in [("alice", "bob"), ("bob", "alice")] {
        for action in [Subscription::Subscribe, Subscription::Subscribed] {
            let (user, peer) = match action {
                Subscription::Subscribe => (user, peer),
                _ => (peer, user),
            };
            assert_eq!(shard.execute(subscription(user, peer, action)), Ok(false));
            shard.relay_outbox();
        }
    }
    let mutual_contact = Contact {
        is_subscribed: true,
        is_subscriber: true,
        is_listed: true,
        ..Contact::default()
    };
    let named_contact = Contact {
        name: "my bob".into(),
        groups: vec!["friends".into()],
        ..mutual_contact.clone()
    };
    assert_eq!(contact(&shard, "alice", "bob"), named_contact);
    assert_eq!(contact(&shard, "bob", "alice"), mutual_contact);
    let unspecified = Subscription::Unspecified;
    assert_eq!(
        notices_to_bob(&shard),
        [
            Subscription::Subscribe,
            unspecified,
            unspecified,
            Subscription::Subscribed
        ]
    );

    assert_eq!(shard.execute(set_contact("alice", "bob", true)), Ok(false));
    shard.relay_outbox();
    assert_eq!(contact(&shard, "alice", "bob"), Contact::default());
    let listed_only = Contact {
        is_listed: true,
        ..Contact::default()
    };
    assert_eq!(contact(&shard, "bob", "alice"), listed_only);
    let row = shard.reader().account("alice".into()).unwrap();
    assert_eq!((row.contacts, row.subscription_requests), (0, 0));
}

/// If a former subscriber recreates their account and subscribes again, the subscription does not
/// need to be approved a second time.
#[test]
fn recreated_account_is_approved_automatically() {
    let mut shard = Shard::new();
    shard
        .execute(subscription("alice", "bob", Subscription::Subscribe))
        .unwrap();
    shard.relay_outbox();
    shard
        .execute(subscription("bob", "alice", Subscription::Subscribed))
        .unwrap();
    shard.relay_outbox();
    shard.execute(remove_account("alice")).unwrap();
    shard.add("alice", "phone");
    assert_eq!(contact(&shard, "alice", "bob"), Contact::default());
    shard
        .execute(subscription("alice", "bob", Subscription::Subscribe))
        .unwrap();
    shard.relay_outbox();
    shard.relay_outbox();
    assert!(contact(&shard, "alice", "bob").is_subscribed);
}

#[test]
fn blocked_user_cannot_subscribe() {
    let mut shard = Shard::new();
    let block = Command::SetBlocked(SetBlocked {
        user: "bob".into(),
        by_device: 1,
        peer: "alice".into(),
        blocked: true,
    });
    shard.execute(block).unwrap();
    shard
        .execute(subscription("alice", "bob", Subscription::Subscribe))
        .unwrap();
    shard.relay_outbox();
    assert_eq!(shard.reader().contacts("bob".into()).unwrap(), []);
    assert_eq!(
        shard
            .reader()
            .contact("bob".into(), "alice".into())
            .unwrap(),
        None
    );
    for peer in ["bob", "", "with\0nul"] {
        let result = shard.execute(subscription("bob", peer, Subscription::Subscribe));
        assert_eq!(result, Err(Code::Invalid), "{peer:?}");
    }
}

/// Regression test: a stranger filled an offline user's queue with notices, and messages from
/// contacts were rejected.
#[test]
fn notices_from_other_users_leave_space_for_messages() {
    let mut shard = Shard::new();
    shard.limits.queue_entries_max = 100;
    for _ in 0..100 {
        for action in [Subscription::Subscribe, Subscription::Unsubscribe] {
            assert_eq!(
                shard.execute(subscription("alice", "bob", action)),
                Ok(false)
            );
            shard.relay_outbox();
        }
    }
    assert_eq!(shard.user("bob").queue.entries, 50);
    assert_eq!(
        shard.send_one("alice", "bob", item(1)),
        Ok(Status::Accepted)
    );
}

#[test]
fn profile_update_keeps_the_other_fields() {
    let mut shard = Shard::new();
    let mut update = |update| {
        let set_profile = SetProfile {
            user: "bob".into(),
            by_device: 1,
            update: Some(update),
        };
        assert_eq!(shard.execute(Command::SetProfile(set_profile)), Ok(false));
        shard.reader().get(rows::Profile, "bob".into()).unwrap()
    };
    update(UpdateProfileRequest {
        avatar: Some(Avatar {
            avatar: "abc".into(),
            avatar_type: "image/png".into(),
        }),
        contacts_only: Some(true),
        ..UpdateProfileRequest::default()
    });
    let renamed = update(UpdateProfileRequest {
        name: Some("Bob".into()),
        ..UpdateProfileRequest::default()
    });
    let expected = Profile {
        name: "Bob".into(),
        avatar: "abc".into(),
        avatar_type: "image/png".into(),
        avatar_id: "a9993e364706816aba3e25717850c26c9cd0d89d".into(),
        contacts_only: true,
        ..Profile::default()
    };
    assert_eq!(renamed, Some(expected));
    let cleared = update(UpdateProfileRequest {
        name: Some(String::new()),
        avatar: Some(Avatar::default()),
        contacts_only: Some(false),
        is_unlisted: None,
    });
    assert_eq!(cleared, None);
}

proptest! {
    /// Two users always agree on their subscriptions, and the contact counters are correct. Each
    /// random change is relayed before the next one.
    #[test]
    fn contact_entries_of_both_users_stay_consistent(
        steps in prop::collection::vec((any::<bool>(), 0..6_usize), 1..30),
    ) {
        let mut shard = Shard::new();
        for (is_alice, step) in steps {
            let (user, peer) = if is_alice { ("alice", "bob") } else { ("bob", "alice") };
            let command = match ACTIONS.get(step) {
                Some(action) => subscription(user, peer, *action),
                None => set_contact(user, peer, step == 5),
            };
            prop_assert_eq!(shard.execute(command), Ok(false));
            shard.relay_outbox();
            shard.relay_outbox();
            let (alice, bob) = (contact(&shard, "alice", "bob"), contact(&shard, "bob", "alice"));
            for (one, other) in [(&alice, &bob), (&bob, &alice)] {
                prop_assert_eq!(one.is_subscribed, other.is_subscriber);
                prop_assert_eq!(one.is_pending_out, other.is_pending_in);
                prop_assert!(!(one.is_subscribed && one.is_pending_out));
            }
            for (user, contact) in [("alice", &alice), ("bob", &bob)] {
                let row = shard.reader().account(UserRef::new(user)).unwrap();
                let is_request = contact.is_pending_in && !contact.is_listed;
                prop_assert_eq!(row.contacts, u32::from(contact.is_listed));
                prop_assert_eq!(row.subscription_requests, u32::from(is_request));
            }
        }
    }
}
