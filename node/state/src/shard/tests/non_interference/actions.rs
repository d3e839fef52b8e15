//! The actions of users. Victims, their friends and observers all choose from the same set.

use bytes::Bytes;
use rand::RngExt as _;
use rand::rngs::SmallRng;
use roost_base::ids::{UserId, UserRef};
use roost_proto::accounts::{PushService, UpdateProfileRequest};
use roost_proto::storage::command::Command;
use roost_proto::storage::outcome::Outcome;
use roost_proto::storage::*;
use roost_proto::v1::{
    ChatState, Cursor, Flag, Kind, Reference, Relation, SendResponse, Subscription,
};

use super::allowed::Role;
use super::histories::VICTIM;
use super::world::{Name, Sent, World};
use crate::shard::lookup_hash;
use crate::testing::shard_fixture::{DAY_MS, ack, in_group};
use crate::time::first_ref;

/// Topic names, from the widest access to the narrowest.
pub(super) const TOPICS: [&str; 3] = ["public", "contacts", "owner"];
pub(super) const LOCK_HASH: Bytes = Bytes::from_static(b"lock");
const TTLS_MS: [u64; 5] = [500, 60_000, DAY_MS / 8, 2 * DAY_MS, 2 * DAY_MS];

/// An action of a user. Some concern a peer, which is a user or a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    Post,
    PostFile,
    PostHidden,
    /// Refers to one of the user's messages. An observer may also guess the ref.
    Relate(Relation),
    /// Receives and acknowledges the queue.
    Sync,
    /// Syncs, and marks the chat as read.
    Read,
    /// Sets a private read mark for everything that the first device has acknowledged.
    ReadPrivately,
    /// Sets a read mark at a guessed ref.
    GuessRead,
    /// Queries the status of the user's messages, and of guessed ones.
    QueryStatus,
    AddDevice,
    RemoveDevice,
    GoOffline,
    SetPushTarget,
    SetLock,
    SetContact,
    Subscribe(Subscription),
    MuteChat,
    AcceptChat,
    Block(bool),
    LookUp,
    ShowProfile,
    HideProfile,
    Publish(Access),
    Invite(Name),
    Remove(Name),
    RenameGroup,
    GuessInviteCode,
}

pub(super) fn pick<T: Clone>(rng: &mut SmallRng, choices: &[T]) -> T {
    choices[rng.random_range(0..choices.len())].clone()
}

impl World {
    /// Performs an action, followed by the background work that it causes.
    pub(super) fn act(&mut self, rng: &mut SmallRng, user: Name, action: Action, peer: Name) {
        let account = self.account(user);
        let devices: Vec<u32> = account.devices.iter().map(|it| it.device).collect();
        if devices.is_empty() {
            return;
        }
        let session = Session {
            user,
            incarnation: account.incarnation,
            devices,
        };
        match action {
            Action::Post | Action::PostFile | Action::PostHidden | Action::Relate(_) => {
                self.post(rng, &session, action, peer);
            }
            Action::Sync if self.is_private => self.sync(&session, pick(rng, &session.devices)),
            Action::Sync => session
                .devices
                .iter()
                .for_each(|it| self.sync(&session, *it)),
            Action::Read | Action::GuessRead => self.read(rng, &session, action, peer),
            Action::QueryStatus => self.query_status(rng, &session, peer),
            _ => {
                let command = self.setting(rng, &session, action, peer);
                self.request(user, "command", command);
            }
        }
        self.settle();
    }

