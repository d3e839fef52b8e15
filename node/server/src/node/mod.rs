//! Starts a node's components in dependency order and stops them in reverse order. [`run`]
//! configures the process, opens the store, joins the cluster, serves and drains.

mod admin_secret_files;
mod bootstrap;
mod core;
mod fd_budget;
mod housekeeping;
mod identity;
mod listeners;
mod moves;
mod preflight;
mod purges;
mod rebuild;
mod reload;
mod replica_records;
mod replica_supervisor;
mod restore;
mod shutdown_watchdog;

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use bootstrap::Bootstrap;
use fd_budget::FdBudget;
pub use fd_budget::recommended_open_files;
use listeners::{Listeners, Ports};
use preflight::Resources;
use roost_base::config::Config;
use roost_base::ids::NodeId;
use roost_base::metrics::Exposition;
use roost_base::problems::Code;
use roost_base::{failpoints, logging, metrics, versions};
use roost_cluster::blobs::Blobs;
use roost_cluster::context::{
    Health, JoinRequests, NodeContext, REQUEST_TIMEOUT, system_wall_clock,
};
use roost_cluster::peer::grpc::Dialer;
use roost_cluster::peer::{LinkLimits, Links, Peers as _, SyncCounts, Timeouts};
use roost_cluster::replica::JobReceivers;
use roost_cluster::router::health;
use roost_cluster::space::Budget;
use roost_cluster::syncer::Syncer;
use roost_cluster::tls::public_certificate::ExpiryWarning;
use roost_messaging::jobs::Worker;
use roost_messaging::webhooks::Webhooks;
use roost_messaging::webhooks::before_send::BeforeSendHook;
use roost_messaging::{push, sms};
use roost_proto::accounts::PushService;
use roost_proto::storage::{IdentityFile, NodeRecord};
use roost_state::storage::Store;
use rustix::fs::Mode;
use rustix::process::umask;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

pub use self::core::Core;
pub use self::preflight::preflight;
pub use self::reload::ConfigLoader;
pub use self::restore::{RestoreOptions, RestoreSummary, reserve_for_restore, restore};
use crate::canary::Canary;

/// Name of the file, next to the admin token, that lists the admin addresses of the nodes on this
/// host, one per line.
pub const ADMIN_SERVERS_FILE: &str = "admin.servers";

/// Name of the file, next to the admin token, that holds the cluster secret.
pub const SECRET_FILE: &str = "cluster.secret";

/// The reason why a node exited.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExitReason {
    /// Shutdown was requested.
    Stopped,
    /// The disk failed, or the node's data must not be served. See the log for details.
    Failed,
}

/// Runs a node until shutdown is requested (SIGTERM, Ctrl-C or, if configured, EOF on standard
/// input). Calls `load_config` on SIGHUP to reload the settings. `version` is the binary's version,
/// as shown by `roost status`.
///
/// # Errors
/// Fails if the node cannot start: a port is in use, or the data belongs to another cluster, has an
/// unsupported format or is corrupt.
pub async fn run(
    config: Config,
    version: &'static str,
    load_config: ConfigLoader,
) -> anyhow::Result<ExitReason> {
    // The node's files contain messages, so they must be private even in a world-readable
    // directory.
    umask(Mode::from_raw_mode(0o077));
    let hangups = signal(SignalKind::hangup()).context("failed to install a signal handler")?;
    let (metrics, filter) = configure(&config, version)?;
    let fd_budget = FdBudget::allocate(&config);
    let ports = Ports::bind(&config, &fd_budget)?;
    let drain_delay = Duration::from_millis(config.drain_after_ms);
    let stop_requested = shutdown_watchdog::listen(config.exit_with_stdin, drain_delay)
        .context("failed to install a signal handler")?;

    let Resources {
        certificate,
        sms_provider,
        push_services,
        hook,
        ice_servers,
        bucket,
    } = preflight(&config).await?;
    create_data_dir(&config.data_dir)?;
    let (store, identity_file) = rebuild::open(&config, fd_budget.store)?;
    let admin_servers = config.data_dir.join(ADMIN_SERVERS_FILE);
    std::fs::write(&admin_servers, format!("{}\n", config.listen.admin))
        .with_context(|| format!("failed to write {}", admin_servers.display()))?;
    let mark_if_corrupt = |error: &anyhow::Error| {
        rebuild::mark_if_corrupt(&config, error);
    };
    let bootstrap = open(
        &config,
        version,
        store,
        identity_file,
        Some(metrics.clone()),
    )
    .inspect_err(mark_if_corrupt)?;
    let context = &bootstrap.context;
    context.spawn(housekeeping::run(Arc::clone(context), metrics));
    context.spawn(reload::run(
        Arc::clone(context),
        hangups,
        load_config,
        filter,
    ));
    tracing::info!(node = %context.node_id, name = config.name, "node starting");

    let local_client = ports.local_client;
    let listeners = Listeners::start(ports, &bootstrap, certificate.as_ref(), ice_servers).await;
    if let Some(certificate) = certificate.clone() {
        let node = Arc::clone(context);
        let report = move |warning| report_certificate(&node.health, warning);
        context.spawn(async move { certificate.watch_files(report).await });
    }
    let node = tokio::select! {
        node = join(&bootstrap, hook) => Some(node.inspect_err(mark_if_corrupt)?),
        () = stop_requested.cancelled() => None,
        () = context.store_failed.cancelled() => None,
    };
    if let Some(node) = &node {
        listeners.serve(node, bucket);
        tracing::info!("node started");
        context.spawn(health::export_metrics(Arc::clone(&node.router)));
        spawn_job_workers(node, sms_provider, push_services);
        if let Some(canary) = Canary::from_context(context, local_client, certificate) {
            context.spawn(canary.run());
        }
    }
    tokio::select! {
        () = stop_requested.cancelled() => {}
        () = context.store_failed.cancelled() => {}
    }
    Ok(drain(context, node, listeners).await)
}

