//! User queries that can be served from a single shard's rows. Read access control is enforced
//! here.

use std::collections::BTreeSet;

use roost_base::auth::ClusterSecret;
use roost_base::ids::{InvalidId, UserId, UserRef};
use roost_proto::accounts::{ChatKeys, Group, GroupList, GroupReceipts, Profile};
use roost_proto::peer::{
    AccessListEntry, AccessListPage, AccountState, DeviceSummary, EphemeralRequest, FindUsers,
    FoundUsers, ListUsers, LookupBudget, ProfileSummary, PublishedItem, PublishedItems,
    PublishedTopic, ReadAccessList, ReadFileRecipients, ReadGroup, ReadGroupReceipts, ReadKeys,
    ReadLookupBudget, ReadMedia, ReadProfile, ReadPublishedItems, UserList, UserSummary,
};
use roost_proto::storage::{
    Access, AccessList, AccessRow, FileRecipients, ItemRow, Media, MemberRow,
};
use roost_proto::v1::{ChatState, ChatStates, Cursor, ephemeral_event};

use super::reader::Reader;
use crate::rows::{self, View as _};
use crate::shard::accounts::keys;
use crate::shard::accounts::lookup_budget::{lookup_hash, lookup_wait_ms};
use crate::shard::accounts::pubsub::TOPIC_DEFAULT;
use crate::shard::groups::file_recipients::{file_hash, recipient_hash};
use crate::shard::groups::group_receipts;
use crate::shard::groups::group_state::{self, to_group_member};
use crate::shard::queue::consent;
use crate::storage;

/// Maximum number of users per page of a listing.
const LIST_USERS_MAX: usize = 500;

/// Maximum number of users per page of an access list.
const ACCESS_LIST_PAGE_MAX: usize = 1_024;

/// Maximum size of a lookup whose peers are checked with [`is_known_peer`], which costs
/// three reads per peer. In a larger lookup, known peers are charged like strangers.
const RELATED_PEERS_MAX: usize = 100;

