//! Reads that a leader serves from its state. Before each response, a quorum confirms that the
//! replica is still the leader. Responses that depend only on rows are built by
//! [`authorized_queries`].

use std::collections::{BTreeSet, HashSet};

use bytes::Bytes;
use roost_base::auth;
use roost_base::ids::{DeviceId, ReplicaId, UserId, UserRef};
use roost_proto::peer::{
    Authenticate, AuthenticateResponse, CheckQuorumResponse, Contacts, EphemeralRequest,
    FindRequiredMedia, LogPosition, MediaLookupResponse, ReadContacts, ReadMedia,
};
use roost_proto::storage::{ClusterEpoch, ClusterState, Device, Media, User};
use roost_proto::v1::{self, Code, Cursor, ephemeral_event};
use roost_state::rows::{self, Row as _, View as _};
use roost_state::shard::read::{Reader, authorized_queries};
use roost_state::storage;
use roost_state::storage::value;

use super::delivery::device_rejection;
use super::{Error, Replica, reader, rejection};
use crate::blobs::BlobId;

/// Suggested retry delay after a login with a wrong key from a network that has had too many failed
/// logins.
const SUSPECT_RETRY_MS: u64 = 10_000;

/// The result of looking up a device in an account.
pub(super) enum DeviceLookup {
    /// The account and the device.
    Found(Box<User>, Device),
    /// The hash of the device's key, and the reason why the device is not allowed to have a
    /// session.
    Rejected(Bytes, Code),
    /// The account or the device does not exist.
    NotFound,
}

impl DeviceLookup {
    fn key_hash(&self) -> Option<&[u8]> {
        match self {
            Self::Found(_, Device { key_hash, .. }) | Self::Rejected(key_hash, _) => Some(key_hash),
            Self::NotFound => None,
        }
    }

    /// Returns the error that explains why the device is not allowed to have a session.
    pub(super) fn rejection(&self) -> v1::Error {
        match self {
            Self::Rejected(_, reason) => device_rejection(*reason),
            Self::Found(..) | Self::NotFound => rejection(
                Code::Unauthenticated,
                "the account or device does not exist",
            ),
        }
    }
}

impl Replica {
    /// Verifies a device's key, and returns the device's cursor and the epoch of its new session.
    pub(super) async fn authenticate(
        &self,
        request: &Authenticate,
    ) -> Result<AuthenticateResponse, Error> {
        if request.has_too_many_failed_logins {
            self.leader_term()?;
            let lookup = self.find_login_device(request)?;
            if !auth::is_valid_device_key(&request.key, lookup.key_hash()) {
                let reason = "too many failed logins from this network address";
                return Ok(not_authenticated(v1::Error {
                    retryable: true,
                    retry_after_ms: SUSPECT_RETRY_MS,
                    ..rejection(Code::TooManyRequests, reason)
                }));
            }
        }
        self.barrier.confirm().await?;
        self.check_clock_settled()?;
        let term = self.leader_term()?;
        let lookup = self.find_login_device(request)?;
        let (row, device) = match &lookup {
            _ if !auth::is_valid_device_key(&request.key, lookup.key_hash()) => {
                let reason = "unknown account or device, or wrong key";
                return Ok(not_authenticated(rejection(Code::Unauthenticated, reason)));
            }
            DeviceLookup::Found(row, device) => (row, device),
            lookup => return Ok(not_authenticated(lookup.rejection())),
        };
        if let Ok(user) = UserId::parse(&request.user) {
            let now_ms = self.clock.now_ms();
            self.last_seen
                .record_login(user, device, request.is_for_session, now_ms);
        }
        let mut keys = None;
        if request.is_for_session && row.is_encrypted() {
            // The keys must not be older than `newest_seq`, so they are read after it.
            let users = std::slice::from_ref(&request.user);
            let found = self.read(|rows| authorized_queries::keys_of(rows, users));
            keys = found.await?.users.remove(&request.user).map(Box::new);
        }
        let now = self.clock.now();
        Ok(AuthenticateResponse {
            keys,
            error: None,
            cursor: Some(Cursor {
                incarnation: row.incarnation,
                seq: device.cursor_seq,
            }),
            server_time_ms: now.client_time_ms(self.dedup_window_ms),
            shard_time_ms: now.shard_ms,
            epoch: Some(self.delivery.next_epoch(term, self.id)),
            has_password: device.has_password,
            has_other_devices: row.devices.len() > 1,
            device: device.device,
            is_lookup_budget_exhausted: self.is_lookup_budget_exhausted(&request.user)?,
            newest_seq: row.queue.next_seq - 1,
            lost_seqs: row.queue.lost_seqs.clone(),
            owner_since_ms: row.owner.since_ms,
        })
    }

