//! Every admin command that changes the cluster can be interrupted and repeated.
//!
//! The commands run through a proxy that kills them at one call after another. A new call in
//! `admin.proto` fails this test until a command here makes it.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use h2::server::SendResponse;
use h2::{RecvStream, SendStream};
use roost_test_harness::backups::Backups;
use roost_test_harness::cli_runner::{self, Cli};
use roost_test_harness::test_cluster::{Setup, TestCluster, poll_until};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tonic::codegen::http::{Request, Response};

use crate::backups::{receive, send};
use crate::{ANN, BOB, CAROL, STEP_TIMEOUT};

const PROTOCOL: &str = include_str!("../../../proto/internal/roost/admin/v1/admin.proto");

/// The calls that are never interrupted. No command makes the first, the last two need a bucket,
/// and the others only read.
const EXEMPT_CALLS: [&str; 8] = [
    "SignOutAccount",
    "ExportAccount",
    "GetAccount",
    "ListAccounts",
    "Status",
    "ReadBackup",
    "UploadShard",
    "RecoverFile",
];

/// The point at which a command is killed.
#[derive(Clone, Copy, Debug)]
enum Cut {
    /// While the node handles the first call.
    DuringCall,
    /// When the node has answered this many calls, before the last answer arrives.
    AfterCalls(usize),
}

struct Operator {
    cluster: TestCluster,
    cli: Cli,
    interrupted_calls: BTreeSet<String>,
}

#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn interrupted_commands_reach_their_goal_when_repeated() -> Result<()> {
    let cluster = TestCluster::start(Setup::nodes(5).shards(1)).await?;
    let backups = Backups::create(&cluster).await?;
    let ann = cluster.add_device(ANN, "phone").await?;
    let bob = cluster.add_device(BOB, "phone").await?;
    send(&cluster, &ann, BOB, "queued").await?;
    let mut operator = Operator {
        cluster,
        cli: backups.cli.clone(),
        interrupted_calls: BTreeSet::new(),
    };
    let repository = format!(
        "{} --key-file {}",
        backups.location,
        backups.key_file.display()
    );
    let accounts = "account list";
    let service = "account service billing";
    // Each command, a query, and text that its output must contain, or must not after a `!`.
    for (command, query, expected) in [
        (
            &*format!("account add {CAROL} --device pc"),
            accounts,
            "pc (1)",
        ),
        (
            &format!("account add {CAROL} --device tv"),
            accounts,
            "tv (2)",
        ),
        (&format!("account suspend {CAROL}"), accounts, "suspended"),
        (&format!("account resume {CAROL}"), accounts, "!suspended"),
        (&format!("account unlock {CAROL}"), accounts, CAROL),
        (
            &format!("account remove {CAROL} --device tv"),
            accounts,
            "!tv",
        ),
        (
            &format!("account remove {CAROL}"),
            accounts,
            &format!("!{CAROL}"),
        ),
        ("account token billing", service, "token default"),
        ("account revoke billing", service, "!token default"),
        (
            "account webhook billing https://a.example",
            service,
            "a.example",
        ),
        ("account webhook billing --off", service, "webhook: none"),
        ("admin-token change", "status", "cluster"),
        ("upgrade finish", "upgrade status", "next: nothing"),
        ("shard pause-moves", "status", "moves are paused"),
        ("shard resume-moves", "status", "!moves are paused"),
        ("shard double --to 2", "status", "shard 1 leader"),
        ("shard double --cancel", "status", "!splitting"),
        (&format!("backup {repository}"), "status", "last backup"),
        ("node drain node-2", "status", "!leader node-2"),
        ("node resume node-2", "node list", "!drained"),
        ("node remove node-5", "status", "!node-5"),
    ] {
        operator.run(command, query, expected).await?;
    }
    operator.cluster.kill(4).await?;
    operator
        .run("node remove node-4 --lost", "status", "!node-4")
        .await?;
    for node in [2, 3] {
        operator.cluster.kill(node).await?;
    }
    let recover = "shard recover all --lost node-2,node-3 --accept-data-loss";
    operator.run(recover, "status", "!leader NONE").await?;

    let cluster = operator.cluster;
    send(&cluster, &ann, BOB, "last").await?;
    ensure!(receive(&cluster, &bob, &[], "last").await?.0 == ["queued", "last"]);
    let calls = PROTOCOL
        .lines()
        .filter_map(|line| line.trim().strip_prefix("rpc "));
    for call in calls.filter_map(|line| line.split('(').next()) {
        let is_covered = operator.interrupted_calls.contains(call) || EXEMPT_CALLS.contains(&call);
        ensure!(is_covered, "no command was interrupted in {call}");
    }
    cluster.tear_down().await
}

