//! A differential test of the rule that a message has one meaning. Generated messages go to a group
//! whose members use the native SDK, the TypeScript SDK, a webhook and XMPP, which must all agree.
//!
//! `PROPTEST_RNG_SEED` selects the first seed, and `ROOST_CONTENT_SEEDS` the number of seeds.

mod generator;

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result, ensure};
use roost_client::{Accounts, Client, Code, Cursor, Relation, SendOptions};
use roost_dev_cluster::Overrides;
use roost_test_harness::cli_runner;
use roost_test_harness::test_cluster::{Setup, TestCluster, poll_until, with_timeout};
use roost_test_harness::xmpp_client::{Account, XmppClient, attribute};
use serde_json::{Value, json};

use self::generator::{FORGED, Generated, Generator};
use crate::mock_app_backend::Webhook;
use crate::sdk_devices::{Device, Sdk, Shown};
use crate::service_accounts::{api_client, run_account_command};
use crate::xmpp_replies_and_edits::relating_to;
use crate::{ANN, BOB, CAROL, STEP_TIMEOUT};

const EVE: &str = "+15550004";
const SERVICE: &str = "shop";
const SETTINGS: &str = "[app]\nprivate_hosts = ['127.0.0.1']\n\
                        [session]\nmessages_per_second = 0\nbytes_per_second = 0";
/// Generated messages per seed. With their targets, they fit into an XMPP stream's id map.
const MESSAGES: u32 = 24;
const SEEDS: u64 = 10;

/// The visible effect of a message.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Effect {
    Post {
        kind: String,
        text: String,
        details: Value,
        is_reply: bool,
    },
    Reaction(String),
    Edit(String),
    Deletion,
}

/// A generated message, and the plain message that it may refer to.
struct Case {
    message: Generated,
    id: String,
    target_id: String,
    /// Unset if the server has rejected the message.
    message_ref: Option<Cursor>,
}

/// A group with a sender and one member of each kind.
struct Group {
    cluster: TestCluster,
    id: String,
    sender: Client,
    devices: [Device; 2],
    webhook: Webhook,
    xmpp: XmppClient,
    /// The webhook's messages and the XMPP stanzas, by seq.
    calls: BTreeMap<u64, Value>,
    stanzas: BTreeMap<u64, String>,
}

#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn accepted_message_has_one_meaning() -> Result<()> {
    let seen = compare_members(Overrides::default()).await?;
    let expected = "custom deletion edit file reaction rejected text".split(' ');
    ensure!(seen.iter().eq(expected), "{seen:?}");
    Ok(())
}

/// Members do not rely on the server's check, which cannot see encrypted messages.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn unchecked_content_is_unsupported_everywhere() -> Result<()> {
    let failpoint = Overrides {
        env: [("ROOST_FAILPOINT".into(), "content-unchecked".into())].into(),
        ..Overrides::default()
    };
    ensure!(compare_members(failpoint).await?.contains("unsupported"));
    Ok(())
}

#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn both_sdks_and_the_http_api_send_custom_messages() -> Result<()> {
    let mut group = Group::start(Overrides::default()).await?;
    let fields = ["com.example.order", r#"{"id":17}"#, "Order 17"];
    for device in &mut group.devices {
        device.send_custom(&group.id, fields).await?;
        let invalid = device.send_custom(&group.id, ["an order", "", "Order"]);
        ensure!(invalid.await.is_err());
    }
    let api = api_client(&group.cluster, &format!("{SERVICE} --name orders")).await?;
    let custom = json!({"type": fields[0], "payload": fields[1]});
    let mut message = json!({"id": "1", "to": group.id, "custom": custom});
    api.call(1, "POST messages", message.clone(), 400).await?;
    message["text"] = fields[2].into();
    api.call(1, "POST messages", message, 200).await?;
    for device in &mut group.devices {
        poll_until(STEP_TIMEOUT, "three custom messages", async || {
            let mut messages = device.messages(&group.id, 10).await?;
            messages.retain(|it| it.text == fields[2] && it.details == json!(fields[..2]));
            Ok((messages.len() == 3).then_some(()))
        })
        .await?;
    }
    group.cluster.finish().await
}