    /// Looks up the device that is logging in.
    fn find_login_device(&self, request: &Authenticate) -> Result<DeviceLookup, Error> {
        if request.device != 0 {
            return self.device(&request.user, request.device);
        }
        let view = self.view();
        let row = reader(&view).user(UserRef::new(&request.user));
        let row = row.map_err(|error| self.handle_read_error(error))?;
        let mut devices = row.iter().flat_map(|row| &row.devices);
        let stored_device = devices.find(|stored_device| {
            auth::is_valid_device_key(&request.key, Some(&stored_device.key_hash))
        });
        // Device numbers start at 1, so looking up device 0 always returns `NotFound`.
        self.device(
            &request.user,
            stored_device.map_or(0, |stored_device| stored_device.device),
        )
    }

    /// Looks up a device in an account.
    pub(super) fn device(&self, user: &str, device: u32) -> Result<DeviceLookup, Error> {
        self.read_device(user, device)
            .map_err(|error| self.handle_read_error(error))
    }

    fn read_device(&self, user: &str, device: u32) -> Result<DeviceLookup, storage::Error> {
        let view = self.view();
        let reader = reader(&view);
        let Some(row) = reader.user(UserRef::new(user))?.filter(|row| !row.removed) else {
            return Ok(DeviceLookup::NotFound);
        };
        if let Some(stored_device) = row
            .devices
            .iter()
            .find(|stored_device| stored_device.device == device)
        {
            let stored_device = stored_device.clone();
            return Ok(if row.suspended {
                DeviceLookup::Rejected(stored_device.key_hash, Code::Suspended)
            } else {
                DeviceLookup::Found(Box::new(row), stored_device)
            });
        }
        let former_device = reader.former_device(UserRef::new(user), device)?;
        Ok(
            former_device.map_or(DeviceLookup::NotFound, |former_device| {
                let reason = former_device.reason();
                DeviceLookup::Rejected(former_device.key_hash, reason)
            }),
        )
    }