impl Operator {
    /// Interrupts a command at ever later points, then lets it finish, and checks the result.
    async fn run(&mut self, command: &str, query: &str, expected: &str) -> Result<()> {
        let args: Vec<&str> = command.split(' ').collect();
        let mut finished = None;
        let cuts = [Cut::DuringCall].into_iter();
        for cut in cuts.chain((1..=4).map(Cut::AfterCalls)) {
            // A changed admin token takes a moment to reach its file.
            poll_until(STEP_TIMEOUT, "the admin token to work", async || {
                Ok(self.cli.run(&["status"]).await?.expect(cli_runner::OK).ok())
            })
            .await?;
            let listener = TcpListener::bind("127.0.0.1:0").await?;
            let cli = (self.cli).with_admin_server(format!("http://{}", listener.local_addr()?));
            let node = self.cluster.local.node(1).admin_address();
            tokio::select! {
                call = proxy_until(cut, listener, node) => self.interrupted_calls.insert(call?),
                output = cli.run(&args) => {
                    finished = output?.expect(cli_runner::OK).ok();
                    break;
                }
            };
        }
        // A lost node counts as responding for a few seconds.
        let output = poll_until(STEP_TIMEOUT, command, async || {
            let output = match finished.take() {
                Some(output) => output,
                None => self.cli.run(&args).await?,
            };
            let is_early = output.stderr.contains("still responding")
                || output.code != cli_runner::OK && command.starts_with("admin-token");
            Ok((!is_early).then_some(output))
        });
        let output = output.await?;
        // A name that is gone cannot be told from a typo, which must not look like success.
        if !output.stderr.contains("if an earlier command removed it") {
            output.expect(cli_runner::OK)?;
        }
        let query: Vec<&str> = query.split(' ').collect();
        let state = poll_until(STEP_TIMEOUT, "the query to work", async || {
            Ok(self.cli.run(&query).await?.expect(cli_runner::OK).ok())
        });
        let state = state.await?.stdout;
        ensure!(
            state.contains(expected.trim_start_matches('!')) != expected.starts_with('!'),
            "expected {expected:?} after `{command}`:\n{state}"
        );
        Ok(())
    }
}

/// Forwards calls to a node, and returns the name of the call at which `cut` is reached. Returning
/// closes all connections.
async fn proxy_until(cut: Cut, listener: TcpListener, node: SocketAddr) -> Result<String> {
    let (reached_tx, mut reached_rx) = mpsc::unbounded_channel();
    let proxy = Arc::new(Proxy {
        cut,
        answered_calls: AtomicUsize::new(0),
        reached_tx,
    });
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            call = reached_rx.recv() => return call.context("the proxy has stopped"),
            client = listener.accept() => connections.spawn(proxy.clone().serve(client?.0, node)),
        };
    }
}

struct Proxy {
    cut: Cut,
    answered_calls: AtomicUsize,
    reached_tx: mpsc::UnboundedSender<String>,
}

impl Proxy {
    async fn serve(self: Arc<Self>, client: TcpStream, node: SocketAddr) -> Result<()> {
        let mut client = h2::server::handshake(client).await?;
        let (node, connection) = h2::client::handshake(TcpStream::connect(node).await?).await?;
        let mut tasks = JoinSet::new();
        tasks.spawn(async { anyhow::Ok(connection.await?) });
        while let Some((request, respond)) = client.accept().await.transpose()? {
            tasks.spawn(Arc::clone(&self).forward(request, respond, node.clone()));
        }
        Ok(())
    }

    async fn forward(
        self: Arc<Self>,
        request: Request<RecvStream>,
        mut respond: SendResponse<Bytes>,
        node: h2::client::SendRequest<Bytes>,
    ) -> Result<()> {
        let (head, body) = request.into_parts();
        let call = head.uri.path().rsplit('/').next().unwrap_or("").to_owned();
        let is_counted = !EXEMPT_CALLS.contains(&&*call);
        let request = Request::from_parts(head, ());
        let (response, sink) = node.ready().await?.send_request(request, false)?;
        copy(body, sink).await?;
        let stop = async || {
            self.reached_tx.send(call.clone())?;
            std::future::pending().await
        };
        if is_counted && matches!(self.cut, Cut::DuringCall) {
            // Let the request leave before the connection closes.
            tokio::time::sleep(std::time::Duration::from_millis(1)).await;
            return stop().await;
        }
        let (head, body) = response.await?.into_parts();
        if is_counted {
            let count = self.answered_calls.fetch_add(1, Ordering::Relaxed) + 1;
            if matches!(self.cut, Cut::AfterCalls(limit) if count >= limit) {
                return stop().await;
            }
        }
        let is_empty = body.is_end_stream();
        let sink = respond.send_response(Response::from_parts(head, ()), is_empty)?;
        if is_empty {
            Ok(())
        } else {
            copy(body, sink).await
        }
    }
}

async fn copy(mut body: RecvStream, mut sink: SendStream<Bytes>) -> Result<()> {
    while let Some(data) = body.data().await.transpose()? {
        body.flow_control().release_capacity(data.len())?;
        sink.send_data(data, false)?;
    }
    match body.trailers().await? {
        Some(trailers) => Ok(sink.send_trailers(trailers)?),
        None => Ok(sink.send_data(Bytes::new(), true)?),
    }
}
