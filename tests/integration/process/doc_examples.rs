//! Checks the examples and the error code table in `docs` against a node and the schema.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, Result, ensure};
use roost_client::Trust;
use roost_test_harness::recording_client::RecordingClient;
use roost_test_harness::test_cluster::{Setup, TestCluster, with_timeout};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::Command;

use crate::service_accounts::api_client;
use crate::{ANN, BOB, STEP_TIMEOUT};

const INSTALL_TIMEOUT: Duration = Duration::from_secs(180);
/// Directory with the pinned Python and npm packages.
const THIRD_PARTY_DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../third-party");
/// Text that precedes the error codes in the schema.
const CODES_START: &str = "enum Code {";

pub(crate) fn project_root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

/// The Python examples in the protocol documentation work. The first example sends and receives two
/// messages. The second, which works without generated stubs, makes each documented call. Both
/// trust only the node's certificate.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn python_examples_send_listen_and_call() -> Result<()> {
    let python = Python::prepare().await?;
    let cluster = TestCluster::start(Setup::nodes(1).tls()).await?;
    let server = cluster.local.node(1).client_url();
    let Trust::File(certificate) = cluster.trust() else {
        anyhow::bail!("the node has no certificate");
    };
    let certificate = certificate
        .to_str()
        .context("the path is not valid UTF-8")?;
    let server_args = [&*server, "--ca", certificate];
    let mut files = Vec::new();
    for user in [ANN, BOB] {
        files.push(
            cluster
                .add_device(user, "phone")
                .await?
                .save(cluster.directory())?,
        );
    }
    let [ann, bob] = &files[..] else {
        anyhow::bail!("expected two credentials files");
    };

    let send = ["--to", BOB, "--id", "m", "Good morning", "How are you?"];
    let sent = python.run_example(&server_args, ann, &send).await?;
    let is_accepted = |line: &Value, id: &str| line["accepted"] == id && line["seq"].is_u64();
    ensure!(
        matches!(&sent[..], [one, two] if is_accepted(one, "m-1") && is_accepted(two, "m-2")),
        "{sent:?}"
    );
    let received = python
        .run_example(&server_args, bob, &["--count", "2"])
        .await?;
    let entry = |seq, id, body| json!({"seq": seq, "id": id, "from": ANN, "body": body});
    let expected = [
        entry(1, "m-1", "Good morning"),
        entry(2, "m-2", "How are you?"),
    ];
    ensure!(received == expected, "{received:?}");
    cluster.wait_for_queue_length(BOB, 0).await?;

    let call = async |args: &[&str]| {
        let args = [&server_args, args].concat();
        python.run("docs/examples/call.py", &args).await
    };
    let listing = call(&[]).await?;
    ensure!(listing.contains("roost.v1.Messaging/Session"), "{listing}");
    let health = call(&["grpc.health.v1.Health/Check"]).await?;
    ensure!(health.contains("SERVING"), "{health}");
    let header = format!("authorization: Bearer {}", cluster.local.admin_token()?);
    let admin = cluster.local.node(1).admin_address().to_string();
    let status = [&admin, "roost.admin.v1.Admin/Status", "{}", "-H", &header];
    let status = python.run("docs/examples/call.py", &status).await?;
    ensure!(status.contains("cluster_id"), "{status}");
    let [hello, send] = session_frames(ann)?;
    let session = call(&["roost.v1.Messaging/Session", &hello, &send]).await?;
    ensure!(
        session.contains("welcome") && session.contains("STATUS_ACCEPTED"),
        "{session}"
    );
    cluster.wait_for_queue_length(BOB, 1).await?;
    cluster.finish().await
}