/// Runs all seeds, and returns the names of the outcomes that have occurred.
async fn compare_members(overrides: Overrides) -> Result<BTreeSet<String>> {
    let variable = |name, default| std::env::var(name).map_or(Ok(default), |text| text.parse());
    let first_seed: u64 = variable("PROPTEST_RNG_SEED", 0)?;
    let mut group = Group::start(overrides).await?;
    let mut seen = BTreeSet::new();
    for seed in first_seed..first_seed + variable("ROOST_CONTENT_SEEDS", SEEDS)? {
        let outcomes = group.run(seed).await;
        seen.extend(outcomes.with_context(|| format!("PROPTEST_RNG_SEED={seed}"))?);
    }
    group.cluster.finish().await?;
    Ok(seen)
}

impl Group {
    async fn start(overrides: Overrides) -> Result<Self> {
        let setup = Setup::nodes(1).shards(2).toml(SETTINGS);
        let mut cluster = TestCluster::prepare(setup, |config| config.node(1, overrides))?;
        cluster.local.start_all()?;
        cluster.local.wait_ready().await?;
        let webhook = Webhook::bind().await?;
        api_client(&cluster, SERVICE).await?;
        let command = format!("webhook {SERVICE} {}", webhook.url("http://127.0.0.1")?);
        run_account_command(&cluster, &command, cli_runner::OK).await?;
        let devices = [
            Device::start(
                Sdk::Native,
                &cluster,
                &cluster.add_device(ANN, "phone").await?,
            )
            .await?,
            Device::start(
                Sdk::TypeScript,
                &cluster,
                &cluster.add_device(BOB, "browser").await?,
            )
            .await?,
        ];
        let accounts = Accounts::new(cluster.local.client_urls())?;
        let carol = cluster.add_device(CAROL, "phone").await?;
        let account = Account::add(&accounts, &carol).await?;
        cluster.remove_device(&carol).await?;
        let mut xmpp = XmppClient::log_in(cluster.local.node(1).xmpp_address(), &account).await?;
        xmpp.bind().await?;

        let eve = cluster.add_device(EVE, "phone").await?;
        let members = [ANN, BOB, CAROL, SERVICE].map(str::to_owned).into();
        let owner = accounts.login(&eve)?;
        let id = owner.create_group("Forum", members).await?.group;
        poll_until(STEP_TIMEOUT, "the members to join", async || {
            let members = owner.group(&id).await?.members;
            Ok(members.iter().all(|it| !it.is_invited).then_some(()))
        })
        .await?;
        let join = format!(
            "<presence/><presence to='{}@groups.localhost/{}'><x \
             xmlns='http://jabber.org/protocol/muc'/></presence>",
            id.replace("group.", ""),
            CAROL.replace('+', "")
        );
        xmpp.send_raw(&join).await?;
        while !xmpp.read_stanza().await?.contains("<subject/>") {}
        Ok(Self {
            sender: Client::connect(cluster.client_options(&eve))?,
            cluster,
            id,
            devices,
            webhook,
            xmpp,
            calls: BTreeMap::new(),
            stanzas: BTreeMap::new(),
        })
    }

