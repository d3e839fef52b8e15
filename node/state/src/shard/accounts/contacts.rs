//! Contact lists (RFC 6121).
//!
//! Two users who are contacts each have an entry for the other, often in different shards. When a
//! user requests, approves or cancels a presence subscription, the action updates their own entry,
//! travels through the outbox, and then updates the peer's entry.

use std::mem::take;

use roost_base::ids::UserRef;
use roost_proto::storage::{AccountSettings, SetContact, Subscribe, SubscriptionChange};
use roost_proto::v1::{Code, Contact, ContactNotice, Subscription, notice};

use crate::rows::{self, View as _};
use crate::shard::delivery::notices;
use crate::shard::engine::context::{Account, Context};
use crate::shard::engine::outbox;
use crate::shard::engine::rejection::{Handled, done, reject};
use crate::shard::engine::results::Disposition;
use crate::shard::queue::consent;
use crate::storage::Error;

/// Maximum number of contacts per user. Adding more fails with `QUEUE_FULL`.
const CONTACTS_MAX: u32 = 2000;

/// Maximum number of pending subscription requests from users who are not in the contact list.
/// Further requests are dropped.
const SUBSCRIPTION_REQUESTS_MAX: u32 = 500;

/// Adds, updates or removes a contact.
pub(crate) fn set(ctx: &mut Context<'_>, set: &SetContact) -> Handled {
    change(ctx, (&set.user, set.by_device), &set.peer, |contact| {
        if set.removed {
            return final_actions(take(contact));
        }
        (contact.name, contact.groups, contact.is_listed) =
            (set.name.clone(), set.groups.clone(), true);
        Vec::new()
    })
}

