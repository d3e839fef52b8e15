//! An app's users log in with its tokens, and its programs write and answer, as `docs/APPS.md` says.

use std::collections::HashMap;
use std::ops::Range;

use anyhow::{Context as _, Result, bail, ensure};
use futures::StreamExt as _;
use roost_chaos_tests::cli::{self, Cli};
use roost_chaos_tests::test_cluster::{Setup, TestCluster, until, within};
use roost_client::wire::accounts::TokenLoginRequest;
use roost_client::wire::accounts::accounts_client::AccountsClient;
use roost_client::{Answer, AttachOptions, Client, Credentials, Incoming, SendOptions, Status};
use roost_proto::v1::{Code, Relation};
use serde_json::{Value, json};

use crate::app_backend::{Api, BOT_FILE, Backend, Bot, Call, Webhook};
use crate::examples::project;
use crate::relations::about;
use crate::{ANN, BOB, LIMIT};

const HERE: &str = "http://127.0.0.1";
const ALLOWS_HERE: &str = "[app]\nprivate_hosts = ['127.0.0.1']";

/// Runs `roost account` with these words, expects this exit code, and returns what it prints.
async fn account(cluster: &TestCluster, words: &str, code: i32) -> Result<String> {
    let words: Vec<&str> = ["account"].into_iter().chain(words.split(' ')).collect();
    let output = Cli::new(&cluster.local, cluster.directory())?
        .run(&words)
        .await?;
    Ok(output.expect(code)?.stdout.trim().to_owned())
}

/// Returns the webhook's secret.
async fn hook(cluster: &TestCluster, service: &str, url: &str) -> Result<String> {
    account(cluster, &format!("webhook {service} {url}"), cli::OK).await
}

async fn api<'a>(cluster: &'a TestCluster, words: &str) -> Result<Api<'a>> {
    let token = account(cluster, &format!("token {words}"), cli::OK).await?;
    Ok(Api(cluster, token))
}

/// Logs in at node `k`, with a device whose name and key follow from `device`.
async fn log_in(
    cluster: &TestCluster,
    k: u16,
    token: &str,
    device: u8,
) -> Result<Result<Credentials, Code>> {
    let request = TokenLoginRequest {
        token: token.to_owned(),
        device_name: format!("browser-{device}"),
        key: vec![device; 32].into(),
    };
    let mut accounts = AccountsClient::connect(cluster.local.node(k).client_url()).await?;
    until(LIMIT, "the answer to a login", async || {
        Ok(match accounts.token_login(request.clone()).await {
            Ok(added) => Some(Ok(Credentials {
                device: added.get_ref().device,
                user: added.into_inner().user,
                device_name: request.device_name.clone(),
                key: request.key.clone(),
            })),
            Err(status) => {
                let error = roost_proto::status::error_in(&status).context(status)?;
                (!error.retryable).then(|| Err(error.code()))
            }
        })
    })
    .await
}

fn listen(cluster: &TestCluster, device: &Credentials) -> Result<Client> {
    let options = cluster.anywhere(device).attach(AttachOptions::default());
    Ok(Client::connect(options)?)
}

/// The next message, with its cursor.
async fn receive(client: &Client) -> Result<(String, roost_client::Cursor)> {
    loop {
        let incoming = within(LIMIT, "a message", client.entries().next()).await?;
        match incoming.context("the client has ended")? {
            Incoming::Delivery(it) => {
                return Ok((String::from_utf8(it.envelope.body.to_vec())?, it.cursor()));
            }
            Incoming::Notice(_) => {}
            other => bail!("{other:?}"),
        }
    }
}

/// Sends each of these numbers as a text, and returns the last answer.
async fn count(client: &Client, to: &str, numbers: Range<usize>) -> Result<Answer> {
    let mut sent = Vec::new();
    for number in numbers {
        let text = number.to_string();
        sent.push(client.send(to, text, SendOptions::default()).await?);
    }
    let responses = futures::future::try_join_all(sent);
    let mut responses = within(LIMIT, "the first ticks", responses).await??;
    ensure!(responses.iter().all(Answer::is_accepted), "{responses:?}");
    responses.pop().context("no numbers")
}

