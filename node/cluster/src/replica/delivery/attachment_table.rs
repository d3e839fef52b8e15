//! The leader's attachment table, which is also the only record of which devices are online.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use roost_base::ids::{DeviceId, UserId};
use roost_base::rate_limiters;
use roost_proto::peer::GrantCredits;
use roost_proto::v1::{self, Code};

use super::attachment::{Attachment, rejection};
use crate::peer::LinkId;

/// Attachments, indexed by user and by link and attachment id.
#[derive(Default)]
pub(super) struct Attachments {
    /// Whether the replica has stopped. New attachments are then rejected, because nothing would be
    /// pushed to them.
    is_closed: bool,
    users: BTreeMap<UserId, Vec<Attachment>>,
    /// The user that each attachment belongs to, keyed by link and attachment id.
    user_by_id: BTreeMap<(LinkId, u64), UserId>,
    /// Users that may have something to push. Always a subset of `users`.
    ready: BTreeSet<UserId>,
    /// The user that [`Attachments::next_ready`] returned last.
    last_served: Option<UserId>,
    watch_count: usize,
    /// Devices whose attachments have ended since the last [`Attachments::take_detached`].
    detached: BTreeSet<(UserId, DeviceId)>,
}

impl Attachments {
    /// Adds an attachment and closes any older attachment of the same device.
    ///
    /// # Errors
    /// `DISPLACED` if the device has a newer attachment, `OVERLOADED` if the attachment limit is
    /// reached, or `UNAVAILABLE` if the table has been closed.
    pub(super) fn add(
        &mut self,
        user: UserId,
        attachment: Attachment,
        max: usize,
    ) -> Result<(), v1::Error> {
        if self.is_closed {
            return Err(rejection(
                Code::Unavailable,
                "the replica has stopped",
                true,
            ));
        }
        let conflicts = || {
            let same_user = self.users.get(&user).into_iter().flatten();
            same_user.filter(|other| attachment.conflicts_with(other))
        };
        if conflicts().any(|other| other.rank > attachment.rank) {
            return Err(displaced_error());
        }
        if !self.has_capacity(&user, &attachment, max) {
            return Err(rejection(
                Code::Overloaded,
                "too many sessions are attached to this shard, either in total or for this user",
                true,
            ));
        }
        for other in self.take(&user, |other| attachment.conflicts_with(other)) {
            // If the same session reattaches over another link, its old attachment closes without
            // an error, because the session continues.
            let error = (other.rank != attachment.rank).then(displaced_error);
            other.close(error, None);
        }
        self.user_by_id
            .insert((attachment.link, attachment.id), user.clone());
        self.watch_count += usize::from(attachment.is_watch());
        // Most users have one device, and the first `Vec::push` would otherwise allocate space for
        // four.
        let user_attachments = self.users.entry(user.clone());
        user_attachments
            .or_insert_with(|| Vec::with_capacity(1))
            .push(attachment);
        self.ready.insert(user);
        Ok(())
    }

    /// Whether there is capacity for one more attachment. A device has only one queue attachment,
    /// which is admitted as long as the table is not full. A device may have any number of watches,
    /// so a user's watches may use at most as much capacity as they leave free for other users.
    fn has_capacity(&self, user: &UserId, attachment: &Attachment, max: usize) -> bool {
        let user_attachments = || self.users.get(user).into_iter().flatten();
        let replaced_count = user_attachments()
            .filter(|other| attachment.conflicts_with(other))
            .count();
        let share = rate_limiters::FairShare {
            max: max as u64,
            used: (self.user_by_id.len() - replaced_count) as u64,
        };
        let user_watches = if attachment.is_watch() {
            user_attachments().filter(|other| other.is_watch()).count()
        } else {
            0
        };
        share.has_capacity(1) && share.allows(user_watches as u64, 1)
    }

    /// Returns a user's attachments.
    pub(super) fn for_user(&mut self, user: &UserId) -> impl Iterator<Item = &mut Attachment> {
        self.users.get_mut(user).into_iter().flatten()
    }

    /// Returns one page of attached devices, in order. The page covers at most `users_max` users,
    /// starting after the user `after`.
    pub(super) fn page(&self, after: Option<&UserId>, users_max: usize) -> Vec<(UserId, DeviceId)> {
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        let users = self.users.range::<UserId, _>((from, Bound::Unbounded));
        let devices = users.take(users_max).flat_map(|(user, attached)| {
            let devices = attached.iter().map(|attached| attached.device);
            devices.map(|device| (user.clone(), device))
        });
        devices.collect()
    }