    /// Sends one seed's messages, compares their effects, and then deletes them.
    async fn run(&mut self, seed: u64) -> Result<Vec<String>> {
        let mut targets = Vec::new();
        for number in 0..MESSAGES {
            let id = format!("{seed}-{number}-target");
            let message_ref = self.send("Target", SendOptions::default().id(&*id)).await?;
            targets.push((id, message_ref.context("a plain text was rejected")?));
        }
        // The targets must not be redacted before they arrive.
        self.wait_for_members().await?;
        let mut generator = Generator::new(seed);
        let mut cases = Vec::new();
        for (target_id, target_ref) in targets {
            let message = generator.message(EVE, target_ref.into());
            let id = target_id.replace("target", "generated");
            let options = SendOptions {
                relates_to: message.relates_to.clone(),
                ..SendOptions::default().id(&*id).kind(message.kind)
            };
            cases.push(Case {
                message_ref: self.send(message.body.clone(), options).await?,
                message,
                id,
                target_id,
            });
        }
        let shown = self.wait_for_members().await?;
        let mut outcomes = Vec::new();
        for case in &cases {
            let outcome = self.compare(case, &shown);
            outcomes.extend(outcome.with_context(|| format!("{}: {:?}", case.id, case.message))?);
        }
        for case in cases
            .iter()
            .filter(|case| find(&shown[0], &case.id).is_some())
        {
            let message_ref = case.message_ref.context("a rejected message is shown")?;
            let deletion = relating_to(Relation::Deletion, EVE, message_ref);
            self.send("", deletion).await?;
        }
        for shown in self.wait_for_members().await? {
            let mut remaining = cases.iter().filter_map(|case| find(&shown, &case.id));
            let remaining = remaining.find(|message| message.kind != "deleted");
            ensure!(remaining.is_none(), "cannot delete {remaining:?}");
        }
        Ok(outcomes)
    }

    /// Checks that all members see the same effect of a message, and returns its name.
    fn compare(&self, case: &Case, shown: &[Vec<Shown>]) -> Result<Option<String>> {
        let native = effect_on_device(case, &shown[0])?;
        let typescript = effect_on_device(case, &shown[1])?;
        ensure!(native == typescript, "{native:?}, but {typescript:?}");
        let Some(Cursor { seq, .. }) = case.message_ref else {
            ensure!(native.is_none(), "a rejected message shows as {native:?}");
            return Ok(Some("rejected".to_owned()));
        };
        let call = self.calls.get(&seq);
        ensure!(
            call.and_then(effect_on_webhook) == native,
            "{native:?}, but the webhook got {call:?}"
        );
        let stanza = self.stanzas.get(&seq).map_or("", String::as_str);
        ensure!(
            agrees_with_stanza(native.as_ref(), stanza) && !stanza.contains(FORGED),
            "{native:?}, but XMPP got {stanza}"
        );
        Ok(native.map(|effect| match effect {
            Effect::Post { kind, .. } => kind,
            Effect::Reaction(_) => "reaction".to_owned(),
            Effect::Edit(_) => "edit".to_owned(),
            Effect::Deletion => "deletion".to_owned(),
        }))
    }

    /// Returns the message's ref, or `None` if the server finds it invalid.
    async fn send(
        &self,
        body: impl Into<bytes::Bytes>,
        options: SendOptions,
    ) -> Result<Option<Cursor>> {
        let pending = self.sender.send(&*self.id, body.into(), options).await?;
        let response = with_timeout(STEP_TIMEOUT, "the response", pending).await??;
        // A group does not find the target of a malformed edit or deletion.
        let code = response.error.as_ref().map(|error| error.code);
        ensure!(
            matches!(code, None | Some(Code::Invalid | Code::Forbidden)),
            "{response:?}"
        );
        Ok(response.message_ref)
    }

    /// Waits until all members have all messages, and returns the recent ones on each device.
    async fn wait_for_members(&mut self) -> Result<Vec<Vec<Shown>>> {
        let id = format!("end-{}", self.stanzas.len());
        let end = self.send("End", SendOptions::default().id(&*id)).await?;
        let end = end.context("a plain text was rejected")?.seq;
        while !self.calls.contains_key(&end) {
            let call = self.webhook.next().await?;
            for message in &call.messages {
                let seq = message["seq"].as_u64().context("expected a seq")?;
                self.calls.insert(seq, message.clone());
            }
            call.respond("200 OK", "").await;
        }
        while !self.stanzas.contains_key(&end) {
            let stanza = self.xmpp.read_stanza().await?;
            let stanza_id = stanza.find("<stanza-id ").map(|start| &stanza[start..]);
            if let Some((_, seq)) = stanza_id.and_then(|it| attribute(it, "id")?.split_once('.')) {
                self.stanzas.insert(seq.parse()?, stanza);
            }
        }
        let mut shown = Vec::new();
        for device in &mut self.devices {
            let query = async || {
                let messages = device.messages(&self.id, 2 * MESSAGES + 3).await?;
                Ok(find(&messages, &id).is_some().then_some(messages))
            };
            shown.push(poll_until(STEP_TIMEOUT, "the last message", query).await?);
        }
        Ok(shown)
    }
}

