//! The order of fetches, and how notices and snapshots of a group combine.

use roost_api::{accounts as wire, v1};

use super::{GROUP, NOW_MS, group_notice, text_from};
use crate::store::fetches::{Fetch, Kind};
use crate::store::{Store, Transaction};

/// Plays the worker, with a server on which everyone has this avatar. Returns the calls.
fn fetch_all(store: &mut Store, mut wanted: Vec<Fetch>, avatar_id: &str) -> Vec<String> {
    let mut calls = Vec::new();
    while let Some((kind, ids)) = store.run(|tx| tx.next_fetches(&Kind::ALL, &wanted)) {
        calls.push(format!("{kind:?} {}", ids.join(" ")));
        assert!(calls.len() < 20, "{calls:?}");
        wanted.retain(|fetch| fetch.0 != kind || !ids.contains(&fetch.1));
        for id in &ids {
            let profile = wire::Profile {
                avatar_id: avatar_id.into(),
                ..wire::Profile::default()
            };
            store.run(|tx| match kind {
                Kind::Group => tx
                    .store_group(snapshot(&["ann", "dan"]), tx.group_version(id)?)
                    .map(drop),
                Kind::Profile => tx.store_fetched_profile(id, profile),
                Kind::Avatar => tx.store_avatar(id, avatar_id, b"not an image"),
            });
        }
    }
    calls
}

fn snapshot(users: &[&str]) -> wire::Group {
    let member = |user: &&str| v1::GroupMember {
        user: user.to_string(),
        ..v1::GroupMember::default()
    };
    wire::Group {
        group: GROUP.into(),
        members: users.iter().map(member).collect(),
        ..wire::Group::default()
    }
}

/// Reads a profile, and returns the fetches that this causes.
fn read(store: &mut Store, id: &str, time_ms: i64) -> Vec<Fetch> {
    let read = |tx: &Transaction<'_>| tx.profile_view(tx.profile(id)?);
    Vec::from_iter(store.transact(time_ms, read).unwrap().1.wanted)
}

#[test]
fn avatar_is_downloaded_once_per_version_and_after_all_names() {
    let mut store = Store::signed_in(":memory:", 1);
    store.receive(text_from("bob", 1));
    store.receive(group_notice(2, "bob", |it| it.added.push("ann".into())));
    let wanted = read(&mut store, "bob", NOW_MS);
    assert_eq!(
        fetch_all(&mut store, wanted, "v1").join(", "),
        "Group group.choir, Profile bob, Profile ann dan, Avatar ann, Avatar bob"
    );
    // The avatar of a mere member waits until the app reads it.
    let wanted = read(&mut store, "dan", NOW_MS);
    assert_eq!(fetch_all(&mut store, wanted, "v1"), ["Avatar dan"]);
    assert_eq!(read(&mut store, "dan", NOW_MS), []);

    for (avatar_id, expected) in [("v1", "Profile bob"), ("v2", "Profile bob, Avatar bob")] {
        let wanted = read(&mut store, "bob", 2 * NOW_MS);
        assert_eq!(
            fetch_all(&mut store, wanted, avatar_id).join(", "),
            expected
        );
    }
}

#[test]
fn reading_does_not_cut_a_retry_delay_short() {
    let mut store = Store::signed_in(":memory:", 1);
    store.run(|tx| {
        tx.postpone_fetch(Kind::Profile, "bob")?;
        tx.delay_fetches(Kind::Profile, 60_000)
    });
    assert_eq!(store.run(|tx| tx.next_fetches(&Kind::ALL, &[])), None);
    assert_eq!(read(&mut store, "bob", NOW_MS + 59_999), []);
    assert_eq!(read(&mut store, "bob", NOW_MS + 60_000).len(), 1);
}

#[test]
fn snapshot_never_undoes_a_notice() {
    let mut store = Store::signed_in(":memory:", 1);
    let members = |store: &mut Store| {
        let group = store.run(|tx| tx.group(GROUP)).unwrap();
        Vec::from_iter(group.members.into_iter().map(|member| member.user))
    };
    let old = snapshot(&["ann", "bob", "eve"]);
    assert!(store.run(|tx| tx.store_group(old.clone(), 0)));
    let changes = store.receive(group_notice(1, "bob", |it| it.removed.push("eve".into())));
    assert_eq!(Vec::from_iter(changes.groups), [GROUP]);
    assert!(!store.run(|tx| tx.store_group(old, 0)));
    assert_eq!(members(&mut store), ["ann", "bob"]);
    assert!(store.run(|tx| tx.is_fetching_groups()));

    // This snapshot is ahead of the notices.
    store.run(|tx| tx.store_group(snapshot(&["ann", "bob", "dan"]), tx.group_version(GROUP)?));
    store.receive(group_notice(2, "bob", |it| it.added.push("dan".into())));
    store.receive(group_notice(3, "bob", |it| it.removed.push("ann".into())));
    assert_eq!(members(&mut store), ["bob", "dan"]);
}
