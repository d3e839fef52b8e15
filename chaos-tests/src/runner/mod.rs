//! One chaos run: a cluster under load, faults one after the other, a check of the history, and a verdict.
//!
//! A fault lasts for its hold time and, where a majority is up, until enough messages were accepted and delivered under it.
//! Otherwise the run fails. The cluster must recover from each fault before the next one, so that at most a minority of any
//! shard is damaged. At the end every device must have every message, and every queue must be empty.

pub mod catalog;
mod combinable;
pub mod fault_stats;
pub mod matrix;
mod participants;
pub mod report;
pub mod requirements;
pub mod scenario;
mod schedule;
pub mod time_series;
mod verdict;

use std::path::PathBuf;
use std::sync::atomic::AtomicU32;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use participants::Cast;
use rand::SeedableRng as _;
use rand::rngs::StdRng;
pub use report::Verdict;
use requirements::Needs;
use roost_client::{Credentials, Incoming};
use scenario::Scenario;
use schedule::schedule;
use tokio::sync::watch;
use tokio::time::timeout;
use verdict::judge;

use crate::accounts::Accounts;
use crate::history::Event;
use crate::hosts::Hosts;
use crate::nemesis::bootstrap::FOUNDERS;
use crate::nemesis::{self, Field};
use crate::recording_client::Witness;
use crate::sms_inbox::Phones;
use crate::test_cluster::{Servers, Setup, TestCluster, until, within};
use crate::workload::{Absent, Circle, Load, Newcomers, Plan, Reader};

/// Minimum of messages accepted while a fault lasts.
pub const LIFE_ACCEPTED: u64 = 1_000;
/// Minimum of entries delivered while a fault lasts.
pub const LIFE_DELIVERED: u64 = 100;
/// How much longer than its hold time a fault may last for these minimums.
const LIFE_LIMIT: Duration = Duration::from_secs(90);
/// Limit until nodes are ready again, including the copy of a shard.
const RECOVERY_LIMIT: Duration = Duration::from_secs(120);
/// Limit until every device has every message, once the load has stopped sending.
const DRAIN_LIMIT: Duration = Duration::from_secs(120);
/// A device that looks for late copies goes offline after a silence of this length.
const COPY_PATIENCE: Duration = Duration::from_secs(2);

/// Message ids remembered per sending device and shard. One device needs many, because it fills a queue repeatedly.
const SENDER_IDS: usize = 100_000_000;
const SHARDS: u32 = 8;
const PIPELINE: usize = 48;
/// Bound of a queue, low enough to be reached in a run.
const QUEUE_ENTRIES: usize = 10_000;
/// The same for long round trips, where one sender fills its share one window at a time.
const WIDE_QUEUE_ENTRIES: usize = 4_000;

/// Options of a run.
#[derive(Clone, Debug)]
pub struct Options {
    /// The faults.
    pub scenario: Scenario,
    /// Minimum duration of the run. The faults are repeated until it is reached.
    pub least: Duration,
    /// Minimum duration of each fault.
    pub hold: Duration,
    /// Seed of all random choices.
    pub seed: u64,
    /// Number of nodes. Default: as many as the scenario needs.
    pub nodes: Option<u16>,
    /// Messages per second of all clients together. `None`: as many as the cluster accepts.
    pub rate: Option<f64>,
    /// Directory for the report.
    pub out: PathBuf,
}