    /// Runs a query that depends only on the shard's rows.
    pub(super) async fn read<T>(
        &self,
        query: impl FnOnce(&Reader<'_>) -> Result<T, authorized_queries::Error> + Send,
    ) -> Result<T, Error> {
        self.barrier.confirm().await?;
        query(&reader(&self.view())).map_err(|error| match error {
            authorized_queries::Error::Store(error) => self.handle_read_error(error),
            authorized_queries::Error::Invalid(error) => Error::Internal(error.to_string()),
        })
    }

    /// Returns a user's contact list.
    pub(super) async fn read_contacts(&self, request: &ReadContacts) -> Result<Contacts, Error> {
        let user = parse_user(&request.user)?;
        let contacts = self.read(|rows| Ok(rows.contacts(user.to_ref())?)).await?;
        Ok(Contacts {
            contacts,
            is_attached: self.delivery.is_attached(&user, DeviceId(request.device)),
        })
    }

    /// Returns a log position at or after every acknowledged command.
    pub(super) async fn read_log_position(&self) -> Result<LogPosition, Error> {
        self.barrier.confirm().await?;
        let end = self
            .group
            .log_end()
            .map_err(|error| self.handle_read_error(error))?;
        Ok(LogPosition {
            term: end.term,
            index: end.index,
        })
    }

    /// Reports whether the shard would keep its majority without the given node.
    pub(super) async fn read_majority(
        &self,
        excluded_node: &str,
    ) -> Result<CheckQuorumResponse, Error> {
        self.group.refresh_responsiveness().await;
        self.barrier.confirm().await?;
        let state = self.group.state().current();
        let is_on_node = |id: &ReplicaId| {
            let node = state.members.get(id);
            node.is_some_and(|node| node.to_string() == excluded_node)
        };
        let is_responsive = |id: &ReplicaId| *id == self.id || self.group.is_responsive(*id);
        let is_caught_up = |id: &ReplicaId| {
            let matched = state.matched.get(id).copied().flatten();
            *id == self.id || matched >= state.last_applied
        };
        let voters = state.voters.iter();
        let remaining_voters =
            voters.filter(|id| !is_on_node(id) && is_responsive(id) && is_caught_up(id));
        Ok(CheckQuorumResponse {
            // Report false during a membership change, which requires a majority of both the old
            // and the new voters. Membership changes are brief.
            has_quorum: !state.is_joint && 2 * remaining_voters.count() > state.voters.len(),
            is_excluded_node_responding: state
                .members
                .keys()
                .any(|id| is_on_node(id) && is_responsive(id)),
        })
    }

    /// Returns a file's row, and the nodes that must store the file.
    pub(super) async fn read_media(
        &self,
        request: &ReadMedia,
    ) -> Result<MediaLookupResponse, Error> {
        let media = self
            .read(|rows| authorized_queries::media(rows, request))
            .await?;
        let state = self.group.state().current();
        let voters = state.voters.iter().filter_map(|id| state.members.get(id));
        Ok(MediaLookupResponse {
            media: media.map(Box::new),
            members: state.members.values().map(ToString::to_string).collect(),
            voters: voters.map(ToString::to_string).collect(),
            ..MediaLookupResponse::default()
        })
    }

    /// Returns the subset of the given files that must be stored on node disks.
    pub(super) async fn find_media(
        &self,
        request: FindRequiredMedia,
    ) -> Result<MediaLookupResponse, Error> {
        let mut found = MediaLookupResponse::default();
        if !request.owners.is_empty() {
            let look_up = |rows: &Reader<'_>| {
                for (user, id) in request.owners.into_iter().zip(request.ids) {
                    let file = ReadMedia { user, id };
                    let row = authorized_queries::media(rows, &file)?;
                    found
                        .ids
                        .extend(row.is_some_and(|row| !row.is_in_bucket).then_some(file.id));
                }
                Ok(found)
            };
            return self.read(look_up).await;
        }
        let requested_ids: HashSet<String> = request.ids.into_iter().collect();
        self.scan_media(|id, row| {
            if !requested_ids.contains(&id) {
                return;
            }
            if row.is_in_bucket {
                let size = row.size;
                let digest = row.digest;
                found.in_bucket.insert(
                    id,
                    Media {
                        size,
                        digest,
                        ..Media::default()
                    },
                );
            } else {
                found.ids.push(id);
            }
        })
        .await?;
        Ok(found)
    }

    /// Returns the subset of the given files that belong to this shard but have no row. A file's
    /// row is committed before the file is stored, so if the caller listed the files before this
    /// call, it can safely delete them.
    ///
    /// # Errors
    /// Fails unless a quorum confirms that this replica is the leader; see [`Error`].
    pub async fn find_orphan_media(
        &self,
        mut ids: BTreeSet<BlobId>,
    ) -> Result<BTreeSet<BlobId>, Error> {
        let scan = self.scan_media(|id, _| {
            if let Some(id) = BlobId::parse(&id) {
                ids.remove(&id);
            }
        });
        self.unless_disk_stalled(scan).await?;
        // If the shard has split in the meantime, the child's files also have no row here.
        let view = self.view();
        ids.retain(|id| view.owns(id.owner_hash()));
        Ok(ids)
    }

    /// Calls `visit` with the id and row of every file. Callers delete files that are not visited,
    /// so this must be a confirmed read: a deposed leader lacks the newest rows.
    async fn scan_media(&self, mut visit: impl FnMut(String, Media) + Send) -> Result<(), Error> {
        self.barrier.confirm().await?;
        let mut after = None;
        loop {
            let page = reader(&self.view()).media_page(&mut after);
            let page = page.map_err(|error| self.handle_read_error(error))?;
            if page.is_empty() {
                break;
            }
            for (_, id, row) in page {
                visit(id, row);
            }
            tokio::task::yield_now().await;
        }
        // Confirm again, because a replica that was removed during the scan has lost its rows.
        self.barrier.confirm().await
    }

