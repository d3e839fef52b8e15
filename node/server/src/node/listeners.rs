//! The node's listeners. They are bound before any other work and accept connections immediately,
//! but serve requests only once the node belongs to a cluster.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use roost_base::config::{Config, Forwarding};
use roost_cluster::listener::{
    Connection, Listener, ListenerLimits, Proxies, local_connect_address,
};
use roost_cluster::peer::server::Server;
use roost_cluster::peer::{LinkLimits, Timeouts};
use roost_cluster::tls::public_certificate::Certificate;
use roost_messaging::audit::Auditor;
use roost_messaging::calls::IceServers;
use roost_messaging::media::{Bucket, Media};
use roost_messaging::service_handle::ServiceHandle;
use roost_messaging::session::HELLO_TIMEOUT;
use roost_proto::accounts::accounts_server::AccountsServer;
use roost_proto::admin::admin_server::AdminServer;
use roost_proto::v1::messaging_server;
use roost_xmpp::{Encryption, XmppServer};
use tokio::task::JoinSet;
use tonic::server::NamedService as _;
use tonic::service::Routes;
use tonic::service::interceptor::InterceptedService;
use tonic_health::ServingStatus;
use tonic_health::pb::health_server::{Health, HealthServer};
use tonic_health::server::HealthReporter;

use super::bootstrap::Bootstrap;
use super::core::Core;
use super::fd_budget::FdBudget;
use crate::edge::accounts::{ACCOUNT_BYTES_MAX, AccountsService};
use crate::edge::admin::AdminService;
use crate::edge::admin_port::REQUEST_BYTES_MAX;
use crate::edge::{admin_port, client_port, grpc_session, health_and_metrics, media, web_port};

/// Maximum request size for the standard gRPC services (health and reflection), whose requests
/// contain a single name. A connection may have many such calls open.
const NAME_BYTES_MAX: usize = 1024;

/// Name of the server reflection service.
const REFLECTION_SERVICE: &str = "grpc.reflection.v1.ServerReflection";

/// ALPN protocol name for XMPP (XEP-0368).
const XMPP_ALPN: &str = "xmpp-client";

/// Interval between readiness checks for the standard health service, while the node is not ready.
const UNREADY_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// The same interval while the node is ready. It is longer, because each check then visits every
/// replica.
const READY_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Time allowed for connections to close at shutdown.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// The bound ports.
pub(crate) struct Ports {
    client: Listener,
    /// A loopback port with the same services as `client`. Present if `client` may require a PROXY
    /// protocol header, which the canary does not send.
    canary: Option<Listener>,
    /// The address that the canary connects to.
    pub(crate) local_client: SocketAddr,
    web: Listener,
    xmpp: Listener,
    /// Present only with a certificate, or behind a proxy that terminates TLS.
    xmpps: Option<Listener>,
    peer: Listener,
    http: health_and_metrics::HealthPort,
    admin: Listener,
}

impl Ports {
    /// Binds all ports. If any bind fails, all ports are released.
    ///
    /// # Errors
    /// Fails if a port is in use. The error names the port and its setting.
    pub(crate) fn bind(config: &Config, fd_budget: &FdBudget) -> anyhow::Result<Self> {
        let listen = &config.listen;
        let client = bind("client", listen.client, fd_budget.clients)?;
        client.limit_memory(config.session.resident_bytes_max);
        // All client protocols share one file descriptor budget, and the memory limit.
        let proxy = &config.proxy;
        let trusted_networks = config.proxy.trusted_networks()?;
        let bind_shared = |port, address, forwarding| {
            let listener = client.bind_additional(address);
            let listener = listener.with_context(|| bind_error_message(port, address))?;
            anyhow::Ok(listener.with_proxies(Proxies::new(&trusted_networks, forwarding)))
        };
        let xmpps = config
            .xmpps()
            .map(|address| bind_shared("xmpps", address, proxy.xmpps));
        let has_canary_port =
            config.canary_interval_ms > 0 && proxy.client == Forwarding::ProxyProtocol;
        let any_loopback_port = SocketAddr::new(listen.admin.ip(), 0);
        let canary =
            has_canary_port.then(|| bind_shared("client", any_loopback_port, Forwarding::Off));
        let canary = canary.transpose()?;
        Ok(Self {
            web: bind_shared("web", listen.web, proxy.web)?,
            xmpp: bind_shared("xmpp", listen.xmpp, proxy.xmpp)?,
            xmpps: xmpps.transpose()?,
            local_client: local_connect_address(canary.as_ref().unwrap_or(&client).address()?),
            canary,
            client: client.with_proxies(Proxies::new(&trusted_networks, proxy.client)),
            peer: bind("peer", listen.peer, fd_budget.peers)?,
            http: {
                let address = listen.http;
                let connections_max = fd_budget.probes;
                health_and_metrics::HealthPort::bind(move || {
                    bind("http", address, connections_max)
                })?
            },
            admin: bind("admin", listen.admin, fd_budget.probes)?,
        })
    }
}

