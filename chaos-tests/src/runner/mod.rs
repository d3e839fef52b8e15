//! A chaos run: starts a cluster under load, injects a sequence of faults, checks the history, and
//! produces a verdict.
//!
//! Each fault lasts for at least its hold time. If a majority is up, the fault also continues until
//! enough messages have been accepted and delivered; the run fails if that does not happen in time.
//! The cluster must recover from each fault before the next one starts, so at most a minority of
//! any shard's replicas is ever faulty. At the end, every device must have received every message
//! and every queue must be empty.

mod combinable_faults;
pub mod fault_catalog;
pub mod fault_requirements;
pub mod fault_stats;
pub mod matrix;
mod operator_view;
mod participants;
pub mod report;
pub mod scenario;
mod schedule;
pub mod time_series;
mod verdict;

use std::path::PathBuf;
use std::sync::atomic::AtomicU32;
use std::sync::mpsc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use fault_requirements::Requirements;
use operator_view::Observers;
use participants::Participants;
use rand::SeedableRng as _;
use rand::rngs::StdRng;
pub use report::Verdict;
use roost_client::{Credentials, Incoming};
use scenario::Scenario;
use schedule::run_faults;
use tokio::sync::watch;
use tokio::time::timeout;
use verdict::evaluate;

use crate::hosts::Hosts;
use crate::nemesis::bootstrap_kills::BOOTSTRAP_NODES;
use crate::nemesis::{self, FaultContext};
use crate::workload::{
    GroupWorkload, OfflineUsers, ReadReceiptWorkload, SignUpWorkload, UnreliableHook, Workload,
    WorkloadConfig,
};
use roost_checker::history::Event;
use roost_test_harness::accounts_client::Accounts;
use roost_test_harness::fake_sms_inbox::SmsInbox;
use roost_test_harness::recording_client::RecordingClient;
use roost_test_harness::test_cluster::{Servers, Setup, TestCluster, poll_until, with_timeout};

/// Minimum number of messages accepted during a fault.
pub const LIVENESS_ACCEPTED_MIN: u64 = 1_000;
/// Minimum number of entries delivered during a fault.
pub const LIVENESS_DELIVERED_MIN: u64 = 100;
/// Maximum time that a fault may be extended beyond its hold time to reach the minimum numbers of
/// accepted and delivered messages.
const LIVENESS_TIMEOUT: Duration = Duration::from_secs(90);
/// Timeout for nodes to become ready again, including the time to copy a shard.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(120);
/// Timeout for every device to receive every message after the workload stops sending.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(120);
/// Idle time after which a device stops waiting for late copies and goes offline.
const COPY_IDLE_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum number of dedup entries per sending device and shard. The limit is high because one
/// device fills a queue repeatedly.
const SENDER_DEDUP_ENTRIES: usize = 100_000_000;
const SHARDS: u32 = 8;
const PIPELINE_DEPTH: usize = 48;
/// Queue limit, low enough to be reached during a run.
const QUEUE_ENTRIES_LIMIT: usize = 10_000;
/// Lower queue limit for high-latency links, where a sender can send only one window of messages
/// per round trip and so takes longer to fill its share of the queue.
const WAN_QUEUE_ENTRIES_LIMIT: usize = 4_000;

/// Options for a run.
#[derive(Clone, Debug)]
pub struct Options {
    /// The faults to inject.
    pub scenario: Scenario,
    /// Minimum duration of the run. The faults repeat until it has elapsed.
    pub min_duration: Duration,
    /// Minimum duration of each fault.
    pub hold: Duration,
    /// Seed for all random choices.
    pub seed: u64,
    /// Number of nodes. Defaults to what the scenario requires.
    pub nodes: Option<u16>,
    /// Total messages per second across all clients, or `None` for as many as the cluster accepts.
    pub rate: Option<f64>,
    /// Directory for the report.
    pub report_dir: PathBuf,
}

