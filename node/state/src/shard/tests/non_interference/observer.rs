//! The frames and query results that an observer can see.

use std::fmt::Debug;

use roost_base::ids::{DeviceId, UserId, UserRef};
use roost_proto::peer::shard_request::Request;
use roost_proto::peer::*;
use roost_proto::v1::ephemeral_event::Event;
use roost_proto::v1::{EphemeralEvent, Presence, XmppIq};

use super::actions::TOPICS;
use super::allowed::Role;
use super::histories::{GROUPS, USERS};
use super::world::{Name, World};
use crate::shard::read::{self, Slice, authorized_queries as queries};

/// Number of each group's seqs whose receipts the observer queries.
const GROUP_SEQS_MAX: u64 = 24;

impl World {
    /// Records the entries and receipts that the observer's devices would be sent.
    pub(super) fn observe_frames(&mut self) {
        let Some((user, role)) = self.observer else {
            return;
        };
        for device in self.account(user).devices {
            let mut slice = self.unacked(user, device.device);
            let mut own_seqs = Vec::new();
            slice.remove_own_copies(DeviceId(device.device), &mut own_seqs);
            if role.sees_gaps() {
                let is_short_lived = slice.are_gaps_short_lived();
                self.record(
                    "gaps",
                    (slice.next_seq, &slice.skipped, own_seqs, is_short_lived),
                );
            }
            for (seq, entry) in slice.entries {
                self.record("entries", role.entry(user, seq, entry.envelope.unwrap()));
            }
            let (reader, after) = (self.shard.reader(), device.receipt_revision);
            let frame = reader
                .receipts(user.into(), after, usize::MAX, u64::MAX)
                .unwrap();
            self.record("missed receipts", role.counter(frame.missed_up_to));
            for receipt in frame.receipts {
                self.record("receipts", role.receipt(receipt));
            }
        }
    }

    /// Records the result of every query that the observer can cause.
    pub(super) fn observe_queries(&mut self) {
        let Some((user, role)) = self.observer else {
            return;
        };
        for request in requests(user) {
            let (channel, values) = self.answer(user, role, request);
            self.seen
                .entry((self.step, channel))
                .or_default()
                .extend(values);
        }
    }

    pub(super) fn cursor_seq(&self, user: Name, device: u32) -> u64 {
        let devices = self.account(user).devices;
        devices
            .iter()
            .find(|it| it.device == device)
            .unwrap()
            .cursor_seq
    }

    pub(super) fn unacked(&self, user: Name, device: u32) -> Slice {
        let (reader, first) = (self.shard.reader(), self.cursor_seq(user, device) + 1);
        reader
            .entries(user.into(), first, usize::MAX, u64::MAX)
            .unwrap()
    }

    /// Returns the rows of a user's export, each as its kind and its JSON.
    pub(super) fn export(&self, user: Name, role: Role) -> Vec<String> {
        self.answer(user, role, Request::ExportUser(export_request(user)))
            .1
    }