/// The JavaScript example works over TLS: Ann sends a message to Bob, and waits for the delivery
/// receipt.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn javascript_example_sends_and_listens() -> Result<()> {
    let modules = javascript_modules().await?;
    let cluster = TestCluster::start(Setup::nodes(1).tls()).await?;
    let Trust::File(certificate) = cluster.trust() else {
        anyhow::bail!("the node has no certificate");
    };
    let mut files = Vec::new();
    for user in [ANN, BOB] {
        files.push(
            cluster
                .add_device(user, "phone")
                .await?
                .save(cluster.directory())?,
        );
    }
    let client = async |credentials: &Path, args: &[&str]| {
        let mut client = Command::new("node");
        client
            .env("ROOST_MODULES", &modules)
            .arg("docs/examples/send_and_listen.mjs")
            .args(["--server", &cluster.local.node(1).client_url(), "--ca"])
            .arg(&certificate)
            .arg("--credentials")
            .arg(credentials)
            .args(args);
        let stdout = run(&mut client).await?;
        let lines = stdout.lines().map(serde_json::from_str);
        anyhow::Ok(lines.collect::<serde_json::Result<Vec<Value>>>()?)
    };
    let (sent, received) = tokio::try_join!(
        client(&files[0], &["--to", BOB, "Good morning"]),
        client(&files[1], &["--count", "1"]),
    )?;
    ensure!(
        matches!(
            &sent[..],
            [accepted, receipt]
                if accepted["seq"] == receipt["seq"] && receipt["receipt"] == "delivered"
        ),
        "{sent:?}"
    );
    ensure!(
        matches!(&received[..], [entry] if entry["from"] == ANN && entry["body"] == "Good morning"),
        "{received:?}"
    );
    cluster.wait_for_queue_length(BOB, 0).await?;
    cluster.finish().await
}

