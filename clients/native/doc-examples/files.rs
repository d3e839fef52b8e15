use roost_sdk::{Attachment, Content, Error, Message, Roost};

/// Sends a PDF file with a caption. The upload continues in the background.
pub(crate) async fn send_pdf(roost: &Roost, chat: &str, path: &str) -> Result<Message, Error> {
    let attachment = Attachment {
        path: path.into(),
        mime_type: "application/pdf".into(),
        text: "The menu".into(),
        ..Attachment::default()
    };
    roost.send_file(chat.into(), attachment, None).await
}

/// Downloads a message's file to `path`. Returns false if it has expired or was deleted.
pub(crate) async fn save_as(roost: &Roost, message: Message, path: &str) -> Result<bool, Error> {
    let events = roost.subscribe();
    roost.download(message.clone()).await?;
    loop {
        // A `Message` is a snapshot, so read it again after each event.
        let current = roost.get_message(message.chat.clone(), message.local_id);
        match current.await?.map(|it| it.content) {
            Some(Content::File { metadata }) if metadata.is_downloaded => break,
            Some(Content::File { metadata }) if !metadata.is_expired => events.next().await,
            _ => return Ok(false),
        };
    }
    roost.save_file(message, path.into()).await?;
    Ok(true)
}