/// As [`TestCluster::pass`], with further secrets.
async fn pass(cluster: TestCluster, secrets: &[&str]) -> Result<()> {
    for node in cluster.local.nodes() {
        let log = cluster.log(node.number())?;
        let shown = secrets.iter().find(|secret| log.contains(**secret));
        ensure!(shown.is_none(), "{shown:?} is in a log");
    }
    cluster.pass().await
}

/// Goal: only a fresh token of the app adds a device, and only one, whichever node it is shown to.
#[tokio::test]
async fn a_token_of_the_app_adds_one_device() -> Result<()> {
    const ID: &str = "Ann@example.com";
    let directory = tempfile::tempdir()?;
    let keys = directory.path().join("keys.json");
    let (backend, other) = (Backend::new(1), Backend::new(2));
    backend.publish(&keys)?;
    let cluster =
        TestCluster::start(Setup::nodes(3).toml(format!("[app]\njwks = {keys:?}"))).await?;
    let shop = api(&cluster, "shop --scopes send,users").await?;
    let put = format!("PUT users/{ID}");
    shop.call(1, &put, json!({}), 200).await?;
    let welcome = json!({"id": "1", "to": format!("user:{ID}"), "text": "Welcome"});
    shop.call(2, "POST messages", welcome, 200).await?;

    for rejected in [
        backend.token("EdDSA", ID, -1),
        backend.token("EdDSA", ID, 3_600),
        backend.token("none", ID, 600),
        backend.provider_token(ID, 601),
        other.token("EdDSA", ID, 600),
    ] {
        let code = log_in(&cluster, 1, &rejected, 1).await?.err();
        ensure!(code == Some(Code::Unauthenticated), "{code:?}: {rejected}");
    }
    let token = backend.token("EdDSA", ID, 600);
    let ann = log_in(&cluster, 1, &token, 1)
        .await?
        .ok()
        .context("rejected")?;
    ensure!(ann.user == "user._ann_40example.com", "{}", ann.user);
    ensure!(log_in(&cluster, 2, &token, 1).await?.map(|it| it.device) == Ok(ann.device));
    ensure!(log_in(&cluster, 3, &token, 2).await?.err() == Some(Code::Forbidden));
    let client = listen(&cluster, &ann)?;
    ensure!(receive(&client).await?.0 == "Welcome");

    let named_as_service = log_in(&cluster, 3, &backend.token("EdDSA", "shop", 600), 1).await?;
    ensure!(named_as_service.is_ok_and(|it| it.user == "user.shop"));

    let long_id = "AAAAAAAAAAAAAAAAAAAAAIkzqFVrSaSaFHy782bbtaQ";
    let of_provider = backend.provider_token(long_id, 300);
    ensure!(log_in(&cluster, 1, &of_provider, 1).await?.is_ok());
    ensure!(log_in(&cluster, 2, &of_provider, 2).await?.err() == Some(Code::Forbidden));
    account(&cluster, &format!("remove user:{long_id}"), cli::OK).await?;

    other.publish(&keys)?;
    let with_new_key = log_in(&cluster, 2, &other.token("EdDSA", ID, 600), 2).await?;
    ensure!(with_new_key.is_ok_and(|it| it.device == ann.device + 1));
    let with_old_key = log_in(&cluster, 2, &backend.token("EdDSA", ID, 600), 3).await?;
    ensure!(with_old_key.err() == Some(Code::Unauthenticated));

    shop.call(3, &put, json!({"suspended": true}), 200).await?;
    let ended = within(LIMIT, "the end of the session", client.ended()).await?;
    ensure!(ended.to_string().contains("SUSPENDED"), "{ended}");
    let suspended = log_in(&cluster, 2, &other.token("EdDSA", ID, 600), 3).await?;
    ensure!(suspended.err() == Some(Code::Suspended));
    let Api(_, service_token) = shop;
    pass(cluster, &[&token, &service_token, ID, &ann.user]).await
}

