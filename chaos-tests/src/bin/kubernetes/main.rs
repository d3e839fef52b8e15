//! Tests Roost on a real Kubernetes cluster by following `deploy/README.md`. Run by
//! `cargo xtask kubernetes-test`.
//!
//! Each overlay is deployed to the current `kubectl` cluster, in a new namespace that is deleted
//! afterward. Under load, the test follows the README verbatim ([`readme`]) and injects typical
//! cluster faults. It then checks the history against the contract. Clients connect to the Service,
//! so this host needs a route to it.

mod readme;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::symlink;
use std::process::{ExitCode, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Error, Result, anyhow, bail, ensure};
use clap::Parser;
use roost_chaos_tests::checker;
use roost_chaos_tests::history::{Device, Event, History};
use roost_chaos_tests::test_cluster::{Certificate, Servers, poll_until, with_timeout};
use roost_chaos_tests::workload::{Workload, WorkloadConfig};
use roost_client::{Credentials, Trust};
use serde_json::Value;
use tempfile::TempDir;
use tokio::process::Command;
use tokio::time::{Instant, sleep};

use self::readme::Step;

const README: &str = "deploy/README.md";
/// The test namespace, used instead of the README's `roost`.
const NAMESPACE: &str = "roost-test";
const USERS: u32 = 10;
/// Timeout for one procedure, or for the initial deployment.
const PROCEDURE_TIMEOUT: Duration = Duration::from_secs(600);
/// Timeout for the last delivery after the workload stops.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(120);
/// Duration of fault-free load after each procedure.
const QUIET_PERIOD: Duration = Duration::from_secs(5);

/// Prepended to every fault script: `k` runs kubectl in the test namespace, and `POD` is the target
/// pod.
const PROLOGUE: &str = r#"
set -e
k() { kubectl --namespace roost-test "$@"; }
POD=$(k get pods --output=name | tail -n 1)
HOST=$(k get "$POD" --output='jsonpath={.spec.nodeName}')
export HOST
"#;
const KILL_POD: &str = r#"k delete "$POD" --grace-period=0 --force"#;
/// Takes all hosts in the pod's zone out of service temporarily.
const LOSE_ZONE: &str = r#"
zone=$(kubectl get node "$HOST" --output='jsonpath={.metadata.labels.topology\.kubernetes\.io/zone}')
hosts=$(kubectl get nodes --selector="topology.kubernetes.io/zone=$zone" --output='jsonpath={.items[*].metadata.name}')
kubectl cordon $hosts
for host in $hosts; do
  k delete pods --selector=app.kubernetes.io/name=roost --field-selector="spec.nodeName=$host" --grace-period=0 --force
done
sleep 10
kubectl uncordon $hosts
"#;
/// Deletes a volume, after lowering the delay before the new volume replaces the old one from 10
/// minutes to 5 s.
const LOSE_VOLUME: &str = r#"
k set env statefulset roost ROOST_CLUSTER__REPLACE_AFTER_MS=5000
k rollout status statefulset roost
k delete persistentvolumeclaim data-roost-1 --wait=false
k delete pod roost-1 --grace-period=0 --force
k wait persistentvolumeclaim data-roost-1 --for=delete --timeout=60s || true
k rollout status statefulset roost
"#;
const KILL_HOST: &str = r#"
sh -c "$KILL_HOST"
kubectl wait node "$HOST" --for=condition=Ready=Unknown --timeout=180s
k delete "$POD" --grace-period=0 --force
"#;

/// Follows deploy/README.md on the current kubectl cluster and checks the contract while pods and
/// hosts fail.
#[derive(Parser)]
#[command(name = "kubernetes")]
struct Args {
    /// Overlays to test, in order
    #[arg(
        long,
        value_delimiter = ',',
        default_value = "three-nodes,three-zones,single"
    )]
    overlays: Vec<String>,
    /// Image that the cluster's hosts have or can pull, with the tags 1 and 2
    #[arg(long, default_value = "roost")]
    image: String,
    /// Shell command that kills the host $HOST; requires a spare host, on which the last pod of the
    /// last overlay restarts
    #[arg(long, value_name = "COMMAND")]
    kill_host: Option<String>,
    /// Messages per second
    #[arg(long, default_value_t = 200.0)]
    rate: f64,
}

