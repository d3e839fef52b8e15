//! `roost doctor`: checks whether a host is suitable for a node, before or after the node starts.
//!
//! Each check prints one line: ok, a warning, or a fault with a suggested fix. The host is not
//! modified, apart from a temporary file in the data directory, which is removed afterward.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::{Duration, Instant, SystemTime};

use roost_base::config::Config;
use roost_cluster::rocks::disk_space;
use roost_cluster::tls::public_certificate::ExpiryWarning;
use roost_connector::{Connector, lookup};
use rustix::process::{Resource, getrlimit};

use crate::exit_code::{Exit, Failure};
use crate::server::node::Settings;

/// Number of syncs to measure.
const SYNC_SAMPLES: usize = 50;
/// Total timeout for all syncs.
const SYNC_TIMEOUT: Duration = Duration::from_secs(30);
/// Bytes written before each sync, roughly one batch of messages.
const SYNC_BYTES: usize = 4096;
/// Median sync latency above which a warning is printed. Database-grade disks are faster, and every
/// accepted message waits for a sync.
const SYNC_WARNING_THRESHOLD: Duration = Duration::from_millis(10);
/// Open file limit below which the store and peer links get too few descriptors.
const OPEN_FILES_MIN: u64 = 4096;
/// Timeout for a DNS lookup, connection attempt or request.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    settings: Settings,
}

#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    Ok,
    Warning,
    Fault,
}

#[derive(Debug)]
struct Finding {
    verdict: Verdict,
    subject: &'static str,
    text: String,
}

fn finding(verdict: Verdict, subject: &'static str, text: impl Into<String>) -> Finding {
    Finding {
        verdict,
        subject,
        text: text.into(),
    }
}

pub(crate) async fn run(args: Args) -> Result<Exit, Failure> {
    let config = args.settings.load()?;
    let is_running = is_node_running(&config).await;
    let mut findings = vec![
        check_cpu(),
        check_open_files(&config),
        check_disk_space(&config),
        check_sync_latency(&config.data_dir),
        check_time_sync(),
    ];
    findings.extend(check_startup(&config, SystemTime::now()).await);
    findings.push(if is_running {
        finding(Verdict::Ok, "node", "running with this config")
    } else {
        check_ports(&config)
    });
    findings.extend(check_peers(&config).await);
    let mut out = io::stdout().lock();
    for Finding {
        verdict,
        subject,
        text,
    } in &findings
    {
        let verdict = match verdict {
            Verdict::Ok => "ok     ",
            Verdict::Warning => "warning",
            Verdict::Fault => "FAULT  ",
        };
        writeln!(out, "{verdict}  {subject}: {text}")?;
    }
    let has_faults = findings.iter().any(|item| item.verdict == Verdict::Fault);
    Ok(if has_faults {
        Exit::Rejected
    } else {
        Exit::Done
    })
}

async fn is_node_running(config: &Config) -> bool {
    let address = roost_cluster::listener::local_connect_address(config.listen.http);
    roost_dev_cluster::get(address, "/healthz", PROBE_TIMEOUT)
        .await
        .is_ok()
}

fn check_cpu() -> Finding {
    match roost_server::node::check_cpu_features() {
        Ok(()) => finding(Verdict::Ok, "CPU", "supports the required instructions"),
        Err(error) => finding(Verdict::Fault, "CPU", error.to_string()),
    }
}

fn check_open_files(config: &Config) -> Finding {
    let required = roost_server::node::recommended_open_files(config.session.sessions_max) as u64;
    match getrlimit(Resource::Nofile).maximum {
        Some(limit) if limit < OPEN_FILES_MIN => finding(
            Verdict::Fault,
            "open files",
            format!(
                "the limit is {limit}; raise it to {required} (LimitNOFILE= in systemd, ulimit -Hn)"
            ),
        ),
        Some(limit) if limit < required => finding(
            Verdict::Warning,
            "open files",
            format!(
                "the limit is {limit}, which is too low for session.sessions_max clients; raise \
                 it to {required}"
            ),
        ),
        limit => finding(
            Verdict::Ok,
            "open files",
            limit.map_or_else(
                || "no limit".to_owned(),
                |limit| format!("the limit is {limit}"),
            ),
        ),
    }
}