    /// Reads the cluster state from the meta shard. The caller already has the state as of
    /// `known_epoch`.
    pub(super) async fn read_cluster(&self, known_epoch: u64) -> Result<ClusterState, Error> {
        self.barrier.confirm().await?;
        let view = self.view();
        let reader = Reader::new(view.store().as_ref(), view.prefix());
        let cluster =
            cluster_since(&reader, known_epoch).map_err(|error| self.handle_read_error(error))?;
        // If the row is missing, the meta shard's first command is still in flight.
        cluster.ok_or(Error::Unknown)
    }

    /// Delivers an ephemeral event to the recipient's connected devices, to the extent that the
    /// recipient allows it. Returns the number of devices that it was pushed to. This does not need
    /// a confirmed read, because a deposed leader soon loses its attachments.
    pub(super) fn deliver_ephemeral(&self, request: EphemeralRequest) -> Result<u32, Error> {
        if !self.is_serving() {
            return Err(Error::NotLeader { leader: None });
        }
        let event = request.event.as_ref();
        let (to, from) = event.map_or(("", ""), |event| (&event.to, &event.from));
        let to = parse_user(to)?;
        let from = parse_user(from)?;
        let allowed_request = authorized_queries::filter_ephemeral(
            &reader(&self.view()),
            &to,
            &from,
            request,
            self.restricts_app_users,
        );
        let Some(allowed_request) =
            allowed_request.map_err(|error| self.handle_read_error(error))?
        else {
            return Ok(0);
        };
        let event = allowed_request
            .event
            .as_ref()
            .and_then(|ephemeral| ephemeral.event.as_ref());
        let device = match event {
            Some(ephemeral_event::Event::Iq(query)) => Some(DeviceId(query.to_device)),
            _ => None,
        };
        Ok(self.delivery.push_ephemeral(&to, device, &allowed_request))
    }
}

fn parse_user(user: &str) -> Result<UserId, Error> {
    UserId::parse(user).map_err(|error| Error::Internal(error.to_string()))
}

fn not_authenticated(error: v1::Error) -> AuthenticateResponse {
    AuthenticateResponse {
        error: Some(error),
        ..AuthenticateResponse::default()
    }
}

/// Returns the cluster row, or only its epoch if that equals `known_epoch`. In a large cluster, the
/// row is several megabytes.
fn cluster_since(
    reader: &Reader<'_>,
    known_epoch: u64,
) -> Result<Option<ClusterState>, storage::Error> {
    let key = rows::Cluster.key(reader.prefix(), ());
    let Some(row) = reader.get_raw(&key)? else {
        return Ok(None);
    };
    match value::decode(rows::Cluster::NAME, &key, row.clone())? {
        ClusterEpoch { epoch } if epoch == known_epoch => Ok(Some(ClusterState {
            epoch,
            ..ClusterState::default()
        })),
        _ => value::decode(rows::Cluster::NAME, &key, row).map(Some),
    }
}

#[cfg(test)]
mod tests {
    use roost_base::ids::ReplicaId;
    use roost_state::storage::keys::StatePrefix;
    use roost_state::storage::memory::MemoryStore;
    use roost_state::storage::{Batch, Store as _};

    use super::*;

    #[test]
    fn returns_only_epoch_if_caller_is_up_to_date() {
        let prefix = StatePrefix {
            replica: ReplicaId(1),
            generation: 1,
        };

        let cluster = ClusterState {
            cluster_id: "one".to_owned(),
            epoch: 7,
            ..ClusterState::default()
        };
        let store = MemoryStore::new();
        let txn = rows::Txn::new(&store, prefix);
        txn.put(rows::Cluster, (), cluster.clone());
        store
            .write(Batch(txn.into_ops()))
            .expect("failed to write the batch");
        let since = |epoch| {
            cluster_since(&Reader::new(&store, prefix), epoch)
                .expect("failed to read the cluster row")
        };
        for other_epoch in [0, 6, 8] {
            assert_eq!(since(other_epoch), Some(cluster.clone()));
        }
        let response = since(7).expect("the cluster row should exist");
        assert_eq!((response.epoch, response.cluster_id), (7, String::new()));
    }
}