/// An operation performed on the cluster.
#[derive(Clone, Copy)]
enum Procedure {
    /// A section of the README.
    Documented(&'static str),
    /// The "Update" section, with a nonexistent tag.
    WrongTag,
    /// The "Host maintenance" section, applied to the host of the last pod.
    Maintenance,
    /// A script that injects a fault.
    Fault(&'static str),
}

use Procedure::{Documented, Fault, Maintenance, WrongTag};

/// Procedures for each overlay, in README order.
const PROCEDURES: [(&str, &[(&str, Procedure)]); 3] = [
    (
        "three-nodes",
        &[
            ("from 3 to 5 pods", Documented("Scale up")),
            ("update", Documented("Update")),
            ("update to a nonexistent tag", WrongTag),
            ("rollback", Documented("Roll back")),
            ("from 5 to 3 pods", Documented("Scale down")),
            ("host maintenance", Maintenance),
            ("killed pod", Fault(KILL_POD)),
            ("lost volume", Fault(LOSE_VOLUME)),
        ],
    ),
    (
        "three-zones",
        &[
            ("from 3 to 5 pods", Documented("Scale up")),
            ("update", Documented("Update")),
            ("lost zone", Fault(LOSE_ZONE)),
        ],
    ),
    ("single", &[("update", Documented("Update"))]),
];

#[tokio::main]
async fn main() -> ExitCode {
    let args = Args::parse();
    for (number, overlay) in (1..).zip(&args.overlays) {
        let is_last = number == args.overlays.len();
        if let Err(error) = test_overlay(&args, overlay, is_last).await {
            eprintln!("{overlay}: {error:#}");
            return ExitCode::FAILURE;
        }
    }
    ExitCode::SUCCESS
}

/// Tests one overlay in a new namespace.
async fn test_overlay(args: &Args, overlay: &str, is_last: bool) -> Result<()> {
    let entry = PROCEDURES.iter().find(|(name, _)| *name == overlay);
    let (_, procedures) = entry.with_context(|| format!("unknown overlay {overlay}"))?;
    let mut procedures = procedures.to_vec();
    // A killed host never comes back, so this runs last.
    let kills_host = is_last && args.kill_host.is_some();
    procedures.extend(kills_host.then_some(("dead host", Fault(KILL_HOST))));

    println!("== {overlay}");
    let namespace_lookup = kubectl(&["get", "namespace", NAMESPACE]).await;
    ensure!(
        namespace_lookup.is_err(),
        "namespace {NAMESPACE} already exists"
    );
    let operator = Operator::new(args, overlay).await?;
    let result = operator.run_procedures(args.rate, &procedures).await;
    if result.is_err() {
        let pods = kubectl(&["get", "pods", "--output=wide"]).await;
        eprintln!("{}", pods.unwrap_or_else(|error| format!("{error:#}")));
    }
    // Do not wait for the deletion if a host was killed, because the deletion of that host's pod is
    // never confirmed.
    let wait = format!("--wait={}", !kills_host);
    let delete_result = kubectl(&["delete", "namespace", NAMESPACE, &wait]).await;
    result.and(delete_result.map(drop))
}

/// A simulated operator who follows the README. Works in a directory that contains
/// `kustomization.yaml` and a symlink to the repository's `deploy` directory.
struct Operator {
    readme: String,
    directory: TempDir,
    /// Strings in the README and their replacements for this test.
    substitutions: Vec<(String, String)>,
    kill_host: String,
}

impl Operator {
    async fn new(args: &Args, overlay: &str) -> Result<Self> {
        let readme =
            fs::read_to_string(README).with_context(|| format!("failed to read {README}"))?;
        let directory = tempfile::tempdir()?;
        symlink(fs::canonicalize("deploy")?, directory.path().join("deploy"))?;
        let substitutions = [
            ("overlays/three-nodes", format!("overlays/{overlay}")),
            ("registry.example/roost", args.image.clone()),
            ("--namespace roost ", format!("--namespace {NAMESPACE} ")),
            ("namespace roost\n", format!("namespace {NAMESPACE}\n")),
        ];
        let mut substitutions: Vec<(String, String)> = substitutions
            .into_iter()
            .map(|(original, replacement)| (original.to_owned(), replacement))
            .collect();
        substitutions.splice(0..0, old_version_substitution(&readme).await?);
        Ok(Self {
            readme,
            directory,
            substitutions,
            kill_host: args.kill_host.clone().unwrap_or_default(),
        })
    }

    /// Creates the cluster, runs all procedures under load, and checks the history.
    async fn run_procedures(&self, rate: f64, procedures: &[(&str, Procedure)]) -> Result<()> {
        let tls_files = Certificate::generate(self.directory.path(), 90)?;
        let start = Instant::now();
        let deployment = self.follow_section("Create the cluster", &[]);
        with_timeout(PROCEDURE_TIMEOUT, "the initial deployment", deployment).await??;
        println!("ready after {:.0} s", start.elapsed().as_secs_f64());

        let address = "--output=jsonpath={.spec.clusterIP}";
        let address = kubectl(&["get", "service", "roost", address]).await?;
        let address = format!("{address}:7400").parse()?;
        let servers = Servers::new([address], Trust::File(tls_files.certificate));
        let history = History::create(&self.directory.path().join("history.jsonl"))?;
        let mut devices = Vec::new();
        for number in 0..USERS {
            devices.push(add_account(&history, &format!("+1555{number:04}")).await?);
        }
        let workload_config = WorkloadConfig {
            seed: 1,
            messages: usize::MAX,
            pipeline_depth: 16,
            clients: usize::MAX,
            timeout: Duration::from_secs(7200),
        };
        let load = Workload::start(&history, &servers, &devices, workload_config, Some(rate));
        sleep(QUIET_PERIOD).await;
        for (name, procedure) in procedures {
            let accepted_before = load.progress().accepted();
            history.record(Event::Fault {
                description: (*name).to_owned(),
            });
            let start = Instant::now();
            let result = with_timeout(
                PROCEDURE_TIMEOUT,
                &format!("procedure {name:?} to finish"),
                self.run_procedure(*procedure),
            )
            .await;
            result?.with_context(|| (*name).to_owned())?;
            let elapsed = start.elapsed();
            sleep(QUIET_PERIOD).await;
            ensure!(!load.has_failed(), "{name}: a client failed");
            let accepted = load.progress().accepted() - accepted_before;
            ensure!(accepted > 0, "{name}: no messages were accepted");
            println!(
                "{name}: {:.0} s, {accepted} messages accepted",
                elapsed.as_secs_f64()
            );
        }
        let totals = load.finish(DRAIN_TIMEOUT).await?;
        let violations = checker::check(&history.records()?);
        for violation in &violations {
            eprintln!("{violation}");
        }
        ensure!(
            violations.is_empty(),
            "{} contract violations",
            violations.len()
        );
        println!(
            "{} messages accepted, {} received; 0 lost, duplicated or reordered",
            totals.accepted, totals.received
        );
        Ok(())
    }

    async fn run_procedure(&self, procedure: Procedure) -> Result<()> {
        match procedure {
            Documented(title @ ("Update" | "Roll back")) => {
                check_rolling_update(self.follow_section(title, &[])).await??;
            }
            Documented(title) => self.follow_section(title, &[]).await?,
            WrongTag => {
                let wrong_tag = [("\"2\"", "\"mistyped\""), ("=30m", "=60s")];
                let update_result =
                    check_rolling_update(self.follow_section("Update", &wrong_tag)).await?;
                ensure!(
                    update_result.is_err(),
                    "the update succeeded with a nonexistent tag"
                );
                // The cluster stays in this state until the operator rolls back.
                return Ok(());
            }
            Maintenance => {
                const HOST: &str = "--output=jsonpath={.items[-1:].spec.nodeName}";
                let host = kubectl(&["get", "pods", HOST]).await?;
                self.follow_section("Host maintenance", &[("HOST", &host)])
                    .await?;
            }
            Fault(script) => drop(self.run_script(&format!("{PROLOGUE}{script}")).await?),
        }
        self.wait_healthy().await
    }

    /// Runs the steps of a README section, with additional substitutions.
    async fn follow_section(&self, title: &str, changes: &[(&str, &str)]) -> Result<()> {
        let adapt = |original: &str| {
            let substitutions = self.substitutions.iter().map(|(from, to)| (&**from, &**to));
            let substitutions = substitutions.chain(changes.iter().copied());
            substitutions.fold(original.to_owned(), |text, (from, to)| {
                text.replace(from, to)
            })
        };
        for step in readme::parse_section(&self.readme, title)? {
            match step {
                Step::Write(change) => {
                    let file = self.directory.path().join("kustomization.yaml");
                    let contents = fs::read_to_string(&file).unwrap_or_default();
                    fs::write(&file, readme::merge(&contents, &adapt(&change)))?;
                }
                Step::Run(commands) => {
                    let commands = adapt(&commands);
                    let result = self.run_script(&format!("set -e\n{commands}")).await;
                    result.with_context(|| format!("{title}:\n{commands}"))?;
                }
            }
        }
        Ok(())
    }

    async fn run_script(&self, script: &str) -> Result<String> {
        let mut shell = Command::new("sh");
        shell
            .args(["-c", script])
            .current_dir(self.directory.path())
            .env("KILL_HOST", &self.kill_host);
        run_command(&mut shell).await
    }

    /// Waits until the configured number of pods is ready and the replicas of each shard are in
    /// different zones.
    async fn wait_healthy(&self) -> Result<()> {
        let file = fs::read_to_string(self.directory.path().join("kustomization.yaml"))?;
        let count = file
            .lines()
            .find_map(|line| line.trim().strip_prefix("count: "));
        let count: usize = count
            .context("kustomization.yaml does not specify a pod count")?
            .parse()?;
        poll_until(PROCEDURE_TIMEOUT, "all pods to be ready", async || {
            let (ready, all) = pod_counts().await?;
            ensure!(all <= count, "found {all} pods, expected {count}");
            Ok((ready == count).then_some(()))
        })
        .await?;
        poll_until(
            PROCEDURE_TIMEOUT,
            "replicas to be spread across zones",
            async || {
                let zones = pod_zones().await?;
                let all: BTreeSet<&String> = zones.values().collect();
                let status = ["exec", "roost-0", "--", "/roost", "status", "--json"];
                // A node that has just started may not respond yet.
                let Ok(status) = kubectl(&status).await else {
                    return Ok(None);
                };
                let status: Value = serde_json::from_str(&status)?;
                let nodes = status["nodes"].as_array().into_iter().flatten();
                let zones: BTreeMap<&str, Option<&String>> = nodes
                    .filter_map(|node| {
                        Some((node["id"].as_str()?, zones.get(node["name"].as_str()?)))
                    })
                    .collect();
                let mut shards = status["shards"].as_array().into_iter().flatten();
                let is_spread = shards.all(|shard| {
                    let replicas = shard["replicas"].as_array().into_iter().flatten();
                    let zones = replicas.filter_map(|replica| zones.get(replica["node"].as_str()?));
                    let zones: BTreeSet<_> = zones.flatten().collect();
                    zones.len() >= all.len().min(3)
                });
                let has_no_moves = status["moves"].as_array().is_some_and(Vec::is_empty);
                Ok((is_spread && has_no_moves).then_some(()))
            },
        )
        .await
    }
}

/// Returns the README's alternative command for Kubernetes versions that lack some fields or use a
/// different API version for an object.
async fn old_version_substitution(readme: &str) -> Result<Option<(String, String)>> {
    const APPLY: &str = "kubectl --namespace roost apply --kustomize .";
    let version: Value = serde_json::from_str(&kubectl(&["version", "--output=json"]).await?)?;
    let minor = version["serverVersion"]["minor"].as_str();
    let minor = minor.context("kubectl did not report the server version")?;
    let minor: u32 = minor
        .trim_end_matches(|c: char| !c.is_ascii_digit())
        .parse()?;
    let apply = match minor {
        27.. => return Ok(None),
        21.. => format!("{APPLY} --validate=false"),
        _ => match &readme::parse_section(readme, "Older Kubernetes versions")?[..] {
            [Step::Run(apply)] => apply.trim_end().to_owned(),
            _ => bail!("expected exactly one command for old versions in the README"),
        },
    };
    Ok(Some((APPLY.to_owned(), apply)))
}

/// Runs `work` and checks that at most one pod is unavailable at any time.
async fn check_rolling_update(work: impl Future<Output = Result<()>>) -> Result<Result<()>> {
    tokio::select! {
        result = work => Ok(result),
        error = wait_for_two_pods_down() => Err(error),
    }
}

/// Returns an error once two pods are unavailable at the same time, or when kubectl fails.
async fn wait_for_two_pods_down() -> Error {
    loop {
        match pod_counts().await {
            Ok((ready, desired)) if ready + 1 < desired => {
                return anyhow!("{} pods are down at the same time", desired - ready);
            }
            Ok(_) => sleep(Duration::from_secs(1)).await,
            Err(error) => return error,
        }
    }
}

/// Returns the number of ready pods and the desired number.
async fn pod_counts() -> Result<(usize, usize)> {
    const READY: &str =
        r#"--output=jsonpath={.items[*].status.conditions[?(@.type=="Ready")].status}"#;
    let desired = "--output=jsonpath={.spec.replicas}";
    let desired = kubectl(&["get", "statefulset", "roost", desired]).await?;
    let pods = kubectl(&["get", "pods", READY]).await?;
    let ready = pods.split(' ').filter(|status| *status == "True");
    Ok((ready.count(), desired.parse()?))
}

/// Returns the zone of each pod according to Kubernetes, or the pod's host if there are no zones.
async fn pod_zones() -> Result<BTreeMap<String, String>> {
    const HOSTS: &str = concat!(
        "--output=jsonpath={range .items[*]}{.metadata.name} ",
        r#"{.metadata.labels.topology\.kubernetes\.io/zone}{"\n"}{end}"#,
    );
    const PODS: &str =
        r#"--output=jsonpath={range .items[*]}{.metadata.name} {.spec.nodeName}{"\n"}{end}"#;
    let (hosts, pods) = (
        kubectl(&["get", "nodes", HOSTS]).await?,
        kubectl(&["get", "pods", PODS]).await?,
    );
    let hosts: BTreeMap<&str, &str> = hosts.lines().filter_map(|l| l.split_once(' ')).collect();
    let pods = pods.lines().filter_map(|line| line.split_once(' '));
    let zones = pods.map(|(pod, host)| {
        let zone = hosts.get(host).copied().filter(|zone| !zone.is_empty());
        (pod.to_owned(), zone.unwrap_or(host).to_owned())
    });
    Ok(zones.collect())
}

/// Adds an account with one device by running the documented command in a pod.
async fn add_account(history: &History, user: &str) -> Result<Credentials> {
    let args = [
        "exec", "roost-0", "--", "/roost", "account", "add", user, "--device", "phone", "--print",
    ];
    let credentials: Credentials = serde_json::from_str(&kubectl(&args).await?)?;
    history.record(Event::DeviceAdded {
        device: Device {
            user: credentials.user.clone(),
            device: credentials.device,
        },
    });
    Ok(credentials)
}

async fn kubectl(args: &[&str]) -> Result<String> {
    let mut command = Command::new("kubectl");
    run_command(command.args(["--namespace", NAMESPACE]).args(args)).await
}

async fn run_command(command: &mut Command) -> Result<String> {
    let output = command
        .stdin(Stdio::null())
        .kill_on_drop(true)
        .output()
        .await?;
    let error = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{}", error.trim());
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
