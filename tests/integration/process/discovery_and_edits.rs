//! CLI tests for contact discovery, message deletion and message editing.

use anyhow::{Context as _, Result, ensure};
use roost_test_harness::cli_runner;
use roost_test_harness::cli_runner::{Cli, Output};

use crate::command_line::{column, start_with_users};
use crate::{ANN, BOB, CAROL};

async fn run(cli: &Cli, args: &[&str]) -> Result<Output> {
    cli.run(args).await?.expect(cli_runner::OK)
}

/// Ann finds Bob by a phone number in human-readable format, but not Carol, who has opted out.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn contact_discovery_respects_privacy_settings() -> Result<()> {
    let (cluster, cli) = start_with_users().await?;
    let bob = "+1 202 555 0002";
    let carol = "+12025550003";
    let unregistered = "+12025550004";
    for user in ["+12025550002", carol] {
        run(&cli, &["account", "add", user, "--device", "phone"]).await?;
    }
    let find_args = [
        "contact",
        "find",
        "--as",
        ANN,
        bob,
        carol,
        unregistered,
        "0151",
    ];
    let output = run(&cli, &find_args).await?;
    ensure!(
        output.stdout == "+12025550002\n+12025550003\n",
        "{output:?}"
    );
    run(&cli, &["profile", "--as", carol, "--unlisted", "true"]).await?;
    let output = run(&cli, &find_args).await?;
    ensure!(output.stdout == "+12025550002\n", "{output:?}");
    run(&cli, &["block", "--as", "+12025550002", ANN]).await?;
    let output = run(&cli, &find_args).await?;
    ensure!(output.stdout.is_empty(), "{output:?}");
    cluster.finish().await
}

/// Bob, who was offline, does not see the text that Ann deleted or edited, in either a direct or a
/// group chat.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn deleted_and_edited_messages_are_redacted_before_delivery() -> Result<()> {
    let (cluster, cli) = start_with_users().await?;
    run(&cli, &["account", "add", CAROL, "--device", "phone"]).await?;
    let create = ["group", "create", "--as", ANN, "Friends", BOB, CAROL];
    let group = run(&cli, &create).await?.stdout;
    // The first two entries are group notices: one that Bob was added, and one that all members
    // have joined.
    for (to, entries) in [(BOB, 6), (group.trim(), 4)] {
        let send = async |args: &[&str]| {
            let args = [&["send", "--as", ANN, "--to", to, "--json"], args].concat();
            let sent = run(&cli, &args).await?.json()?;
            column(&sent, "seq")[0]
                .as_u64()
                .context("the output has no seq")
        };
        let mistake = send(&["Oops"]).await?;
        let typo = send(&["Good mornign"]).await?;
        send(&["--delete", &mistake.to_string()]).await?;
        send(&["--edit", &typo.to_string(), "Good morning"]).await?;
        cluster.wait_for_queue_length(BOB, entries).await?;
        let listen = ["listen", "--as", BOB, "--count", "4", "--json"];
        let received = run(&cli, &listen).await?.json()?;
        ensure!(
            column(&received, "body") == ["", "", "", "Good morning"],
            "{received:?}"
        );
        ensure!(received[0]["message_ref"] == mistake, "{received:?}");
        let relates_to = column(&received, "relates_to");
        ensure!(
            relates_to[2]["relation"] == "deletion" && relates_to[2]["seq"] == mistake,
            "{received:?}"
        );
        ensure!(
            relates_to[3]["relation"] == "edit" && relates_to[3]["seq"] == typo,
            "{received:?}"
        );
    }
    let delete_by_other_user = ["send", "--as", BOB, "--to", group.trim(), "--delete", "3"];
    cli.run(&delete_by_other_user)
        .await?
        .expect(cli_runner::REJECTED)?;
    cluster.finish().await
}
