//! Delivery on a shard's leader: pushes entries and receipts to the attached sessions, up to the
//! limit of their credits.
//!
//! Everything is read from the applied state, and never beyond the credits that a session has
//! granted. A slow session therefore does not need an in-memory buffer: its backlog stays in rows
//! that are stored anyway. The attachment table ([`attachment_table`]) is soft state: a new leader
//! starts with an empty table, and each session reattaches at its current position.

mod attachment;
mod attachment_table;

use std::collections::BTreeSet;
use std::sync::Arc;

use attachment::{Attachment, rejection};
pub use attachment::{ENTRY_OVERHEAD_BYTES, body_bytes};
use attachment_table::Attachments;
use parking_lot::Mutex;
use roost_base::ids::{DeviceId, NodeId, ReplicaId, ShardId, UserId, user_hash};
use roost_base::metrics;
use roost_proto::peer::{AttachRequest, EphemeralRequest, GrantCredits};
use roost_proto::v1::{self, Code, Epoch};
use roost_state::storage;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use super::clock::ShardClock;
use crate::peer::{LinkId, LinkPushes};
use crate::raft::RaftGroup;

/// Maximum number of users that the delivery task serves before it yields. Their pushes share
/// frames on the peer links, whereas yielding after each user would send a frame per group member.
const USERS_PER_TURN_MAX: usize = 64;

/// Returns the error for a device that is no longer allowed to have a session.
pub(super) fn device_rejection(reason: Code) -> v1::Error {
    let message = match reason {
        Code::RegisteredElsewhere => "the phone number was registered on another device",
        Code::DeviceWiped => "the device was removed, and must delete its chats",
        Code::Suspended => "the account is suspended",
        _ => "the device was removed",
    };
    rejection(reason, message, false)
}

/// The destination of an attachment's pushes.
pub struct DeliveryTarget {
    /// The link on which the attach request arrived.
    pub link: LinkId,
    /// The channel for pushes on that link.
    pub pushes: LinkPushes,
}

/// All attachments of one shard on this node.
pub struct Delivery {
    shard: ShardId,
    group: Arc<RaftGroup>,
    clock: Arc<ShardClock>,
    attachments_max: usize,
    /// Corruption detected by a read. The replica's supervisor checks it.
    corruption: Arc<Mutex<Option<String>>>,
    table: Mutex<Attachments>,
    epoch: Mutex<Epoch>,
    work_available: Notify,
}

impl Delivery {
    /// Starts the delivery task, which runs until `stop` is canceled.
    pub fn start(
        shard: ShardId,
        group: Arc<RaftGroup>,
        clock: Arc<ShardClock>,
        attachments_max: usize,
        corruption: Arc<Mutex<Option<String>>>,
        stop: CancellationToken,
    ) -> Arc<Self> {
        let delivery = Arc::new(Self {
            shard,
            group,
            clock,
            attachments_max,
            corruption,
            table: Mutex::default(),
            epoch: Mutex::default(),
            work_available: Notify::new(),
        });
        let task = Arc::clone(&delivery);
        tokio::spawn(async move { stop.run_until_cancelled(task.run()).await });
        delivery
    }

    /// Allocates the epoch of a new session. It is higher than all epochs previously allocated by
    /// this leader or an earlier one. After the session's request arrived, the caller must have
    /// confirmed with a quorum that `replica` is the leader in `term`.
    pub fn next_epoch(&self, term: u64, replica: ReplicaId) -> Epoch {
        let mut last = self.epoch.lock();
        *last = Epoch {
            term: last.term.max(term),
            replica: replica.0,
            counter: last.counter + 1,
        };
        *last
    }

    /// Registers an attachment or watch. The caller must have validated the leadership, the device
    /// and the cursor with a confirmed read. Only receipts after revision `receipts_after` are
    /// pushed.
    ///
    /// # Errors
    /// `DISPLACED` if the device has a newer attachment, `OVERLOADED` if the attachment limit is
    /// reached, or `UNAVAILABLE` if delivery has been closed.
    pub fn attach(
        &self,
        user: UserId,
        request: &AttachRequest,
        receipts_after: u64,
        target: DeliveryTarget,
    ) -> Result<(), v1::Error> {
        let attachment = Attachment::new(request, receipts_after, target);
        let mut table = self.table.lock();
        table.add(user, attachment, self.attachments_max)?;
        self.update_metrics(&table);
        drop(table);
        self.work_available.notify_one();
        Ok(())
    }

    /// Adds credits to a session's window.
    pub fn grant(&self, link: LinkId, grant: &GrantCredits) {
        let is_granted = self.table.lock().grant(link, grant);
        if is_granted {
            self.work_available.notify_one();
        }
    }

    /// Returns the device that an attachment belongs to.
    pub fn device_of(&self, link: LinkId, attachment_id: u64) -> Option<(UserId, DeviceId)> {
        self.table.lock().device_of(link, attachment_id)
    }

    /// Removes the attachment of a session that has ended.
    pub fn detach(&self, link: LinkId, attachment_id: u64) {
        let mut table = self.table.lock();
        table.remove(link, attachment_id);
        self.update_metrics(&table);
    }

    /// Removes all attachments of a closed link.
    pub fn handle_link_closed(&self, link: LinkId) {
        let mut table = self.table.lock();
        table.remove_link(link);
        self.update_metrics(&table);
    }