    fn post(&mut self, rng: &mut SmallRng, session: &Session, action: Action, to: Name) {
        let from = session.user;
        let is_observer = self.role(from).is_some();
        let id = format!("m{}", rng.random::<u32>());
        let mut item = SendItem {
            id: id.clone(),
            producer_id: rng.random_range(1..u64::MAX),
            position: 1,
            kind: Kind::Text.into(),
            body: id.clone().into(),
            sent_at_ms: self.shard.now_ms,
            ttl_ms: pick(rng, &TTLS_MS),
            urgent: rng.random_ratio(1, 8),
            is_hidden: action == Action::PostHidden,
            after_order: pick(rng, &[0, 0, first_ref(self.shard.now_ms + 1_000)]),
            ..SendItem::default()
        };
        if action == Action::PostFile {
            (item.kind, item.file_id) = (Kind::Data.into(), self.upload(rng, session, to));
        }
        if let Action::Relate(relation) = action {
            let mut earlier = self.sent_by(from, to);
            earlier.retain(|it| !matches!(it.action, Action::Relate(_)));
            let message_ref = match earlier.is_empty() {
                _ if is_observer && rng.random() => self.guess_ref(rng),
                true => return,
                false => pick(rng, &earlier).message_ref,
            };
            let target = Reference {
                relation: relation.into(),
                author: from.into(),
                message_ref: Some(message_ref),
            };
            item.relates_to = Some(target.into());
            item.owner_since_ms = if is_observer { self.owner_since_ms } else { 0 };
            if relation == Relation::Deletion {
                item.body.clear();
            }
        }
        let is_visible = matches!(action, Action::Post | Action::PostFile);
        if is_observer && (is_visible || UserId::is_group(to)) {
            self.watched_ids.insert(id.clone());
        }
        let response = self.send(session, "send", to, vec![item]).remove(0);
        if let Some(message_ref) = response.message_ref {
            let is_told = self.role(from) == Some(Role::Backend { is_blocked: true });
            assert_eq!(response.is_blocked, is_told && to == VICTIM);
            let is_private = self.is_private;
            self.sent.push(Sent {
                from,
                to,
                id,
                action,
                message_ref,
                is_private,
            });
        }
    }

    fn query_status(&mut self, rng: &mut SmallRng, session: &Session, to: Name) {
        let sent = self.sent_by(session.user, to).into_iter();
        let real = sent.flat_map(|it| [(it.id, it.message_ref), ("lost".into(), it.message_ref)]);
        let guessed = (0..16).map(|_| ("guess".into(), self.guess_ref(rng)));
        let items = real.chain(guessed).map(|(id, message_ref)| SendItem {
            id,
            status_of: Some(Box::new(message_ref)),
            ..SendItem::default()
        });
        let items = items.collect();
        self.send(session, "status", to, items);
    }

    fn send(
        &mut self,
        session: &Session,
        channel: &'static str,
        to: Name,
        items: Vec<SendItem>,
    ) -> Vec<SendResponse> {
        let origin = match self.role(session.user) {
            Some(Role::Backend { .. }) => SendOrigin::Backend,
            _ => SendOrigin::Client,
        };
        let send = Send {
            from: session.user.into(),
            device: session.devices[0],
            to: to.into(),
            items,
            has_other_devices: session.devices.len() > 1,
            hides_account_existence: false,
            origin: origin.into(),
        };
        match self.request(session.user, channel, Command::Send(send)) {
            Outcome::Send(outcome) => outcome.responses,
            other => panic!("expected a send outcome, got {other:?}"),
        }
    }

    /// Returns a chat's messages that are as private as the current action.
    fn sent_by(&self, from: Name, to: Name) -> Vec<Sent> {
        let is_match = |it: &&Sent| (it.from, it.to, it.is_private) == (from, to, self.is_private);
        self.sent.iter().filter(is_match).cloned().collect()
    }

    /// Returns a plausible queue seq, group seq or time-based ref.
    fn guess_ref(&self, rng: &mut SmallRng) -> Cursor {
        let age_ms = pick(rng, &[0, 1, 60_000, DAY_MS / 8, DAY_MS]);
        let start = pick(rng, &[0, 0, 0, 1 << 32, (self.shard.now_ms - age_ms) * 256]);
        Cursor {
            incarnation: 1,
            seq: start + rng.random_range(0..24),
        }
    }

