//! Reads that a leader answers from its state. Before each answer a quorum confirms that the replica still leads. Answers for which
//! rows suffice are made by [`queries`].

use std::collections::HashSet;

use bytes::Bytes;
use roost_base::auth;
use roost_base::types::{DeviceId, ReplicaId, UserId};
use roost_proto::peer::{
    Authenticate, Authenticated, Contacts, EphemeralRequest, LogPosition, Majority, ReadContacts,
};
use roost_proto::storage::{ClusterEpoch, ClusterState, Device, User};
use roost_proto::v1::{self, Code, Cursor, ephemeral_event};
use roost_state::shard::read::{Reader, queries};
use roost_state::storage;
use roost_state::storage::keys::Key;
use roost_state::storage::{Read, value};

use super::delivery::end_of_device;
use super::{Error, Replica, reader, rejection};

/// Advised pause after a wrong key from a network with too many failed logins.
const SUSPECT_PAUSE_MS: u64 = 10_000;

/// What an account knows of a device.
pub(super) enum DeviceRecord {
    /// The account and the device.
    Known(Box<User>, Device),
    /// The device with this key may have no session, for this reason.
    Rejected(Bytes, Code),
    /// The account or the device does not exist.
    Unknown,
}

impl DeviceRecord {
    fn key_hash(&self) -> Option<&[u8]> {
        match self {
            Self::Known(_, Device { key_hash, .. }) | Self::Rejected(key_hash, _) => Some(key_hash),
            Self::Unknown => None,
        }
    }

    /// Why the device may have no session.
    pub(super) fn rejection(&self) -> v1::Error {
        match self {
            Self::Rejected(_, reason) => end_of_device(*reason),
            Self::Known(..) | Self::Unknown => {
                rejection(Code::Unauthenticated, "no such account or device")
            }
        }
    }
}

impl Replica {
    /// Checks a device's key, and returns the device's cursor and the epoch of its new session.
    pub(super) async fn authenticate(
        &self,
        request: &Authenticate,
    ) -> Result<Authenticated, Error> {
        if request.is_suspect {
            self.term_led()?;
            let record = self.device_of(request)?;
            if !auth::device_is_welcome(&request.key, record.key_hash()) {
                let why = "too many logins have failed from this network address";
                return Ok(not_authenticated(v1::Error {
                    retryable: true,
                    retry_after_ms: SUSPECT_PAUSE_MS,
                    ..rejection(Code::TooManyRequests, why)
                }));
            }
        }
        self.barrier.confirm().await?;
        self.wait_for_time()?;
        let term = self.term_led()?;
        let record = self.device_of(request)?;
        let (row, device) = match &record {
            _ if !auth::device_is_welcome(&request.key, record.key_hash()) => {
                let why = "unknown account or device, or wrong key";
                return Ok(not_authenticated(rejection(Code::Unauthenticated, why)));
            }
            DeviceRecord::Known(row, device) => (row, device),
            record => return Ok(not_authenticated(record.rejection())),
        };
        if let Ok(user) = UserId::parse(&request.user) {
            self.sightings.note(user, device, self.clock.now_ms());
        }
        Ok(Authenticated {
            error: None,
            cursor: Some(Cursor {
                incarnation: row.incarnation,
                seq: device.cursor_seq,
            }),
            server_time_ms: self.clock.now().for_clients_ms(self.dedup_window_ms),
            epoch: Some(self.delivery.draw_epoch(term, self.id)),
            has_password: device.has_password,
            has_other_devices: row.devices.len() > 1,
            device: device.device,
            is_restricted: self.is_restricted(&request.user)?,
            newest_seq: row.next_seq - 1,
            lost: row.lost.clone(),
        })
    }