fn report_certificate(health: &Health, warning: Option<ExpiryWarning>) {
    let (expiring, expired) = match warning {
        Some(warning @ ExpiryWarning::Soon(_)) => (Some(warning.to_string()), None),
        Some(warning @ ExpiryWarning::Expired(_)) => (None, Some(warning.to_string())),
        None => (None, None),
    };
    health.set_warning("certificate", expiring);
    health.set_problem(Code::CertificateExpired, expired);
}

/// Spawns the workers that send SMS PINs, push notifications and webhooks.
fn spawn_job_workers(node: &Core, provider: Option<sms::Provider>, services: push::PushClients) {
    let context = &node.router.context;
    let router = || Arc::clone(&node.router);
    let Some(JobReceivers {
        sms,
        push_fcm,
        push_apns,
        push_web,
        push_webhook,
        webhooks,
        failing_webhooks,
    }) = node.router.replicas.external_jobs()
    else {
        return;
    };
    let handler = sms::SmsHandler::new(router(), provider);
    context.spawn(Worker::new(router(), handler).run(sms));
    let [repeated, first] = Webhooks::new(Arc::clone(&node.sessions), ["repeated", "first"]);
    context.spawn(Worker::new(router(), repeated).run(failing_webhooks));
    context.spawn(Worker::new(router(), first).run(webhooks));
    let services = Arc::new(services);
    for (service, push_jobs) in [
        (PushService::Fcm, push_fcm),
        (PushService::Apns, push_apns),
        (PushService::Web, push_web),
        (PushService::Webhook, push_webhook),
    ] {
        let handler = push::PushHandler::new(router(), Arc::clone(&services), service);
        context.spawn(Worker::new(router(), handler).run(push_jobs));
    }
}

/// Shuts the node down: first transfers shard leadership and drains sessions, then stops the tasks
/// and listeners. After a failed sync it exits immediately, because the process must not send any
/// more responses.
async fn drain(context: &NodeContext, node: Option<Core>, listeners: Listeners) -> ExitReason {
    let has_failed = || context.store_failed.is_cancelled();
    if let Some(node) = node
        && !has_failed()
    {
        context.health.set_stopping();
        // Keep serving until load balancers have noticed the shutdown, because they still route
        // clients here.
        let drain_delay = Duration::from_millis(context.config.drain_after_ms);
        let failure = context.store_failed.cancelled();
        if tokio::time::timeout(drain_delay, failure).await.is_err() {
            node.drain().await;
        }
    }
    context.shutdown.cancel();
    if !has_failed() {
        listeners.wait_closed().await;
    }
    if has_failed() {
        ExitReason::Failed
    } else {
        ExitReason::Stopped
    }
}

/// Initializes logging and metrics, and warns about unsafe settings.
fn configure(
    config: &Config,
    version: &'static str,
) -> anyhow::Result<(Exposition, logging::Filter)> {
    check_cpu_features()?;
    let filter = logging::init(&config.log)?;
    let metrics = metrics::install()?;
    metrics::BUILD_INFO.of(version).set(1.0);
    metrics::export_limits(config);
    if let Some(address) = config.plaintext_listener() {
        tracing::warn!(
            %address,
            "serving clients on a non-loopback address without encryption (insecure = true)"
        );
    }
    if let Some(failpoint) = failpoints::enabled_failpoint() {
        tracing::error!(
            name = failpoint.name(),
            "failpoint enabled for a test: this node deliberately violates one of its guarantees"
        );
    }
    Ok((metrics, filter))
}

/// Checks that the CPU supports the instructions used by RocksDB's checksums. A virtual machine
/// with a generic CPU model may lack them, and the process would crash on its first write.
pub fn check_cpu_features() -> anyhow::Result<()> {
    #[cfg(target_arch = "x86_64")]
    anyhow::ensure!(
        is_x86_feature_detected!("sse4.2") && is_x86_feature_detected!("pclmulqdq"),
        "this CPU lacks SSE 4.2 or PCLMULQDQ; in a virtual machine, select the host CPU model"
    );
    Ok(())
}

