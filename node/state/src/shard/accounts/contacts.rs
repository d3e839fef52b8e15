//! Contact lists (RFC 6121), and what other people see of a user.
//!
//! Each of two people has an entry for the other one, often in another shard. When one of them asks, allows or ends that one sees
//! when the other is online, the word changes the own entry, travels through the outbox, and changes the other entry.

use std::mem::take;

use roost_base::types::UserId;
use roost_proto::accounts::Profile;
use roost_proto::storage::{
    AccountRow, Outcome, SetContact, SetProfile, Subscribe, SubscriptionChange, User,
};
use roost_proto::v1::{Code, Contact, Subscription};

use super::settings;
use crate::shard::engine::apply_context::Step;
use crate::shard::engine::outbox;
use crate::shard::engine::rejection::{done, rejected};
use crate::shard::queue::notices;
use crate::storage::Error;
use crate::storage::keys::Key;

/// People in one contact list. A further one gets `QUEUE_FULL`.
const CONTACTS_MAX: u32 = 2000;

/// Open questions of people who are not in the list. Further ones are dropped.
const QUESTIONS_MAX: u32 = 500;

/// A change of a user's entry for another person.
struct Change<'a> {
    name: &'a str,
    user: User,
    peer: &'a str,
    before: Contact,
    after: Contact,
}

/// Adds a person to the contact list, changes the entry, or removes it.
pub(crate) fn set(step: &mut Step<'_, '_>, set: &SetContact) -> Result<Outcome, Error> {
    let mut change = match begin(step, &set.user, set.by_device, &set.peer)? {
        Ok(change) => change,
        Err(rejected) => return Ok(rejected),
    };
    if !set.removed {
        let contact = &mut change.after;
        contact.name.clone_from(&set.name);
        contact.groups.clone_from(&set.groups);
        contact.is_listed = true;
        return end(step, change, &[]);
    }
    let last_words = [Subscription::Unsubscribe, Subscription::Unsubscribed];
    let mut last_words = last_words.to_vec();
    last_words.retain(|word| say(&mut change.after, *word));
    change.after = Contact::default();
    end(step, change, &last_words)
}

/// Asks, allows or ends that one of two people sees when the other is online.
pub(crate) fn subscribe(step: &mut Step<'_, '_>, subscribe: &Subscribe) -> Result<Outcome, Error> {
    let (word, peer) = (subscribe.action(), &subscribe.peer);
    let mut change = match begin(step, &subscribe.user, subscribe.by_device, peer)? {
        Ok(change) => change,
        Err(rejected) => return Ok(rejected),
    };
    if say(&mut change.after, word) {
        end(step, change, &[word])
    } else {
        Ok(done(false))
    }
}

/// Takes the word of another person. False if the account does not exist.
pub(crate) fn hear(
    step: &mut Step<'_, '_>,
    name: &str,
    said: &SubscriptionChange,
) -> Result<bool, Error> {
    let peer = &said.from;
    if !step.owns(name) || !UserId::is_valid(peer) {
        return Ok(false);
    }
    let Some(user) = step.account(name)? else {
        return Ok(false);
    };
    if settings::has_blocked(step, name, &user, peer)? {
        return Ok(true);
    }
    let before = contact(step, name, peer)?;
    let mut after = before.clone();
    let word = said.action();
    if word == Subscription::Subscribe && before.is_subscriber {
        // The person has forgotten the answer, or has a new account. Without room the person has to ask again.
        outbox::say(step, name, peer, &[Subscription::Subscribed])?;
        return Ok(true);
    }
    take_word(&mut after, word);
    let change = Change {
        name,
        user,
        peer,
        before,
        after,
    };
    if let Some(counts) = counted(step, &change)? {
        store(step, change, &counts, word)?;
    }
    Ok(true)
}

/// Compares a user's entry with the entry that the other person (`theirs.user`) has for the user.
/// The other person is told to drop each subscription or request that the user's entry lacks, and
/// their open request is asked again. Returns false if the account does not exist.
pub(crate) fn check(step: &mut Step<'_, '_>, name: &str, theirs: &Contact) -> Result<bool, Error> {
    let peer = &theirs.user;
    if !step.owns(name) || !UserId::is_valid(peer) {
        return Ok(false);
    }
    let Some(user) = step.account(name)? else {
        return Ok(false);
    };
    if settings::has_blocked(step, name, &user, peer)? {
        return Ok(true);
    }
    let own = contact(step, name, peer)?;
    let mut replies = Vec::new();
    if theirs.is_subscribed && !own.is_subscriber {
        replies.push(Subscription::Unsubscribed);
    }
    // If the user still asks, the check in the other direction repeats the request.
    let is_stale = theirs.is_subscriber && !own.is_subscribed || theirs.is_pending_in;
    if is_stale && !own.is_pending_out {
        replies.push(Subscription::Unsubscribe);
    }
    // Without room the entries keep differing until one of the two changes theirs.
    outbox::say(step, name, peer, &replies)?;
    if !theirs.is_pending_out {
        return Ok(true);
    }
    let request = SubscriptionChange {
        from: peer.clone(),
        action: Subscription::Subscribe.into(),
    };
    hear(step, name, &request)
}