/// Tells all of a user's contacts that their subscriptions end. The limits on the entries bound the
/// number of outbox rows.
pub(crate) fn end_subscriptions(ctx: &mut Context<'_>, user_id: UserRef<'_>) -> Result<(), Error> {
    for row in ctx.txn.scan(rows::Contact, user_id) {
        let ((_, peer), contact) = row?;
        let peer = UserRef::new(&peer);
        for action in final_actions(contact) {
            let item = outbox::subscription_item(user_id, peer, action);
            outbox::enqueue_item(ctx, ctx.shard_of(peer), item)?;
        }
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
pub(crate) fn subscribe(ctx: &mut Context<'_>, command: &Subscribe) -> Handled {
    change(
        ctx,
        (&command.user, command.by_device),
        &command.peer,
        |contact| {
            Vec::from_iter(apply_outbound(contact, command.action()).then_some(command.action()))
        },
    )
}

/// Handles a subscription action from a peer. Returns `Dropped` if it is malformed.
pub(crate) fn handle_subscription(
    ctx: &mut Context<'_>,
    user: &mut Account<'_>,
    update: &SubscriptionChange,
) -> Result<Disposition, Error> {
    let (peer, action) = (UserRef::new(&update.from), update.action());
    if !peer.is_valid() {
        return Ok(Disposition::Dropped);
    }
    let is_forbidden = action == Subscription::Subscribe
        && ctx.limits.restricts_app_users
        && !consent::may_contact(ctx.txn, peer, user.id)?;
    if is_forbidden || consent::has_blocked(ctx, user, peer)? {
        return Ok(Disposition::Applied);
    }
    let before = ctx.txn.get_or_default(rows::Contact, (user.id, peer))?;
    if action == Subscription::Subscribe && before.is_subscriber {
        // The peer is already approved, but has lost the approval or has a new account, so resend
        // it. If the outbox is full, the peer has to repeat the request.
        outbox::enqueue_subscription(ctx, user.id, peer, &[Subscription::Subscribed])?;
        return Ok(Disposition::Applied);
    }
    let mut after = before.clone();
    apply_inbound(&mut after, action);
    if action == Subscription::Unsubscribed && after != before {
        // A request from this user may have crossed the denial. Withdraw it, or it would stay
        // pending only in the peer's entry.
        outbox::enqueue_subscription(ctx, user.id, peer, &[Subscription::Unsubscribe])?;
    }
    if has_capacity(ctx, user.id, &before, &after)? {
        store(ctx, user, peer, after, action)?;
    }
    Ok(Disposition::Applied)
}

/// Reconciles a user's entry with the entry that the peer (`peer_entry.user`) has for the user. The
/// peer is instructed to drop any subscription or request that the user's entry lacks, and the
/// peer's pending request is replayed. Returns `Dropped` if the entry is malformed.
pub(crate) fn reconcile(
    ctx: &mut Context<'_>,
    user: &mut Account<'_>,
    peer_entry: &Contact,
) -> Result<Disposition, Error> {
    let peer = UserRef::new(&peer_entry.user);
    if !peer.is_valid() {
        return Ok(Disposition::Dropped);
    }
    if consent::has_blocked(ctx, user, peer)? {
        return Ok(Disposition::Applied);
    }
    let own_entry = ctx.txn.get_or_default(rows::Contact, (user.id, peer))?;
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
    outbox::enqueue_subscription(ctx, user.id, peer, &replies)?;
    if !peer_entry.is_pending_out {
        return Ok(Disposition::Applied);
    }
    let request = SubscriptionChange {
        from: peer.to_owned(),
        action: Subscription::Subscribe.into(),
    };
    handle_subscription(ctx, user, &request)
}

/// Applies a device's change to its user's entry for `peer`, and sends the actions that `edit`
/// returns to the peer.
fn change(
    ctx: &mut Context<'_>,
    (user_id, by_device): (&str, u32),
    peer: &str,
    edit: impl FnOnce(&mut Contact) -> Vec<Subscription>,
) -> Handled {
    let mut user = ctx.authorize_device(UserRef::new(user_id), by_device)?;
    let peer = UserRef::new(peer);
    if !peer.is_valid() || peer == user.id {
        return reject(Code::Invalid, "this user cannot be a contact");
    }
    let before = ctx.txn.get_or_default(rows::Contact, (user.id, peer))?;
    let mut after = before.clone();
    let actions = edit(&mut after);
    if !has_capacity(ctx, user.id, &before, &after)? {
        return reject(Code::QueueFull, "the contact list is full");
    }
    if !actions.is_empty()
        && outbox::enqueue_subscription(ctx, user.id, peer, &actions)?.is_outbox_full()
    {
        return outbox::overloaded();
    }
    store(ctx, &mut user, peer, after, Subscription::Unspecified)?;
    Ok(done())
}

/// Whether a change to an entry stays within the limits.
fn has_capacity(
    ctx: &Context<'_>,
    user_id: UserRef<'_>,
    before: &Contact,
    after: &Contact,
) -> Result<bool, Error> {
    let mut row = ctx.txn.get_or_default(rows::Settings, user_id)?;
    recount(&mut row, before, after);
    Ok(row.contacts <= CONTACTS_MAX && row.subscription_requests <= SUBSCRIPTION_REQUESTS_MAX)
}

/// Updates the counts of entries for a change to one of them.
fn recount(row: &mut AccountSettings, before: &Contact, after: &Contact) {
    let is_request = |it: &Contact| u32::from(it.is_pending_in && !it.is_listed);
    row.contacts = row.contacts + u32::from(after.is_listed) - u32::from(before.is_listed);
    row.subscription_requests = row.subscription_requests + is_request(after) - is_request(before);
}

/// Stores a changed entry and notifies the user's devices. `action` is the action received from the
/// peer.
fn store(
    ctx: &mut Context<'_>,
    user: &mut Account<'_>,
    peer: UserRef<'_>,
    after: Contact,
    action: Subscription,
) -> Result<(), Error> {
    let mut row = ctx.txn.modify_or_default(rows::Contact, (user.id, peer))?;
    if *row == after {
        return Ok(());
    }
    recount(&mut *ctx.settings(user.id)?, &row, &after);
    *row = after.clone();
    if after.is_listed || after.is_pending_in {
        drop(row);
    } else {
        row.delete();
    }
    let contact = Some(Contact {
        user: peer.to_owned(),
        ..after
    });
    let notice = ContactNotice {
        contact,
        action: action.into(),
    };
    notices::append(ctx, user, notice::Notice::ContactChanged(notice))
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