    /// Returns a query's channel, and the part of its result that the server passes on to `user`.
    /// The match is exhaustive: add a new query to [`requests`], or state why users cannot see it.
    fn answer(&self, user: Name, role: Role, request: Request) -> (&'static str, Vec<String>) {
        let (reader, secret) = (&self.shard.reader(), &self.shard.machine.secret);
        let user_id = UserRef::new(user);
        let rows = |page: UserExport| {
            assert!(page.next_page_token.is_empty());
            page.rows
                .into_iter()
                .filter_map(|row| role.exported_row(row))
                .collect()
        };
        match request {
            Request::ReadAccount(_) => {
                let account = self.account(user);
                let devices = account.devices.iter().map(|it| {
                    (
                        role.device(it.device),
                        &it.name,
                        it.last_seen_day,
                        it.has_push,
                    )
                });
                let settings = (account.has_registration_lock, &account.blocked);
                show("account", (devices.collect::<Vec<_>>(), settings))
            }
            Request::ExportUser(it) => ("export", rows(read::export(reader, &it).unwrap())),
            Request::ExportRestrictions(it) => (
                "restrictions",
                rows(read::export_restrictions(reader, &it).unwrap()),
            ),
            Request::ReadContacts(_) => show("contacts", reader.contacts(user_id).unwrap()),
            Request::ReadChatStates(_) => show("chats", queries::chat_states(reader, user_id)),
            Request::ReadGroups(_) => show("groups", queries::groups(reader, user_id)),
            Request::ReadProfile(it) => show("profile", queries::profile(reader, &it)),
            Request::ReadKeys(it) => show("keys", queries::keys(reader, &it, false)),
            Request::ReadMemberKeys(_) => unreachable!("returns what `ReadKeys` does"),
            Request::FindUsers(it) => show("found users", queries::find_users(reader, it)),
            Request::ReadPublishedItems(it) => show("topics", queries::published(reader, &it)),
            Request::ReadGroup(it) => show("group", queries::group(reader, &it)),
            Request::ReadGroupReceipts(it) => {
                show("group receipts", queries::message_receipts(reader, &it))
            }
            Request::ReadLookupBudget(it) => {
                let budget = queries::lookups(reader, secret, it, self.shard.now_ms).unwrap();
                show(
                    "lookups",
                    (role.counter(budget.wait_ms), budget.new_recipients),
                )
            }
            Request::Ephemeral(it) => {
                let event = it.event.as_ref().unwrap();
                let [to, from] = [&event.to, &event.from].map(|id| UserId::parse(id).unwrap());
                let passed = queries::filter_ephemeral(reader, &to, &from, *it, false).unwrap();
                let passed = passed.unwrap_or_default();
                // A sender notices only the requests that the recipient's devices respond to.
                let event = passed.event.and_then(|it| it.event);
                let event = event.filter(|it| to.as_str() == user || matches!(it, Event::Iq(_)));
                show("ephemeral", (passed.wants_presence, event))
            }
            Request::Propose(_) => unreachable!("`World::request` records outcomes"),
            Request::Authenticate(_) => unreachable!("returns the counters of the user's queue"),
            Request::ReadMedia(_) | Request::ReadFileRecipients(_) => {
                unreachable!("only for the server, which authorizes downloads")
            }
            Request::ReadAccessList(_) => unreachable!("only for the app's backend"),
            Request::ListUsers(_) | Request::ListFiles(_) => unreachable!("only for operators"),
            Request::ReadCluster(_)
            | Request::FindRequiredMedia(_)
            | Request::CheckQuorum(_)
            | Request::ChargeBudget(_)
            | Request::PrepareBackup(_)
            | Request::ReadLogPosition(_) => unreachable!("only for nodes"),
        }
    }
}

/// Returns the queries that a user can cause, about every user and group.
#[rustfmt::skip]
fn requests(user: Name) -> Vec<Request> {
    let me = || user.to_owned();
    let users = || USERS.map(str::to_owned).to_vec();
    let mut requests = vec![
        Request::ReadAccount(ReadAccount { user: me() }),
        Request::ExportUser(export_request(user)),
        Request::ExportRestrictions(export_request(user)),
        Request::ReadContacts(ReadContacts { user: me(), device: 0 }),
        Request::ReadChatStates(ReadChatStates { user: me() }),
        Request::ReadGroups(ReadGroups { user: me() }),
        Request::FindUsers(FindUsers { users: users(), requester: me() }),
        Request::ReadLookupBudget(ReadLookupBudget {
            user: me(), recipients: users(), only_if_exhausted: false,
        }),
    ];
    for peer in USERS.into_iter().chain(GROUPS) {
        requests.push(Request::ReadProfile(ReadProfile {
            user: peer.into(), requester: me(), omits_avatar: false,
        }));
        requests.extend([Vec::new(), TOPICS.map(str::to_owned).to_vec()].map(|topics| {
            Request::ReadPublishedItems(ReadPublishedItems {
                user: peer.into(), requester: me(), topics, with_profile: true, ..Default::default()
            })
        }));
    }
    for peer in USERS {
        requests.push(Request::ReadKeys(ReadKeys { user: peer.into(), requester: me() }));
        let events = [
            Event::Typing(true), Event::Presence(Presence::default()), Event::Iq(XmppIq::default()),
        ];
        for event in events {
            requests.extend([(user, peer), (peer, user)].map(|(from, to)| {
                let event = Some(EphemeralEvent {
                    from: from.into(), to: to.into(), device: 1, event: Some(event.clone()),
                });
                Request::Ephemeral(Box::new(EphemeralRequest { event, wants_presence: true }))
            }));
        }
    }
    for group in GROUPS {
        requests.push(Request::ReadGroup(ReadGroup {
            group: group.into(), requester: me(), is_for_backend: false,
        }));
        requests.extend((1..=GROUP_SEQS_MAX).map(|seq| {
            let (group, requester) = (group.into(), me());
            Request::ReadGroupReceipts(ReadGroupReceipts { group, requester, seq })
        }));
    }
    requests
}

fn export_request(user: Name) -> ExportUser {
    ExportUser {
        user: user.into(),
        ..ExportUser::default()
    }
}

fn show(channel: &'static str, value: impl Debug) -> (&'static str, Vec<String>) {
    (channel, vec![format!("{value:?}")])
}
