//! Tests for `docs/build/moderation.md`: the `safety` scope and the before-send hook.

use anyhow::{Context as _, Result, ensure};
use roost_client::{Accounts, Client, Code, SendHandle, SendOptions, SendResult};
use roost_proto::v1::{Kind, Relation};
use roost_test_harness::cli_runner;
use roost_test_harness::test_cluster::{Setup, TestCluster, poll_until, with_timeout};
use roost_test_harness::xmpp_client::{Account, XmppClient};
use serde_json::{Value, json};

use crate::media::SAMPLE_MEDIA_DIR;
use crate::mock_app_backend::{Webhook, WebhookCall, api_request};
use crate::service_accounts::{api_client, listen, receive, run_account_command};
use crate::xmpp_replies_and_edits::relating_to;
use crate::{ANN, BOB, CAROL, STEP_TIMEOUT};

async fn start_sending(client: &Client, to: &str, text: &'static str) -> Result<SendHandle> {
    // A repeated text is a retry. An id outlives its message, so it must not be the text itself.
    let options = SendOptions::default()
        .id(text.to_uppercase())
        .kind(Kind::Text);
    Ok(client.send(to, text, options).await?)
}

async fn finish_sending(handle: SendHandle) -> Result<SendResult> {
    Ok(with_timeout(STEP_TIMEOUT, "a response", handle).await??)
}

/// Returns the seq of the accepted message.
async fn send(client: &Client, to: &str, text: &'static str) -> Result<u64> {
    let response = finish_sending(start_sending(client, to, text).await?).await?;
    Ok(response
        .message_ref
        .context("the message was rejected")?
        .seq)
}

async fn export(cluster: &TestCluster, user: &str) -> Result<String> {
    run_account_command(cluster, &format!("export {user}"), cli_runner::OK).await
}

async fn wait_until_gone(cluster: &TestCluster, user: &str, text: &str) -> Result<()> {
    let is_gone = async || Ok((!export(cluster, user).await?.contains(text)).then_some(()));
    poll_until(STEP_TIMEOUT, &format!("{text} to be gone"), is_gone).await
}

/// Bob abuses Ann and Carol, whose shards differ from his and the group's.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn safety_scope_moderates_phone_users() -> Result<()> {
    let cluster = TestCluster::start(Setup::nodes(1).shards(4)).await?;
    let safety = api_client(&cluster, "safety --scopes safety").await?;
    let call = async |call: String, status| safety.call(1, &call, Value::Null, status).await;
    for user in [ANN, CAROL] {
        cluster.add_device(user, "phone").await?;
    }
    let device = cluster.add_device(BOB, "phone").await?;
    let account = Accounts::new(cluster.local.client_urls())?.login(&device)?;
    let members = vec![ANN.to_owned(), CAROL.to_owned()];
    let group = account.create_group("Club", members).await?.group;
    let bob = Client::connect(cluster.client_options(&device))?;

    for (to, text) in [(ANN, "direct abuse"), (&group, "group abuse")] {
        let seq = send(&bob, to, text).await?;
        let is_queued = async || Ok(export(&cluster, ANN).await?.contains(text).then_some(()));
        poll_until(STEP_TIMEOUT, text, is_queued).await?;
        call(
            format!("DELETE accounts/+15559999/messages/{to}/{seq}"),
            404,
        )
        .await?;
        call(format!("DELETE accounts/{BOB}/messages/{to}/{seq}"), 204).await?;
        wait_until_gone(&cluster, ANN, text).await?;
    }
    let photo = std::path::Path::new(SAMPLE_MEDIA_DIR).join("coffee.jpg");
    let file = account.upload(&photo, ANN, |_, _| ()).await?.id;
    ensure!(export(&cluster, BOB).await?.contains(&file));
    call(format!("DELETE accounts/{BOB}/files/{file}"), 204).await?;
    ensure!(!export(&cluster, BOB).await?.contains(&file));

    for to in [ANN, CAROL, &group] {
        send(&bob, to, "spam").await?;
    }
    ensure!(export(&cluster, CAROL).await?.contains("spam"));
    call(format!("DELETE accounts/{BOB}/devices"), 204).await?;
    ensure!(account.group(&group).await.is_err());
    call(format!("DELETE accounts/{BOB}"), 204).await?;
    call(format!("GET accounts/{BOB}"), 404).await?;
    let suspension = format!("accounts/{BOB}/suspension");
    let withdraw = json!({"withdraw_messages": true});
    (safety.call(1, &format!("PUT {suspension}"), withdraw, 204)).await?;
    for user in [ANN, CAROL] {
        wait_until_gone(&cluster, user, "spam").await?;
    }
    let state = call(format!("GET accounts/{BOB}"), 200).await?;
    ensure!(
        state["suspended"] == true && state["is_erased"] == true,
        "{state}"
    );
    call(format!("DELETE {suspension}"), 204).await?;
    call(format!("GET accounts/{BOB}"), 404).await?;
    cluster.tear_down().await
}

