//! The state of a user's chats, which their devices share: pinned, muted, archived, accepted and
//! cleared. The shard merges what each device reports, and passes changes on to the other devices.

use roost_base::ids::{UserId, UserRef};
use roost_proto::chat_state::BATCH_MAX;
use roost_proto::storage::MergeChatStates;
use roost_proto::v1::{ChatState, ChatStates, Code, Envelope, notice};

use crate::rows;
use crate::shard::delivery::{notices, push_eligibility, sent_copies};
use crate::shard::engine::context::Context;
use crate::shard::engine::rejection::{Handled, done, reject};

/// Maximum number of chats with a state per user. All of them must fit into one gRPC response.
const CHATS_MAX: u32 = 20_000;

/// Merges states into the stored ones. If the user has too many chats, the states of known chats
/// are still merged.
pub(crate) fn merge(ctx: &mut Context<'_>, merge: &MergeChatStates) -> Handled {
    let user_id = UserRef::new(&merge.user);
    let mut user = ctx.authorize_device(user_id, merge.by_device)?;
    let is_valid = |state: &ChatState| UserId::is_valid(&state.chat) && state.is_in_range();
    if merge.chats.len() > BATCH_MAX || !merge.chats.iter().all(is_valid) {
        let reason = "a chat state is malformed, or there are more than 100";
        return reject(Code::Invalid, reason);
    }
    let mut account = ctx.settings(user_id)?;
    let mut changed = Vec::new();
    let mut outcome = Ok(done());
    for update in &merge.chats {
        let chat = UserRef::new(&update.chat);
        let mut state = ctx
            .txn
            .modify_or_default(rows::ChatState, (user_id, chat))?;
        if !state.existed() && account.chat_states >= CHATS_MAX {
            outcome = reject(Code::QueueFull, "too many chats");
        } else if state.merge(update) {
            account.chat_states += u32::from(!state.existed());
            changed.push(ChatState {
                chat: update.chat.clone(),
                ..state.clone()
            });
        }
    }
    // A device that is added later fetches the states.
    if !changed.is_empty() && user.devices.len() > 1 {
        let notice = notice::Notice::ChatsChanged(ChatStates {
            chats: changed.clone(),
        });
        let envelope = Envelope {
            from: merge.user.clone(),
            device: merge.by_device,
            to: merge.user.clone(),
            ..notices::envelope(ctx, notice)
        };
        sent_copies::append(ctx, &mut user, envelope, notices::TTL_MS)?;
    }
    for state in &changed {
        let cleared = state
            .cleared_entries
            .filter(|it| it.incarnation == user.incarnation);
        let seq = match state.is_muted() {
            true => u64::MAX,
            false => cleared.unwrap_or_default().seq,
        };
        push_eligibility::settle(
            ctx,
            &mut user,
            merge.by_device,
            UserRef::new(&state.chat),
            seq,
        );
    }
    outcome
}
