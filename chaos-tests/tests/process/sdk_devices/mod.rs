//! Devices that run the native SDK or the TypeScript SDK, behind one interface.

use std::collections::BTreeMap;
use std::process::Stdio;

use anyhow::{Context as _, Result, ensure};
use roost_chaos_tests::test_cluster::{TestCluster, with_timeout};
use roost_client::Credentials;
use roost_sdk::{Content, Message, Options, Roost};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};

use crate::STEP_TIMEOUT;
use crate::doc_examples::project_root;

/// A signed-in device.
pub(crate) enum Device {
    Native(Roost),
    TypeScript(Box<Script>),
}

/// A process that runs `web/tests/sdk_device.mjs`.
pub(crate) struct Script {
    process: Child,
    output: Lines<BufReader<ChildStdout>>,
}

/// A message as a device shows it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Shown {
    pub(crate) id: String,
    /// The type of the content in the TypeScript SDK, such as `text` or `deleted`.
    pub(crate) kind: String,
    pub(crate) text: String,
    /// The name, media type and size of a file, or the type and payload of a custom message.
    pub(crate) details: Value,
    pub(crate) is_reply: bool,
    pub(crate) is_edited: bool,
    pub(crate) reactions: BTreeMap<String, String>,
}

impl Device {
    pub(crate) async fn native(cluster: &TestCluster, credentials: &Credentials) -> Result<Self> {
        let options = Options {
            path: store_path(cluster, credentials),
            servers: cluster.local.client_urls(),
            storage_key: vec![7; 32],
            ..Options::default()
        };
        let roost = Roost::open(options).await?;
        let json = serde_json::to_string(credentials)?;
        roost.sign_in_with_credentials(json).await?;
        Ok(Self::Native(roost))
    }

    pub(crate) fn typescript(cluster: &TestCluster, credentials: &Credentials) -> Result<Self> {
        let mut process = Command::new("node")
            .current_dir(project_root())
            .args(["--no-warnings", "web/tests/sdk_device.mjs"])
            .arg(store_path(cluster, credentials))
            .arg(cluster.local.node(1).web_url())
            .arg(serde_json::to_string(credentials)?)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .context("this test requires Node.js")?;
        let output = BufReader::new(process.stdout.take().context("stdout is not piped")?).lines();
        Ok(Self::TypeScript(Box::new(Script { process, output })))
    }

    /// Returns the last `limit` messages of a chat, oldest first.
    pub(crate) async fn messages(&mut self, chat: &str, limit: u32) -> Result<Vec<Shown>> {
        Ok(match self {
            Self::Native(roost) => {
                let messages = roost.get_messages(chat.into(), limit, None).await?;
                messages.into_iter().map(Shown::from_native).collect()
            }
            Self::TypeScript(script) => {
                let messages = script.call(json!(["getMessages", chat, limit])).await?;
                let messages = messages.as_array().context("expected a list")?;
                messages.iter().map(Shown::from_typescript).collect()
            }
        })
    }

    /// Queues a custom message.
    pub(crate) async fn send_custom(
        &mut self,
        chat: &str,
        [custom_type, payload, text]: [&str; 3],
    ) -> Result<()> {
        match self {
            Self::Native(roost) => {
                let [chat, custom_type, payload, text] =
                    [chat, custom_type, payload, text].map(str::to_owned);
                roost
                    .send_custom(chat, custom_type, payload, text, None)
                    .await?;
            }
            Self::TypeScript(script) => {
                let draft = json!({
                    "type": "custom", "customType": custom_type, "payload": payload, "text": text,
                });
                script.call(json!(["send", chat, draft])).await?;
            }
        }
        Ok(())
    }
}

impl Script {
    /// Calls a method of the SDK. `call` is its name followed by its arguments.
    async fn call(&mut self, call: Value) -> Result<Value> {
        let input = self.process.stdin.as_mut().context("stdin is not piped")?;
        input.write_all(format!("{call}\n").as_bytes()).await?;
        let line = with_timeout(STEP_TIMEOUT, "the SDK", self.output.next_line()).await??;
        let mut result: Value = serde_json::from_str(&line.context("the SDK has exited")?)?;
        ensure!(result["error"].is_null(), "{}", result["error"]);
        Ok(result["value"].take())
    }
}

impl Shown {
    fn from_native(message: Message) -> Self {
        let (kind, details) = match message.content {
            Content::Text => ("text", Value::Null),
            Content::File { metadata: file } => {
                ("file", json!([file.name, file.mime_type, file.size_bytes]))
            }
            Content::Custom {
                custom_type,
                payload,
            } => ("custom", json!([custom_type, payload])),
            Content::Deleted { .. } => ("deleted", Value::Null),
            Content::Redacted => ("redacted", Value::Null),
            Content::Unsupported => ("unsupported", Value::Null),
            Content::GroupChanged { .. } => ("group", Value::Null),
            Content::Gap { .. } => ("gap", Value::Null),
            Content::AccountChanged { .. } => ("account", Value::Null),
        };
        Self {
            id: message.id,
            kind: kind.to_owned(),
            text: message.text,
            details,
            is_reply: message.reply.is_some(),
            is_edited: message.is_edited,
            reactions: message.reactions.into_iter().collect(),
        }
    }

    fn from_typescript(message: &Value) -> Self {
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let content = &message["content"];
        let file = &content["file"];
        let reactions = message["reactions"].as_object().into_iter().flatten();
        Self {
            id: text(&message["id"]),
            kind: text(&content["type"]),
            text: text(&content["text"]),
            details: match content["type"].as_str() {
                Some("file") => json!([file["name"], file["mimeType"], file["sizeBytes"]]),
                Some("custom") => json!([content["customType"], content["payload"]]),
                _ => Value::Null,
            },
            is_reply: message["reply"].is_object(),
            is_edited: message["isEdited"] == true,
            reactions: reactions
                .map(|(user, emoji)| (user.clone(), text(emoji)))
                .collect(),
        }
    }
}

fn store_path(cluster: &TestCluster, credentials: &Credentials) -> String {
    let name = format!("{}-{}.db", credentials.user, credentials.device);
    cluster.directory().join(name).display().to_string()
}