    /// Schedules delivery for users whose queues or receipts have changed.
    pub fn wake<'u>(&self, users: impl Iterator<Item = &'u UserId>) {
        let mut table = self.table.lock();
        let mut any_woken = false;
        for user in users {
            any_woken |= table.wake(user);
        }
        drop(table);
        if any_woken {
            self.work_available.notify_one();
        }
    }

    /// Closes the sessions of a device that was removed or replaced, or whose account is suspended.
    pub fn disconnect_device(&self, user: &UserId, device: DeviceId, reason: Code) {
        let mut table = self.table.lock();
        for attachment in table.take(user, |attachment| attachment.device == device) {
            attachment.close(Some(device_rejection(reason)), None);
        }
        self.update_metrics(&table);
    }

    /// Closes a user's attachments without an error. The sessions then reattach, which is how they
    /// learn whether the user has multiple devices.
    pub fn force_reattach(&self, user: &UserId) {
        let mut table = self.table.lock();
        for attachment in table.take(user, |_| true) {
            attachment.close(None, None);
        }
        self.update_metrics(&table);
    }

    /// Closes the attachments of the users that a split has moved. Their sessions then attach to
    /// the child.
    pub fn release_moved_users(&self) {
        let view = self.group.view();
        let mut table = self.table.lock();
        for (user, _) in table.page(None, usize::MAX) {
            if !view.owns(user_hash(user.as_str())) {
                for attachment in table.take(&user, |_| true) {
                    attachment.close(None, None);
                }
            }
        }
        self.update_metrics(&table);
    }

    /// Whether a device has a session that receives its queue.
    pub fn is_attached(&self, user: &UserId, device: DeviceId) -> bool {
        let mut table = self.table.lock();
        let mut attachments = table.for_user(user);
        attachments.any(|attachments| attachments.device == device && !attachments.is_watch())
    }

    /// Returns the devices whose sessions have ended since the last call. Some may have reattached.
    pub fn take_detached(&self) -> BTreeSet<(UserId, DeviceId)> {
        self.table.lock().take_detached()
    }

    /// Pushes an ephemeral event to the sessions that receive the user's queue, or only to the
    /// session of `device` if one is given. Slow sessions are skipped. Returns the number of
    /// sessions that the event was pushed to.
    pub fn push_ephemeral(
        &self,
        user: &UserId,
        device: Option<DeviceId>,
        event: &EphemeralRequest,
    ) -> u32 {
        let mut table = self.table.lock();
        let devices = table.for_user(user);
        let devices = devices.filter(|attachment| device.is_none_or(|id| attachment.device == id));
        devices
            .map(|attachment| u32::from(attachment.push_ephemeral(event)))
            .sum()
    }

    /// Returns one page of attached devices, in order. The page covers at most `users_max` users,
    /// starting after the user `after`.
    pub fn attached_devices(
        &self,
        after: Option<&UserId>,
        users_max: usize,
    ) -> Vec<(UserId, DeviceId)> {
        self.table.lock().page(after, users_max)
    }

    /// Closes all attachments after a loss of leadership. The sessions reattach, and go to `leader`
    /// if it is known.
    pub fn close_all(&self, leader: Option<NodeId>) {
        let mut table = self.table.lock();
        for attachment in table.take_all() {
            attachment.close(None, leader);
        }
        self.update_metrics(&table);
    }

    /// Closes all attachments and rejects new ones, including requests already in flight.
    pub fn close(&self) {
        self.table.lock().close();
        self.close_all(None);
    }

    async fn run(&self) {
        loop {
            self.work_available.notified().await;
            // Process one user at a time, so that the table is never locked for long.
            let mut users_served = 0;
            while let Some(user) = self.next_ready() {
                let has_backlog = self.push_pages(&user).unwrap_or_else(|error| {
                    self.handle_read_error(&error);
                    false
                });
                users_served += 1;
                if has_backlog || users_served == USERS_PER_TURN_MAX {
                    users_served = 0;
                    tokio::task::yield_now().await;
                }
            }
        }
    }

    /// Closes all attachments. The sessions retry, and find the shard's next leader once this
    /// replica has stopped.
    fn handle_read_error(&self, error: &storage::Error) {
        tracing::error!(shard = %self.shard, %error, "failed to read a queue for delivery");
        self.corruption
            .lock()
            .get_or_insert_with(|| error.to_string());
        self.close_all(None);
    }

    fn next_ready(&self) -> Option<UserId> {
        self.table.lock().next_ready()
    }

    /// Pushes one page to each of a user's attachments. Returns whether more pages are ready.
    fn push_pages(&self, user: &UserId) -> Result<bool, storage::Error> {
        let view = self.group.view();
        if !view.owns(user_hash(user.as_str())) {
            self.force_reattach(user);
            return Ok(false);
        }
        let reader = super::reader(&view);
        // Read under the lock, so that the row is at least as recent as every attachment. A later
        // change wakes the user again.
        let mut table = self.table.lock();
        let row = reader.user(user.to_ref())?.unwrap_or_default();
        let mut has_more = false;
        for attachment in table.for_user(user) {
            has_more |= attachment.push_entries(&reader, &self.clock, (user.to_ref(), &row))?;
            has_more |= attachment.push_receipts(&reader, (user.to_ref(), &row))?;
        }
        if has_more {
            table.wake(user);
        }
        Ok(has_more)
    }

    fn update_metrics(&self, table: &Attachments) {
        let (attachments, watches) = table.counts();
        metrics::WATCHES.of(self.shard).set(watches as f64);
        metrics::ATTACHMENTS.of(self.shard).set(attachments as f64);
    }
}

#[cfg(test)]
mod tests;