/// Sets what other people see of the user.
pub(crate) fn set_profile(step: &mut Step<'_, '_>, set: &SetProfile) -> Result<Outcome, Error> {
    if let Err(rejected) = settings::member(step, &set.user, set.by_device)? {
        return Ok(rejected);
    }
    let key = Key::Profile(step.home(), &set.user);
    match &set.profile {
        Some(profile) if *profile != Profile::default() => step.txn.put_row(&key, profile),
        _ => step.txn.delete_row(&key),
    }
    Ok(done(false))
}

/// The entry as a device may change it, or the rejection.
fn begin<'a>(
    step: &mut Step<'_, '_>,
    name: &'a str,
    by_device: u32,
    peer: &'a str,
) -> Result<Result<Change<'a>, Outcome>, Error> {
    let user = match settings::member(step, name, by_device)? {
        Ok(user) => user,
        Err(rejected) => return Ok(Err(rejected)),
    };
    if !UserId::is_valid(peer) || peer == name {
        let why = "this user cannot be a contact";
        return Ok(Err(rejected(Code::Invalid, why)));
    }
    let before = contact(step, name, peer)?;
    Ok(Ok(Change {
        name,
        user,
        peer,
        after: before.clone(),
        before,
    }))
}

/// Stores a change that the user has made, and tells the other person these words.
fn end(
    step: &mut Step<'_, '_>,
    change: Change<'_>,
    words: &[Subscription],
) -> Result<Outcome, Error> {
    let Some(counts) = counted(step, &change)? else {
        return Ok(rejected(Code::QueueFull, "the contact list is full"));
    };
    if !words.is_empty() && !outbox::say(step, change.name, change.peer, words)? {
        return Ok(outbox::full());
    }
    store(step, change, &counts, Subscription::Unspecified)?;
    Ok(done(false))
}

fn contact(step: &Step<'_, '_>, name: &str, peer: &str) -> Result<Contact, Error> {
    let contact = step.txn.row(&Key::Contact(step.home(), name, peer))?;
    Ok(contact.unwrap_or_default())
}

/// The row that counts the user's entries, after the change. `None` if there is no room.
fn counted(step: &Step<'_, '_>, change: &Change<'_>) -> Result<Option<AccountRow>, Error> {
    let mut row = settings::row(step, change.name)?;
    if let Some(count) = counter(&mut row, &change.before) {
        *count -= 1;
    }
    if let Some(count) = counter(&mut row, &change.after) {
        *count += 1;
    }
    let has_room = row.contacts <= CONTACTS_MAX && row.subscription_requests <= QUESTIONS_MAX;
    Ok(has_room.then_some(row))
}

/// Where an entry is counted. `None`: it needs no row.
fn counter<'r>(row: &'r mut AccountRow, contact: &Contact) -> Option<&'r mut u32> {
    match (contact.is_listed, contact.is_pending_in) {
        (true, _) => Some(&mut row.contacts),
        (false, true) => Some(&mut row.subscription_requests),
        (false, false) => None,
    }
}

/// Stores a changed entry, and tells the user's devices. `word` is what the other person has said.
fn store(
    step: &mut Step<'_, '_>,
    change: Change<'_>,
    counts: &AccountRow,
    word: Subscription,
) -> Result<(), Error> {
    let Change {
        name,
        mut user,
        peer,
        before,
        after,
    } = change;
    if after == before {
        return Ok(());
    }
    settings::put(step, name, counts);
    let key = Key::Contact(step.home(), name, peer);
    if after.is_listed || after.is_pending_in {
        step.txn.put_row(&key, &after)
    } else {
        step.txn.delete_row(&key)
    }
    let contact = Contact {
        user: peer.to_owned(),
        ..after
    };
    notices::tell_contact(step, name, &mut user, contact, word)?;
    step.txn.put_user(name, user);
    Ok(())
}

/// Changes the speaker's entry. False if the other person need not hear the word (RFC 6121, appendix A.2).
fn say(contact: &mut Contact, word: Subscription) -> bool {
    match word {
        Subscription::Unspecified => false,
        Subscription::Subscribe => {
            contact.is_listed = true;
            contact.is_pending_out = !contact.is_subscribed;
            // A speaker who sees the listener may ask again: the listener's account may be a new one.
            true
        }
        Subscription::Subscribed => {
            let was_asked = take(&mut contact.is_pending_in);
            contact.is_subscriber |= was_asked;
            contact.is_listed |= was_asked;
            was_asked
        }
        Subscription::Unsubscribe => {
            take(&mut contact.is_subscribed) | take(&mut contact.is_pending_out)
        }
        Subscription::Unsubscribed => {
            take(&mut contact.is_subscriber) | take(&mut contact.is_pending_in)
        }
    }
}

/// Changes the listener's entry (RFC 6121, appendix A.3).
fn take_word(contact: &mut Contact, word: Subscription) {
    match word {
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