/// A query error.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The query contains an invalid identifier.
    #[error(transparent)]
    Invalid(#[from] InvalidId),
    /// Reading from the store failed.
    #[error(transparent)]
    Store(#[from] storage::Error),
}

/// Returns a user's devices and settings.
pub fn account(
    reader: &Reader<'_>,
    secret: &ClusterSecret,
    user: UserRef<'_>,
) -> Result<AccountState, Error> {
    let user = UserId::parse(user.as_str())?;
    let mut row = reader.user(user.to_ref())?;
    let account = reader.account(user.to_ref())?;
    let Some(row) = row.take_if(|row| !row.removed) else {
        let tombstone = reader.get(rows::FormerAccount, secret.user_hash(user.as_str()))?;
        let is_erased = row.is_some() || tombstone.is_some() && !user.to_ref().is_group();
        let tombstone = tombstone.unwrap_or_default();
        return Ok(AccountState {
            is_erased,
            suspended: row.map_or(tombstone.suspended, |row| row.suspended),
            revoked_tokens: account.revoked_tokens.or(tombstone.revoked_tokens),
            ..AccountState::default()
        });
    };
    Ok(AccountState {
        revoked_tokens: account.revoked_tokens,
        exists: true,
        is_erased: false,
        incarnation: row.incarnation,
        service: account.service,
        history_first_device: row.owner.first_device,
        predecessor_erased_ms: account.predecessor_erased_ms,
        devices: row.devices,
        has_registration_lock: !account.lock_hash.is_empty(),
        blocked: reader
            .scan(rows::Block, user.to_ref())
            .map(|row| row.map(|it| it.0.1))
            .collect::<Result<_, _>>()?,
        suspended: row.suspended,
        queued_entries: row.queue.entries,
        queued_bytes: row.queue.bytes,
    })
}

/// Returns the state of a user's lookup budget, and the requested peers that the user would be
/// charged for.
pub fn lookups(
    reader: &Reader<'_>,
    secret: &ClusterSecret,
    request: ReadLookupBudget,
    now_ms: u64,
) -> Result<LookupBudget, storage::Error> {
    let user = UserRef::new(&request.user);
    let mut state = LookupBudget {
        wait_ms: lookup_wait_ms(&reader.account(user)?, now_ms),
        new_recipients: Vec::new(),
    };
    if request.only_if_exhausted && state.wait_ms == 0 {
        return Ok(state);
    }
    let charged_peers = reader.get_or_default(rows::Lookups, user)?.recipient_hashes;
    let charged_peers = BTreeSet::from_iter(charged_peers);
    let is_small_lookup = request.recipients.len() <= RELATED_PEERS_MAX;
    for peer in request.recipients {
        let is_known = user == peer
            || charged_peers.contains(&lookup_hash(secret, user, UserRef::new(&peer)))
            || is_small_lookup && is_known_peer(reader, secret, user, UserRef::new(&peer))?;
        if !is_known {
            state.new_recipients.push(peer);
        }
    }
    Ok(state)
}

/// Returns a page of the shard's accounts.
pub fn users(reader: &Reader<'_>, request: &ListUsers) -> Result<UserList, Error> {
    let limit = (request.limit as usize).clamp(1, LIST_USERS_MAX);
    let after = UserId::parse(&request.after).ok();
    let page = reader.list_users(after.as_ref(), limit)?;
    let has_more = page.len() == limit;
    let last = page
        .last()
        .map(|(user, _)| user.to_string())
        .unwrap_or_default();
    let users = page
        .into_iter()
        .map(|(user, row)| UserSummary {
            user: user.to_string(),
            entries: row.queue.entries,
            bytes: row.queue.bytes,
            suspended: row.suspended,
            devices: row
                .devices
                .iter()
                .map(|device| DeviceSummary {
                    device: device.device,
                    name: device.name.clone(),
                    cursor: Some(Cursor {
                        incarnation: row.incarnation,
                        seq: device.cursor_seq,
                    }),
                })
                .collect(),
        })
        .collect();
    Ok(UserList {
        users,
        more: has_more,
        last_scanned_user: last,
        shards: reader.applied()?.shards,
    })
}

/// Returns a page of an access list.
pub fn access_list(reader: &Reader<'_>, request: &ReadAccessList) -> Result<AccessListPage, Error> {
    let owner = UserId::parse(&request.owner)?;
    let list = request.list();
    let rows = if request.only_user.is_empty() {
        if !request.after.is_empty() {
            UserId::parse(&request.after)?;
        }
        let limit = (request.limit as usize).min(ACCESS_LIST_PAGE_MAX);
        let after = Some((owner.to_ref(), list, UserRef::new(&request.after)));
        let rows = reader
            .scan_after(rows::Access, (owner.to_ref(), list), after)
            .take(limit);
        rows.map(|row| row.map(|((_, _, user), row)| (user, row)))
            .collect::<Result<_, _>>()?
    } else {
        let user = UserId::parse(&request.only_user)?.to_string();
        let number = reader.get(rows::Access, (owner.to_ref(), list, UserRef::new(&user)))?;
        Vec::from_iter(number.map(|number| (user, number)))
    };
    let entries = rows
        .into_iter()
        .map(|(user, AccessRow { number, .. })| AccessListEntry {
            user,
            mute_ends_ms: if list == AccessList::Mutes { number } else { 0 },
        });
    Ok(AccessListPage {
        entries: entries.collect(),
    })
}

/// Returns the metadata of a user's file.
pub fn media(reader: &Reader<'_>, request: &ReadMedia) -> Result<Option<Media>, Error> {
    let user = UserId::parse(&request.user)?;
    if request.id.contains('\0') {
        return Ok(None);
    }
    Ok(reader.media(user.to_ref(), &request.id)?)
}

/// Returns the members who were sent a file. If a recovery of this shard may have lost the record,
/// returns those who were members before the recovery and still are.
pub fn file_recipients(
    reader: &Reader<'_>,
    secret: &ClusterSecret,
    request: &ReadFileRecipients,
) -> Result<FileRecipients, Error> {
    let group = UserId::parse(&request.group)?;
    let file = file_hash(
        secret,
        group.to_ref(),
        UserRef::new(&request.owner),
        &request.id,
    );
    if let Some(record) = reader.get(rows::FileRecipients, file)? {
        return Ok(record);
    }
    let (mut row, members) = reader.group(group.to_ref())?;
    let Some(gap) = row.lost_seqs.pop() else {
        return Ok(FileRecipients::default());
    };
    let members = members.into_iter();
    let members = members.filter(|(_, member)| member.added_at_seq <= gap.last);
    let incarnations =
        members.map(|(_, member)| (recipient_hash(secret, UserRef::new(&member.user)), 0));
    Ok(FileRecipients {
        incarnations: incarnations.collect(),
        sent_ms: 0,
    })
}

/// Returns the part of a user's profile that is visible to the requester. Returns an empty profile
/// if the user does not exist, to prevent account enumeration.
pub fn profile(reader: &Reader<'_>, request: &ReadProfile) -> Result<Profile, Error> {
    let user = UserId::parse(&request.user)?;
    let requester = UserId::parse(&request.requester)?;
    let mut profile = visible_profile(reader, &user, &requester)?;
    if request.omits_avatar {
        profile.avatar.clear();
    }
    Ok(profile)
}

/// Returns a user's keys, unless the requester may not write to them. A block does not hide them,
/// because the requester must not notice it (C16).
pub fn keys(
    reader: &Reader<'_>,
    request: &ReadKeys,
    restricts_app_users: bool,
) -> Result<ChatKeys, Error> {
    let user = UserId::parse(&request.user)?;
    let requester = UserId::parse(&request.requester)?;
    if restricts_app_users && !consent::may_contact(reader, requester.to_ref(), user.to_ref())? {
        return Ok(ChatKeys::default());
    }
    keys_of(reader, std::slice::from_ref(&request.user))
}

/// Returns the keys of those of the users who have an account. The caller authorizes the request.
pub fn keys_of(reader: &Reader<'_>, users: &[String]) -> Result<ChatKeys, Error> {
    let mut found = ChatKeys::default();
    for user in users {
        let id = UserId::parse(user)?;
        if let Some(row) = reader.user(id.to_ref())?.filter(|row| !row.removed) {
            let keys = keys::of(&row, &reader.account(id.to_ref())?);
            found.users.insert(user.clone(), keys);
        }
    }
    Ok(found)
}

/// Returns those of the requested users who have an account that is visible to the requester.
pub fn find_users(reader: &Reader<'_>, request: FindUsers) -> Result<FoundUsers, Error> {
    let mut users = Vec::new();
    for user in request.users {
        if is_listed(
            reader,
            UserRef::new(&user),
            UserRef::new(&request.requester),
        )? {
            users.push(user);
        }
    }
    Ok(FoundUsers { users })
}

/// Returns the user's topics and items that the requester is allowed to read.
pub fn published(
    reader: &Reader<'_>,
    request: &ReadPublishedItems,
) -> Result<PublishedItems, Error> {
    let user = UserId::parse(&request.user)?;
    let requester = UserId::parse(&request.requester)?;
    let mut published = PublishedItems::default();
    if request.with_profile {
        published.profile = Some(summarize_profile(visible_profile(
            reader, &user, &requester,
        )?));
    }
    let Some(contact) = reader.contact(user.to_ref(), requester.to_ref())? else {
        return Ok(published);
    };
    let is_listing = request.topics.is_empty();
    let names = if is_listing {
        let topics = reader.scan(rows::Topic, user.to_ref());
        topics
            .map(|row| row.map(|it| it.0.1))
            .collect::<Result<_, _>>()?
    } else {
        request.topics.clone()
    };
    for name in names {
        let Some(row) = reader.get(rows::Topic, (user.to_ref(), &name))? else {
            continue;
        };
        let options = row.options.unwrap_or(TOPIC_DEFAULT);
        let may_read = match options.access() {
            Access::Public => true,
            Access::Contacts => user == requester || contact.is_subscriber,
            Access::Owner | Access::Unspecified => user == requester,
        };
        if !may_read {
            continue;
        }
        let mut items = if is_listing {
            Vec::new()
        } else {
            reader
                .scan(rows::Item, (user.to_ref(), &name[..]))
                .collect::<Result<_, _>>()?
        };
        items.sort_unstable_by_key(|(_, item): &(_, ItemRow)| item.number);
        items.retain(|((_, _, id), _)| request.items.is_empty() || request.items.contains(id));
        if request.items_max > 0 {
            let excess = items.len().saturating_sub(request.items_max as usize);
            items.drain(..excess);
        }
        let items = items.into_iter().map(|((_, _, id), item)| PublishedItem {
            id,
            payload: item.payload,
        });
        published.topics.push(PublishedTopic {
            name,
            options: Some(options),
            items: items.collect(),
        });
    }
    Ok(published)
}

/// Returns a group with its members, or an empty group if the requester is not a member.
pub fn group(reader: &Reader<'_>, request: &ReadGroup) -> Result<Group, Error> {
    let group = UserId::parse(&request.group)?;
    let requester = &request.requester;
    let (row, members) = reader.group(group.to_ref())?;
    let keys_digest = keys::group_digest(group.to_ref(), members.values());
    let members: Vec<_> = members
        .iter()
        .filter(|(_, row)| !(request.is_for_backend && UserId::is_phone_user(&row.user)))
        .map(|(_, row)| to_group_member(row))
        .collect();
    if !requester.is_empty() && !members.iter().any(|member| member.user == *requester)
        || row.next_seq == 0
        || request.is_for_backend && !group_state::is_in_reach(group.to_ref(), &row)
    {
        return Ok(Group::default());
    }
    let mute = reader.get_or_default(
        rows::Access,
        (group.to_ref(), AccessList::Mutes, UserRef::new(requester)),
    )?;
    Ok(Group {
        group: request.group.clone(),
        name: row.name,
        only_admins_post: row.only_admins_post,
        members,
        avatar_id: reader
            .get_or_default(rows::Profile, group.to_ref())?
            .avatar_id,
        newest_seq: row.next_seq - 1,
        mute_ends_ms: mute.number,
        keys_digest,
        ..Group::default()
    })
}

/// Returns the receipts of a group message. The result is empty unless the requester sent the
/// message.
pub fn message_receipts(
    reader: &Reader<'_>,
    request: &ReadGroupReceipts,
) -> Result<GroupReceipts, Error> {
    let group = UserId::parse(&request.group)?;
    let requester = UserId::parse(&request.requester)?;
    let receipts = reader.get(rows::GroupReceipts, (group.to_ref(), request.seq))?;
    let (_, members) = reader.group(group.to_ref())?;
    let Some(receipts) = receipts else {
        return Ok(GroupReceipts::default());
    };
    let is_sender = |(number, member): (&u64, &MemberRow)| {
        group_state::is_author((*number, member), &receipts) && member.user == requester.as_str()
    };
    if !members.iter().any(is_sender) {
        return Ok(GroupReceipts::default());
    }
    let member_names = |set: &[u8]| {
        // A new member may have reused a former member's slot, so skip members who joined after the
        // message was sent.
        let members = members.iter().filter(|(number, member)| {
            member.added_at_seq < request.seq && group_receipts::contains(set, **number)
        });
        members.map(|(_, member)| member.user.clone()).collect()
    };
    Ok(GroupReceipts {
        recipients: group_receipts::count(&receipts.recipients),
        delivered: group_receipts::count(&receipts.delivered),
        read: group_receipts::count(&receipts.read),
        delivered_to: member_names(&receipts.delivered),
        read_by: member_names(&receipts.read),
    })
}

/// Returns the groups that a user belongs to, without their members.
pub fn groups(reader: &Reader<'_>, user: UserRef<'_>) -> Result<GroupList, Error> {
    let user = UserId::parse(user.as_str())?;
    let groups: Vec<_> = reader
        .scan(rows::Membership, user.to_ref())
        .collect::<Result<_, _>>()?;
    let groups = groups.into_iter().map(|((_, group), row)| Group {
        group,
        name: row.name,
        is_message_request: row.is_message_request,
        ..Group::default()
    });
    Ok(GroupList {
        groups: groups.collect(),
    })
}

/// Returns the states of a user's chats.
pub fn chat_states(reader: &Reader<'_>, user: UserRef<'_>) -> Result<ChatStates, Error> {
    let user = UserId::parse(user.as_str())?;
    let rows = reader.scan(rows::ChatState, user.to_ref());
    let chats = rows.map(|row| row.map(|((_, chat), state)| ChatState { chat, ..state }));
    Ok(ChatStates {
        chats: chats.collect::<Result<_, _>>()?,
    })
}

/// Whether `peer` has a presence subscription with a user, or has recently messaged the account's
/// current owner.
fn is_known_peer(
    reader: &Reader<'_>,
    secret: &ClusterSecret,
    user: UserRef<'_>,
    peer: UserRef<'_>,
) -> Result<bool, storage::Error> {
    let contact = reader.contact(user, peer)?.unwrap_or_default();
    if contact.is_subscribed || contact.is_subscriber || contact.is_pending_in {
        return Ok(true);
    }
    let since_ms = reader.user(user)?.map_or(0, |row| row.owner.since_ms);
    let pair = (
        secret.user_hash(user.as_str()),
        secret.user_hash(peer.as_str()),
    );
    for row in reader.scan(rows::Sender, pair) {
        if row?.1.owner_since_ms == since_ms {
            return Ok(true);
        }
    }
    Ok(false)
}

fn is_listed(
    reader: &Reader<'_>,
    user: UserRef<'_>,
    requester: UserRef<'_>,
) -> Result<bool, storage::Error> {
    let row = reader.user(user)?;
    let exists = row.is_some_and(|row| !row.removed && !row.devices.is_empty());
    Ok(exists
        && !reader.get_or_default(rows::Profile, user)?.is_unlisted
        && reader.contact(user, requester)?.is_some())
}

fn visible_profile(
    reader: &Reader<'_>,
    user: &UserId,
    requester: &UserId,
) -> Result<Profile, storage::Error> {
    let profile = reader.get_or_default(rows::Profile, user.to_ref())?;
    if user == requester {
        return Ok(profile);
    }
    if UserId::is_group(user.as_str()) {
        let (row, members) = reader.group(user.to_ref())?;
        let mut members = members.values().map(|member| &member.user);
        return Ok(if members.any(|member| member == requester.as_str()) {
            Profile {
                name: row.name,
                ..profile
            }
        } else {
            Profile::default()
        });
    }
    let Some(contact) = reader.contact(user.to_ref(), requester.to_ref())? else {
        return Ok(Profile::default());
    };
    let visible_fields = if contact.is_listed || !profile.contacts_only {
        profile
    } else {
        Profile::default()
    };
    Ok(Profile {
        last_seen_ms: if contact.is_subscriber {
            reader.account(user.to_ref())?.last_seen_ms
        } else {
            0
        },
        ..visible_fields
    })
}

fn summarize_profile(profile: Profile) -> ProfileSummary {
    ProfileSummary {
        avatar_id: profile.avatar_id,
        avatar_bytes: u32::try_from(profile.avatar.len()).unwrap_or(u32::MAX),
        name: profile.name,
        avatar_type: profile.avatar_type,
        last_seen_ms: profile.last_seen_ms,
    }
}

/// Filters an ephemeral request down to the parts that are allowed to reach its recipient. Nothing
/// is accepted from blocked users. Presence and pubsub events are accepted only from users to whom
/// the recipient is subscribed. An IQ would reveal whether the recipient is online, so it is
/// accepted only from the recipient's subscribers. With `restricts_app_users`, only typing in a
/// group is accepted from a user who may not contact the recipient.
pub fn filter_ephemeral(
    reader: &Reader<'_>,
    to: &UserId,
    from: &UserId,
    mut request: EphemeralRequest,
    restricts_app_users: bool,
) -> Result<Option<EphemeralRequest>, storage::Error> {
    let Some(contact) = reader.contact(to.to_ref(), from.to_ref())? else {
        return Ok(None);
    };
    if restricts_app_users && !consent::may_contact(reader, from.to_ref(), to.to_ref())? {
        request.wants_presence = false;
        request.event.take_if(|ephemeral| {
            !matches!(
                ephemeral.event,
                Some(ephemeral_event::Event::GroupTyping(_))
            )
        });
    }
    let is_own = to == from;
    request.wants_presence &= is_own || contact.is_subscriber;
    if let Some(ephemeral) = &mut request.event {
        ephemeral.event = ephemeral.event.take().filter(|event| match event {
            ephemeral_event::Event::Typing(_) | ephemeral_event::Event::GroupTyping(_) => true,
            ephemeral_event::Event::Presence(_) | ephemeral_event::Event::Pubsub(_) => {
                is_own || contact.is_subscribed
            }
            ephemeral_event::Event::Iq(iq) => {
                is_own || contact.is_subscriber || iq.is_response && contact.is_subscribed
            }
        });
    }
    let has_event = request
        .event
        .as_ref()
        .is_some_and(|event| event.event.is_some());
    Ok((has_event || request.wants_presence).then_some(request))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use roost_proto::accounts::UpdateProfileRequest;
    use roost_proto::storage::command::Command;
    use roost_proto::storage::outbox_item::Content;
    use roost_proto::storage::{
        Inbound, InboundItem, OutboxItem, Publish, SetBlocked, SetProfile, Subscribe,
        SubscriptionChange, TopicOptions,
    };
    use roost_proto::v1::{EphemeralEvent, Presence, Subscription};

    use super::*;
    use crate::testing::add;
    use crate::testing::shard_fixture::Shard;

    fn ephemeral_request(event: ephemeral_event::Event) -> EphemeralRequest {
        EphemeralRequest {
            event: Some(EphemeralEvent {
                to: "bob".to_owned(),
                from: "ann".to_owned(),
                event: Some(event),
                ..EphemeralEvent::default()
            }),
            wants_presence: true,
        }
    }

    /// Returns whether Ann's event and her presence request, respectively, reach Bob.
    fn run_filter(shard: &Shard, request: EphemeralRequest) -> (bool, bool) {
        let ann = UserId::parse("ann").unwrap();
        let bob = UserId::parse("bob").unwrap();
        let filtered_request =
            filter_ephemeral(&shard.reader(), &bob, &ann, request, false).unwrap();
        let filtered_request = filtered_request.unwrap_or_default();
        let has_event = filtered_request
            .event
            .and_then(|ephemeral| ephemeral.event)
            .is_some();
        (has_event, filtered_request.wants_presence)
    }

    /// A user's presence is not revealed, and the user does not receive other users' presence,
    /// without their consent.
    #[test]
    fn ephemeral_events_require_recipient_consent() {
        let mut shard = Shard::empty();
        shard.apply(vec![add("bob")]);
        let typing = || ephemeral_request(ephemeral_event::Event::Typing(true));
        let presence = || ephemeral_request(ephemeral_event::Event::Presence(Presence::default()));
        assert_eq!(run_filter(&shard, typing()), (true, false));
        assert_eq!(run_filter(&shard, presence()), (false, false));

        let subscribe = |action: Subscription| {
            Command::Subscribe(Subscribe {
                user: "bob".to_owned(),
                by_device: 1,
                peer: "ann".to_owned(),
                action: action.into(),
            })
        };
        shard.apply(vec![subscribe(Subscription::Subscribe)]);
        assert_eq!(
            run_filter(&shard, presence()),
            (false, false),
            "the subscription is not approved yet"
        );
        let inbound_change = |action: Subscription| {
            let item = OutboxItem {
                to: "bob".to_owned(),
                content: Some(Content::Subscription(SubscriptionChange {
                    from: "ann".to_owned(),
                    action: action.into(),
                })),
                ..OutboxItem::default()
            };
            InboundItem {
                number: i32::from(action) as u64,
                item: Some(item),
            }
        };
        let inbound = Command::Inbound(Inbound {
            items: vec![
                inbound_change(Subscription::Subscribe),
                inbound_change(Subscription::Subscribed),
            ],
            ..Inbound::default()
        });
        shard.apply(vec![inbound, subscribe(Subscription::Subscribed)]);
        assert_eq!(run_filter(&shard, presence()), (true, true));

        let block = SetBlocked {
            user: "bob".to_owned(),
            by_device: 1,
            peer: "ann".to_owned(),
            blocked: true,
        };
        shard.apply(vec![Command::SetBlocked(block)]);
        assert_eq!(run_filter(&shard, typing()), (false, false));
    }

    /// Users can read only the topics that they have access to.
    #[test]
    fn topic_reads_enforce_access_setting() {
        let mut shard = Shard::empty();
        shard.apply(vec![add("bob")]);
        for (topic, access) in [
            ("keys", Access::Public),
            ("mood", Access::Contacts),
            ("rooms", Access::Owner),
        ] {
            let publish = |item: &str| {
                Command::Publish(Publish {
                    user: "bob".to_owned(),
                    by_device: 1,
                    topic: topic.to_owned(),
                    item: item.to_owned(),
                    payload: format!("<{item}/>"),
                    options: Some(TopicOptions {
                        access: access.into(),
                        items_max: 9,
                        skips_last_item_on_connect: false,
                    }),
                })
            };
            shard.apply(vec![publish("b"), publish("a")]);
        }
        let [ann, bob] = ["ann", "bob"].map(|user| UserId::parse(user).unwrap());
        let read = |requester: &UserId, request: &ReadPublishedItems| {
            let request = ReadPublishedItems {
                user: bob.to_string(),
                requester: requester.to_string(),
                ..request.clone()
            };
            published(&shard.reader(), &request).unwrap().topics
        };
        let names = |requester| {
            let topics = read(requester, &ReadPublishedItems::default());
            assert!(topics.iter().all(|topic| topic.items.is_empty()));
            topics
                .into_iter()
                .map(|topic| topic.name)
                .collect::<Vec<_>>()
        };
        assert_eq!(names(&ann), ["keys"]);
        assert_eq!(names(&bob), ["keys", "mood", "rooms"]);
        let latest_item_request = ReadPublishedItems {
            topics: vec!["rooms".to_owned(), "none".to_owned(), "keys".to_owned()],
            items_max: 1,
            ..ReadPublishedItems::default()
        };
        let keys = read(&ann, &latest_item_request);
        assert!(matches!(&keys[..], [keys] if keys.name == "keys"
            && matches!(&keys.items[..], [item] if item.id == "a" && item.payload == "<a/>")));
        assert_eq!(read(&bob, &latest_item_request).len(), 2);
    }

    #[test]
    fn contacts_only_profile_is_hidden_from_strangers() {
        let mut shard = Shard::empty();
        shard.apply(vec![add("bob")]);
        let [ann, bob] = ["ann", "bob"].map(|user| UserId::parse(user).unwrap());
        for (contacts_only, expected) in [(false, "Bob"), (true, "")] {
            let set_profile = SetProfile {
                user: "bob".to_owned(),
                by_device: 1,
                update: Some(UpdateProfileRequest {
                    name: Some("Bob".to_owned()),
                    contacts_only: Some(contacts_only),
                    ..UpdateProfileRequest::default()
                }),
            };
            shard.apply(vec![Command::SetProfile(set_profile)]);
            let name = |requester| {
                visible_profile(&shard.reader(), &bob, requester)
                    .unwrap()
                    .name
            };
            assert_eq!((&*name(&ann), &*name(&bob)), (expected, "Bob"));
        }
    }
}