    fn upload(&mut self, rng: &mut SmallRng, session: &Session, reader: Name) -> String {
        let id = format!("f{}", rng.random::<u32>());
        let media = Media {
            size: rng.random_range(1..1_000),
            reader: reader.into(),
            ttl_ms: 2 * DAY_MS,
            ..Media::default()
        };
        let digest = Bytes::from_static(b"digest");
        for step in [
            change_media::Step::Begin(media),
            change_media::Step::Complete(digest),
        ] {
            let change = ChangeMedia {
                user: session.user.into(),
                by_device: session.devices[0],
                id: id.clone(),
                step: Some(step),
            };
            self.request(session.user, "upload", Command::ChangeMedia(change));
        }
        id
    }

    fn sync(&mut self, session: &Session, device: u32) {
        let user = session.user;
        let slice = self.unacked(user, device);
        let mut acked_seq = slice.next_seq - 1;
        for (seq, entry) in slice.entries {
            let envelope = entry.envelope.unwrap();
            if self.is_private && self.watched_ids.contains(&envelope.id) {
                acked_seq = seq - 1;
                break;
            }
            let is_shown = !envelope.is_hidden && envelope.relates_to.is_none();
            if is_shown && envelope.to.is_empty() {
                let message_ref = envelope.message_ref.unwrap_or_default();
                let chat = if envelope.group.is_empty() {
                    envelope.from
                } else {
                    envelope.group
                };
                let last = self.received.entry((user, chat)).or_default();
                if seq > last.0 {
                    *last = (seq, message_ref);
                }
            }
        }
        self.request(
            user,
            "ack",
            ack(user, device, session.incarnation, acked_seq),
        );
    }

    fn read(&mut self, rng: &mut SmallRng, session: &Session, action: Action, chat: Name) {
        let (user, device) = (session.user, session.devices[0]);
        self.sync(session, device);
        let mark = match action {
            Action::GuessRead => Some((self.cursor_seq(user, device), self.guess_ref(rng))),
            _ => self.received.get(&(user, chat.into())).copied(),
        };
        let is_watched = |it: &Sent| {
            let is_in_chat = it.to == chat || (it.from, it.to) == (chat, user);
            is_in_chat && self.watched_ids.contains(&it.id)
        };
        let is_seen = self.is_private && self.sent.iter().any(is_watched);
        let Some((seq, message_ref)) = mark.filter(|_| !is_seen) else {
            return;
        };
        let read = MarkRead {
            user: user.into(),
            device,
            from: chat.into(),
            up_to: Some(session.cursor(seq)),
            message_ref: Some(message_ref),
            has_other_devices: session.devices.len() > 1,
            is_private: false,
        };
        self.request(user, "read mark", Command::MarkRead(read));
    }

