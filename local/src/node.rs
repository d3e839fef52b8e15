//! One node: its files, its addresses, and its process while it runs.
//!
//! The process leads its own process group, and signals go to the whole group. So a prefix command (strace, a shell) is
//! stopped and killed together with the node, and Ctrl-C at the terminal does not reach the nodes directly. Only this
//! process holds the write end of the node's standard input. That is how the node notices when this process dies.

use std::fs;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::{ExitStatus, Stdio};
use std::sync::Arc;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process_group};
use tokio::process::{Child, ChildStdin, Command};
use tokio::time::{Instant, sleep, timeout};

use crate::config::name;
use crate::http::{self, HttpResponse};
use crate::ports::Addresses;
use crate::{Config, Error, Overrides, log};

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Time-out of one request to the HTTP port.
const HTTP_TIMEOUT: Duration = Duration::from_secs(5);

/// One node of a [`Cluster`](crate::Cluster), running or not.
#[derive(Debug)]
pub struct Node {
    k: u16,
    name: String,
    addresses: Addresses,
    overrides: Overrides,
    config: Arc<Config>,
    process: Option<Process>,
    /// How the last process ended, once its end was waited for.
    last_exit: Option<ExitStatus>,
}

/// The process of a node. The pipe is kept apart from `child`, because waiting for a `Child` closes its pipe.
#[derive(Debug)]
struct Process {
    child: Child,
    _stdin: Option<ChildStdin>,
}

impl Node {
    pub(crate) fn new(config: Arc<Config>, k: u16) -> Self {
        let overrides = config.overrides(k);
        Self {
            k,
            name: name(k),
            addresses: config.addresses(k),
            overrides,
            config,
            process: None,
            last_exit: None,
        }
    }

    /// The node's number, from 1.
    pub fn number(&self) -> u16 {
        self.k
    }

    /// The node's name, for example `node-2`.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The URL for clients.
    pub fn client_url(&self) -> String {
        format!("{}://{}", self.scheme(), self.addresses.client)
    }

    /// The address for clients.
    pub fn client_address(&self) -> SocketAddr {
        self.addresses.client
    }

    /// The address for other nodes.
    pub fn peer_address(&self) -> SocketAddr {
        self.addresses.peer
    }

    /// The address for health and metrics.
    pub fn http_address(&self) -> SocketAddr {
        self.addresses.http
    }

    /// The URL of the port for browsers.
    pub fn web_url(&self) -> String {
        format!("{}://{}", self.scheme(), self.addresses.web)
    }