/// Generates, type-checks and runs both clients. It runs in a copy of the examples.
const OPENAPI_SCRIPT: &str = r#"
    cp docs/examples/openapi/* "$WORK"
    modules=$PWD/node_modules
    cd "$WORK"
    generate() { "${PYTHON%/*}/openapi-generator-cli" generate -i "$API/openapi.json" "$@" >&2; }
    generate -g typescript-fetch -o client
    generate -g python -o .
    "$modules/.bin/tsc" --noEmit --strict --module preserve --target esnext --skipLibCheck \
        --typeRoots "$modules/@types" --types node first_steps.ts >&2
    "$modules/.bin/esbuild" first_steps.ts --bundle --format=esm --outfile=first_steps.mjs
    node first_steps.mjs
    "$PYTHON" first_steps.py
"#;

/// OpenAPI Generator's TypeScript and Python clients run the backend API guide's first steps.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn generated_clients_run_the_first_steps() -> Result<()> {
    let python = Python::prepare().await?;
    let cluster = TestCluster::start(Setup::nodes(1)).await?;
    let shop = api_client(&cluster, "shop --scopes send,users,groups").await?;
    let work = tempfile::tempdir()?;
    let stdout = run(Command::new("sh")
        .args(["-ec", OPENAPI_SCRIPT])
        .envs([("WORK", work.path()), ("PYTHON", &python.binary)])
        .env("API", cluster.local.node(1).web_url() + "/api/v1")
        .env("TOKEN", shop.1))
    .await?;
    let expected = "user:42\naccepted\nuser:42\n404 NOT_FOUND\n";
    ensure!(stdout == expected.repeat(2), "{stdout}");
    cluster.finish().await
}

/// The example client, which users copy, receives each message exactly once even if its node dies
/// midway, and then exits.
///
/// Regression test: an exception discarded the client's cursor and count.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn python_client_fails_over_to_another_node() -> Result<()> {
    const HALF: usize = 500;
    let python = Python::prepare().await?;
    let mut cluster = TestCluster::start(Setup::nodes(3)).await?;
    let ann = cluster.add_device(ANN, "phone").await?;
    let bob = cluster.add_device(BOB, "phone").await?;
    let sender = RecordingClient::connect(&cluster.history, cluster.client_options_via(2, &ann))?;
    let bodies = vec![b"hello".to_vec(); HALF];
    sender
        .send_all(BOB, "before", &bodies, STEP_TIMEOUT)
        .await?;

    // The client connects to the first server in its list.
    let servers: Vec<String> = cluster.local.client_urls();
    let credentials = bob.save(cluster.directory())?;
    let count = (2 * HALF).to_string();
    let mut listener = python
        .command("docs/examples/send_and_listen.py")
        .args(["--server", &servers.join(","), "--count", &count])
        .arg("--credentials")
        .arg(credentials)
        .args(["--timeout", &STEP_TIMEOUT.as_secs().to_string()])
        .stdout(Stdio::piped())
        .spawn()?;
    let stdout = listener.stdout.take().context("stdout is not piped")?;
    let mut stdout = BufReader::new(stdout).lines();
    let mut seqs = Vec::new();
    let listening = async {
        while let Some(line) = stdout.next_line().await? {
            let line: Value = serde_json::from_str(&line)?;
            seqs.push(line["seq"].as_u64().with_context(|| line.to_string())?);
            if seqs.len() == 1 {
                cluster.kill(1).await?;
                sender.send_all(BOB, "after", &bodies, STEP_TIMEOUT).await?;
            }
        }
        anyhow::Ok(listener.wait().await?)
    };
    let status = with_timeout(2 * STEP_TIMEOUT, "the client to exit", listening).await??;
    ensure!(status.success(), "{status} after {} messages", seqs.len());
    ensure!(seqs.iter().copied().eq(1..=2 * HALF as u64), "{seqs:?}");
    cluster.wait_for_queue_length(BOB, 0).await?;
    cluster.finish().await
}

/// Returns the JSON frames of a session that sends one message.
fn session_frames(credentials: &Path) -> Result<[String; 2]> {
    let credentials: Value = serde_json::from_slice(&fs::read(credentials)?)?;
    let hello = json!({
        "user": credentials["user"], "device": credentials["device"], "key": credentials["key"],
    });
    let now = SystemTime::now().duration_since(UNIX_EPOCH)?.as_millis();
    let send = json!({
        "id": "try-1", "to": BOB, "producer_id": 7, "position": 1, "kind": "KIND_TEXT",
        "body": "aGVsbG8=", "sent_at_ms": u64::try_from(now)?,
    });
    Ok([
        json!({ "hello": hello }).to_string(),
        json!({ "send": send }).to_string(),
    ])
}

/// The table in `docs/reference/protocol.md` lists exactly the error codes in the schema, each with
/// its number and class. The number determines the class.
#[test]
fn documented_error_codes_match_the_schema() -> Result<()> {
    let schema = fs::read_to_string(project_root().join("proto/api/roost/v1/messaging.proto"))?;
    let (_, codes) = schema
        .split_once(CODES_START)
        .context("error code enum not found")?;
    let (codes, _) = codes
        .split_once('}')
        .context("the enum is not terminated")?;
    let codes = codes.lines().filter_map(|line| {
        let (name, number) = line.trim().strip_suffix(';')?.split_once(" = ")?;
        let class = match number.parse().ok()? {
            0u32 => "-",
            1..=31 => "final",
            32..=63 => "retryable",
            _ => "see `retryable`",
        };
        Some([format!("`{name}`"), number.to_owned(), class.to_owned()])
    });
    let codes: BTreeSet<[String; 3]> = codes.collect();
    ensure!(codes.len() > 10, "found too few error codes: {codes:?}");
    let text = fs::read_to_string(project_root().join("docs/reference/protocol.md"))?;
    let (_, table) = text
        .split_once("| code | number |")
        .context("error code table not found")?;
    let (table, _) = table
        .split_once("\n\n")
        .context("the table is not terminated")?;
    let rows = table.lines().skip(2).filter_map(|row| {
        let mut cells = row.split('|').skip(1).map(|cell| cell.trim().to_owned());
        Some([cells.next()?, cells.next()?, cells.next()?])
    });
    let rows: BTreeSet<[String; 3]> = rows.collect();
    let mismatches: Vec<&[String; 3]> = codes.symmetric_difference(&rows).collect();
    ensure!(
        mismatches.is_empty(),
        "the schema and docs/reference/protocol.md differ in {mismatches:?}"
    );
    Ok(())
}

/// A Python environment with the packages that the examples need, and the generated stubs.
pub(crate) struct Python {
    binary: PathBuf,
    /// Each test has its own stubs, so that none reads them while another writes them.
    stubs: tempfile::TempDir,
}

impl Python {
    /// Returns the environment, which is created once and cached in the target directory.
    pub(crate) async fn prepare() -> Result<Self> {
        let directory = Path::new(env!("CARGO_TARGET_TMPDIR")).join("python");
        // Tests run in parallel, possibly in separate processes.
        let lock = File::create(directory.with_extension("lock"))?;
        lock.lock()?;
        let python = Self {
            binary: directory.join("bin/python"),
            stubs: tempfile::tempdir()?,
        };
        let requirements = Path::new(THIRD_PARTY_DIR).join("requirements.txt");
        let installed = directory.join("installed");
        if fs::read(&installed).ok() != Some(fs::read(&requirements)?) {
            run(Command::new("python3")
                .args(["-m", "venv", "--clear"])
                .arg(&directory))
            .await
            .context("this test requires python3 with venv: apt-get install python3-venv")?;
            let install = ["-m", "pip", "install", "-q", "--disable-pip-version-check"];
            run(Command::new(&python.binary)
                .args(install)
                .arg("--no-compile")
                .arg("-r")
                .arg(&requirements))
            .await
            .context("this test requires a package registry that pip can reach")?;
            fs::copy(requirements, installed)?;
        }
        let protoc = ["-m", "grpc_tools.protoc", "-I", "proto/api"];
        run(Command::new(&python.binary)
            .args(protoc)
            .arg(format!("--python_out={}", python.stubs.path().display()))
            .arg(format!(
                "--grpc_python_out={}",
                python.stubs.path().display()
            ))
            .arg("proto/api/roost/v1/messaging.proto"))
        .await?;
        Ok(python)
    }

    /// Returns the source directory of an installed package, including its tests. It is downloaded
    /// once and cached next to the environment.
    pub(crate) async fn source(&self, package: &str) -> Result<PathBuf> {
        let directory = Path::new(env!("CARGO_TARGET_TMPDIR")).join("python-sources");
        let lock = File::create(directory.with_extension("lock"))?;
        lock.lock()?;
        let print_version =
            format!("import importlib.metadata as m; print(m.version('{package}'), end='')");
        let version = run(Command::new(&self.binary).args(["-c", &print_version])).await?;
        let source = directory.join(format!("{package}-{version}"));
        if !source.exists() {
            let download = [
                "-m",
                "pip",
                "download",
                "-q",
                "--no-deps",
                "--no-binary",
                package,
            ];
            run(Command::new(&self.binary)
                .args(download)
                .arg(format!("{package}=={version}"))
                .arg("--dest")
                .arg(&directory))
            .await
            .context("this test requires a package registry that pip can reach")?;
            let archive = source.with_added_extension("tar.gz");
            run(Command::new("tar")
                .arg("-xf")
                .arg(archive)
                .arg("-C")
                .arg(&directory))
            .await?;
        }
        Ok(source)
    }

    async fn run(&self, script: &str, args: &[&str]) -> Result<String> {
        run(self.command(script).args(args)).await
    }

    /// Returns a command that runs a script in the project root.
    pub(crate) fn command(&self, script: &str) -> Command {
        let mut command = Command::new(&self.binary);
        command
            .current_dir(project_root())
            .env("PYTHONPATH", self.stubs.path())
            .arg(script)
            .stdin(Stdio::null())
            .kill_on_drop(true);
        command
    }

    /// Runs the first example, and returns its output as one JSON value per line. `server` may be
    /// followed by options.
    async fn run_example(
        &self,
        server: &[&str],
        credentials: &Path,
        args: &[&str],
    ) -> Result<Vec<Value>> {
        let credentials = credentials
            .to_str()
            .context("the path is not valid UTF-8")?;
        let options = ["--credentials", credentials, "--server"];
        let args = [&options, server, args].concat();
        let stdout = self.run("docs/examples/send_and_listen.py", &args).await?;
        let lines = stdout.lines().map(serde_json::from_str);
        Ok(lines.collect::<serde_json::Result<_>>()?)
    }
}

/// Returns the directory with the packages for the JavaScript example and the web app test. They
/// are installed once and cached in the target directory.
pub(crate) async fn javascript_modules() -> Result<PathBuf> {
    let directory = Path::new(env!("CARGO_TARGET_TMPDIR")).join("javascript");
    let lock = File::create(directory.with_extension("lock"))?;
    lock.lock()?;
    let lockfile = Path::new(THIRD_PARTY_DIR).join("package-lock.json");
    let installed = directory.join("installed");
    if fs::read(&installed).ok() != Some(fs::read(&lockfile)?) {
        fs::create_dir_all(&directory)?;
        for file in ["package.json", "package-lock.json"] {
            fs::copy(lockfile.with_file_name(file), directory.join(file))?;
        }
        run(Command::new("npm")
            .args([
                "ci",
                "--ignore-scripts",
                "--no-audit",
                "--no-fund",
                "--prefix",
            ])
            .arg(&directory))
        .await
        .context("this test requires npm and a package registry that it can reach")?;
        fs::copy(lockfile, installed)?;
    }
    Ok(directory)
}

/// Runs a command in the project root, and returns its stdout. On failure, the error includes all
/// output.
pub(crate) async fn run(command: &mut Command) -> Result<String> {
    let description = format!("{command:?}");
    command
        .current_dir(project_root())
        .stdin(Stdio::null())
        .kill_on_drop(true);
    let output = with_timeout(
        INSTALL_TIMEOUT.max(STEP_TIMEOUT),
        &format!("{description} to finish"),
        command.output(),
    )
    .await?;
    let output = output.with_context(|| description.clone())?;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let stdout = text(&output.stdout);
    let stderr = text(&output.stderr);
    ensure!(
        output.status.success(),
        "{description} exited with {}: {stdout}{stderr}",
        output.status
    );
    Ok(stdout)
}