fn bind(
    port: &'static str,
    address: SocketAddr,
    connections_max: usize,
) -> anyhow::Result<Listener> {
    let limits = ListenerLimits {
        connections_max,
        first_request_timeout: HELLO_TIMEOUT,
    };
    Listener::bind(port, address, limits).with_context(|| bind_error_message(port, address))
}

fn bind_error_message(port: &str, address: SocketAddr) -> String {
    format!("failed to listen on {address} (listen.{port}); is another process using the port?")
}

/// The listeners' tasks.
pub(crate) struct Listeners {
    pub(crate) peers: Server,
    pub(crate) services: Arc<ServiceHandle>,
    tasks: JoinSet<()>,
}

impl Listeners {
    /// Starts accepting connections on all ports. Until the node starts serving, only introductions
    /// are handled, and all other requests fail as not ready. Client connections use TLS if
    /// `certificate` is given.
    pub(crate) async fn start(
        ports: Ports,
        bootstrap: &Arc<Bootstrap>,
        certificate: Option<&Arc<Certificate>>,
        ice_servers: IceServers,
    ) -> Self {
        let context = &bootstrap.context;
        let shutdown = &context.shutdown;
        let service_handle = Arc::new(ServiceHandle::new(Arc::clone(context), ice_servers));
        let mut tasks = JoinSet::new();
        let peers = Server::new(
            Arc::clone(bootstrap) as Arc<_>,
            LinkLimits::default(),
            Timeouts::new(&context.config.raft),
            shutdown.clone(),
        );
        let tls = Arc::clone(&bootstrap.trust.server);
        tasks.spawn(peers.clone().run(ports.peer, tls));

        let (reporter, health_service) = tonic_health::server::health_reporter();
        report_readiness(&reporter, false).await;
        let stopped = shutdown.clone();
        let task_services = Arc::clone(&service_handle);
        tasks.spawn(async move {
            let watch_future = watch_readiness(&reporter, &task_services);
            stopped.run_until_cancelled(watch_future).await;
        });
        let auditor = Auditor::start(Arc::clone(&service_handle));
        let admin = AdminService::new(Arc::clone(&service_handle), auditor.clone());
        let admin = AdminServer::new(admin).max_decoding_message_size(REQUEST_BYTES_MAX);
        let admin_routes = admin_routes(admin.clone(), health_service.clone());
        let routes = client_routes(&service_handle, auditor.clone(), health_service);
        let http2 = |routes, tls| {
            client_port::server(routes, &context.config.session, tls, shutdown.clone())
        };
        let native = http2(routes.clone(), None);
        let tls = certificate.map(|certificate| certificate.server_config(&["h2"]));
        let clients = http2(routes, tls);
        for port in ports.canary.into_iter().chain([ports.client]) {
            let clients = Arc::clone(&clients);
            tasks.spawn(client_port::serve(port, clients, shutdown.clone()));
        }

        let tls = |protocol| certificate.map(|certificate| certificate.server_config(&[protocol]));
        let xmpp = XmppServer::new(Arc::clone(&service_handle));
        let encryption = match tls(XMPP_ALPN) {
            Some(tls) => Encryption::Required(tls.into()),
            None => Encryption::Offered(Arc::clone(&bootstrap.trust.local).into()),
        };
        tasks.spawn(Arc::clone(&xmpp).serve(ports.xmpp, encryption));
        if let Some(port) = ports.xmpps {
            let encryption =
                tls(XMPP_ALPN).map_or(Encryption::Terminated, |tls| Encryption::Direct(tls.into()));
            tasks.spawn(Arc::clone(&xmpp).serve(port, encryption));
        }
        let task_services = Arc::clone(&service_handle);
        let stopping = shutdown.clone();
        tasks.spawn(web_port::serve(
            ports.web,
            task_services,
            auditor,
            xmpp,
            native,
            certificate.map(|certificate| certificate.server_config(&web_port::PROTOCOLS)),
            stopping,
        ));

        let console = admin_port::console(&context.config.web, admin_port::grpc_web(admin));
        let grpc = Some(http2(admin_routes, None));
        tasks.spawn(admin_port::serve(
            ports.admin,
            console,
            grpc,
            shutdown.clone(),
        ));

        ports
            .http
            .serve(Arc::clone(&service_handle), shutdown.clone());
        Self {
            peers,
            services: service_handle,
            tasks,
        }
    }