    fn scheme(&self) -> &'static str {
        match self.config.tls {
            Some(_) => "https",
            None => "http",
        }
    }

    /// The address for XMPP clients.
    pub fn xmpp_address(&self) -> SocketAddr {
        self.addresses.xmpp
    }

    /// The address for XMPP clients that begin with TLS. Only open with a certificate.
    pub fn xmpps_address(&self) -> SocketAddr {
        self.addresses.xmpps
    }

    /// The address for administrators, on the node's own host.
    pub fn admin_address(&self) -> SocketAddr {
        self.addresses.admin
    }

    /// The URL for administrators.
    pub fn admin_url(&self) -> String {
        format!("http://{}", self.addresses.admin)
    }

    /// The node's data directory.
    pub fn data_dir(&self) -> PathBuf {
        self.config.node_dir(self.k)
    }

    /// The node's config file. It is written again at every start.
    pub fn config_file(&self) -> PathBuf {
        self.config.data_dir.join(format!("{}.toml", self.name))
    }

    /// The file for the node's standard output and standard error.
    pub fn log_file(&self) -> PathBuf {
        self.config.data_dir.join(format!("{}.log", self.name))
    }

    /// The file to which cluster creation writes the admin token.
    pub fn admin_token_file(&self) -> PathBuf {
        self.data_dir().join("admin.token")
    }

    /// The id of the started process: the node, or its prefix command.
    pub fn pid(&self) -> Option<u32> {
        self.process.as_ref().and_then(|process| process.child.id())
    }

    /// The node's own settings. A change takes effect at the next start. The host cannot change.
    pub fn overrides_mut(&mut self) -> &mut Overrides {
        &mut self.overrides
    }

    /// Returns an error if another process listens on one of the node's ports.
    pub(crate) fn check_ports(&self) -> Result<(), Error> {
        self.addresses.check_free(&self.name)
    }

    /// Writes the config and starts the process, without waiting for it to be ready.
    ///
    /// # Errors
    ///
    /// When it runs already, its files cannot be written, or the binary does not start.
    pub fn start(&mut self) -> Result<(), Error> {
        if self.is_running() {
            return Err(Error::AlreadyRunning {
                node: self.name.clone(),
            });
        }
        self.write_config()?;
        self.process = Some(self.spawn()?);
        self.last_exit = None;
        Ok(())
    }

    /// Writes the config again, and sends SIGHUP, so that the node reads it.
    ///
    /// # Errors
    ///
    /// When it is not running, or the file cannot be written.
    pub fn reload(&self) -> Result<(), Error> {
        self.write_config()?;
        self.signal("reload", Signal::HUP)
    }

    /// Writes the config, and creates the data directory.
    ///
    /// # Errors
    ///
    /// When a file cannot be written.
    pub fn write_config(&self) -> Result<(), Error> {
        let text = self.config.render(self.k, &self.overrides)?;
        let data_dir = self.data_dir();
        fs::create_dir_all(&data_dir).map_err(Error::file(&data_dir))?;
        let file = self.config_file();
        fs::write(&file, text).map_err(Error::file(&file))
    }

    fn spawn(&self) -> Result<Process, Error> {
        let log_file = self.log_file();
        let output = log::open(&log_file)?;
        let errors = output.try_clone().map_err(Error::file(&log_file))?;
        let binary = self
            .overrides
            .binary
            .as_ref()
            .unwrap_or(&self.config.binary);
        let prefix = self.overrides.prefix.iter().cloned();
        let mut args = prefix.chain([binary.into()]);
        let program = args.next().unwrap_or_default();
        Command::new(&program)
            .args(args)
            .args(["node", "--config"])
            .arg(self.config_file())
            .envs(&self.overrides.env)
            .stdin(Stdio::piped())
            .stdout(output)
            .stderr(errors)
            .process_group(0)
            .kill_on_drop(true)
            .spawn()
            .map(|mut child| Process {
                _stdin: child.stdin.take(),
                child,
            })
            .map_err(|source| Error::Spawn {
                node: self.name.clone(),
                program: program.into(),
                source,
            })
    }

    /// Waits until the node is ready. The cluster's config limits the time.
    ///
    /// # Errors
    ///
    /// When the process ends first or the time runs out; the error contains the end of the log.
    pub async fn wait_ready(&mut self) -> Result<(), Error> {
        let limit = self.config.ready_timeout;
        let deadline = Instant::now() + limit;
        loop {
            if let Some(status) = self.exit_status()? {
                let (node, log, tail) = self.diagnostics();
                return Err(Error::Exited {
                    node,
                    status,
                    log,
                    tail,
                });
            }
            if self.process.is_none() {
                return Err(Error::NotRunning {
                    node: self.name.clone(),
                });
            }
            let last = match self.get("/readyz").await {
                Ok(HttpResponse { status: 200, .. }) => return Ok(()),
                Ok(HttpResponse { status, body }) => format!("{status} {}", body.trim()),
                Err(error) => error.to_string(),
            };
            if Instant::now() >= deadline {
                let (node, log, tail) = self.diagnostics();
                return Err(Error::NotReady {
                    node,
                    after: limit,
                    last,
                    log,
                    tail,
                });
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    fn diagnostics(&self) -> (String, PathBuf, String) {
        let log_file = self.log_file();
        let tail = log::tail(&log_file);
        (self.name.clone(), log_file, tail)
    }

    /// Asks the node's HTTP port for `path`, for example `/metrics`.
    ///
    /// # Errors
    ///
    /// When the node does not answer within a few seconds, for example because it is paused or dead.
    pub async fn get(&self, path: &str) -> Result<HttpResponse, Error> {
        let response = http::get(self.addresses.http, path, HTTP_TIMEOUT).await;
        response.map_err(|source| self.process_error("ask", source))
    }

    /// Sends SIGKILL, and waits until the process is gone.
    ///
    /// # Errors
    ///
    /// When it is not running.
    pub async fn kill(&mut self) -> Result<ExitStatus, Error> {
        self.send_kill()?;
        self.wait().await
    }

    pub(crate) fn send_kill(&self) -> Result<(), Error> {
        self.signal("kill", Signal::KILL)
    }

    /// Sends SIGTERM, so that the node drains and stops, and SIGKILL after `grace`. A paused process is continued, so
    /// that it can stop.
    ///
    /// # Errors
    ///
    /// When it is not running.
    pub async fn terminate(&mut self, grace: Duration) -> Result<ExitStatus, Error> {
        self.send_terminate()?;
        match timeout(grace, self.wait()).await {
            Ok(status) => status,
            Err(_) => self.kill().await,
        }
    }

    pub(crate) fn send_terminate(&self) -> Result<(), Error> {
        self.signal("terminate", Signal::TERM)?;
        self.signal("continue", Signal::CONT)
    }

    /// Sends SIGSTOP. The process pauses a moment later; its connections stay open.
    ///
    /// # Errors
    ///
    /// When it is not running.
    pub fn pause(&self) -> Result<(), Error> {
        self.signal("pause", Signal::STOP)
    }

    /// Sends SIGCONT, which continues a paused process.
    ///
    /// # Errors
    ///
    /// When it is not running.
    pub fn resume(&self) -> Result<(), Error> {
        self.signal("continue", Signal::CONT)
    }

    /// Waits until the process has ended, and returns its status. Each end is returned once, even if it happened before
    /// the call. The call may be dropped and repeated.
    ///
    /// # Errors
    ///
    /// When the node has no process, or the end of its last process was already returned.
    pub async fn wait(&mut self) -> Result<ExitStatus, Error> {
        let Some(process) = &mut self.process else {
            return Err(Error::NotRunning {
                node: self.name.clone(),
            });
        };
        let status = process.child.wait().await;
        let status = status.map_err(|source| self.process_error("wait for", source))?;
        self.process = None;
        self.last_exit = Some(status);
        Ok(status)
    }

    /// Whether [`wait`](Self::wait) would succeed.
    pub(crate) fn has_process(&self) -> bool {
        self.process.is_some()
    }

    /// The status with which the last process ended. `None` while it runs, or if there was none.
    ///
    /// # Errors
    ///
    /// When the system cannot return the status.
    pub fn exit_status(&mut self) -> Result<Option<ExitStatus>, Error> {
        let Some(process) = &mut self.process else {
            return Ok(self.last_exit);
        };
        let status = process.child.try_wait();
        status.map_err(|source| self.process_error("check", source))
    }

    /// Whether the node's process is running.
    pub fn is_running(&mut self) -> bool {
        self.process.is_some() && matches!(self.exit_status(), Ok(None))
    }

    fn signal(&self, action: &'static str, signal: Signal) -> Result<(), Error> {
        let group = self.pid().and_then(|pid| Pid::from_raw(pid.cast_signed()));
        let Some(group) = group else {
            return Err(Error::NotRunning {
                node: self.name.clone(),
            });
        };
        kill_process_group(group, signal)
            .map_err(|source| self.process_error(action, source.into()))
    }

    fn process_error(&self, action: &'static str, source: std::io::Error) -> Error {
        Error::Process {
            action,
            node: self.name.clone(),
            source,
        }
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        // An error is ignored: the process may already be gone, and a destructor cannot return errors.
        let _ = self.signal("kill", Signal::KILL);
    }
}