/// Goal: a token of a service does what its rights say until it is withdrawn, and a repeated call is harmless at any node.
#[tokio::test]
async fn a_service_does_what_its_token_allows() -> Result<()> {
    const SEND: &str = "POST messages";
    const TICKS: &str = "GET messages/user:42/order-17";
    let cluster = TestCluster::start(Setup::nodes(3)).await?;
    let sender = api(&cluster, "shop").await?;
    let manager = api(&cluster, "shop --name manager --scopes users,groups").await?;
    let order = json!({"id": "order-17", "to": "user:42", "text": "On its way"});
    let team = json!({"name": "Team", "add": ["user:42", "shop"]});
    sender.call(1, "PUT users/42", json!({}), 403).await?;
    sender.call(1, "PUT groups/team", team.clone(), 403).await?;
    manager.call(1, SEND, order.clone(), 403).await?;
    manager.call(1, TICKS, Value::Null, 403).await?;
    account(&cluster, "token bank", cli::OK).await?;
    for wrong in [
        sender.1.replacen("shop", "bank", 1),
        cluster.local.admin_token()?,
    ] {
        Api(&cluster, wrong)
            .call(1, SEND, order.clone(), 401)
            .await?;
    }

    let empty = json!({"id": "empty", "to": "user:42", "text": ""});
    sender.call(1, SEND, empty, 400).await?;
    sender.call(1, SEND, order.clone(), 404).await?;
    manager.call(2, "PUT users/42", json!({}), 200).await?;
    for k in 1..=3 {
        ensure!(sender.call(k, SEND, order.clone(), 200).await?["status"] == "accepted");
    }
    let client = listen(&cluster, &cluster.add_device("user.42", "phone").await?)?;
    let (text, cursor) = receive(&client).await?;
    ensure!(text == "On its way");
    client.ack(cursor);
    within(LIMIT, "an ack", client.acked(cursor)).await??;
    ensure!(sender.call(2, TICKS, Value::Null, 200).await?["status"] == "delivered");
    within(LIMIT, "a read mark", client.mark_read("shop", cursor)).await??;
    ensure!(sender.call(3, TICKS, Value::Null, 200).await?["status"] == "read");

    let replacement = api(&cluster, "shop --name next").await?;
    account(&cluster, "revoke shop", cli::OK).await?;
    for k in 1..=3 {
        sender.call(k, SEND, order.clone(), 401).await?;
    }
    ensure!(replacement.call(1, SEND, order, 200).await?["status"] == "read");

    ensure!(manager.call(3, "PUT groups/team", team, 200).await?["not_added"] == json!([]));
    let unknown = json!({"add": ["user:42", "user:43"]});
    let response = manager.call(1, "PUT groups/team", unknown, 200).await?;
    ensure!(response["not_added"] == json!(["user:43"]), "{response}");
    let news = json!({"id": "1", "to": "group:team", "text": "Hello, team"});
    replacement.call(1, SEND, news.clone(), 200).await?;
    ensure!(receive(&client).await?.0 == "Hello, team");

    account(&cluster, "suspend shop", cli::OK).await?;
    replacement.call(2, SEND, news, 403).await?;
    manager.call(2, "PUT users/43", json!({}), 403).await?;
    let tokens = [sender.1, manager.1, replacement.1];
    pass(cluster, &tokens.each_ref().map(String::as_str)).await
}

/// The messages that a webhook has got, each once, by chat.
#[derive(Default)]
struct Seen(HashMap<String, Vec<Value>>);

