//! People who find each other, and take back what they have said, on the command line.

use anyhow::{Context as _, Result, ensure};
use roost_chaos_tests::cli::{self, Cli, Output};

use crate::command_line::{column, stage};
use crate::{ANN, BOB, CAROL};

async fn run(cli: &Cli, words: &[&str]) -> Result<Output> {
    cli.run(words).await?.expect(cli::OK)
}

/// Goal: Ann finds Bob by his number, as people write it, and not Carol, who does not want that.
#[tokio::test]
async fn people_find_their_contacts() -> Result<()> {
    let (cluster, cli) = stage().await?;
    let (bob, carol, nobody) = ("+1 202 555 0002", "+12025550003", "+12025550004");
    for user in ["+12025550002", carol] {
        run(&cli, &["account", "add", user, "--device", "phone"]).await?;
    }
    let find = ["contact", "find", "--as", ANN, bob, carol, nobody, "0151"];
    let found = run(&cli, &find).await?;
    ensure!(found.stdout == "+12025550002\n+12025550003\n", "{found:?}");
    run(&cli, &["profile", "--as", carol, "--unlisted", "true"]).await?;
    let found = run(&cli, &find).await?;
    ensure!(found.stdout == "+12025550002\n", "{found:?}");
    run(&cli, &["block", "--as", "+12025550002", ANN]).await?;
    let found = run(&cli, &find).await?;
    ensure!(found.stdout.is_empty(), "{found:?}");
    cluster.pass().await
}

/// Goal: Bob, who was away, does not see what Ann has deleted or edited, in a group as well as alone.
#[tokio::test]
async fn deleted_and_edited_texts_are_not_delivered() -> Result<()> {
    let (cluster, cli) = stage().await?;
    run(&cli, &["account", "add", CAROL, "--device", "phone"]).await?;
    let create = ["group", "create", "--as", ANN, "Friends", BOB, CAROL];
    let group = run(&cli, &create).await?.stdout;
    // The first two entries are notices about the group: Bob was added, and all members have joined.
    for (to, entries) in [(BOB, 6), (group.trim(), 4)] {
        let say = async |words: &[&str]| {
            let words = [&["send", "--as", ANN, "--to", to, "--json"], words].concat();
            let sent = run(&cli, &words).await?.json()?;
            column(&sent, "seq")[0].as_u64().context("no seq")
        };
        let oops = say(&["Oops"]).await?;
        let typo = say(&["Good mornign"]).await?;
        say(&["--delete", &oops.to_string()]).await?;
        say(&["--edit", &typo.to_string(), "Good morning"]).await?;
        cluster.wait_queued(BOB, entries).await?;
        let listen = ["listen", "--as", BOB, "--count", "4", "--json"];
        let came = run(&cli, &listen).await?.json()?;
        ensure!(
            column(&came, "body") == ["", "", "", "Good morning"],
            "{came:?}"
        );
        // The number by which others name the message: in a group not that of Bob's queue.
        let place = came[0].get("message_ref").unwrap_or(&came[0]["seq"]);
        ensure!(*place == oops, "{came:?}");
        let about = column(&came, "relates_to");
        ensure!(
            about[2]["relation"] == "deletion" && about[2]["seq"] == oops,
            "{came:?}"
        );
        ensure!(
            about[3]["relation"] == "edit" && about[3]["seq"] == typo,
            "{came:?}"
        );
    }
    let others = ["send", "--as", BOB, "--to", group.trim(), "--delete", "3"];
    cli.run(&others).await?.expect(cli::REJECTED)?;
    cluster.pass().await
}