/// Runs the scenario.
///
/// # Errors
/// Fails if the cluster does not start, in which case there is no history to check.
pub async fn run(options: &Options) -> Result<Verdict> {
    let requirements = options.scenario.requirements();
    let nodes = options.nodes.unwrap_or(requirements.nodes);
    ensure!(
        nodes >= requirements.nodes,
        "{} requires at least {} nodes",
        options.scenario.name,
        requirements.nodes
    );
    let panics = record_panics();
    let mut hosts = Hosts::create(nodes).await?;
    let setup = Setup::nodes(nodes).shards(SHARDS).tls();
    let mut settings = settings(&options.scenario);
    let mut hook = None;
    if let Some(on_failure) = options.scenario.hook_failure_mode() {
        let hook = hook.insert(UnreliableHook::start(options.seed).await?);
        hosts.expose_to_nodes(hook.address())?;
        settings += &hook.settings(on_failure);
    }
    let setup = setup.toml(settings);
    let replicas = if nodes < 5 || requirements.membership {
        3
    } else {
        5
    };
    let bootstrap_nodes = if requirements.membership {
        BOOTSTRAP_NODES
    } else {
        nodes
    };
    let mut sms_inbox = if options.scenario.has_sign_ups {
        Some(SmsInbox::start().await?)
    } else {
        None
    };
    let mut cluster = TestCluster::prepare(setup, |config| {
        let config = config
            .replication_factor(replicas)
            .bootstrap_nodes(bootstrap_nodes);
        let config = hosts.configure(config.ready_timeout(RECOVERY_TIMEOUT));
        let sms_inbox = sms_inbox.iter_mut();
        sms_inbox.fold(config, |config, sms_inbox| sms_inbox.configure(config))
    })?;
    if let Some(sms_inbox) = &mut sms_inbox {
        hosts.expose_to_nodes(sms_inbox.address()?)?;
    }
    if requirements.disks {
        nemesis::disk::prepare(&cluster).await?;
    }
    if requirements.clocks {
        (1..=nodes).try_for_each(|node| nemesis::clock_skew::prepare(&mut cluster, node))?;
    }
    if requirements.names {
        hosts.start_name_server().await?;
        nemesis::connections::use_names(&mut cluster, bootstrap_nodes);
    }
    if requirements.low_file_limit {
        (1..=nodes).for_each(|node| nemesis::connection_flood::prepare(&mut cluster, node));
    }
    if requirements.slow_syncs {
        nemesis::slow_sync::prepare(&mut cluster)?;
    }
    hosts.expose_admin_ports(&cluster.local)?;
    if requirements.membership {
        nemesis::membership::prepare(&mut cluster, nodes);
        let mut rng = StdRng::seed_from_u64(options.seed);
        nemesis::bootstrap_kills::race(&mut cluster, &mut rng).await?;
    } else {
        cluster.local.start_all()?;
    }
    for node in 1..=bootstrap_nodes {
        cluster.local.node_mut(node).wait_ready().await?;
    }
    let participants = participants::add_participants(&cluster, nodes, options.seed).await?;
    let mut ctx = FaultContext {
        cluster,
        hosts,
        rng: StdRng::seed_from_u64(options.seed),
        users: participants.users(),
        faulted_nodes: Vec::new(),
        bad_disk_node: None,
        monitoring: None,
        members: (1..=bootstrap_nodes).collect(),
        replicas: replicas as usize,
    };
    let (files, failure) =
        match run_workloads(options, &mut ctx, &participants, sms_inbox.as_ref()).await {
            Ok(files) => (files, None),
            Err(error) => (0, Some(error)),
        };
    let failure = failure.or_else(|| panics.try_recv().ok().map(anyhow::Error::msg));
    let failure = failure.or_else(|| hook?.check_coverage().err());
    let verdict = evaluate(options, ctx, failure).await?;
    Ok(verdict.with_files(files))
}

/// Returns a channel that receives a description of every later panic in this process. Tokio
/// catches a panic in a spawned task, so a crashed client would otherwise not fail the run.
fn record_panics() -> mpsc::Receiver<String> {
    let (sender, receiver) = mpsc::channel();
    let previous_hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |info| {
        // The receiver is dropped only after the run has ended.
        let _ = sender.send(format!("a test task {info}"));
        previous_hook(info);
    }));
    receiver
}

fn queue_limit(requirements: Requirements) -> usize {
    if requirements.wan {
        WAN_QUEUE_ENTRIES_LIMIT
    } else {
        QUEUE_ENTRIES_LIMIT
    }
}