/// Runs the scenario.
///
/// # Errors
/// When the cluster does not start, so that there is nothing to judge.
pub async fn run(options: &Options) -> Result<Verdict> {
    let needs = options.scenario.needs();
    let nodes = options.nodes.unwrap_or(needs.nodes);
    ensure!(
        nodes >= needs.nodes,
        "{} needs at least {} nodes",
        options.scenario.name,
        needs.nodes
    );
    let hosts = Hosts::create(nodes).await?;
    let setup = Setup::nodes(nodes).shards(SHARDS).tls();
    let setup = setup.toml(settings(needs));
    let replicas = if nodes < 5 || needs.grows { 3 } else { 5 };
    let founders = if needs.grows { FOUNDERS } else { nodes };
    let mut phones = if options.scenario.signs_up {
        Some(Phones::start().await?)
    } else {
        None
    };
    let mut cluster = TestCluster::prepare(setup, |config| {
        let config = config.replication_factor(replicas).founders(founders);
        let config = hosts.adapt(config.ready_timeout(RECOVERY_LIMIT));
        let phones = phones.iter_mut();
        phones.fold(config, |config, phones| phones.adapt(config))
    })?;
    if let Some(phones) = &mut phones {
        hosts.share(phones.port()?)?;
    }
    if needs.disks {
        nemesis::disk::prepare(&cluster).await?;
    }
    if needs.clocks {
        (1..=nodes).try_for_each(|k| nemesis::clock::prepare(&mut cluster, k))?;
    }
    if needs.few_files {
        (1..=nodes).for_each(|k| nemesis::connection_flood::prepare(&mut cluster, k));
    }
    if needs.syncs {
        nemesis::slow_sync::prepare(&mut cluster)?;
    }
    hosts.open(&cluster.local)?;
    if needs.grows {
        nemesis::membership::prepare(&mut cluster, nodes);
        let mut chance = StdRng::seed_from_u64(options.seed);
        nemesis::bootstrap::race(&mut cluster, &mut chance).await?;
    } else {
        cluster.local.start_all()?;
    }
    for k in 1..=founders {
        cluster.local.node_mut(k).wait_ready().await?;
    }
    let cast = participants::cast(&cluster, nodes, options.seed).await?;
    let mut field = Field {
        cluster,
        hosts,
        chance: StdRng::seed_from_u64(options.seed),
        users: cast.users(),
        struck: Vec::new(),
        bad_disk: None,
        members: (1..=founders).collect(),
        replicas: replicas as usize,
    };
    let failure = perform(options, &mut field, &cast, phones.as_ref());
    let failure = failure.await.err();
    judge(options, field, failure).await
}

fn queue_entries(needs: Needs) -> usize {
    if needs.wide {
        WIDE_QUEUE_ENTRIES
    } else {
        QUEUE_ENTRIES
    }
}

/// Settings that differ from the defaults: a low bound of queues; frequent comparisons of replicas; longer Raft times for a wide network; and for
/// `needs.short` logs that are purged after 20 s, and tables that are rewritten every 10 s.
fn settings(needs: Needs) -> String {
    let mut toml = format!(
        "[queue]\nentries_max = {}\nsender_ids_max = {SENDER_IDS}\n[raft]\ncompare_ms = 20000\n",
        queue_entries(needs)
    );
    if needs.wide {
        toml += "election_timeout_ms = 1500\n";
    }
    if needs.short {
        toml += "[storage]\nreclaim_ms = 60000\n";
    } else if needs.grows {
        // Nodes look every ten seconds where the files of users belong, and one that leaves waits for that.
        toml += "[storage]\nreclaim_ms = 600000\n";
    }
    if needs.grows {
        toml += nemesis::membership::SETTINGS;
    }
    toml
}

/// Messages without end, until the load is stopped.
fn plan(options: &Options) -> Plan {
    let rounds = options.scenario.faults.len() as u32;
    let each = options.hold + LIFE_LIMIT + RECOVERY_LIMIT;
    Plan {
        seed: options.seed,
        messages: usize::MAX,
        pipeline: PIPELINE,
        clients: usize::MAX,
        limit: options.least + each * rounds + DRAIN_LIMIT,
    }
}