    /// What an account knows of the device that logs in.
    fn device_of(&self, request: &Authenticate) -> Result<DeviceRecord, Error> {
        if request.device != 0 {
            return self.device(&request.user, request.device);
        }
        let view = self.view();
        let row = reader(&view).user(&request.user);
        let row = row.map_err(|error| self.read_failed(error))?;
        let mut devices = row.iter().flat_map(|row| &row.devices);
        let known =
            devices.find(|known| auth::device_is_welcome(&request.key, Some(&known.key_hash)));
        // An unknown number, because device numbers begin at 1.
        self.device(&request.user, known.map_or(0, |known| known.device))
    }

    /// What an account knows of a device.
    pub(super) fn device(&self, user: &str, device: u32) -> Result<DeviceRecord, Error> {
        self.read_device(user, device)
            .map_err(|error| self.read_failed(error))
    }

    fn read_device(&self, user: &str, device: u32) -> Result<DeviceRecord, storage::Error> {
        let view = self.view();
        let reader = reader(&view);
        let Some(row) = reader.user(user)?.filter(|row| !row.removed) else {
            return Ok(DeviceRecord::Unknown);
        };
        if let Some(known) = row.devices.iter().find(|known| known.device == device) {
            let known = known.clone();
            return Ok(if row.suspended {
                DeviceRecord::Rejected(known.key_hash, Code::Suspended)
            } else {
                DeviceRecord::Known(Box::new(row), known)
            });
        }
        let former = reader.former_device(user, device)?;
        Ok(former.map_or(DeviceRecord::Unknown, |former| {
            let reason = former.reason();
            DeviceRecord::Rejected(former.key_hash, reason)
        }))
    }

