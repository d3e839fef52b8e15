use futures::StreamExt as _;
use roost_client::{AttachOptions, Client, Error, Incoming, Options, SendOptions, message_text};

/// Sends a text message and returns whether it was accepted.
pub(crate) async fn send(options: Options, to: &str) -> Result<bool, Error> {
    let client = Client::connect(options)?;
    let handle = client
        .send(to, "Good morning", SendOptions::default())
        .await?;
    // The handle resolves once the message is fsynced on a majority of replicas, or rejected.
    let is_accepted = handle.await?.is_accepted();
    client.close().await;
    Ok(is_accepted)
}

/// Waits for the next text message and appends it to `history`.
pub(crate) async fn receive(options: Options, history: &mut Vec<String>) -> Result<(), Error> {
    let client = Client::connect(options.attach(AttachOptions::default()))?;
    let mut entries = client.entries();
    while let Some(entry) = entries.next().await {
        let text = match &entry {
            Incoming::Delivery(delivery) => message_text(&delivery.envelope),
            _ => None,
        };
        history.extend(text.as_deref().map(str::to_owned));
        // Acknowledge an entry only after storing it, because the server then deletes it.
        client.ack(entry.cursor());
        if text.is_some() {
            break;
        }
    }
    client.close().await;
    Ok(())
}