impl Seen {
    /// Takes the next call. It may begin with messages that came before, with the same ids and in the same order.
    async fn next(&mut self, webhook: &Webhook) -> Result<Call> {
        let call = webhook.next().await?;
        let chat = call.messages[0]["chat"].as_str().context("no chat")?;
        let seen = self.0.entry(chat.to_owned()).or_default();
        let first = seen.iter().position(|it| *it == call.messages[0]);
        for (at, message) in (first.unwrap_or(seen.len())..).zip(&call.messages) {
            match seen.get(at) {
                Some(before) => ensure!(before == message, "{message}, and before {before}"),
                None => seen.push(message.clone()),
            }
        }
        Ok(call)
    }

    /// Lets the bot answer all further calls. Returns only with an error.
    async fn serve(&mut self, webhook: &Webhook, bot: &Bot) -> Result<()> {
        loop {
            let call = self.next(webhook).await?;
            let response = bot.ask(&call.request).await?;
            call.answer("200 OK", &response).await;
        }
    }
}

/// Goal: a program gets every message at least once, repeated only with the same id and never out of order, and each reply is sent once.
/// Method: the test stands between the nodes and the README's bot. It kills the calling node amid the replies, then the next one before it
/// has the answer, and then the bot. Meanwhile another program of the same shard never answers.
#[tokio::test]
async fn the_bot_answers_everything_once_while_nodes_and_programs_die() -> Result<()> {
    const BEFORE: usize = 80;
    const ALL: usize = 100;
    let mut cluster = TestCluster::start(Setup::nodes(3).toml(ALLOWS_HERE)).await?;
    let (webhook, silent) = (Webhook::open().await?, Webhook::open().await?);
    let mut names = (0..).map(|number| format!("dead-{number}"));
    let dead = names.find(|name| cluster.shard_of(name) == cluster.shard_of("bot"));
    let dead = dead.context("no name")?;
    hook(&cluster, &dead, &silent.url(HERE)?).await?;
    account(&cluster, "webhook bot --off", cli::OK).await?;
    let mut people = Vec::new();
    for user in [ANN, BOB] {
        let client = listen(&cluster, &cluster.add_device(user, "phone").await?)?;
        count(&client, &dead, 0..1).await?;
        count(&client, "bot", 0..BEFORE).await?;
        people.push((user, client));
    }
    let secret = hook(&cluster, "bot", &webhook.url(HERE)?).await?;
    let (mut bot, mut seen) = (Bot::start(&secret).await?, Seen::default());

    for is_answered in [true, false] {
        let call = seen.next(&webhook).await?;
        let (response, leader) = (
            bot.ask(&call.request).await?,
            cluster.leader_of("bot").await?,
        );
        if is_answered {
            let chat = call.messages[0]["chat"]
                .as_str()
                .context("no chat")?
                .to_owned();
            call.answer("200 OK", &response).await;
            let has_reply = async || Ok((cluster.queued_entries(&chat).await? > 0).then_some(()));
            until(LIMIT, "the first reply", has_reply).await?;
        }
        cluster.kill(leader).await?;
        cluster.restart(leader).await?;
    }
    let call = seen.next(&webhook).await?;
    let forged = call.request.replace("\"bot\"", "\"bat\"");
    ensure!(bot.ask(&forged).await.is_err(), "the bot checks nothing");
    bot.process.kill().await?;
    drop(call);
    for (_, client) in &people {
        count(client, "bot", BEFORE..ALL).await?;
    }
    let bot = Bot::start(&secret).await?;
    tokio::select! {
        failed = seen.serve(&webhook, &bot) => failed?,
        done = cluster.wait_queued("bot", 0) => done?,
    }

    for (user, client) in &people {
        let own = seen.0[*user].iter();
        let texts: Vec<_> = own.map(|it| it["text"].clone()).collect();
        let numbers: Vec<_> = (0..ALL).map(|number| number.to_string()).collect();
        ensure!(texts == numbers, "{texts:?}");
        ensure!(cluster.queued_entries(user).await? == ALL as u64);
        for number in numbers {
            ensure!(receive(client).await?.0 == format!("You said: {number}"));
        }
    }
    ensure!(cluster.queued_entries(&dead).await? == 2 && silent.has_a_connection()?);
    pass(cluster, &[&secret, "You said"]).await
}

