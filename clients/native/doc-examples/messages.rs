use roost_sdk::{ChatPatch, Error, Message, Roost};

/// Stores the text of the input field, and sends a typing notification.
pub(crate) async fn save_draft(roost: &Roost, chat: &str, text: &str) -> Result<(), Error> {
    roost.send_typing(chat.into(), !text.is_empty()).await?;
    let patch = ChatPatch {
        draft: Some(text.into()),
        ..ChatPatch::default()
    };
    roost.update_chat(chat.into(), patch).await
}

/// Sends the draft. This returns once the message is stored, also while offline.
pub(crate) async fn send_draft(roost: &Roost, chat: &str) -> Result<Message, Error> {
    roost.send_typing(chat.into(), false).await?;
    let draft = roost.get_chat(chat.into()).await?.draft;
    roost.send(chat.into(), draft, None).await
}

/// Waits for an unread message, reacts to it and replies.
pub(crate) async fn reply_to_unread(roost: &Roost, id: &str, text: &str) -> Result<Message, Error> {
    // Subscribe before reading, so that no change is missed.
    let events = roost.subscribe();
    loop {
        let chat = roost.get_chat(id.into()).await?;
        if let Some(message) = chat.last_message.filter(|_| chat.unread > 0) {
            roost.react(message.clone(), "👍".into()).await?;
            return roost.send(chat.id, text.into(), Some(message)).await;
        }
        events.next().await;
    }
}