async fn perform(
    options: &Options,
    field: &mut Field,
    cast: &Cast,
    phones: Option<&Phones>,
) -> Result<()> {
    let Cast {
        talkers,
        friends,
        pictures,
        sdk,
        ..
    } = cast;
    let history = field.cluster.history.clone();
    let servers = field.cluster.servers();
    let plan = plan(options);
    let limit = plan.limit;
    let entries_max = queue_entries(options.scenario.needs());
    history.record(Event::QueueBound {
        entries: entries_max as u64,
    });
    let load = Load::start(&history, &servers, &cast.people, plan, options.rate);
    let absent = Absent {
        history: &history,
        servers: &servers,
        writer: &cast.writer,
        forgetful: &cast.forgetful,
        hoarder: &cast.hoarder,
        entries_max,
        limit,
    };
    let reader = Reader {
        history: &history,
        servers: &servers,
        writer: &cast.writer,
        reader: &cast.reader,
        limit,
    };
    let circle = Circle {
        servers: &servers,
        owner: &friends.owner,
        group: &friends.group,
        writers: &friends.writers,
        guest: &friends.guest,
        seed: options.seed,
    };
    let newcomers = phones.map(|phones| newcomers(field, &servers, phones));
    let newcomers = newcomers.transpose()?;
    let (over, is_over) = watch::channel(false);
    let faults = async {
        let done = schedule(options, field, &load).await;
        over.send_replace(true);
        done
    };
    let sign_ups = async {
        match &newcomers {
            Some(newcomers) => newcomers.play(is_over.clone()).await,
            None => Ok(()),
        }
    };
    let done = futures::try_join!(
        absent.play(is_over.clone()),
        reader.play(is_over.clone()),
        async { talkers.play(is_over.clone()).await.context("XMPP") },
        async { circle.play(is_over.clone()).await.context("the group") },
        async {
            pictures
                .play(&servers, is_over.clone())
                .await
                .context("the files")
        },
        async { sdk.play(is_over.clone()).await.context("the SDK") },
        sign_ups,
        faults
    );
    if load.has_failed() {
        load.finish(DRAIN_LIMIT).await.context("the load failed")?;
        bail!("the load ended too early");
    }
    let (_, _, by_xmpp, in_group, files, with_sdk, ..) = done?;
    say(&format!(
        "{by_xmpp} messages arrived over XMPP, {in_group} in a group, and {files} with files"
    ));
    say(&with_sdk.to_string());
    say("the load has stopped sending; waiting until every device has every message");
    // A client that waits in vain fails at the limit. The history then shows what is lost.
    let finish = load.finish(DRAIN_LIMIT);
    let totals = within(DRAIN_LIMIT * 2, "the end of the load", finish).await??;
    say(&format!(
        "{} messages accepted, {} entries received",
        totals.accepted, totals.received
    ));
    drain(field, &servers, cast).await
}

fn newcomers<'a>(field: &Field, servers: &'a Servers, phones: &'a Phones) -> Result<Newcomers<'a>> {
    let networks = field.hosts.networks().into_iter();
    let callers = networks.map(|address| Accounts::new(servers, address));
    Ok(Newcomers {
        phones,
        servers,
        callers: callers.collect::<Result<_>>()?,
        numbers: AtomicU32::new(0),
    })
}

/// Waits until every queue is empty. A copy of a message that a user's other device has sent may arrive after this device went
/// offline, so the devices of the load go online again for such copies.
async fn drain(field: &Field, servers: &Servers, cast: &Cast) -> Result<()> {
    let odd = [&cast.hoarder, &cast.forgetful, &cast.reader].map(std::slice::from_ref);
    let people = cast.people.chunk_by(|one, next| one.user == next.user);
    for devices in people.chain(odd) {
        let user = &devices[0].user;
        let what = format!("the queue of {user} is empty");
        let is_empty = async || {
            if field.cluster.queued_entries(user).await? == 0 {
                return Ok(Some(()));
            }
            if devices.len() > 1 {
                for device in devices {
                    take_copies(field, servers, device).await?;
                }
            }
            Ok(None)
        };
        until(DRAIN_LIMIT, &what, is_empty).await?;
    }
    Ok(())
}

/// Receives and acknowledges what has arrived for a device that has every message.
async fn take_copies(field: &Field, servers: &Servers, device: &Credentials) -> Result<()> {
    let witness = Witness::listen(&field.cluster.history, servers.options(device), None)?;
    let mut last = None;
    while let Ok(Some(incoming)) = timeout(COPY_PATIENCE, witness.next()).await {
        if matches!(incoming, Incoming::Delivery(_)) {
            bail!("{} got a message again: {incoming:?}", device.user);
        }
        last = Some(incoming.cursor());
    }
    if let Some(cursor) = last {
        say(&format!("copies arrived late for {}", device.user));
        witness.ack(cursor, DRAIN_LIMIT).await?;
    }
    witness.close().await;
    Ok(())
}

fn say(text: &str) {
    eprintln!("{text}");
}
