//! The state of a user's chats, which their devices share: pinned, muted, archived, accepted and
//! cleared. The shard merges what each device reports, and passes changes on to the other devices.

use std::ops::ControlFlow;

use roost_base::ids::{UserId, UserRef};
use roost_proto::chat_state::BATCH_MAX;
use roost_proto::storage::{MergeChatStates, Outcome};
use roost_proto::v1::{ChatState, ChatStates, Code, Contact, Envelope, notice};

use super::{push_eligibility, settings};
use crate::shard::engine::apply_context::ApplyContext;
use crate::shard::engine::rejection::{done, rejected};
use crate::shard::queue::{notices, sent_copies};
use crate::storage::Error;
use crate::storage::keys::{self, Key};

/// Maximum number of chats with a state per user. All of them must fit into one gRPC response.
const CHATS_MAX: u32 = 20_000;

/// Merges states into the stored ones. If the user has too many chats, the states of known chats
/// are still merged.
pub(crate) fn merge(
    ctx: &mut ApplyContext<'_, '_>,
    merge: &MergeChatStates,
) -> Result<Outcome, Error> {
    let user_id = UserRef::new(&merge.user);
    let mut user = match settings::authorize_device(ctx, user_id, merge.by_device)? {
        ControlFlow::Continue(user) => user,
        ControlFlow::Break(rejection) => return Ok(rejection),
    };
    let is_valid = |state: &ChatState| UserId::is_valid(&state.chat) && state.is_in_range();
    if merge.chats.len() > BATCH_MAX || !merge.chats.iter().all(is_valid) {
        let reason = "a chat state is malformed, or there are more than 100";
        return Ok(rejected(Code::Invalid, reason));
    }
    let mut account = settings::load(ctx, user_id)?;
    let mut changed = Vec::new();
    let mut outcome = done();
    for update in &merge.chats {
        let key = Key::ChatState(ctx.prefix(), user_id, UserRef::new(&update.chat));
        let stored: Option<ChatState> = ctx.txn.row(&key)?;
        let is_new = stored.is_none();
        let mut state = stored.unwrap_or_default();
        if is_new && account.chat_states >= CHATS_MAX {
            outcome = rejected(Code::QueueFull, "too many chats");
        } else if state.merge(update) {
            account.chat_states += u32::from(is_new);
            ctx.txn.put_row(&key, &state);
            if state.is_muted()
                && push_eligibility::withdraw_alert(
                    ctx,
                    &mut user,
                    UserRef::new(&update.chat),
                    u64::MAX,
                )
            {
                ctx.txn.put_user(user_id, user.clone());
            }
            state.chat.clone_from(&update.chat);
            changed.push(state);
        }
    }
    if changed.is_empty() {
        return Ok(outcome);
    }
    settings::put(ctx, user_id, &account);
    // A device that is added later fetches the states.
    if user.devices.len() > 1 {
        let notice = notice::Notice::ChatsChanged(ChatStates { chats: changed });
        let envelope = Envelope {
            from: merge.user.clone(),
            device: merge.by_device,
            to: merge.user.clone(),
            ..notices::envelope(ctx, notice)
        };
        sent_copies::append(ctx, user_id, &mut user, envelope, notices::TTL_MS)?;
        ctx.txn.put_user(user_id, user);
    }
    Ok(outcome)
}

/// Returns a user's state of a chat, without its id.
pub(crate) fn load(
    ctx: &ApplyContext<'_, '_>,
    user_id: UserRef<'_>,
    chat: UserRef<'_>,
) -> Result<ChatState, Error> {
    let state = ctx.txn.row(&Key::ChatState(ctx.prefix(), user_id, chat))?;
    Ok(state.unwrap_or_default())
}

/// Whether a user has accepted `peer`'s chat or has them in the contact list.
pub(crate) fn has_accepted(
    ctx: &ApplyContext<'_, '_>,
    user_id: UserRef<'_>,
    peer: UserRef<'_>,
) -> Result<bool, Error> {
    if load(ctx, user_id, peer)?.is_accepted() {
        return Ok(true);
    }
    let contact: Option<Contact> = ctx.txn.row(&Key::Contact(ctx.prefix(), user_id, peer))?;
    Ok(contact.is_some_and(|contact| contact.is_listed))
}

/// Deletes all of a user's chat states, without notifying their devices.
pub(crate) fn remove_all(
    ctx: &mut ApplyContext<'_, '_>,
    user_id: UserRef<'_>,
) -> Result<(), Error> {
    let mut account = settings::load(ctx, user_id)?;
    if std::mem::take(&mut account.chat_states) > 0 {
        settings::put(ctx, user_id, &account);
        let rows = keys::chat_states_of(ctx.prefix(), user_id);
        ctx.txn.delete_range(rows);
    }
    Ok(())
}