fn find<'a>(messages: &'a [Shown], id: &str) -> Option<&'a Shown> {
    messages.iter().find(|message| message.id == id)
}

/// Returns a post's effect. An empty text has none that a user could read.
fn post(kind: &str, text: &str, details: Value, is_reply: bool) -> Option<Effect> {
    (kind != "text" || !text.is_empty()).then(|| Effect::Post {
        kind: kind.to_owned(),
        text: text.to_owned(),
        details,
        is_reply,
    })
}

fn effect_on_device(case: &Case, messages: &[Shown]) -> Result<Option<Effect>> {
    let target = find(messages, &case.target_id).context("the target is missing")?;
    let message = find(messages, &case.id);
    let effects = [
        message.and_then(|it| post(&it.kind, &it.text, it.details.clone(), it.is_reply)),
        target.reactions.get(EVE).cloned().map(Effect::Reaction),
        target.is_edited.then(|| Effect::Edit(target.text.clone())),
        (target.kind == "deleted").then_some(Effect::Deletion),
    ];
    let mut effects = Vec::from_iter(effects.into_iter().flatten());
    ensure!(effects.len() <= 1, "several effects: {effects:?}");
    Ok(effects.pop())
}

fn effect_on_webhook(message: &Value) -> Option<Effect> {
    let kind = message["kind"].as_str()?;
    let text = message["text"].as_str()?;
    let file = &message["file"];
    let custom = &message["custom"];
    let details = match kind {
        "data" => return None,
        "reaction" => return (!text.is_empty()).then(|| Effect::Reaction(text.to_owned())),
        "edit" => return Some(Effect::Edit(text.to_owned())),
        "deletion" => return Some(Effect::Deletion),
        "file" => json!([file["name"], file["type"], file["size"]]),
        "custom" => json!([custom["type"], custom["payload"]]),
        _ => Value::Null,
    };
    post(kind, text, details, message["relates_to"].is_object())
}

fn agrees_with_stanza(effect: Option<&Effect>, stanza: &str) -> bool {
    let text_of = |name| {
        let (_, rest) = stanza.split_once(&format!("<{name}>"))?;
        Some(rest.split_once('<')?.0)
    };
    let body = text_of("body");
    let reaction = text_of("reaction");
    let is_edit = stanza.contains("<replace ");
    let is_deletion = stanza.contains("<retract ");
    let is_post = !is_edit && !is_deletion && reaction.is_none();
    let body = body.unwrap_or_default();
    match effect {
        None => is_post && body.is_empty(),
        Some(Effect::Post { kind, text, .. }) => {
            is_post
                && match kind.as_str() {
                    "unsupported" => body == "(unsupported message)",
                    "file" => !body.is_empty() && body.contains(&escape(text)),
                    _ => body == escape(text),
                }
        }
        Some(Effect::Reaction(emoji)) => reaction == Some(emoji) && body.is_empty(),
        Some(Effect::Edit(text)) => is_edit && body == escape(text),
        Some(Effect::Deletion) => is_deletion,
    }
}

/// Returns a text as it appears in a stanza.
fn escape(text: &str) -> String {
    let escape = |character| match character {
        '<' => "&lt;".to_owned(),
        '>' => "&gt;".to_owned(),
        '&' => "&amp;".to_owned(),
        '\'' => "&apos;".to_owned(),
        '"' => "&quot;".to_owned(),
        '\r' | '\t' => format!("&#{};", u32::from(character)),
        '\0'..='\x09' | '\x0b'..='\x1f' | '\u{fffe}' | '\u{ffff}' => "\u{fffd}".to_owned(),
        _ => character.to_string(),
    };
    text.chars().map(escape).collect()
}