/// Returns `directory` or its nearest existing ancestor.
fn nearest_existing_dir(directory: &Path) -> &Path {
    let mut ancestors = directory.ancestors();
    ancestors
        .find(|path| path.is_dir())
        .unwrap_or(Path::new("."))
}

fn check_disk_space(config: &Config) -> Finding {
    let reserve = u64::from(config.storage.disk_reserve_percent);
    match disk_space(nearest_existing_dir(&config.data_dir)) {
        Ok(space) => {
            let free_percent = space.available_bytes.saturating_mul(100) / space.total_bytes.max(1);
            let text = format!("{free_percent}% of {} MiB free", space.total_bytes >> 20);
            match free_percent {
                free_percent if free_percent < reserve => finding(
                    Verdict::Fault,
                    "disk space",
                    format!(
                        "{text}; the node rejects messages when less than {reserve}% is free: \
                         free up some space"
                    ),
                ),
                free_percent if free_percent < 2 * reserve => {
                    finding(Verdict::Warning, "disk space", text)
                }
                _ => finding(Verdict::Ok, "disk space", text),
            }
        }
        Err(error) => finding(Verdict::Fault, "disk space", error.to_string()),
    }
}

fn check_sync_latency(data_dir: &Path) -> Finding {
    let subject = "disk sync latency";
    let (sender, receiver) = mpsc::channel();
    let directory = nearest_existing_dir(data_dir).to_path_buf();
    // Use a separate thread, because a sync on a hung disk may block forever.
    std::thread::spawn(move || sender.send(measure_syncs(&directory)));
    let mut latencies = match receiver.recv_timeout(SYNC_TIMEOUT) {
        Ok(Ok(latencies)) => latencies,
        Err(_) => {
            let text = format!(
                "{SYNC_SAMPLES} syncs did not finish within {SYNC_TIMEOUT:?}: the disk is \
                 unresponsive"
            );
            return finding(Verdict::Fault, subject, text);
        }
        Ok(Err(error)) => {
            let text = format!("cannot write to {}: {error}", data_dir.display());
            return finding(Verdict::Fault, subject, text);
        }
    };
    latencies.sort_unstable();
    let median = latencies[latencies.len() / 2];
    let slowest = latencies[latencies.len() - 1];
    let text = format!("median {median:.1?}, slowest {slowest:.1?}");
    if median > SYNC_WARNING_THRESHOLD {
        finding(
            Verdict::Warning,
            subject,
            format!("{text}; every accepted message waits for a sync: use a faster disk"),
        )
    } else {
        finding(Verdict::Ok, subject, text)
    }
}

/// Measures the latency of synced writes like those of the write-ahead log.
fn measure_syncs(directory: &Path) -> io::Result<Vec<Duration>> {
    let path = ScratchFile(directory.join(format!(".roost-doctor-{}", std::process::id())));
    let file = File::create_new(&path.0)?;
    (0..SYNC_SAMPLES)
        .map(|number| {
            let started_at = Instant::now();
            file.write_all_at(&[1; SYNC_BYTES], (number * SYNC_BYTES) as u64)?;
            file.sync_data()?;
            Ok(started_at.elapsed())
        })
        .collect()
}

/// A file that is deleted on drop.
struct ScratchFile(PathBuf);

impl Drop for ScratchFile {
    fn drop(&mut self) {
        // Ignore errors: nothing can be done here, and a leftover file is recognizable by its name.
        let _ = fs::remove_file(&self.0);
    }
}

/// Checks for a time synchronization service. Only the common services are detected.
fn check_time_sync() -> Finding {
    let markers = [
        "/run/systemd/timesync/synchronized",
        "/run/chrony",
        "/var/lib/ntpsec",
        "/var/lib/ntp",
    ];
    if markers.iter().any(|marker| Path::new(marker).exists()) {
        finding(Verdict::Ok, "clock", "found a time synchronization service")
    } else {
        finding(
            Verdict::Warning,
            "clock",
            "no time synchronization service found; the clock will drift unless this host or its \
             hypervisor runs one",
        )
    }
}

fn check_ports(config: &Config) -> Finding {
    match roost_server::node::check_ports(config) {
        Ok(()) => finding(Verdict::Ok, "ports", "all available"),
        Err(error) => finding(Verdict::Fault, "ports", format!("{error:#}")),
    }
}

