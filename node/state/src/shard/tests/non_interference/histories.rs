//! Generates the histories of each property.

use bytes::Bytes;
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use roost_proto::storage::Access;
use roost_proto::v1::{Relation, Subscription};

use super::actions::Action::{self, *};
use super::actions::{LOCK_HASH, pick};
use super::allowed::Role;
use super::world::{Name, Received, World};
use crate::storage::memory::MemoryStore;
use crate::testing::shard_fixture::{DAY_MS, Shard, create_group, remove_account};

pub(super) const VICTIM: Name = "+4915100000001";
const EVE: Name = "+4915100000002";
/// A user who acts only in public.
const BYSTANDER: Name = "+4915100000003";
const ANN: Name = "+4915100000004";
const BEN: Name = "+4915100000005";
/// A service account, which every user counts as accepted.
const SHOP: Name = "shop";
pub(super) const USERS: [Name; 6] = [VICTIM, EVE, BYSTANDER, ANN, BEN, SHOP];

/// A group of the victim and their friends.
const PRIVATE_GROUP: Name = "group.private";
/// Like [`PRIVATE_GROUP`], but Eve was once a member.
const LEFT_GROUP: Name = "group.left";
/// A group that the observer belongs to.
const SHARED_GROUP: Name = "group.shared";
pub(super) const GROUPS: [Name; 3] = [PRIVATE_GROUP, LEFT_GROUP, SHARED_GROUP];

const EDIT: Action = Relate(Relation::Edit);
const INVISIBLE: [Action; 4] = [
    PostHidden,
    Relate(Relation::Reaction),
    EDIT,
    Relate(Relation::Deletion),
];
const VISIBLE: [Action; 3] = [Post, Post, PostFile];
const REQUEST: Action = Subscribe(Subscription::Subscribe);
const APPROVE: Action = Subscribe(Subscription::Subscribed);
/// Changes to an account that strangers cannot see.
#[rustfmt::skip]
const SETTINGS: [Action; 16] = [
    AddDevice, AddDevice, RemoveDevice, GoOffline, SetPushTarget, SetLock, SetContact, REQUEST,
    APPROVE, MuteChat, AcceptChat, Block(true), Block(false), LookUp, Publish(Access::Owner),
    Publish(Access::Contacts),
];
const PUBLICATIONS: [Action; 3] = [ShowProfile, HideProfile, Publish(Access::Public)];

/// Pauses between steps. Those before a registration add up to less than a lock's activation delay.
const PAUSES_MS: [u64; 8] = [0, 0, 0, 1, 700, 90_000, DAY_MS / 12, DAY_MS / 5];

/// One of the two histories of a seed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Side {
    Left,
    Right,
}

/// Eve writes to a victim who has not accepted her, and probes their groups.
pub(super) fn stranger(seed: u64, side: Side) -> World {
    let mut run = Run::new(seed, side);
    run.world.observer = Some((EVE, Role::User));
    run.public(&[EVE], &[SetPushTarget], &[EVE]);
    run.create_group(LEFT_GROUP, ANN, &[VICTIM, BEN, EVE]);
    run.public(&[EVE], &[Post], &[LEFT_GROUP]);
    for member in [VICTIM, ANN, BEN] {
        run.public(&[member], &[Read], &[LEFT_GROUP]);
    }
    run.public(&[EVE], &[Remove(EVE)], &[LEFT_GROUP]);
    run.create_group(SHARED_GROUP, EVE, &[BYSTANDER]);
    let is_unseen = run.public.random_ratio(1, 3);
    for step in 0..40 {
        run.victim_activity(&[ANN, BEN, SHOP], &[PRIVATE_GROUP, LEFT_GROUP]);
        run.private(&[VICTIM], &[Sync, MuteChat, LookUp], &[EVE]);
        match run.public.random_range(0..10) {
            0 | 1 if !is_unseen => run.public(&[EVE], &VISIBLE, &[VICTIM, VICTIM, SHARED_GROUP]),
            2 if !is_unseen => run.public(&[VICTIM], &[Sync, Read], &[EVE, EVE, SHARED_GROUP]),
            3 if !is_unseen => run.public(&[EVE], &[Invite(VICTIM)], &[SHARED_GROUP]),
            4 => run.public(&[VICTIM], &PUBLICATIONS, &[VICTIM]),
            5 => {
                let probes = [
                    Post,
                    EDIT,
                    GuessRead,
                    GuessInviteCode,
                    RenameGroup,
                    Invite(EVE),
                ];
                run.public(&[EVE], &probes, &[PRIVATE_GROUP, LEFT_GROUP]);
            }
            6 => run.own_activity(EVE),
            _ => run.public(&[EVE], &INVISIBLE, &[VICTIM]),
        }
        run.maybe_recover(step);
        run.end_step(EVE);
    }
    run.finish(EVE)
}

