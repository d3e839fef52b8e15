//! Contact lists (RFC 6121) and user profiles.
//!
//! Two users who are contacts each have an entry for the other, often in different shards. When a
//! user requests, approves or cancels a presence subscription, the action updates their own entry,
//! travels through the outbox, and then updates the peer's entry.

use std::mem::take;
use std::ops::ControlFlow;

use roost_base::ids::UserRef;
use roost_proto::accounts::Profile;
use roost_proto::storage::{
    AccountSettings, Outcome, SetContact, SetProfile, Subscribe, SubscriptionChange, User,
};
use roost_proto::v1::{Code, Contact, Subscription};

use super::{peers, settings};
use crate::shard::engine::apply_context::ApplyContext;
use crate::shard::engine::outbox;
use crate::shard::engine::rejection::{done, rejected};
use crate::shard::engine::results::Disposition;
use crate::shard::queue::notices;
use crate::storage::keys::{self, Key};
use crate::storage::{Column, Error, value};

/// Maximum number of contacts per user. Adding more fails with `QUEUE_FULL`.
const CONTACTS_MAX: u32 = 2000;

/// Maximum number of pending subscription requests from users who are not in the contact list.
/// Further requests are dropped.
const SUBSCRIPTION_REQUESTS_MAX: u32 = 500;

/// A change to a user's entry for a peer.
struct ContactChange<'a> {
    user_id: UserRef<'a>,
    user: User,
    peer: UserRef<'a>,
    before: Contact,
    after: Contact,
}

/// Adds, updates or removes a contact.
pub(crate) fn set(ctx: &mut ApplyContext<'_, '_>, set: &SetContact) -> Result<Outcome, Error> {
    let mut change = match begin_change(
        ctx,
        UserRef::new(&set.user),
        set.by_device,
        UserRef::new(&set.peer),
    )? {
        ControlFlow::Continue(change) => change,
        ControlFlow::Break(rejection) => return Ok(rejection),
    };
    if !set.removed {
        let contact = &mut change.after;
        contact.name.clone_from(&set.name);
        contact.groups.clone_from(&set.groups);
        contact.is_listed = true;
        return commit_change(ctx, change, &[]);
    }
    let actions = final_actions(take(&mut change.after));
    commit_change(ctx, change, &actions)
}

/// Removes all of a user's entries and ends their subscriptions, without notifying the user's
/// devices. The limits on the entries bound the number of outbox rows.
pub(crate) fn remove_all(
    ctx: &mut ApplyContext<'_, '_>,
    user_id: UserRef<'_>,
) -> Result<(), Error> {
    let mut row = settings::load(ctx, user_id)?;
    if take(&mut row.contacts) + take(&mut row.subscription_requests) == 0 {
        return Ok(());
    }
    settings::put(ctx, user_id, &row);
    let range = keys::contacts_of(ctx.prefix(), user_id);
    for (key, bytes) in ctx.txn.scan(range).collect::<Result<Vec<_>, _>>()? {
        if let Key::Contact(_, _, peer) = Key::decode(Column::State, &key)? {
            for action in final_actions(value::decode("contact", &key, bytes)?) {
                let item = outbox::subscription_item(user_id, peer, action);
                outbox::enqueue_item(ctx, ctx.shard_of(peer), item)?;
            }
        }
        ctx.txn.delete(key);
    }
    Ok(())
}

/// Returns the actions that end an entry's subscriptions and requests.
fn final_actions(mut contact: Contact) -> Vec<Subscription> {
    let mut actions = vec![Subscription::Unsubscribe, Subscription::Unsubscribed];
    actions.retain(|action| apply_outbound(&mut contact, *action));
    actions
}

/// Requests, approves or cancels a presence subscription.
pub(crate) fn subscribe(
    ctx: &mut ApplyContext<'_, '_>,
    subscribe: &Subscribe,
) -> Result<Outcome, Error> {
    let action = subscribe.action();
    let peer = UserRef::new(&subscribe.peer);
    let mut change = match begin_change(
        ctx,
        UserRef::new(&subscribe.user),
        subscribe.by_device,
        peer,
    )? {
        ControlFlow::Continue(change) => change,
        ControlFlow::Break(rejection) => return Ok(rejection),
    };
    if apply_outbound(&mut change.after, action) {
        commit_change(ctx, change, &[action])
    } else {
        Ok(done())
    }
}