/// Binds all ports as [`run`] does, then releases them.
pub fn check_ports(config: &Config) -> anyhow::Result<()> {
    let fd_budget = FdBudget::allocate(config);
    Ports::bind(config, &fd_budget).map(drop)
}

/// Creates the data directory, or restricts an existing one to its owner.
fn create_data_dir(path: &Path) -> anyhow::Result<()> {
    use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
    std::fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(path)
        .with_context(|| format!("failed to create the data directory {}", path.display()))?;
    // Ignore errors: this fails if another user owns the directory, as is the case for Kubernetes
    // volumes.
    let _ = std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o700));
    Ok(())
}

/// Builds the node's shared context and loads the cluster metadata from an open store.
fn open(
    config: &Config,
    version: &str,
    store: Arc<dyn Store>,
    identity_file: Option<IdentityFile>,
    metrics: Option<Exposition>,
) -> anyhow::Result<Arc<Bootstrap>> {
    let identity = identity::load_or_create(&*store, identity_file.as_ref())?;
    let sync_counts = SyncCounts::new(identity.store_id, rand::random(), Arc::clone(&store))?;
    let record = NodeRecord {
        sync_count: Some(sync_counts.at_open()),
        version: version.to_owned(),
        ..node_record(config, identity.id)
    };
    let blobs = blobs(config);
    blobs.recover().context("failed to read the media files")?;
    let store_failed = CancellationToken::new();
    let context = NodeContext {
        node_id: NodeId::parse(&record.id)?,
        record,
        config: config.clone(),
        current_config: watch::Sender::new(Arc::new(config.clone())),
        request_timeout: REQUEST_TIMEOUT,
        syncer: start_syncer(Arc::clone(&store), store_failed.clone())?,
        sync_counts: Arc::new(sync_counts),
        blobs: Arc::new(blobs),
        space: Arc::new(Budget::of_data_dir(config)),
        store,
        wall_clock: system_wall_clock(),
        health: Health::default(),
        join_requests: JoinRequests::default(),
        metrics,
        placements: watch::Sender::default(),
        store_failed,
        shutdown: CancellationToken::new(),
    };
    Bootstrap::load(Arc::new(context), identity_file)
}

/// Returns the record that this node advertises to its peers.
fn node_record(config: &Config, id: String) -> NodeRecord {
    versions::with_feature_levels(NodeRecord {
        id,
        name: config.name.clone(),
        peer_address: config.advertised_peer(),
        client_address: config.advertised_client(),
        web_url: config.advertised_web(),
        zone: config.cluster.zone.clone(),
        bucket: config.media.bucket.trim_end_matches('/').to_owned(),
        ..NodeRecord::default()
    })
}

fn blobs(config: &Config) -> Blobs {
    Blobs::new(config.data_dir.join("media"))
}

fn start_syncer(store: Arc<dyn Store>, failed: CancellationToken) -> anyhow::Result<Arc<Syncer>> {
    let syncer = Syncer::start(store, move |error| {
        tracing::error!(%error, "a sync failed; shutting down");
        failed.cancel();
    });
    Ok(Arc::new(
        syncer.context("failed to start the syncer thread")?,
    ))
}

/// Waits until the node belongs to a cluster, then builds its core on the real disk, network and
/// clock.
async fn join(bootstrap: &Arc<Bootstrap>, hook: Option<BeforeSendHook>) -> anyhow::Result<Core> {
    let context = &bootstrap.context;
    let plan = bootstrap.wait_for_cluster().await?;
    bootstrap.announce().await?;
    let links = open_links(bootstrap, plan.cluster_id.clone());
    context.spawn(run_peer_discovery(
        Arc::clone(bootstrap),
        links.unreachable_nodes(),
    ));
    context.spawn(identity::keep_updated(Arc::clone(context)));
    context.spawn(admin_secret_files::keep_updated(Arc::clone(context)));
    let core = Core::build(Arc::clone(context), links, plan, hook).await?;
    housekeeping::start(&core.replicas);
    Ok(core)
}

async fn run_peer_discovery(
    bootstrap: Arc<Bootstrap>,
    unreachable: watch::Receiver<BTreeSet<NodeId>>,
) {
    if let Err(error) = bootstrap.discover_peers(unreachable).await {
        tracing::error!(
            error = format!("{error:#}"),
            "peer discovery failed; shutting down"
        );
        rebuild::mark_if_corrupt(&bootstrap.context.config, &error);
        bootstrap.context.store_failed.cancel();
    }
}

fn open_links(bootstrap: &Arc<Bootstrap>, cluster_id: String) -> Links {
    let context = &bootstrap.context;
    let addresses = Arc::clone(bootstrap);
    let dialer = Dialer::new(
        cluster_id,
        Arc::clone(&bootstrap.trust.client),
        Arc::new(move |node| addresses.addresses_of(node)),
        Arc::clone(&context.sync_counts),
        Timeouts::new(&context.config.raft),
    );
    Links::new(
        context.node_id,
        LinkLimits::new(&context.config.raft),
        Arc::new(dialer),
        rand::random(),
        context.shutdown.clone(),
    )
}