/// Goal: a program that is too slow for 100 messages makes progress. Method: it fails the first call. Senders then see their messages
/// as read.
#[tokio::test]
async fn a_call_after_a_failure_has_fewer_messages() -> Result<()> {
    let cluster = TestCluster::start(Setup::nodes(1).toml(ALLOWS_HERE)).await?;
    account(&cluster, "webhook bot --off", cli::OK).await?;
    let ann = cluster.add_device(ANN, "phone").await?;
    let ann = Client::connect(cluster.anywhere(&ann).watch())?;
    let last = count(&ann, "bot", 0..120).await?;
    let webhook = Webhook::open().await?;
    hook(&cluster, "bot", &webhook.url(HERE)?).await?;
    for (wanted, status) in [(100, "504 Slow"), (25, "200 OK"), (95, "204 No Content")] {
        let call = webhook.next().await?;
        ensure!(call.messages.len() == wanted, "{}", call.messages.len());
        call.answer(status, "").await;
    }
    within(LIMIT, "the last tick", ann.wait_status(&last, Status::Read)).await??;
    cluster.wait_queued("bot", 0).await?;
    cluster.pass().await
}

/// Method: the program never answers Ann's first call, and more than a session's usual window of her
/// messages wait ahead of Bob's.
#[tokio::test]
async fn a_stuck_chat_holds_up_no_other_chat_of_a_webhook() -> Result<()> {
    let cluster = TestCluster::start(Setup::nodes(1).toml(ALLOWS_HERE)).await?;
    let webhook = Webhook::open().await?;
    hook(&cluster, "bot", &webhook.url(HERE)?).await?;
    let ann = listen(&cluster, &cluster.add_device(ANN, "phone").await?)?;
    let bob = listen(&cluster, &cluster.add_device(BOB, "phone").await?)?;
    count(&ann, "bot", 0..4_000).await?;
    count(&bob, "bot", 0..1).await?;
    let mut stuck = Vec::new();
    let call = loop {
        let call = webhook.next().await?;
        if call.messages[0]["chat"] == BOB {
            break call;
        }
        stuck.push(call);
        ensure!(stuck.len() < 5, "only Ann's messages come");
    };
    let reply = json!({"replies": [{"message": call.messages[0]["id"], "text": "Hello"}]});
    call.answer("200 OK", &reply.to_string()).await;
    ensure!(receive(&bob).await?.0 == "Hello");
    ensure!(cluster.queued_entries("bot").await? == 4_001);
    cluster.pass().await
}

#[tokio::test]
async fn edits_reactions_and_deletions_name_their_message() -> Result<()> {
    let cluster = TestCluster::start(Setup::nodes(1).toml(ALLOWS_HERE)).await?;
    let webhook = Webhook::open().await?;
    hook(&cluster, "bot", &webhook.url(HERE)?).await?;
    let ann = cluster.add_device(ANN, "phone").await?;
    let anns = roost_client::Accounts::new(cluster.local.client_urls())?.login(&ann)?;
    let group = anns.create_group("Team", vec!["bot".into()]).await?.group;
    let ann = listen(&cluster, &ann)?;
    let next = async || {
        let call = webhook.next().await?;
        let message = call.messages[0].clone();
        call.answer("200 OK", "").await;
        anyhow::Ok(message)
    };
    for to in ["bot", &group] {
        let place = count(&ann, to, 0..1).await?.place.context("no place")?;
        let original = next().await?;
        for relation in [Relation::Edit, Relation::Reaction, Relation::Deletion] {
            let body = if relation == Relation::Deletion {
                ""
            } else {
                "x"
            };
            ann.send(to, body, about(relation, ANN, place))
                .await?
                .await?;
            let message = next().await?;
            ensure!(message["relates_to"]["id"] == original["id"], "{message}");
        }
    }
    cluster.pass().await
}