/// Handles a subscription action from a peer. Returns `Dropped` if the account does not exist.
pub(crate) fn handle_subscription(
    ctx: &mut ApplyContext<'_, '_>,
    user_id: UserRef<'_>,
    update: &SubscriptionChange,
) -> Result<Disposition, Error> {
    let peer = UserRef::new(&update.from);
    if !ctx.owns(user_id) || !peer.is_valid() {
        return Ok(Disposition::Dropped);
    }
    let Some(user) = ctx.account(user_id)? else {
        return Ok(Disposition::Dropped);
    };
    let is_forbidden =
        update.action() == Subscription::Subscribe && !peers::may_contact(ctx, peer, user_id)?;
    if is_forbidden || settings::has_blocked(ctx, user_id, &user, peer)? {
        return Ok(Disposition::Applied);
    }
    let before = load_contact(ctx, user_id, peer)?;
    let mut after = before.clone();
    let action = update.action();
    if action == Subscription::Subscribe && before.is_subscriber {
        // The peer is already approved, but has lost the approval or has a new account, so resend
        // it. If the outbox is full, the peer has to repeat the request.
        outbox::enqueue_subscription(ctx, user_id, peer, &[Subscription::Subscribed])?;
        return Ok(Disposition::Applied);
    }
    apply_inbound(&mut after, action);
    if action == Subscription::Unsubscribed && after != before {
        // A request from this user may have crossed the denial. Withdraw it, or it would stay
        // pending only in the peer's entry.
        outbox::enqueue_subscription(ctx, user_id, peer, &[Subscription::Unsubscribe])?;
    }
    let change = ContactChange {
        user_id,
        user,
        peer,
        before,
        after,
    };
    if let Some(counts) = updated_counts(ctx, &change)? {
        store(ctx, change, &counts, action)?;
    }
    Ok(Disposition::Applied)
}

/// Reconciles a user's entry with the entry that the peer (`peer_entry.user`) has for the user. The
/// peer is instructed to drop any subscription or request that the user's entry lacks, and the
/// peer's pending request is replayed. Returns `Dropped` if the account does not exist.
pub(crate) fn reconcile(
    ctx: &mut ApplyContext<'_, '_>,
    user_id: UserRef<'_>,
    peer_entry: &Contact,
) -> Result<Disposition, Error> {
    let peer = UserRef::new(&peer_entry.user);
    if !ctx.owns(user_id) || !peer.is_valid() {
        return Ok(Disposition::Dropped);
    }
    let Some(user) = ctx.account(user_id)? else {
        return Ok(Disposition::Dropped);
    };
    if settings::has_blocked(ctx, user_id, &user, peer)? {
        return Ok(Disposition::Applied);
    }
    let own_entry = load_contact(ctx, user_id, peer)?;
    let mut replies = Vec::new();
    if peer_entry.is_subscribed && !own_entry.is_subscriber {
        replies.push(Subscription::Unsubscribed);
    }
    // If the user's request is still pending, the reconciliation in the other direction replays it.
    let is_stale = peer_entry.is_subscriber && !own_entry.is_subscribed || peer_entry.is_pending_in;
    if is_stale && !own_entry.is_pending_out {
        replies.push(Subscription::Unsubscribe);
    }
    // If the outbox is full, the entries stay inconsistent until either user changes their entry.
    outbox::enqueue_subscription(ctx, user_id, peer, &replies)?;
    if !peer_entry.is_pending_out {
        return Ok(Disposition::Applied);
    }
    let request = SubscriptionChange {
        from: peer.to_owned(),
        action: Subscription::Subscribe.into(),
    };
    handle_subscription(ctx, user_id, &request)
}

/// Sets the user's profile.
pub(crate) fn set_profile(
    ctx: &mut ApplyContext<'_, '_>,
    set: &SetProfile,
) -> Result<Outcome, Error> {
    let user_id = UserRef::new(&set.user);
    if let ControlFlow::Break(rejection) = settings::authorize_device(ctx, user_id, set.by_device)?
    {
        return Ok(rejection);
    }
    let key = Key::Profile(ctx.prefix(), user_id);
    match &set.profile {
        Some(profile) if *profile != Profile::default() => ctx.txn.put_row(&key, profile),
        _ => ctx.txn.delete_row(&key),
    }
    Ok(done())
}

/// Loads an entry for modification by a device, or returns the rejection.
fn begin_change<'a>(
    ctx: &mut ApplyContext<'_, '_>,
    user_id: UserRef<'a>,
    by_device: u32,
    peer: UserRef<'a>,
) -> Result<ControlFlow<Outcome, ContactChange<'a>>, Error> {
    let user = match settings::authorize_device(ctx, user_id, by_device)? {
        ControlFlow::Continue(user) => user,
        ControlFlow::Break(rejection) => return Ok(ControlFlow::Break(rejection)),
    };
    if !peer.is_valid() || peer == user_id {
        let reason = "this user cannot be a contact";
        return Ok(ControlFlow::Break(rejected(Code::Invalid, reason)));
    }
    let before = load_contact(ctx, user_id, peer)?;
    Ok(ControlFlow::Continue(ContactChange {
        user_id,
        user,
        peer,
        after: before.clone(),
        before,
    }))
}

