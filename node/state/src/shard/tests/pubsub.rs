//! Pubsub topics and items.

use roost_base::ids::UserRef;
use roost_proto::storage::command::Command;
use roost_proto::storage::{Access, Publish, Retract, TopicOptions};
use roost_proto::v1::Code;

use crate::rows::{self, View as _};
use crate::testing::shard_fixture::*;

fn publish(topic: &str, item: &str, payload: &str) -> Publish {
    Publish {
        user: "bob".into(),
        topic: topic.into(),
        item: item.into(),
        payload: payload.into(),
        ..Publish::default()
    }
}

fn retract(topic: &str, item: &str) -> Command {
    Command::Retract(Retract {
        user: "bob".into(),
        topic: topic.into(),
        item: item.into(),
        ..Retract::default()
    })
}

/// Returns the ids of a topic's items, oldest first.
fn items(shard: &Shard, topic: &str) -> Vec<String> {
    let reader = shard.reader();
    let items = reader.scan(rows::Item, (UserRef::new("bob"), topic));
    let mut items: Vec<_> = items.map(Result::unwrap).collect();
    items.sort_by_key(|(_, item)| item.number);
    items.into_iter().map(|((.., id), _)| id).collect()
}

#[test]
fn topic_retains_newest_items() {
    let mut shard = Shard::new();
    let keep_two = TopicOptions {
        access: Access::Owner.into(),
        items_max: 2,
        skips_last_item_on_connect: true,
    };
    let first = Publish {
        options: Some(keep_two),
        ..publish("rooms", "c", "1")
    };
    let republish = publish("rooms", "c", "2");
    let others = ["b", "a"].map(|item| publish("rooms", item, "3"));
    for publish in [first, publish("keys", "k", "4")].into_iter().chain(others) {
        assert_eq!(shard.execute(Command::Publish(publish)), Ok(false));
    }
    assert_eq!(items(&shard, "rooms"), ["b", "a"]);
    shard.execute(Command::Publish(republish)).unwrap();
    assert_eq!(items(&shard, "rooms"), ["a", "c"]);
    let options = shard
        .reader()
        .get(rows::Topic, ("bob".into(), "rooms"))
        .unwrap()
        .unwrap()
        .options;
    assert_eq!(options, Some(keep_two), "the options should be unchanged");
    let topics = shard.named(rows::Topic, "bob");
    assert!(topics.iter().map(|it| &it.0).eq(["keys", "rooms"]));
    assert_eq!(items(&shard, "keys"), ["k"]);
}

#[test]
fn retracted_items_free_their_bytes() {
    let mut shard = Shard::new();
    let initial_account = shard.reader().account("bob".into()).unwrap();
    for item in ["a", "b"] {
        let publish = Publish {
            options: Some(TopicOptions {
                items_max: 9,
                ..TopicOptions::default()
            }),
            ..publish("keys", item, "secret")
        };
        shard.execute(Command::Publish(publish)).unwrap();
    }
    assert_eq!(
        shard
            .reader()
            .account("bob".into())
            .unwrap()
            .published_bytes,
        14
    );
    for (item, remaining) in [("a", vec!["b"]), ("unknown", vec!["b"]), ("", vec![])] {
        assert_eq!(shard.execute(retract("keys", item)), Ok(false));
        assert_eq!(items(&shard, "keys"), remaining);
    }
    assert_eq!(shard.execute(retract("keys", "")), Ok(false));
    assert_eq!(
        shard
            .reader()
            .get(rows::Topic, ("bob".into(), "keys"))
            .unwrap(),
        None
    );
    assert_eq!(
        shard.reader().account("bob".into()).unwrap(),
        initial_account
    );
}

#[test]
fn enforces_byte_and_topic_limits() {
    let mut shard = Shard::new();
    let large_payload = "x".repeat(600_000);
    let fill = |topic| Command::Publish(publish(topic, "a", &large_payload));
    assert_eq!(shard.execute(fill("one")), Ok(false));
    assert_eq!(shard.execute(fill("two")), Err(Code::QueueFull));
    assert_eq!(
        shard.execute(fill("one")),
        Ok(false),
        "replacing an item should not need extra space"
    );
    for number in 1..256 {
        let name = format!("topic-{number}");
        let publish = Command::Publish(publish(&name, "a", ""));
        assert_eq!(shard.execute(publish), Ok(false));
    }
    let last = Command::Publish(publish("last", "a", ""));
    assert_eq!(shard.execute(last), Err(Code::QueueFull));
}
