//! Determines which users a request refers to, so that it reaches their shard across splits.
//!
//! The router and the leader use the same function. The leader checks ownership *after* it has
//! served a read: a shard never regains a user, so it then also owned the user during the read.

use roost_base::failpoints::{self, Failpoint};
use roost_base::ids::user_hash;
use roost_proto::peer::shard_request::Request;
use roost_proto::peer::{FindUsers, ReadMemberKeys};
use smallvec::SmallVec;

use super::{Error, Replica};
use crate::blobs::BlobId;

/// The [hashes](user_hash) of the users whose rows a request reads or changes.
pub type Subjects = SmallVec<u64, 1>;

/// Returns the subjects of a request. A request to the shard as a whole does not have any.
#[must_use]
pub fn subjects(request: &Request) -> Subjects {
    let user = match request {
        Request::Authenticate(request) => &request.user,
        Request::ReadAccount(request) => &request.user,
        Request::ExportUser(request) => &request.user,
        Request::ReadChatStates(request) => &request.user,
        Request::ReadContacts(request) => &request.user,
        Request::ReadProfile(request) => &request.user,
        Request::ReadKeys(request) => &request.user,
        Request::ReadPublishedItems(request) => &request.user,
        Request::ReadGroup(request) => &request.group,
        Request::ReadAccessList(request) => &request.owner,
        Request::ReadGroups(request) => &request.user,
        Request::ReadGroupReceipts(request) => &request.group,
        Request::ReadFileRecipients(request) => &request.group,
        Request::ReadMedia(request) => &request.user,
        Request::ReadLookupBudget(request) => &request.user,
        Request::Propose(proposal) => return proposal.subject_hash.into_iter().collect(),
        Request::Ephemeral(request) => {
            return request.event.iter().map(|it| user_hash(&it.to)).collect();
        }
        Request::FindUsers(FindUsers { users, .. })
        | Request::ReadMemberKeys(ReadMemberKeys { users }) => {
            return users.iter().map(|it| user_hash(it)).collect();
        }
        Request::FindRequiredMedia(_)
            if failpoints::is_enabled(Failpoint::CleanerIgnoresSplits) =>
        {
            return Subjects::new();
        }
        Request::FindRequiredMedia(request) => {
            let ids = request.ids.iter().filter_map(|id| BlobId::parse(id));
            return ids.map(BlobId::owner_hash).collect();
        }
        Request::ListUsers(_)
        | Request::ListFiles(_)
        | Request::ExportRestrictions(_)
        | Request::ReadCluster(_)
        | Request::CheckQuorum(_)
        | Request::ChargeBudget(_)
        | Request::PrepareBackup(_)
        | Request::ReadLogPosition(_) => return Subjects::new(),
    };
    Subjects::from([user_hash(user)])
}

impl Replica {
    /// Returns [`Error::Moved`] if any of these users has moved to another shard.
    pub(super) fn check_ownership(&self, subjects: &[u64]) -> Result<(), Error> {
        let view = self.view();
        if subjects.iter().all(|hash| view.owns(*hash))
            || failpoints::is_enabled(Failpoint::MovedUnchecked)
        {
            return Ok(());
        }
        Err(Error::Moved {
            shards: view.shards(),
        })
    }
}