#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn retrying_a_revoked_token_does_not_lock_out_its_replacement() -> Result<()> {
    // Only public addresses have a budget of 300 failed logins, which is refilled slowly.
    const FAILURES: usize = 500;
    let setup =
        Setup::nodes(1).toml("[proxy]\nweb = 'x-forwarded-for'\ntrusted = ['127.0.0.1/32']\n[web]\nurl = 'https://chat.example'");
    let cluster = TestCluster::start(setup).await?;
    let url = cluster.local.node(1).web_url();
    let status = async |token: &str| {
        let headers = format!("{token}\r\nx-forwarded-for: 93.184.216.34");
        anyhow::Ok(
            api_request(&url, &headers, "GET users/42", &Value::Null)
                .await?
                .0,
        )
    };
    let old = api_client(&cluster, "shop --scopes users").await?.1;
    ensure!(status(&old).await? == 404);
    let new = api_client(&cluster, "shop --scopes users").await?.1;
    for _ in 0..FAILURES {
        ensure!(status(&old).await? == 401);
    }
    ensure!(status(&new).await? == 404);
    let mut guesses = Vec::new();
    for guess in 0..FAILURES {
        guesses.push(status(&format!("shop.{guess}")).await?);
    }
    ensure!(guesses.contains(&429), "guessing is not limited");
    ensure!(status(&new).await? == 404);
    cluster.finish().await
}

/// Returns the next call, which must be about this text.
async fn expect_call(hook: &Webhook, text: &str) -> Result<WebhookCall> {
    let call = hook.next().await?;
    ensure!(call.request.contains("roost-signature: sha256="));
    let first = &call.messages[0];
    ensure!(first["text"] == text && first["from"] == ANN, "{first}");
    Ok(call)
}

async fn decide(call: WebhookCall, is_allowed: bool) {
    let results = vec![json!({"allow": is_allowed, "reason": "Be nice"}); call.messages.len()];
    (call.respond("200 OK", &json!({ "results": results }).to_string())).await;
}

#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn hook_decides_on_each_new_message_and_delays_only_its_conversation() -> Result<()> {
    let (hook, secret) = (Webhook::bind().await?, tempfile::NamedTempFile::new()?);
    std::fs::write(&secret, "secret")?;
    let settings = format!(
        "[before_send]\nurl = '{}'\nsecret_file = {:?}\ntimeout_ms = 8000",
        hook.url("http://127.0.0.1")?,
        secret.path()
    );
    let cluster = TestCluster::start(Setup::nodes(1).toml(settings)).await?;
    let device = cluster.add_device(ANN, "phone").await?;
    let bob = listen(&cluster, &cluster.add_device(BOB, "phone").await?)?;
    cluster.add_device(CAROL, "phone").await?;
    let ann = Client::connect(cluster.client_options(&device))?;

    let first = start_sending(&ann, BOB, "first").await?;
    let slow_call = expect_call(&hook, "first").await?;
    let second = start_sending(&ann, BOB, "second").await?;
    let other = start_sending(&ann, CAROL, "other").await?;
    decide(expect_call(&hook, "other").await?, true).await;
    ensure!(finish_sending(other).await?.is_accepted());

    // After a failure, both messages wait and keep their order.
    slow_call.respond("500 Oops", "").await;
    let allow_all = async {
        loop {
            decide(hook.next().await?, true).await;
        }
    };
    let (first, _) = tokio::select! {
        responses = async { tokio::try_join!(finish_sending(first), finish_sending(second)) } => responses?,
        error = allow_all => return error,
    };
    ensure!(receive(&bob).await?.0 == "first" && receive(&bob).await?.0 == "second");

    for is_outage in [false, true] {
        let retry = start_sending(&ann, BOB, "first").await?;
        match expect_call(&hook, "first").await? {
            call if is_outage => drop(call),
            call => decide(call, false).await,
        }
        ensure!(finish_sending(retry).await?.message_ref == first.message_ref);
    }

    let options =
        relating_to(Relation::Edit, ANN, first.message_ref.context("no ref")?).kind(Kind::Text);
    let edit = ann.send(BOB, "rude", options).await?;
    decide(expect_call(&hook, "rude").await?, false).await;
    let error = finish_sending(edit)
        .await?
        .error
        .context("it was accepted")?;
    ensure!((error.code, &*error.message) == (Code::PolicyViolation, "Be nice"));

    let account = Account::add(&Accounts::new(cluster.local.client_urls())?, &device).await?;
    let mut xmpp = XmppClient::log_in(cluster.local.node(1).xmpp_address(), &account).await?;
    xmpp.bind().await?;
    let stanza = format!("<message type='chat' to='{BOB}@localhost'><body>rude</body></message>");
    xmpp.send_raw(&stanza).await?;
    decide(expect_call(&hook, "rude").await?, false).await;
    ensure!(
        xmpp.read_until("Be nice")
            .await?
            .contains("policy-violation")
    );

    // The backend's own messages need no call, and nothing rejected precedes them.
    let shop = api_client(&cluster, "shop --scopes send").await?;
    let message = json!({"id": "1", "to": BOB, "text": "last"});
    shop.call(1, "POST messages", message, 200).await?;
    ensure!(receive(&bob).await?.0 == "last");
    let metric = r#"roost_hook_messages_total{result="rejected"}"#;
    ensure!(cluster.metric(1, metric).await? == Some(3.0));
    cluster.tear_down().await
}