/// Runs the node's own startup checks, then checks the certificate's expiry.
async fn check_startup(config: &Config, now: SystemTime) -> Vec<Finding> {
    let resources = match roost_server::node::preflight(config).await {
        Ok(resources) => resources,
        Err(error) => return vec![finding(Verdict::Fault, "startup", format!("{error:#}"))],
    };
    let startup = "the configured certificate, keys and secrets can be loaded";
    let expiry = resources.certificate.map(|certificate| {
        let (verdict, text) = match certificate.check_expiry(now) {
            Ok(()) => (Verdict::Ok, "does not expire soon".to_owned()),
            Err(soon @ ExpiryWarning::Soon(_)) => (Verdict::Warning, soon.to_string()),
            Err(expired @ ExpiryWarning::Expired(_)) => (Verdict::Fault, expired.to_string()),
        };
        finding(verdict, "certificate", text)
    });
    let startup = finding(Verdict::Ok, "startup", startup);
    [startup].into_iter().chain(expiry).collect()
}

/// Checks the other initial nodes. An unresolvable name is a fault, because the cluster cannot
/// bootstrap. A node that is not listening is only a warning, because it may not have started yet.
async fn check_peers(config: &Config) -> Vec<Finding> {
    let own_address = config.advertised_peer();
    let peers = config
        .cluster
        .initial_nodes
        .iter()
        .filter(|node| **node != own_address);
    let probes = peers.map(async |node| {
        let subject = "cluster.initial_nodes";
        if let Err(error) = lookup(node).await {
            return finding(Verdict::Fault, subject, format!("{node}: {error}"));
        }
        match Connector::new(PROBE_TIMEOUT).connect(node).await {
            Ok(_) => finding(Verdict::Ok, subject, format!("{node} is listening")),
            Err(error) if error.kind() == std::io::ErrorKind::TimedOut => finding(
                Verdict::Warning,
                subject,
                format!("{node} is not responding; check for a firewall"),
            ),
            Err(error) => finding(
                Verdict::Warning,
                subject,
                format!("{node}: {error}; has the node been started?"),
            ),
        }
    });
    futures::future::join_all(probes).await
}

#[cfg(test)]
mod tests {
    use roost_cluster::tls::self_signed::SelfSigned;

    use super::*;

    async fn faults(config: &Config, now: SystemTime) -> String {
        let findings = check_startup(config, now).await.into_iter();
        let faults = findings.filter(|item| item.verdict == Verdict::Fault);
        faults.map(|item| item.text).collect()
    }

    #[tokio::test]
    async fn unusable_and_expired_certificates_are_faults() -> anyhow::Result<()> {
        let directory = tempfile::tempdir()?;
        let mut config = Config::default();
        config.tls.certificate = directory.path().join("tls.crt");
        config.tls.key = directory.path().join("tls.key");
        let generated = SelfSigned::generate()?;
        fs::write(&config.tls.certificate, generated.certificate)?;
        fs::write(&config.tls.key, generated.key)?;
        let now = SystemTime::now();
        assert_eq!(faults(&config, now).await, "");

        let far_future = now + Duration::from_secs(5_000 * 365 * 86_400);
        assert!(faults(&config, far_future).await.contains("expired at"));

        fs::write(&config.tls.key, SelfSigned::generate()?.key)?;
        assert!(
            faults(&config, now)
                .await
                .contains("cannot use the certificate")
        );
        Ok(())
    }

    #[tokio::test]
    async fn missing_key_file_is_a_fault() {
        let mut config = Config::default();
        config.push.web_key_file = "/nonexistent/key.pem".into();
        let faults = faults(&config, SystemTime::now()).await;
        assert!(faults.contains("/nonexistent/key.pem"), "{faults}");
    }

    #[tokio::test]
    async fn checks_all_listen_ports() -> io::Result<()> {
        let listener = std::net::TcpListener::bind("127.0.0.1:0")?;
        let mut config = Config::default();
        config.listen.client.set_port(0);
        config.listen.web = listener.local_addr()?;
        let result = check_ports(&config);
        assert_eq!(result.verdict, Verdict::Fault);
        assert!(result.text.contains("listen.web"), "{result:?}");
        Ok(())
    }
}