    /// Answers a question for which the rows of the shard suffice.
    pub(super) async fn read<T>(
        &self,
        response: impl FnOnce(&Reader<'_>) -> Result<T, queries::Error> + Send,
    ) -> Result<T, Error> {
        self.barrier.confirm().await?;
        response(&reader(&self.view())).map_err(|error| match error {
            queries::Error::Store(error) => self.read_failed(error),
            queries::Error::Invalid(error) => Error::Internal(error.to_string()),
        })
    }

    /// A user's contact list.
    pub(super) async fn read_contacts(&self, request: &ReadContacts) -> Result<Contacts, Error> {
        let user = parse(&request.user)?;
        let contacts = self.read(|rows| Ok(rows.contacts(user.as_str())?)).await?;
        Ok(Contacts {
            contacts,
            is_attached: self.delivery.is_attached(&user, DeviceId(request.device)),
        })
    }

    /// Returns a position in the log at or after every command that has been answered.
    pub(super) async fn read_log_position(&self) -> Result<LogPosition, Error> {
        self.barrier.confirm().await?;
        let end = self
            .group
            .log_end()
            .map_err(|error| self.read_failed(error))?;
        Ok(LogPosition {
            term: end.term,
            index: end.index,
        })
    }

    /// Whether the shard can do without a node.
    pub(super) async fn read_majority(&self, without: &str) -> Result<Majority, Error> {
        self.barrier.confirm().await?;
        let state = self.group.state().now();
        let is_there = |id: &ReplicaId| {
            let node = state.members.get(id);
            node.is_some_and(|node| node.to_string() == without)
        };
        let responses = |id: &ReplicaId| *id == self.id || self.group.hears(*id);
        let has_all = |id: &ReplicaId| {
            let matched = state.matched.get(id).copied().flatten();
            *id == self.id || matched >= state.last_applied
        };
        let voters = state.voters.iter();
        let rest = voters.filter(|id| !is_there(id) && responses(id) && has_all(id));
        Ok(Majority {
            // While the voters change, both the old and the new ones need a majority. That soon ends.
            remains: !state.voters_change && 2 * rest.count() > state.voters.len(),
            node_responds: state.members.keys().any(|id| is_there(id) && responses(id)),
        })
    }

    /// Those of these files that the disks of nodes must have.
    pub(super) async fn find_media(&self, ids: Vec<String>) -> Result<Vec<String>, Error> {
        self.barrier.confirm().await?;
        let wanted: HashSet<String> = ids.into_iter().collect();
        let (mut known, mut after) = (Vec::new(), None);
        loop {
            let page = reader(&self.view()).media_page(&mut after);
            let page = page.map_err(|error| self.read_failed(error))?;
            if page.is_empty() {
                break;
            }
            let found = page.into_iter();
            let found = found.filter(|(_, id, row)| !row.is_in_bucket && wanted.contains(id));
            known.extend(found.map(|(_, id, _)| id));
            tokio::task::yield_now().await;
        }
        // A replica that is removed meanwhile loses its rows.
        self.barrier.confirm().await?;
        Ok(known)
    }

    /// The cluster's state in the meta shard. The caller already has the state of `known_epoch`.
    pub(super) async fn read_cluster(&self, known_epoch: u64) -> Result<ClusterState, Error> {
        self.barrier.confirm().await?;
        let view = self.view();
        let key = Key::Cluster(view.home());
        let cluster = cluster_since(view.store().as_ref(), &key, known_epoch)
            .map_err(|error| self.read_failed(error))?;
        // The state is not recorded yet: the meta shard's first command is on its way.
        cluster.ok_or(Error::Unknown)
    }

    /// Passes a signal to the connected devices of its recipient, as far as the recipient allows it. Returns how many devices get
    /// it. A signal is worth no confirmed read: a former leader has no attachments soon.
    pub(super) fn signal(&self, request: EphemeralRequest) -> Result<u32, Error> {
        if !self.serves() {
            return Err(Error::NotLeader { leader: None });
        }
        let signal = request.event.as_ref();
        let (to, from) = signal.map_or(("", ""), |signal| (&signal.to, &signal.from));
        let (to, from) = (parse(to)?, parse(from)?);
        let allowed = queries::allowed(&reader(&self.view()), &to, &from, request);
        let Some(allowed) = allowed.map_err(|error| self.read_failed(error))? else {
            return Ok(0);
        };
        let signal = allowed.event.as_ref().and_then(|said| said.event.as_ref());
        let device = match signal {
            Some(ephemeral_event::Event::Iq(query)) => Some(DeviceId(query.to_device)),
            _ => None,
        };
        Ok(self.delivery.signal(&to, device, &allowed))
    }
}

fn parse(user: &str) -> Result<UserId, Error> {
    UserId::parse(user).map_err(|error| Error::Internal(error.to_string()))
}

fn not_authenticated(error: v1::Error) -> Authenticated {
    Authenticated {
        error: Some(error),
        ..Authenticated::default()
    }
}

/// The cluster's row, or only its epoch if that is `known_epoch`: in a large cluster the row takes megabytes.
fn cluster_since(
    store: &(impl Read + ?Sized),
    key: &Key<'_>,
    known_epoch: u64,
) -> Result<Option<ClusterState>, storage::Error> {
    let newest: Option<ClusterEpoch> = value::get(store, key)?;
    match newest {
        Some(ClusterEpoch { epoch }) if epoch == known_epoch => Ok(Some(ClusterState {
            epoch,
            ..ClusterState::default()
        })),
        _ => value::get(store, key),
    }
}

#[cfg(test)]
mod tests {
    use roost_base::types::ReplicaId;
    use roost_state::storage::keys::Home;
    use roost_state::storage::memory::MemoryStore;
    use roost_state::storage::{Batch, Store as _};

    use super::*;

    #[test]
    fn a_node_that_knows_the_cluster_is_only_told_so() {
        let home = Home {
            replica: ReplicaId(1),
            generation: 1,
        };
        let key = Key::Cluster(home);
        let cluster = ClusterState {
            cluster_id: "one".to_owned(),
            epoch: 7,
            ..ClusterState::default()
        };
        let store = MemoryStore::new();
        let mut batch = Batch::default();
        batch.put_row(&key, &cluster);
        store.write(batch).expect("written");
        let since = |epoch| cluster_since(&store, &key, epoch).expect("read");
        for behind in [0, 6, 8] {
            assert_eq!(since(behind), Some(cluster.clone()));
        }
        let told = since(7).expect("there");
        assert_eq!((told.epoch, told.cluster_id), (7, String::new()));
    }
}
