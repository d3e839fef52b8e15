//! Runs the native SDK as a device in the chaos tests. It has the same input and output as
//! `tests/browser/chaos_sdk_device.mjs`.

use anyhow::Result;
use roost_client::Code;
use roost_sdk::{Content, Message, Options, Roost, SYSTEM_CHAT};
use serde::Deserialize;
use serde_json::{Value, json};

#[derive(Deserialize)]
struct Settings {
    path: String,
    nodes: Vec<String>,
    certificate: String,
    credentials: Value,
    chat: String,
}

#[derive(Deserialize)]
struct Request {
    text: Option<String>,
    from: i64,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let Settings {
        path,
        nodes,
        certificate,
        credentials,
        chat,
    } = serde_json::from_str(&std::env::var("ROOST_DEVICE")?)?;
    let options = Options {
        path,
        servers: nodes,
        storage_key: vec![7; 32],
        ca_file: Some(certificate),
        proxy: None,
        is_background: false,
        encryption: None,
    };
    let roost = Roost::open(options).await?;
    roost
        .sign_in_with_credentials(credentials.to_string())
        .await?;
    for line in std::io::stdin().lines() {
        let Request { text, from } = serde_json::from_str(&line?)?;
        if let Some(text) = text {
            roost.send(chat.clone(), text, None).await?;
        }
        // The checker follows the order in which the messages were stored.
        let mut messages = roost.get_messages(chat.clone(), u32::MAX, None).await?;
        messages.retain(|message| message.local_id >= from);
        messages.sort_by_key(|message| message.local_id);
        let notices = roost
            .get_messages(SYSTEM_CHAT.into(), u32::MAX, None)
            .await?;
        let has_loss_notice = notices
            .iter()
            .any(|notice| notice.content == Content::Gap { is_rollback: true });
        let snapshot = json!({
            "messages": Value::from_iter(messages.into_iter().map(describe)),
            "has_history": roost.account().await?.unwrap_or_default().server_history_ms > 0,
            "has_loss_notice": has_loss_notice,
        });
        println!("{snapshot}");
    }
    Ok(())
}

fn describe(message: Message) -> Value {
    let code = message
        .rejection_code
        .as_deref()
        .and_then(Code::from_str_name)
        .map(i32::from);
    let status = message
        .status
        .map(|status| format!("{status:?}").to_lowercase());
    json!({
        "local_id": message.local_id,
        "id": message.id,
        "text": message.text,
        "message_ref": message.message_ref,
        "queue_position": message.queue_position,
        "status": status.map(|name| json!({ "type": name, "code": code })),
    })
}