/// Returns the non-default settings: a low queue limit, frequent consistency checks, and longer
/// Raft timeouts for a WAN. If `fast_compaction` is required, logs are also purged after 20 s and
/// tables are rewritten every 10 s.
fn settings(scenario: &Scenario) -> String {
    let requirements = scenario.requirements();
    // The window is short enough for entries to leave it during the run.
    let history_ms = if scenario.has_history() { 20_000 } else { 0 };
    let mut toml = format!(
        "[queue]\nhistory_ms = {history_ms}\nentries_max = {}\nsender_ids_max = \
         {SENDER_DEDUP_ENTRIES}\n[raft]\nconsistency_check_interval_ms = 20000\n",
        queue_limit(requirements)
    );
    if scenario.has_alerts() {
        toml.insert_str(0, crate::monitoring::SETTINGS);
    }
    if requirements.wan {
        toml += "election_timeout_ms = 1500\n";
    }
    toml += "[storage]\n";
    if requirements.disks {
        toml += "disk_reserve_percent = 1\n";
    }
    if requirements.fast_compaction {
        toml += "purge_deadline_ms = 60000\n";
    } else if requirements.membership {
        // With this setting, nodes reconcile the placement of user files every ten seconds. A
        // leaving node has to wait for that reconciliation.
        toml += "purge_deadline_ms = 600000\n";
    }
    if requirements.membership {
        toml += nemesis::membership::SETTINGS;
    }
    toml
}

/// Returns a configuration that sends messages until the workload is stopped.
fn workload_config(options: &Options) -> WorkloadConfig {
    let rounds = options.scenario.faults.len() as u32;
    let per_fault = options.hold + LIVENESS_TIMEOUT + RECOVERY_TIMEOUT;
    WorkloadConfig {
        seed: options.seed,
        messages: usize::MAX,
        pipeline_depth: PIPELINE_DEPTH,
        clients: usize::MAX,
        timeout: options.min_duration + per_fault * rounds + DRAIN_TIMEOUT,
    }
}

/// Returns the number of files that were sent and downloaded intact.
async fn run_workloads(
    options: &Options,
    ctx: &mut FaultContext,
    participants: &Participants,
    sms_inbox: Option<&SmsInbox>,
) -> Result<u64> {
    let Participants {
        xmpp_pair,
        group_members,
        media,
        web_sdk,
        native_sdk,
        ..
    } = participants;
    let history = ctx.cluster.history.clone();
    let servers = ctx.cluster.servers();
    let config = workload_config(options);
    let time_limit = config.timeout;
    let entries_max = queue_limit(options.scenario.requirements());
    history.record(Event::QueueLimit {
        entries: entries_max as u64,
    });
    let workload = Workload::start(
        &history,
        &servers,
        &participants.devices,
        config,
        options.rate,
    );
    let offline_users = OfflineUsers {
        history: &history,
        servers: &servers,
        sender: &participants.writer,
        expiring_user: &participants.expiring_user,
        full_queue_user: &participants.full_queue_user,
        entries_max,
        timeout: time_limit,
    };
    let reader = ReadReceiptWorkload {
        history: &history,
        servers: &servers,
        sender: &participants.writer,
        reader: &participants.reader,
        timeout: time_limit,
    };
    let group = GroupWorkload {
        servers: &servers,
        owner: &group_members.owner,
        group: &group_members.group,
        writers: &group_members.writers,
        guest: &group_members.guest,
        seed: options.seed,
    };
    let sign_up = sms_inbox.map(|sms_inbox| sign_up_workload(ctx, &servers, sms_inbox));
    let sign_up = sign_up.transpose()?;
    let observers = Observers::new(&ctx.cluster, 1..=ctx.nodes())?;
    let (stop_tx, stop_rx) = watch::channel(false);
    let faults = async {
        let result = tokio::select! {
            result = run_faults(options, ctx, &workload) => result,
            never = observers.record_verdicts(&history) => match never {},
        };
        stop_tx.send_replace(true);
        result
    };
    let sign_ups = async {
        match &sign_up {
            Some(sign_up) => sign_up.run(stop_rx.clone()).await,
            None => Ok(()),
        }
    };
    let result = futures::try_join!(
        offline_users.run(stop_rx.clone()),
        reader.run(stop_rx.clone()),
        async {
            xmpp_pair
                .run(stop_rx.clone())
                .await
                .context("XMPP workload")
        },
        async { group.run(stop_rx.clone()).await.context("group workload") },
        async {
            media
                .run(&servers, stop_rx.clone())
                .await
                .context("media workload")
        },
        async { web_sdk.run(stop_rx.clone()).await.context("TypeScript SDK") },
        async { native_sdk.run(stop_rx.clone()).await.context("native SDK") },
        sign_ups,
        faults
    );
    if workload.has_failed() {
        workload
            .finish(DRAIN_TIMEOUT)
            .await
            .context("the workload failed")?;
        bail!("the workload stopped unexpectedly");
    }
    let (_, _, xmpp_messages, group_messages, files, web_stats, native_stats, ..) = result?;
    log_progress(&format!(
        "delivered {xmpp_messages} XMPP messages, {group_messages} group messages and {files} \
         messages with files"
    ));
    log_progress(&format!("the TypeScript SDK {web_stats}"));
    log_progress(&format!("the native SDK {native_stats}"));
    log_progress(
        "the workload has stopped sending; waiting for every device to receive every message",
    );
    // A client that is missing messages fails at the deadline. The history then shows what was
    // lost.
    let finish = workload.finish(DRAIN_TIMEOUT);
    let totals = with_timeout(DRAIN_TIMEOUT * 2, "the workload to finish", finish).await??;
    log_progress(&format!(
        "the main workload had {} messages accepted and received {} entries",
        totals.accepted, totals.received
    ));
    drain(ctx, &servers, participants).await?;
    Ok(files)
}

