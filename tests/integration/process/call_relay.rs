//! Tests the credentials for calls, and the configuration in `deploy/coturn`, against coturn.

use std::net::TcpStream;
use std::process::Stdio;

use anyhow::{Context as _, Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ring::hmac;
use roost_client::Accounts;
use roost_test_harness::test_cluster::{Setup, TestCluster, poll_until, with_timeout};
use roost_test_harness::xmpp_client::{Account, XmppClient, attribute};
use tempfile::TempDir;
use tokio::process::{Child, Command};

use crate::doc_examples::project_root;
use crate::{ANN, STEP_TIMEOUT};

const SECRET_FILE: &str = "deploy/coturn/local.secret";

/// A coturn process with the shipped configuration, which also relays on loopback.
pub(crate) struct Relay {
    port: u16,
    directory: TempDir,
    process: Option<Child>,
}

impl Relay {
    pub(crate) async fn start() -> Result<Self> {
        let mut relay = Self {
            port: roost_dev_cluster::free_base_port(1)? + 1,
            directory: tempfile::tempdir()?,
            process: None,
        };
        relay.restart().await?;
        Ok(relay)
    }

    /// Replaces the process, which loses all allocations.
    pub(crate) async fn restart(&mut self) -> Result<()> {
        if let Some(mut process) = self.process.take() {
            process.kill().await?;
        }
        let process = Command::new("turnserver")
            .current_dir(&self.directory)
            .arg("-c")
            .arg(project_root().join("deploy/coturn/turnserver.conf"))
            .arg(format!("--static-auth-secret={}", secret()?))
            .arg(format!("--listening-port={}", self.port))
            .args(["--listening-ip=127.0.0.1", "--relay-ip=127.0.0.1"])
            .args(["--allow-loopback-peers", "--no-tls", "--no-dtls"])
            .args(["--pidfile=turn.pid", "--db=turn.db"])
            .stdout(Stdio::null())
            .kill_on_drop(true)
            .spawn();
        self.process = Some(process.context("this test requires coturn")?);
        poll_until(STEP_TIMEOUT, "coturn to listen", async || {
            Ok(TcpStream::connect(("127.0.0.1", self.port)).ok().map(drop))
        })
        .await
    }

    /// Returns the nodes' settings, in TOML.
    pub(crate) fn settings(&self) -> String {
        let (port, file) = (self.port, project_root().join(SECRET_FILE));
        let urls = format!("['stun:127.0.0.1:{port}', 'turn:127.0.0.1:{port}']");
        format!("[calls]\nurls = {urls}\nsecret_file = {file:?}")
    }

    /// Sends a message through the relay with coturn's client, and returns its output.
    async fn send(&self, (username, password): (&str, &str), peer: &[&str]) -> Result<String> {
        let output = Command::new("turnutils_uclient")
            .args(["-u", username, "-w", password, "-n", "1", "-c"])
            .args(peer)
            .args(["-p", &self.port.to_string(), "127.0.0.1"])
            .kill_on_drop(true)
            .output();
        let output = with_timeout(STEP_TIMEOUT, "the TURN client", output).await??;
        Ok(String::from_utf8(output.stdout)?)
    }
}

fn secret() -> Result<String> {
    let text = std::fs::read_to_string(project_root().join(SECRET_FILE))?;
    Ok(text.trim().to_owned())
}

/// coturn accepts the credentials that an XMPP app gets (XEP-0215), which do not name their user.
/// It rejects expired ones, and peers in private networks.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn relay_accepts_only_fresh_credentials_and_public_peers() -> Result<()> {
    let relay = Relay::start().await?;
    let mut cluster = TestCluster::prepare(Setup::nodes(1), |it| it.toml(relay.settings()))?;
    cluster.local.start_all()?;
    cluster.local.wait_ready().await?;
    let phone = cluster.add_device(ANN, "phone").await?;
    let account = Account::add(&Accounts::new(cluster.local.client_urls())?, &phone).await?;
    let mut app = XmppClient::log_in(cluster.local.node(1).xmpp_address(), &account).await?;
    app.bind().await?;
    let mut request = async |name: &str, rest: &str| {
        let payload = format!("<{name} xmlns='urn:xmpp:extdisco:2'{rest}</{name}>");
        app.send_raw(&format!(
            "<iq type='get' id='a' to='localhost'>{payload}</iq>"
        ))
        .await?;
        app.read_until("</iq>").await
    };
    let all = request("services", ">").await?;
    ensure!(all.matches("<service ").count() == 2, "{all}");
    let stun = request("services", " type='stun'>").await?;
    ensure!(
        stun.contains("'stun'") && !stun.contains("password"),
        "{stun}"
    );
    let other = request("credentials", "><service host='a.example' type='turn'/>").await?;
    ensure!(other.contains("item-not-found"), "{other}");
    let turn = request("credentials", "><service host='127.0.0.1' type='turn'/>").await?;
    let (_, turn) = turn.split_once("<service").context("no service")?;
    let fresh = attribute(turn, "username").zip(attribute(turn, "password"));
    let fresh = fresh.with_context(|| turn.to_owned())?;
    ensure!(!turn.contains(&ANN[1..]), "{turn}");

    // With `-y`, two clients send to each other.
    let output = relay.send(fresh, &["-y"]).await?;
    ensure!(output.contains("tot_recv_msgs=2"), "{output}");
    for peer in [
        "10.0.0.1",
        "100.64.0.1",
        "169.254.169.254",
        "172.16.0.1",
        "192.168.0.1",
    ] {
        let output = relay.send(fresh, &["-e", peer]).await?;
        ensure!(output.contains("error 403"), "{peer}: {output}");
    }
    let key = hmac::Key::new(hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY, secret()?.as_bytes());
    let (expires_s, user) = fresh.0.split_once(':').context("no expiry time")?;
    let expired = format!("{}:{user}", expires_s.parse::<u64>()? - 25 * 60 * 60);
    let password = STANDARD.encode(hmac::sign(&key, expired.as_bytes()));
    let output = relay.send((&expired, &password), &["-y"]).await?;
    ensure!(output.contains("Cannot complete Allocation"), "{output}");
    cluster.finish().await
}
