//! Starts a node in the order in which its parts depend on each other, and stops it in reverse order: [`run`] configures the
//! process, opens the store, joins the cluster, serves and drains.

mod admin_token;
mod bootstrap;
mod core;
mod fd_budget;
mod housekeeping;
mod identity;
mod listeners;
mod local_replicas;
mod moves;
mod preflight;
mod rebuild;
mod reload;
mod restore;
mod shutdown;
mod supervisor;

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use bootstrap::Founding;
use fd_budget::Descriptors;
use listeners::{Listeners, Ports};
use preflight::Resources;
use roost_base::config::Config;
use roost_base::metrics::Exposition;
use roost_base::types::NodeId;
use roost_base::{failpoints, metrics, telemetry, versions};
use roost_cluster::blobs::Blobs;
use roost_cluster::context::{Health, Newcomers, NodeContext, REQUEST_TIMEOUT, system_wall_clock};
use roost_cluster::peer::grpc::Dialer;
use roost_cluster::peer::{LinkLimits, Links, Peers as _, StoreAges};
use roost_cluster::syncer::Syncer;
use roost_messaging::jobs::Worker;
use roost_messaging::webhooks::Webhooks;
use roost_messaging::{push, sms};
use roost_proto::storage::{IdentityFile, NodeRecord};
use roost_state::storage::Store;
use rustix::fs::Mode;
use rustix::process::umask;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

pub use self::core::Core;
pub use self::preflight::preflight;
pub use self::reload::Load;
pub use self::restore::{Restored, restore};
use crate::canary::Canary;

/// A file beside the admin token. It lists where administrators reach the nodes on this host, one address per line.
pub const ADMIN_SERVERS_FILE: &str = "admin.servers";

/// The file beside the admin token that has the cluster's secret.
pub const SECRET_FILE: &str = "cluster.secret";

/// How a node ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ended {
    /// The node was told to stop.
    Stopped,
    /// The node had to stop, because its disk failed or its data must not be served. The log gives the reason.
    Failed,
}

/// Runs a node until it is told to stop (SIGTERM, Ctrl-C, or a closed standard input where configured). On SIGHUP it calls `load` for
/// new settings. `version` is the version of the binary, which `roost status` shows.
///
/// # Errors
/// The reason why the node cannot start: a port in use, data of another cluster or format, a damaged disk.
pub async fn run(config: Config, version: &str, load: Load) -> anyhow::Result<Ended> {
    // The files hold messages. They are private also in a directory that others may read.
    umask(Mode::from_raw_mode(0o077));
    let hangups = signal(SignalKind::hangup()).context("cannot wait for signals")?;
    let (metrics, filter) = configure(&config)?;
    let descriptors = Descriptors::claim(config.session.sessions_max);
    let ports = Ports::bind(&config, &descriptors)?;
    let serves_on = Duration::from_millis(config.drain_after_ms);
    let stop =
        shutdown::told(config.exit_with_stdin, serves_on).context("cannot wait for signals")?;

    let Resources {
        certificate,
        sms_provider,
        push_services,
        bucket,
    } = preflight(&config).await?;
    make_data_dir(&config.data_dir)?;
    let (store, kept) = rebuild::open(&config, descriptors.store)?;
    let admin_servers = config.data_dir.join(ADMIN_SERVERS_FILE);
    std::fs::write(&admin_servers, format!("{}\n", config.listen.admin))
        .with_context(|| format!("cannot write {}", admin_servers.display()))?;
    let damaged = |error: &anyhow::Error| {
        rebuild::condemn_if_damaged(&config, error);
    };
    let founding =
        open(&config, version, store, kept, Some(metrics.clone())).inspect_err(damaged)?;
    let context = &founding.context;
    context.spawn(housekeeping::run(Arc::clone(context), metrics));
    context.spawn(reload::run(Arc::clone(context), hangups, load, filter));
    tracing::info!(node = %context.me, name = config.name, "the node starts");

    let local_client = ports.local_client;
    let listeners = Listeners::start(ports, &founding, certificate.as_ref()).await;
    if let Some(certificate) = certificate.clone() {
        let node = Arc::clone(context);
        let report = move |warning| node.health.note("certificate", warning);
        context.spawn(async move { certificate.follow(report).await });
    }
    let node = tokio::select! {
        node = join(&founding) => Some(node.inspect_err(damaged)?),
        () = stop.cancelled() => None,
        () = context.store_failed.cancelled() => None,
    };
    if let Some(node) = &node {
        listeners.serve(node, bucket);
        do_external_jobs(node, sms_provider, push_services);
        if let Some(canary) = Canary::of(context, local_client, certificate) {
            context.spawn(canary.run());
        }
    }
    tokio::select! {
        () = stop.cancelled() => {}
        () = context.store_failed.cancelled() => {}
    }
    Ok(drain(context, node, listeners).await)
}

