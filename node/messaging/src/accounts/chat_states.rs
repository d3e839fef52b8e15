//! The state of a user's chats, which their devices share.

use roost_proto::peer::{ReadChatStates, shard_request, shard_response};
use roost_proto::storage::{MergeChatStates, command};
use roost_proto::v1::{ChatStates, Error};

use super::{Accounts, Identity, invalid, unexpected_response};

impl Accounts {
    /// Returns the state of each of the user's chats that has one.
    ///
    /// # Errors
    /// `UNAVAILABLE` if the shard does not respond.
    pub async fn list_chat_states(&self, identity: &Identity) -> Result<ChatStates, Error> {
        let request = shard_request::Request::ReadChatStates(ReadChatStates {
            user: identity.user.to_string(),
        });
        match self
            .query(identity.caller(), &identity.user, request)
            .await?
        {
            shard_response::Response::ChatStates(states) => Ok(states),
            _ => Err(unexpected_response()),
        }
    }

    /// Merges states into the stored ones, and notifies the user's other devices of the changes.
    ///
    /// # Errors
    /// `INVALID`, `QUEUE_FULL` if the user has too many chats, or a rejection by the shard.
    pub async fn merge_chat_states(
        &self,
        identity: &Identity,
        states: ChatStates,
    ) -> Result<(), Error> {
        // This bounds the size of the log entry.
        if states.chats.len() > roost_proto::chat_state::BATCH_MAX {
            return Err(invalid("at most 100 chat states can be merged at once"));
        }
        for state in &states.chats {
            roost_base::ids::UserId::parse(&state.chat).map_err(invalid)?;
        }
        let command = command::Command::MergeChatStates(MergeChatStates {
            user: identity.user.to_string(),
            by_device: identity.device,
            chats: states.chats,
        });
        self.propose_as(identity, command).await
    }
}