/// On the left, the victim blocks the sender and stays active. On the right, they go offline.
pub(super) fn blocked(seed: u64, side: Side) -> World {
    let mut run = Run::new(seed, side);
    let sender = pick(&mut run.public, &[EVE, EVE, EVE, SHOP]);
    run.public(&[VICTIM], &[HideProfile], &[VICTIM]);
    for _ in 0..run.public.random_range(0..4) {
        run.public(&[sender], &VISIBLE, &[VICTIM]);
        run.public(&[VICTIM], &[Read], &[sender]);
        run.public(&[VICTIM], &[AcceptChat, MuteChat], &[sender]);
    }
    let is_blocked = side == Side::Left;
    let role = if sender == SHOP {
        Role::Backend { is_blocked }
    } else {
        Role::User
    };
    run.world.observer = Some((sender, role));
    if is_blocked {
        run.private(&[VICTIM], &[Block(true)], &[sender]);
    }
    let removal_step = run.public.random_range(20..60);
    for step in 0..30 {
        if is_blocked {
            // Nothing that the sender sends may arrive, so the victim acknowledges everything.
            run.world.watched_ids.clear();
            run.victim_activity(&[ANN, BEN], &[PRIVATE_GROUP]);
            run.private(&[VICTIM], &PUBLICATIONS, &[VICTIM]);
            run.private(&[VICTIM], &[Sync, Read], &[sender]);
        } else {
            run.private(&[ANN, BEN], &VISIBLE, &[VICTIM, PRIVATE_GROUP]);
        }
        match run.public.random_range(0..6) {
            0 => run.own_activity(sender),
            1 | 2 => run.public(&[sender], &INVISIBLE, &[VICTIM]),
            _ => run.public(&[sender], &VISIBLE, &[VICTIM]),
        }
        if step == removal_step {
            run.world.secrets = run.world.export(VICTIM, Role::User);
            run.world.request(VICTIM, "removal", remove_account(VICTIM));
            run.world.settle();
        }
        run.maybe_recover(step);
        run.end_step(sender);
    }
    run.finish(sender)
}