    /// Removes and returns the matching attachments of a user.
    pub(super) fn take(
        &mut self,
        user: &UserId,
        matches: impl Fn(&Attachment) -> bool,
    ) -> Vec<Attachment> {
        let Some(attached) = self.users.get_mut(user) else {
            return Vec::new();
        };
        let removed_attachments: Vec<_> = attached
            .extract_if(.., |attached| matches(attached))
            .collect();
        if attached.is_empty() {
            self.users.remove(user);
            self.ready.remove(user);
        }
        for attached in &removed_attachments {
            self.user_by_id.remove(&(attached.link, attached.id));
            if attached.is_watch() {
                self.watch_count -= 1
            } else {
                self.detached.insert((user.clone(), attached.device));
            }
        }
        removed_attachments
    }

    /// Returns and clears the devices whose attachments have ended. Some may have reattached.
    pub(super) fn take_detached(&mut self) -> BTreeSet<(UserId, DeviceId)> {
        std::mem::take(&mut self.detached)
    }

    /// Removes and returns all attachments.
    pub(super) fn take_all(&mut self) -> Vec<Attachment> {
        self.user_by_id.clear();
        self.ready.clear();
        self.detached.clear();
        self.watch_count = 0;
        std::mem::take(&mut self.users)
            .into_values()
            .flatten()
            .collect()
    }

    pub(super) fn remove(&mut self, link: LinkId, id: u64) {
        if let Some(user) = self.user_by_id.get(&(link, id)).cloned() {
            self.take(&user, |attachment| attachment.has_id(link, id));
        }
    }

    pub(super) fn remove_link(&mut self, link: LinkId) {
        let link_entries = self.user_by_id.range((link, 0)..=(link, u64::MAX));
        let users: BTreeSet<UserId> = link_entries.map(|(_, user)| user.clone()).collect();
        for user in users {
            self.take(&user, |attachment| attachment.link == link);
        }
    }

    /// Adds credits to an attachment. Returns false if the attachment does not exist.
    pub(super) fn grant(&mut self, link: LinkId, grant: &GrantCredits) -> bool {
        let Some(user) = self.user_by_id.get(&(link, grant.attachment)).cloned() else {
            return false;
        };
        for attachment in self.for_user(&user) {
            if attachment.has_id(link, grant.attachment) {
                attachment.grant(grant);
            }
        }
        self.ready.insert(user);
        true
    }

    pub(super) fn device_of(&self, link: LinkId, id: u64) -> Option<(UserId, DeviceId)> {
        let user = self.user_by_id.get(&(link, id))?;
        let attachment = self
            .users
            .get(user)?
            .iter()
            .find(|it| it.has_id(link, id))?;
        Some((user.clone(), attachment.device))
    }

    /// Marks a user as ready for delivery. Returns false if none of the user's sessions receives
    /// pushes, or if the user is already marked.
    pub(super) fn wake(&mut self, user: &UserId) -> bool {
        let mut attachments = self.users.get(user).into_iter().flatten();
        attachments.any(Attachment::receives_pushes) && self.ready.insert(user.clone())
    }

    /// Removes and returns a ready user, in round-robin order, so that users who keep becoming
    /// ready cannot starve the others.
    pub(super) fn next_ready(&mut self) -> Option<UserId> {
        let after = self.last_served.as_ref();
        let after = after.map_or(Bound::Unbounded, Bound::Excluded);
        let mut later = self.ready.range::<UserId, _>((after, Bound::Unbounded));
        let user = later.next().or_else(|| self.ready.first())?.clone();
        self.ready.remove(&user);
        self.last_served = Some(user.clone());
        Some(user)
    }

    /// Rejects all new attachments from now on.
    pub(super) fn close(&mut self) {
        self.is_closed = true;
    }

    /// Returns the number of device attachments and the number of watches.
    pub(super) fn counts(&self) -> (usize, usize) {
        (self.user_by_id.len() - self.watch_count, self.watch_count)
    }
}

fn displaced_error() -> v1::Error {
    rejection(
        Code::Displaced,
        "a newer session of this device is attached",
        false,
    )
}