/// Goal: a user cannot stop a bot by making it write to a large group. Method: the first reply there uses up the rate for two minutes. The
/// second one is left out, and the reply to another chat is sent.
#[tokio::test]
async fn an_expensive_group_holds_up_no_other_chat() -> Result<()> {
    let mut cluster = TestCluster::prepare(Setup::nodes(1).toml(ALLOWS_HERE), |config| config)?;
    let env = &mut cluster.local.node_mut(1).overrides_mut().env;
    env.insert("ROOST_SESSION__BYTES_PER_SECOND".into(), "1000".into());
    cluster.restart(1).await?;
    let webhook = Webhook::open().await?;
    hook(&cluster, "bot", &webhook.url(HERE)?).await?;
    let mut members = vec!["bot".to_owned()];
    for number in 0..15 {
        members.push(
            cluster
                .add_device(&format!("user.{number}"), "a")
                .await?
                .user,
        );
    }
    let ann = cluster.add_device(ANN, "phone").await?;
    let anns = roost_client::Accounts::new(cluster.local.client_urls())?.login(&ann)?;
    let group = anns.create_group("Crowd", members).await?.group;
    let ann = listen(&cluster, &ann)?;
    for (to, texts) in [
        (&*group, ["x".repeat(8_000), "y".into()].to_vec()),
        ("bot", vec!["Hello".into()]),
    ] {
        count(&ann, to, 0..1).await?;
        let call = webhook.next().await?;
        let reply = |text| json!({"message": call.messages[0]["id"], "text": text});
        let response = json!({"replies": texts.iter().map(reply).collect::<Vec<_>>()});
        call.answer("200 OK", &response.to_string()).await;
    }
    while receive(&ann).await?.0 != "Hello" {}
    ensure!(
        cluster
            .metric(1, "roost_webhook_rejected_replies_total")
            .await?
            == Some(1.0)
    );
    cluster.pass().await
}

/// Goal: a webhook reaches no private host that the settings do not name: not by its address, by a name, or by a redirect.
#[tokio::test]
async fn a_webhook_stays_out_of_the_private_network() -> Result<()> {
    let cluster = TestCluster::start(Setup::nodes(1).toml(ALLOWS_HERE)).await?;
    let (webhook, inner) = (Webhook::open().await?, Webhook::open().await?);
    for begin in ["http://localhost", "https://127.0.0.2", "https://[::1]"] {
        let words = format!("webhook bot {}", inner.url(begin)?);
        account(&cluster, &words, cli::REJECTED).await?;
    }
    hook(&cluster, "bot", &inner.url("https://localhost")?).await?;
    let ann = listen(&cluster, &cluster.add_device(ANN, "phone").await?)?;
    count(&ann, "bot", 0..1).await?;
    let has_failed = async || Ok(cluster.log(1)?.find("needs https:// and a public address"));
    until(LIMIT, "the rejection of the name", has_failed).await?;

    hook(&cluster, "bot", &webhook.url(HERE)?).await?;
    let redirect = format!("307 Moved\r\nlocation: {}", inner.url("http://localhost")?);
    webhook.next().await?.answer(&redirect, "").await;
    webhook.next().await?;
    ensure!(!inner.has_a_connection()?);
    cluster.pass().await
}

#[test]
fn the_readme_prints_the_bot_that_is_tested() -> Result<()> {
    let bot = std::fs::read_to_string(project().join(BOT_FILE))?;
    let readme = std::fs::read_to_string(project().join("README.md"))?;
    ensure!(readme.contains(&format!("```python\n{bot}```")));
    ensure!(bot.lines().count() <= 10);
    Ok(())
}