/// The victim uses their number, and then someone else registers it without the lock.
pub(super) fn new_owner(seed: u64, side: Side) -> World {
    let mut run = Run::new(seed, side);
    run.create_group(SHARED_GROUP, ANN, &[VICTIM, BEN, BYSTANDER]);
    run.public(&[VICTIM], &[Read], &[SHARED_GROUP]);
    run.private(&[ANN], &[Post], &[SHARED_GROUP]);
    for _ in 0..16 {
        run.victim_activity(&[ANN, BEN, SHOP], &[PRIVATE_GROUP]);
        run.private(&[VICTIM], &PUBLICATIONS, &[VICTIM]);
        // The number of the group's messages is public, but not their authors and texts.
        run.private(&[VICTIM, ANN, BEN], &[Post], &[SHARED_GROUP]);
        run.private(&[VICTIM, BEN], &[Sync, Read], &[SHARED_GROUP]);
        run.pause();
    }
    run.public(&[VICTIM], &[Remove(VICTIM)], &[PRIVATE_GROUP]);
    run.public(&[VICTIM], &[Sync], &[VICTIM]);
    // The victim receives nothing from now on, so the new owner inherits these messages.
    for _ in 0..run.public.random_range(0..8) {
        run.public(&[BYSTANDER], &[Post, Post, EDIT], &[VICTIM, SHARED_GROUP]);
        run.private(&[VICTIM], &SETTINGS, &[ANN, BEN]);
        run.private(&[VICTIM], &[Post, PostFile, EDIT], &[ANN, BEN, VICTIM]);
        run.private(&[VICTIM], &[Post], &[SHARED_GROUP]);
        run.pause();
    }
    run.world.secrets = run.world.export(VICTIM, Role::User);
    let first_device = run.world.register(VICTIM, Bytes::new());
    run.world.observer = Some((VICTIM, Role::NewOwner { first_device }));
    run.world.advance(1);
    run.world.observe_frames();
    run.world.observe_queries();
    run.public(&[VICTIM], &[SetPushTarget, GoOffline], &[VICTIM]);
    // Otherwise, the place at which a second device starts would show the queue's gaps.
    run.public(&[VICTIM], &[Sync], &[VICTIM]);
    let chats = [ANN, BEN, BYSTANDER, SHARED_GROUP];
    for _ in 0..24 {
        run.private(&[ANN, BEN, SHOP], &[Sync, Read, EDIT], &[VICTIM]);
        run.private(&[ANN, BEN, BYSTANDER], &[Read], &[SHARED_GROUP]);
        // Otherwise, a private edit would count toward the refs of this millisecond.
        run.world.advance(1);
        match run.public.random_range(0..8) {
            0 => run.private(&[ANN], &[EDIT], &[SHARED_GROUP]),
            1 => run.public(&[ANN, BEN, BYSTANDER, SHOP], &[Post, Read], &[VICTIM]),
            2 => run.public(&[VICTIM], &SETTINGS, &[EVE]),
            3 => run.public(&[VICTIM], &[AddDevice, SetPushTarget], &[VICTIM]),
            4 => run.public(&[VICTIM], &[EDIT, Relate(Relation::Deletion)], &GROUPS),
            5 => run.public(&[VICTIM], &[Read, GuessRead, GuessRead], &chats),
            _ => run.public(&[VICTIM], &VISIBLE, &chats),
        }
        run.end_step(VICTIM);
    }
    run.finish(VICTIM)
}

/// Returns the victim's data before and after they register their number again with the lock.
pub(super) fn same_owner(seed: u64) -> (Vec<String>, Vec<String>) {
    let mut run = Run::new(seed, Side::Left);
    #[rustfmt::skip]
    let data = [
        (ShowProfile, "profile"), (SetContact, "contact"), (MuteChat, "chat"), (PostFile, "file"),
        (Block(true), "blocked_user"), (Publish(Access::Owner), "published"), (LookUp, "lookups"),
    ];
    run.public(&[VICTIM], &[SetLock], &[VICTIM]);
    for (action, _) in data {
        run.public(&[VICTIM], &[action], &[ANN]);
    }
    let export = |world: &World| {
        let rows = world.export(VICTIM, Role::User);
        let find = |kind| rows.iter().find(|row| row.split(' ').next() == Some(kind));
        data.map(|(_, kind)| find(kind).expect(kind).clone())
            .to_vec()
    };
    let before = export(&run.world);
    run.world.register(VICTIM, LOCK_HASH);
    run.world.advance(1);
    (before, export(&run.world))
}

/// A history that is being generated.
struct Run {
    world: World,
    /// Yields the same numbers on both sides.
    public: SmallRng,
    private: SmallRng,
    snapshot: Option<(MemoryStore, Received)>,
}

impl Run {
    fn new(seed: u64, side: Side) -> Self {
        let mut public = SmallRng::seed_from_u64(seed);
        let private = SmallRng::seed_from_u64(public.random::<u64>() ^ side as u64);
        let mut shard = Shard::empty();
        shard.limits.history_ms = pick(&mut public, &[0, DAY_MS]);
        shard.limits.media_bytes_max = u64::MAX;
        for user in USERS {
            shard.add(user, "phone");
        }
        let world = World::new(shard);
        let mut run = Self {
            world,
            public,
            private,
            snapshot: None,
        };
        run.create_group(PRIVATE_GROUP, ANN, &[VICTIM, BEN]);
        run
    }