/// Starts the workers that send PINs to phones, wake devices and call webhooks.
fn do_external_jobs(node: &Core, provider: Option<sms::Provider>, services: push::Services) {
    let (context, router) = (&node.router.context, || Arc::clone(&node.router));
    let mut jobs = node.router.replicas.external_jobs().into_iter();
    if let Some(texts) = jobs.next() {
        let worker = Worker::new(router(), sms::Texts::new(router(), provider));
        context.spawn(worker.run(texts));
    }
    let workers = Webhooks::new(Arc::clone(&node.sessions), ["repeated", "first"]);
    for (webhooks, calls) in workers.into_iter().zip(jobs.by_ref().rev()) {
        context.spawn(Worker::new(router(), webhooks).run(calls));
    }
    let services = Arc::new(services);
    for (service, wakes) in push::ALL.into_iter().zip(jobs) {
        let wake = push::Wakes::new(router(), Arc::clone(&services), service);
        context.spawn(Worker::new(router(), wake).run(wakes));
    }
}

/// Ends the node: first its leaderships and sessions, then its tasks and listeners. After a failed sync it ends at once,
/// because this process must not answer any more.
async fn drain(context: &NodeContext, node: Option<Core>, listeners: Listeners) -> Ended {
    let has_failed = || context.store_failed.is_cancelled();
    if let Some(node) = node
        && !has_failed()
    {
        context.health.stopping();
        // Load balancers learn of it now, and still send clients here.
        let serves_on = Duration::from_millis(context.config.drain_after_ms);
        let failure = context.store_failed.cancelled();
        if tokio::time::timeout(serves_on, failure).await.is_err() {
            node.drain().await;
        }
    }
    context.shutdown.cancel();
    if !has_failed() {
        listeners.finish().await;
    }
    if has_failed() {
        Ended::Failed
    } else {
        Ended::Stopped
    }
}

/// Prepares the process: its log and its metrics. Warns of settings that are not safe.
fn configure(config: &Config) -> anyhow::Result<(Exposition, telemetry::Filter)> {
    check_processor()?;
    let filter = telemetry::init(&config.log)?;
    let metrics = metrics::install()?;
    metrics::set_bounds(config);
    if let Some(address) = config.unencrypted_clients() {
        tracing::warn!(%address, "serving clients beyond loopback without encryption (insecure = true)");
    }
    if let Some(sabotage) = failpoints::chosen() {
        tracing::error!(
            name = sabotage.name(),
            "this node breaks one of its guarantees on purpose, for a test"
        );
    }
    Ok((metrics, filter))
}

/// Checks that the processor has the instructions that RocksDB's checksums are compiled to. A virtual machine with a
/// generic processor model may lack them; the process would then die in its first write.
pub fn check_processor() -> anyhow::Result<()> {
    #[cfg(target_arch = "x86_64")]
    anyhow::ensure!(
        is_x86_feature_detected!("sse4.2") && is_x86_feature_detected!("pclmulqdq"),
        "this processor lacks SSE 4.2 or PCLMULQDQ; for a virtual machine, select the host's processor model"
    );
    Ok(())
}

/// Binds all ports as [`run`] does, and releases them again.
pub fn check_ports(config: &Config) -> anyhow::Result<()> {
    let descriptors = Descriptors::claim(config.session.sessions_max);
    Ports::bind(config, &descriptors).map(drop)
}