    /// Builds the command for an action that changes an account or a group.
    #[rustfmt::skip]
    fn setting(&self, rng: &mut SmallRng, session: &Session, action: Action, to: Name) -> Command {
        let (user, peer, by_device) = (session.user.to_owned(), to.to_owned(), session.devices[0]);
        let name = format!("n{}", rng.random::<u32>());
        let hash = Bytes::from(name.clone());
        let flag = Some(Flag { is_set: true, changed_ms: self.shard.now_ms });
        let edit = |edit| in_group(to, session.user, change_group::Action::Edit(edit));
        match action {
            Action::AddDevice => Command::AddDevice(AddDevice {
                user, by_device, name, key_hash: hash, ..AddDevice::default()
            }),
            // The first device stays, because public actions use it.
            Action::RemoveDevice => Command::RemoveDevice(RemoveDevice {
                user, by_device, name, device: session.devices.get(1).copied().unwrap_or(0),
                wipe: rng.random(), ..RemoveDevice::default()
            }),
            Action::ReadPrivately => Command::MarkRead(MarkRead {
                up_to: Some(session.cursor(self.cursor_seq(session.user, by_device))),
                message_ref: self.received.get(&(session.user, peer.clone())).map(|it| it.1),
                user, device: by_device, from: peer, has_other_devices: true, is_private: true,
            }),
            Action::GoOffline => Command::TouchDevice(TouchDevice {
                user, device: by_device, went_offline: true, push_job: None,
            }),
            Action::SetPushTarget => Command::SetPushTarget(SetPushTarget {
                user, by_device, service: PushService::Fcm.into(), token: name,
            }),
            Action::SetLock => Command::SetRegistrationLock(SetRegistrationLock {
                user, by_device, lock_hash: LOCK_HASH, current_lock_hash: LOCK_HASH,
            }),
            Action::SetContact => Command::SetContact(SetContact {
                user, by_device, peer, name, ..SetContact::default()
            }),
            Action::Subscribe(action) => Command::Subscribe(Subscribe {
                user, by_device, peer, action: action.into(),
            }),
            Action::MuteChat | Action::AcceptChat => {
                let muted = flag.filter(|_| action == Action::MuteChat);
                let accepted = flag.filter(|_| action == Action::AcceptChat);
                let state = ChatState { chat: peer, muted, accepted, ..ChatState::default() };
                Command::MergeChatStates(MergeChatStates { user, by_device, chats: vec![state] })
            }
            Action::Block(blocked) => Command::SetBlocked(SetBlocked {
                user, by_device, peer, blocked,
            }),
            Action::LookUp => {
                let secret = &self.shard.machine.secret;
                let recipient_hashes = vec![lookup_hash(secret, UserRef::new(&user), to.into())];
                Command::ChargeLookups(ChargeLookups { user, recipient_hashes, force: false })
            }
            Action::ShowProfile | Action::HideProfile => {
                let is_hidden = Some(action == Action::HideProfile);
                let update = Some(UpdateProfileRequest {
                    name: Some(name), contacts_only: is_hidden, is_unlisted: is_hidden, avatar: None
                });
                Command::SetProfile(SetProfile { user, by_device, update })
            }
            Action::Publish(access) => Command::Publish(Publish {
                user, by_device, item: name.clone(), payload: name,
                topic: TOPICS[Access::Public as usize - access as usize].into(),
                options: Some(TopicOptions {
                    access: access.into(), items_max: 2, ..TopicOptions::default()
                }),
            }),
            Action::Invite(it) => edit(GroupEdit { add: vec![it.into()], ..GroupEdit::default() }),
            Action::Remove(it) => edit(GroupEdit { remove: vec![it.into()], ..Default::default() }),
            Action::RenameGroup => edit(GroupEdit { name, ..GroupEdit::default() }),
            Action::GuessInviteCode => in_group(to, &user, change_group::Action::Join(hash)),
            _ => unreachable!("{action:?} is not a setting"),
        }
    }

    /// Registers a phone number by PIN, and returns the new device.
    pub(super) fn register(&mut self, user: Name, lock_hash: Bytes) -> u32 {
        self.advance(1);
        let request_secret_hash = Bytes::from_static(&[7; 32]);
        let request = RequestPin {
            user: user.into(),
            request_secret_hash: request_secret_hash.clone(),
            ..RequestPin::default()
        };
        self.request(user, "sign-up", Command::RequestPin(request));
        let secret = &self.shard.machine.secret;
        let pin = secret.pin(user, &request_secret_hash, self.shard.now_ms);
        let register = Register {
            user: user.into(),
            request_secret_hash,
            pin_hash: secret.code_hash(user, &pin).to_vec().into(),
            lock_hash,
            name: "new phone".into(),
            key_hash: Bytes::from_static(b"new key"),
            ..Register::default()
        };
        self.owner_since_ms = self.shard.now_ms;
        self.received.retain(|(owner, _), _| *owner != user);
        match self.request(user, "sign-up", Command::Register(register)) {
            Outcome::Device(outcome) => outcome.device,
            other => panic!("expected a device, got {other:?}"),
        }
    }
}

/// An account at the start of an action. Its first device acts, unless the action picks another.
struct Session {
    user: Name,
    incarnation: u64,
    /// Not empty.
    devices: Vec<u32>,
}

impl Session {
    fn cursor(&self, seq: u64) -> Cursor {
        Cursor {
            incarnation: self.incarnation,
            seq,
        }
    }
}