    fn create_group(&mut self, group: Name, owner: Name, members: &[Name]) {
        self.world
            .request(owner, "command", create_group(group, owner, members));
        self.world.settle();
    }

    /// Has one of `users` perform one of `actions` on one of `peers`, the same on both sides.
    fn public(&mut self, users: &[Name], actions: &[Action], peers: &[Name]) {
        // The action gets its own generator, so that a leak does not change the later choices.
        let rng = &mut SmallRng::from_rng(&mut self.public);
        let (user, action, peer) = (pick(rng, users), pick(rng, actions), pick(rng, peers));
        self.world.is_private = false;
        self.world.act(rng, user, action, peer);
    }

    /// Like [`Self::public`], but each side makes its own choices.
    fn private(&mut self, users: &[Name], actions: &[Action], peers: &[Name]) {
        let rng = &mut self.private;
        let (user, action, peer) = (pick(rng, users), pick(rng, actions), pick(rng, peers));
        self.world.is_private = true;
        self.world.act(rng, user, action, peer);
    }

    /// Generates private activity of the victim, their friends and their groups.
    fn victim_activity(&mut self, friends: &[Name], groups: &[Name]) {
        let chats = [friends, groups, &[VICTIM]].concat();
        let messages = [&VISIBLE[..], &VISIBLE, &INVISIBLE].concat();
        let changes = [Remove(BEN), Invite(BEN), RenameGroup];
        for _ in 0..self.private.random_range(0..6) {
            match self.private.random_range(0..12) {
                0..3 => self.private(friends, &messages, &[VICTIM]),
                3 => self.private(&[ANN, BEN], &messages, groups),
                4 | 5 => self.private(&[VICTIM], &messages, &chats),
                6 | 7 => self.private(&[VICTIM], &[Sync, Read, ReadPrivately], &chats),
                8 => self.private(friends, &[Sync, Read, REQUEST, APPROVE], &[VICTIM]),
                9 => self.private(&[ANN], &changes, groups),
                _ => self.private(&[VICTIM], &SETTINGS, friends),
            }
        }
    }

    /// Generates public activity that fills the observer's own account.
    fn own_activity(&mut self, observer: Name) {
        self.public(
            &[observer],
            &[Sync, AddDevice, REQUEST, SetContact, LookUp],
            &[VICTIM],
        );
        self.public(&[observer], &[Post, Read], &[BYSTANDER]);
        self.public(&[BYSTANDER], &[Post, Read], &[observer]);
    }

    /// In half of the seeds, takes a snapshot and recovers from it a few steps later.
    fn maybe_recover(&mut self, step: u32) {
        if step == 10 && self.public.random() {
            self.snapshot = Some((self.world.shard.snapshot(), self.world.received.clone()));
        }
        if let Some((snapshot, received)) = self.snapshot.take_if(|_| step == 18) {
            self.world.advance(1);
            self.world.shard.recover_from(snapshot);
            self.world.received = received;
            self.world.advance(1);
        }
    }

    fn pause(&mut self) {
        self.world.advance(pick(&mut self.public, &PAUSES_MS));
    }

    fn end_step(&mut self, observer: Name) {
        self.world.observe_frames();
        let chats = [
            VICTIM,
            VICTIM,
            VICTIM,
            ANN,
            PRIVATE_GROUP,
            LEFT_GROUP,
            SHARED_GROUP,
        ];
        self.public(&[observer], &[QueryStatus], &chats);
        if self.public.random_ratio(1, 5) {
            self.world.observe_queries();
        }
        self.world.step += 1;
        self.pause();
    }

    /// Lets all messages expire, and observes everything once more.
    fn finish(mut self, observer: Name) -> World {
        if self.world.secrets.is_empty() {
            self.world.secrets = self.world.export(VICTIM, Role::User);
        }
        self.world.advance(3 * DAY_MS);
        self.world.observe_frames();
        self.world.observe_queries();
        for chat in USERS.into_iter().chain(GROUPS) {
            self.public(&[observer], &[QueryStatus], &[chat]);
        }
        self.world
    }
}
