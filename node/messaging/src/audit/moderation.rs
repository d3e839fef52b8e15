//! Decides which of an app backend's commands a restore must not undo, and encrypts them for the
//! audit log, which must not name users.
//!
//! All matches are exhaustive, so a new command, action or field does not compile until it is
//! classified here.

#![deny(clippy::wildcard_enum_match_arm)]

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use prost::Message as _;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use roost_base::auth::ClusterSecret;
use roost_base::ids::UserRef;
use roost_proto::storage::change_group::Action;
use roost_proto::storage::command::Command;
use roost_proto::storage::{
    self, AccessList, AddAppUser, ChangeGroup, GroupEdit, change_media, moderation,
};

/// Returns the kind of moderation that a backend's command is, and the command that repeats it.
/// Returns `None` unless it removes content, restricts a user, or lifts a ban or mute.
#[must_use]
pub fn of(command: &Command) -> Option<(&'static str, Command)> {
    match command {
        Command::DeleteMessage(_) => Some(("delete-message", command.clone())),
        Command::WithdrawMessages(_) => Some(("withdraw-messages", command.clone())),
        Command::ChangeMedia(change) => {
            let is_deletion = matches!(change.step, Some(change_media::Step::Delete(_)));
            is_deletion.then(|| ("delete-file", command.clone()))
        }
        Command::SetPeer(set) => (set.peer_incarnation == 0).then(|| ("end-pair", command.clone())),
        Command::ChangeGroup(change) => of_group(change),
        // The log keeps no names of users, so a new name is logged as `Action::RenameUser`.
        Command::AddAppUser(AddAppUser { user, removes_avatar, name: _, device: _ }) => {
            let removal = AddAppUser {
                user: user.clone(),
                removes_avatar: true,
                ..AddAppUser::default()
            };
            removes_avatar.then_some(("remove-avatar", Command::AddAppUser(removal)))
        }
        // These are logged under their own actions, as they are for an administrator.
        Command::Suspend(_) | Command::RemoveDevice(_) | Command::RemoveAllDevices(_)
        | Command::RemoveAccount(_) | Command::AddDevice(_) | Command::ChangeService(_)
        | Command::SetRegistrationLock(_) | Command::ReplayLockout(_)
        // An account's changes to its own messages and data.
        | Command::Send(_) | Command::Ack(_) | Command::MarkRead(_)
        | Command::RequestPin(_) | Command::Register(_) | Command::CreateLinkCode(_)
        | Command::RenameDevice(_) | Command::SetBlocked(_) | Command::MergeChatStates(_)
        | Command::SetContact(_) | Command::Subscribe(_) | Command::SetProfile(_)
        | Command::Publish(_) | Command::Retract(_) | Command::SetPushTarget(_)
        | Command::PublishKeys(_) | Command::SubmitReport(_)
        // The cluster's own work.
        | Command::Expire(_) | Command::Trim(_) | Command::Inbound(_) | Command::OutboxTrim(_)
        | Command::PauseTrimming(_) | Command::SweepDedupEntries(_) | Command::ReserveSms(_)
        | Command::ChargeLookups(_) | Command::TouchDevice(_) | Command::RunJob(_)
        | Command::FinishJob(_) | Command::WakeDevices(_) | Command::CheckConsistency(_)
        | Command::Split(_) | Command::Bootstrap(_) | Command::SetShardTarget(_)
        | Command::AddShard(_) | Command::RaiseFeatureLevel(_) | Command::RecordBackup(_)
        | Command::RotateAdminToken(_) | Command::UpdateNode(_) | Command::JoinNode(_)
        | Command::SetNodeState(_) | Command::RetireNode(_) | Command::StartMove(_)
        | Command::CancelMove(_) | Command::FinishMove(_) | Command::PreferLeader(_)
        | Command::RecoverShard(_) | Command::PauseMoves(_) => None,
    }
}

/// Decrypts `AuditRecord::change`. Returns `None` if it is damaged or from an unrelated cluster.
#[must_use]
pub fn open(secret: &ClusterSecret, text: &str) -> Option<Command> {
    let mut bytes = URL_SAFE_NO_PAD.decode(text).ok()?;
    let (nonce, sealed) = bytes.split_first_chunk_mut::<NONCE_LEN>()?;
    let nonce = Nonce::assume_unique_for_key(*nonce);
    let encoded = key(secret)
        .open_in_place(nonce, Aad::empty(), sealed)
        .ok()?;
    storage::Command::decode(&*encoded).ok()?.command
}

/// Encrypts a command with ChaCha20-Poly1305 (RFC 8439) and a random nonce.
pub(super) fn seal(secret: &ClusterSecret, command: Command) -> String {
    let command = Some(command);
    let mut bytes = storage::Command { command }.encode_to_vec();
    let nonce: [u8; NONCE_LEN] = rand::random();
    key(secret)
        .seal_in_place_append_tag(
            Nonce::assume_unique_for_key(nonce),
            Aad::empty(),
            &mut bytes,
        )
        .expect("a command is far below the cipher's size limit");
    URL_SAFE_NO_PAD.encode([&nonce[..], &bytes].concat())
}

fn key(secret: &ClusterSecret) -> LessSafeKey {
    let key = UnboundKey::new(&CHACHA20_POLY1305, &secret.audit_log_key());
    LessSafeKey::new(key.expect("the key has 32 bytes"))
}

fn of_group(change: &ChangeGroup) -> Option<(&'static str, Command)> {
    let mut change = change.clone();
    let kind = match change.action.as_mut()? {
        Action::Moderate(request) => match request.action.as_ref()? {
            moderation::Action::DeleteMessage(_) | moderation::Action::DeleteReported(_) => {
                "delete-message"
            }
            moderation::Action::DeleteGroup(_) => "delete-group",
            moderation::Action::Restrict(it) => match (it.list() == AccessList::Bans, it.is_listed)
            {
                (true, true) => "ban",
                (true, false) => "unban",
                (false, true) => "mute",
                (false, false) => "unmute",
            },
        },
        Action::EditAsService(GroupEdit {
            name,
            add,
            remove,
            roles,
            only_admins_post,
            avatar,
        }) => {
            add.clear();
            // Only the app can name an app group, so its name is never a user's content.
            let replaces_name = !name.is_empty() && !UserRef::new(&change.group).is_app_group();
            let restricts = !remove.is_empty() || !roles.is_empty() || only_admins_post.is_some();
            (restricts || replaces_name || avatar.is_some()).then_some("edit-group")?
        }
        // Members make these themselves.
        Action::Create(_) | Action::Edit(_) | Action::Invite(_) | Action::Join(_) => return None,
    };
    Some((kind, Command::ChangeGroup(change)))
}

#[cfg(test)]
mod tests {
    use roost_proto::storage::DeleteMessage;

    use super::*;

    #[test]
    fn sealed_command_opens_only_unchanged_and_with_its_secret() {
        let secret = ClusterSecret::new(&[1; 32]);
        let command = Command::DeleteMessage(DeleteMessage::default());
        let text = seal(&secret, command.clone());
        assert_eq!(open(&secret, &text), Some(command));
        assert_eq!(open(&ClusterSecret::new(&[2; 32]), &text), None);
        assert!((0..text.len()).all(|end| open(&secret, &text[..end]).is_none()));
    }
}