/// Makes the data directory, or closes an existing one to other users.
fn make_data_dir(path: &Path) -> anyhow::Result<()> {
    use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
    std::fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(path)
        .with_context(|| format!("cannot make the data directory {}", path.display()))?;
    // Fails if the directory belongs to another user, as volumes of Kubernetes do.
    let _ = std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o700));
    Ok(())
}

/// Builds what all parts of the node share, and reads the cluster's data, from a store that is open.
fn open(
    config: &Config,
    version: &str,
    store: Arc<dyn Store>,
    kept: Option<IdentityFile>,
    metrics: Option<Exposition>,
) -> anyhow::Result<Arc<Founding>> {
    let identity = identity::of_store(&*store, kept.as_ref())?;
    let ages = StoreAges::new(identity.store, rand::random(), Arc::clone(&store))?;
    let record = NodeRecord {
        sync_count: Some(ages.opened()),
        version: version.to_owned(),
        ..record(config, identity.id)
    };
    let blobs = blobs(config);
    blobs.recover().context("cannot read the files of users")?;
    let store_failed = CancellationToken::new();
    let context = NodeContext {
        me: NodeId::parse(&record.id)?,
        record,
        config: config.clone(),
        reloaded: watch::Sender::new(Arc::new(config.clone())),
        request_timeout: REQUEST_TIMEOUT,
        syncer: start_syncer(Arc::clone(&store), store_failed.clone())?,
        ages: Arc::new(ages),
        blobs: Arc::new(blobs),
        store,
        wall: system_wall_clock(),
        health: Health::default(),
        newcomers: Newcomers::default(),
        metrics,
        placements: watch::Sender::default(),
        store_failed,
        shutdown: CancellationToken::new(),
    };
    Founding::load(Arc::new(context), kept)
}

/// What the node with this id tells the others of itself.
fn record(config: &Config, id: String) -> NodeRecord {
    versions::announced(NodeRecord {
        id,
        name: config.name.clone(),
        peer_address: config.advertised_peer(),
        client_address: config.advertised_client(),
        web_url: config.advertised_web(),
        zone: config.cluster.zone.clone(),
        ..NodeRecord::default()
    })
}

fn blobs(config: &Config) -> Blobs {
    Blobs::new(config.data_dir.join("media"))
}

fn start_syncer(store: Arc<dyn Store>, failed: CancellationToken) -> anyhow::Result<Arc<Syncer>> {
    let syncer = Syncer::start(store, move |error| {
        tracing::error!(%error, "a sync failed; the node ends");
        failed.cancel();
    });
    Ok(Arc::new(
        syncer.context("cannot start the syncer's thread")?,
    ))
}

/// Waits until the node belongs to a cluster, then builds its core on this machine's disk, network and clock.
async fn join(founding: &Arc<Founding>) -> anyhow::Result<Core> {
    let context = &founding.context;
    let plan = founding.wait().await?;
    founding.greet().await?;
    let links = open_links(founding, plan.cluster_id.clone());
    context.spawn(look_for_others(Arc::clone(founding), links.lost()));
    context.spawn(identity::follow(Arc::clone(context)));
    context.spawn(admin_token::follow(Arc::clone(context)));
    let core = Core::build(Arc::clone(context), links, plan).await?;
    housekeeping::start(&core.replicas);
    Ok(core)
}

async fn look_for_others(founding: Arc<Founding>, lost: watch::Receiver<BTreeSet<NodeId>>) {
    if let Err(error) = founding.look_for_others(lost).await {
        tracing::error!(%error, "the node ends");
        rebuild::condemn_if_damaged(&founding.context.config, &error);
        founding.context.store_failed.cancel();
    }
}

fn open_links(founding: &Arc<Founding>, cluster_id: String) -> Links {
    let (context, addresses) = (&founding.context, Arc::clone(founding));
    let dialer = Dialer::new(
        cluster_id,
        Arc::clone(&founding.trust.client),
        Arc::new(move |node| addresses.addresses_of(node)),
        Arc::clone(&context.ages),
    );
    Links::new(
        context.me,
        LinkLimits::default(),
        Arc::new(dialer),
        rand::random(),
        context.shutdown.clone(),
    )
}