fn sign_up_workload<'a>(
    ctx: &FaultContext,
    servers: &'a Servers,
    sms_inbox: &'a SmsInbox,
) -> Result<SignUpWorkload<'a>> {
    let networks = ctx.hosts.network_addresses().into_iter();
    let clients = networks.map(|address| Accounts::new(servers, address));
    Ok(SignUpWorkload {
        sms_inbox,
        servers,
        clients: clients.collect::<Result<_>>()?,
        next_number: AtomicU32::new(0),
    })
}

/// Waits until every queue is empty. When a user sends a message from one device, the copy for
/// their other device may arrive after that device has gone offline, so workload devices reconnect
/// to collect these copies.
async fn drain(ctx: &FaultContext, servers: &Servers, participants: &Participants) -> Result<()> {
    let special_users = [
        &participants.full_queue_user,
        &participants.expiring_user,
        &participants.reader,
    ]
    .map(std::slice::from_ref);
    let users = participants
        .devices
        .chunk_by(|previous, next| previous.user == next.user);
    for devices in users.chain(special_users) {
        let user = &devices[0].user;
        let description = format!("the queue of {user} to drain");
        let is_empty = async || {
            if ctx.cluster.queued_entries(user).await? == 0 {
                return Ok(Some(()));
            }
            if devices.len() > 1 {
                for device in devices {
                    drain_copies(ctx, servers, device).await?;
                }
            }
            Ok(None)
        };
        poll_until(DRAIN_TIMEOUT, &description, is_empty).await?;
    }
    Ok(())
}

/// Receives and acks the remaining copies for a device that already has every message.
async fn drain_copies(ctx: &FaultContext, servers: &Servers, device: &Credentials) -> Result<()> {
    let client = RecordingClient::listen(&ctx.cluster.history, servers.options(device), None)?;
    let mut last_cursor = None;
    while let Ok(Some(incoming)) = timeout(COPY_IDLE_TIMEOUT, client.next()).await {
        if matches!(incoming, Incoming::Delivery(_)) {
            bail!("{} received a duplicate message: {incoming:?}", device.user);
        }
        last_cursor = Some(incoming.cursor());
    }
    if let Some(cursor) = last_cursor {
        log_progress(&format!(
            "copies of sent messages arrived late for {}",
            device.user
        ));
        client.ack(cursor, DRAIN_TIMEOUT).await?;
    }
    client.close().await;
    Ok(())
}

fn log_progress(text: &str) {
    eprintln!("{text}");
}