/// Stores a change made by the user and sends `actions` to the peer.
fn commit_change(
    ctx: &mut ApplyContext<'_, '_>,
    change: ContactChange<'_>,
    actions: &[Subscription],
) -> Result<Outcome, Error> {
    let Some(counts) = updated_counts(ctx, &change)? else {
        return Ok(rejected(Code::QueueFull, "the contact list is full"));
    };
    if !actions.is_empty()
        && outbox::enqueue_subscription(ctx, change.user_id, change.peer, actions)?.is_outbox_full()
    {
        return Ok(outbox::overloaded());
    }
    store(ctx, change, &counts, Subscription::Unspecified)?;
    Ok(done())
}

fn load_contact(
    ctx: &ApplyContext<'_, '_>,
    user_id: UserRef<'_>,
    peer: UserRef<'_>,
) -> Result<Contact, Error> {
    let contact = ctx.txn.row(&Key::Contact(ctx.prefix(), user_id, peer))?;
    Ok(contact.unwrap_or_default())
}

/// Returns the account row with its entry counts updated for the change, or `None` if a limit would
/// be exceeded.
fn updated_counts(
    ctx: &ApplyContext<'_, '_>,
    change: &ContactChange<'_>,
) -> Result<Option<AccountSettings>, Error> {
    let mut row = settings::load(ctx, change.user_id)?;
    if let Some(count) = counter_for(&mut row, &change.before) {
        *count -= 1;
    }
    if let Some(count) = counter_for(&mut row, &change.after) {
        *count += 1;
    }
    let has_capacity =
        row.contacts <= CONTACTS_MAX && row.subscription_requests <= SUBSCRIPTION_REQUESTS_MAX;
    Ok(has_capacity.then_some(row))
}

/// Returns the counter that an entry belongs to, or `None` if the entry does not need a row.
fn counter_for<'r>(row: &'r mut AccountSettings, contact: &Contact) -> Option<&'r mut u32> {
    match (contact.is_listed, contact.is_pending_in) {
        (true, _) => Some(&mut row.contacts),
        (false, true) => Some(&mut row.subscription_requests),
        (false, false) => None,
    }
}

/// Stores a changed entry and notifies the user's devices. `action` is the action received from the
/// peer.
fn store(
    ctx: &mut ApplyContext<'_, '_>,
    change: ContactChange<'_>,
    counts: &AccountSettings,
    action: Subscription,
) -> Result<(), Error> {
    let ContactChange {
        user_id,
        mut user,
        peer,
        before,
        after,
    } = change;
    if after == before {
        return Ok(());
    }
    settings::put(ctx, user_id, counts);
    let key = Key::Contact(ctx.prefix(), user_id, peer);
    if after.is_listed || after.is_pending_in {
        ctx.txn.put_row(&key, &after)
    } else {
        ctx.txn.delete_row(&key)
    }
    let contact = Contact {
        user: peer.to_owned(),
        ..after
    };
    notices::notify_contact_change(ctx, user_id, &mut user, contact, action)?;
    ctx.txn.put_user(user_id, user);
    Ok(())
}

/// Applies an action to the sender's entry. Returns false if it does not need to be routed to the
/// peer (RFC 6121, appendix A.2).
fn apply_outbound(contact: &mut Contact, action: Subscription) -> bool {
    match action {
        Subscription::Unspecified => false,
        Subscription::Subscribe => {
            contact.is_listed = true;
            contact.is_pending_out = !contact.is_subscribed;
            // An existing subscriber may repeat the request, because the peer's account may be new.
            true
        }
        Subscription::Subscribed => {
            let was_pending = take(&mut contact.is_pending_in);
            contact.is_subscriber |= was_pending;
            contact.is_listed |= was_pending;
            was_pending
        }
        Subscription::Unsubscribe => {
            take(&mut contact.is_subscribed) | take(&mut contact.is_pending_out)
        }
        Subscription::Unsubscribed => {
            take(&mut contact.is_subscriber) | take(&mut contact.is_pending_in)
        }
    }
}

/// Applies an action to the recipient's entry (RFC 6121, appendix A.3).
fn apply_inbound(contact: &mut Contact, action: Subscription) {
    match action {
        Subscription::Unspecified => {}
        Subscription::Subscribe => contact.is_pending_in = true,
        Subscription::Subscribed => contact.is_subscribed |= take(&mut contact.is_pending_out),
        Subscription::Unsubscribe => {
            (contact.is_subscriber, contact.is_pending_in) = (false, false)
        }
        Subscription::Unsubscribed => {
            (contact.is_subscribed, contact.is_pending_out) = (false, false)
        }
    }
}