    /// Starts serving peers and clients.
    pub(crate) fn serve(&self, core: &Core, bucket: Option<Bucket>) {
        self.peers.serve(Arc::clone(&core.service) as Arc<_>);
        let media = Media::new(Arc::clone(&core.sessions.limiter), bucket);
        self.services.initialize(Arc::clone(&core.sessions), media);
        crate::edge::admin::backup_upload::install(&self.services, &core.replicas.checkpoints);
        self.services.context.health.set_joined();
    }

    /// Waits for the listeners to stop, for at most [`CLOSE_TIMEOUT`], because a peer may keep its
    /// stream open.
    pub(crate) async fn wait_closed(mut self) {
        let all_closed = async { while self.tasks.join_next().await.is_some() {} };
        drop(tokio::time::timeout(CLOSE_TIMEOUT, all_closed).await);
    }
}

fn client_routes(
    services: &Arc<ServiceHandle>,
    auditor: Auditor,
    health: HealthServer<impl Health>,
) -> Routes {
    let accounts = AccountsServer::new(AccountsService::new(Arc::clone(services), auditor))
        .max_decoding_message_size(ACCOUNT_BYTES_MAX);
    let names = [
        messaging_server::SERVICE_NAME,
        AccountsServer::<AccountsService>::NAME,
    ];
    let files = media::routes(Arc::clone(services), "");
    let routes = Routes::from(files.merge(grpc_session::routes(Arc::clone(services))));
    with_standard_services(routes.add_service(accounts), &names, health)
}

fn admin_routes(admin: AdminServer<AdminService>, health: HealthServer<impl Health>) -> Routes {
    let names = [AdminServer::<AdminService>::NAME];
    with_standard_services(Routes::new(admin), &names, health)
}

/// Adds the health service, and server reflection for the services in `names`.
fn with_standard_services(
    routes: Routes,
    names: &[&str],
    health: HealthServer<impl Health>,
) -> Routes {
    let reflection = || {
        let builder = tonic_reflection::server::Builder::configure()
            .register_encoded_file_descriptor_set(roost_proto::CLIENT_DESCRIPTORS)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET);
        let standard = [
            tonic_health::pb::health_server::SERVICE_NAME,
            REFLECTION_SERVICE,
        ];
        let names = names.iter().copied().chain(standard);
        names.fold(
            builder,
            tonic_reflection::server::Builder::with_service_name,
        )
    };
    let health = health.max_decoding_message_size(NAME_BYTES_MAX);
    let expect_message = "the descriptors are compiled into the binary";
    routes
        .add_service(InterceptedService::new(health, mark_request_received))
        .add_service(InterceptedService::new(
            reflection()
                .build_v1()
                .expect(expect_message)
                .max_decoding_message_size(NAME_BYTES_MAX),
            mark_request_received,
        ))
        // Older generic gRPC clients use the `v1alpha` version of reflection.
        .add_service(InterceptedService::new(
            reflection()
                .build_v1alpha()
                .expect(expect_message)
                .max_decoding_message_size(NAME_BYTES_MAX),
            mark_request_received,
        ))
        .prepare()
}

/// Counts a call to a standard service as a valid request on its connection. The other services
/// decide for themselves which requests are valid.
fn mark_request_received(request: tonic::Request<()>) -> Result<tonic::Request<()>, tonic::Status> {
    Connection::from_extensions(request.extensions()).record_request();
    Ok(request)
}

/// Reports the node's readiness to the standard health service. The start of a shutdown is reported
/// immediately.
async fn watch_readiness(reporter: &HealthReporter, services: &ServiceHandle) {
    let mut last_reported = None;
    loop {
        // Report only changes, because every report is sent to all watching clients.
        let ready = services.readiness().is_ok();
        if last_reported.replace(ready) != Some(ready) {
            report_readiness(reporter, ready).await;
        }
        let interval = if ready {
            READY_CHECK_INTERVAL
        } else {
            UNREADY_CHECK_INTERVAL
        };
        // A phase change, such as the start of a drain, ends the wait early.
        let _ = tokio::time::timeout(interval, services.context.health.phase_changed()).await;
    }
}

/// Sets the status of the whole node (the empty service name) and of each public service.
async fn report_readiness(reporter: &HealthReporter, ready: bool) {
    let status = if ready {
        ServingStatus::Serving
    } else {
        ServingStatus::NotServing
    };
    for service in [
        "",
        messaging_server::SERVICE_NAME,
        AccountsServer::<AccountsService>::NAME,
        AdminServer::<AdminService>::NAME,
    ] {
        reporter.set_service_status(service, status).await;
    }
}
