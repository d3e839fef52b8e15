//! Checks that shards agree on facts that are stored in two shards (listed in
//! `shard/recovery/reconcile.rs`).

use std::collections::BTreeSet;

use roost_base::ids::UserRef;
use roost_state::rows::{self, View as _};
use roost_state::shard::read::Reader;
use roost_state::storage::Read;
use roost_state::storage::keys::StatePrefix;

/// Returns each fact that is stored in only one of the two shards that should have it. The outboxes
/// must be empty.
pub(super) fn disagreements(shards: &[(&dyn Read, StatePrefix)]) -> Vec<String> {
    // Both sides format a fact as the same string, so the two sets can be compared.
    let mut first_side = BTreeSet::new();
    let mut second_side = BTreeSet::new();
    let mut accounts = BTreeSet::new();
    let mut subscriptions = Vec::new();
    for &(store, prefix) in shards {
        let reader = Reader::new(store, prefix);
        for row in reader.scan(rows::Member, ()) {
            let ((name, number), member) = row.expect("the store is readable");
            let group = reader.get(rows::Group, UserRef::new(&name));
            let group = group
                .expect("the store is readable")
                .expect("a member has a group");
            first_side.insert(describe_membership(
                &member.user,
                number,
                (&name, group.incarnation),
                &group.name,
            ));
        }
        for (user, _) in reader
            .list_users(None, usize::MAX)
            .expect("the store is readable")
        {
            let name = user.as_str();
            for row in reader.scan(rows::Membership, user.to_ref()) {
                let ((_, group), row) = row.expect("the store is readable");
                second_side.insert(describe_membership(
                    name,
                    row.member_number,
                    (&group, row.incarnation),
                    &row.name,
                ));
            }
            let contacts = reader
                .contacts(user.to_ref())
                .expect("the store is readable")
                .into_iter();
            subscriptions.extend(contacts.map(|contact| (name.to_owned(), contact)));
            accounts.insert(name.to_owned());
        }
    }
    // An entry for an erased account has no counterpart.
    for (name, entry) in subscriptions
        .iter()
        .filter(|(_, entry)| accounts.contains(&entry.user))
    {
        let peer = &entry.user;
        first_side.extend(
            entry
                .is_subscribed
                .then(|| format!("{name} is subscribed to {peer}")),
        );
        first_side.extend(
            entry
                .is_pending_out
                .then(|| format!("{name} requested a subscription to {peer}")),
        );
        second_side.extend(
            entry
                .is_subscriber
                .then(|| format!("{peer} is subscribed to {name}")),
        );
        second_side.extend(
            entry
                .is_pending_in
                .then(|| format!("{peer} requested a subscription to {name}")),
        );
    }
    let unmatched = first_side.symmetric_difference(&second_side);
    unmatched
        .map(|fact| format!("recorded in only one shard: {fact}"))
        .collect()
}

fn describe_membership(
    user: &str,
    number: u64,
    (group, incarnation): (&str, u64),
    name: &str,
) -> String {
    format!("{user} is member {number} of {group}/{incarnation}, named {name}")
}
