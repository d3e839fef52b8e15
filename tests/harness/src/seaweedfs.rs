//! A real S3 server for the slow tests. `ROOST_WEED` names the SeaweedFS binary.

use std::env;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result};
use roost_dev_cluster::{PortReservation, reserve_ports};
use tempfile::TempDir;
use tokio::io::AsyncWriteExt as _;
use tokio::process::{Child, Command};

use crate::backups::Backups;
use crate::cli_runner;
use crate::test_cluster::{TestCluster, poll_until};

/// The server takes its administrator from the same variables as the clients.
const CREDENTIALS: [(&str, &str); 2] = [
    ("AWS_ACCESS_KEY_ID", "test"),
    ("AWS_SECRET_ACCESS_KEY", "test"),
];
const START_TIMEOUT: Duration = Duration::from_secs(90);

/// A server on the loopback interface, which stops when it is dropped.
#[derive(Debug)]
pub struct SeaweedFs {
    _server: Child,
    _directory: TempDir,
    ports: PortReservation,
}

impl SeaweedFs {
    /// Starts a server with the bucket `backups`.
    ///
    /// # Errors
    /// Fails if the binary is missing or the server does not start.
    pub async fn start() -> Result<Self> {
        let binary = env::var_os("ROOST_WEED").context("ROOST_WEED is not set")?;
        let directory = tempfile::tempdir()?;
        let ports = reserve_ports(9)?;
        let mut command = Command::new(&binary);
        command.args(["server", "-s3", "-ip=127.0.0.1", "-ip.bind=127.0.0.1"]);
        command.args(["-s3.port.iceberg=0", "-master.telemetry=false"]);
        command.args(["-master.volumeSizeLimitMB=64", "-volume.max=200"]);
        command.arg(format!("-dir={}", directory.path().display()));
        for (service, offset) in ["s3", "master", "volume", "filer"]
            .iter()
            .zip((1..).step_by(2))
        {
            let port = ports.base_port() + offset;
            command.arg(format!("-{service}.port={port}"));
            command.arg(format!("-{service}.port.grpc={}", port + 1));
        }
        command.envs(CREDENTIALS);
        let command = command.stdout(Stdio::null()).stderr(Stdio::null());
        let server = command.kill_on_drop(true).spawn()?;
        let port = ports.base_port();
        poll_until(START_TIMEOUT, "SeaweedFS to listen", async || {
            Ok(tokio::net::TcpStream::connect(("127.0.0.1", port + 1))
                .await
                .ok())
        })
        .await?;
        let mut shell = Command::new(binary);
        shell.args([
            "shell",
            &format!("-master=127.0.0.1:{}.{}", port + 3, port + 4),
        ]);
        let shell = shell.stdin(Stdio::piped()).stdout(Stdio::null());
        let mut shell = shell.kill_on_drop(true).spawn()?;
        let mut input = shell.stdin.take().context("stdin is not piped")?;
        input.write_all(b"s3.bucket.create -name backups\n").await?;
        drop(input);
        shell.wait().await?;
        Ok(Self {
            _server: server,
            _directory: directory,
            ports,
        })
    }

    /// Gives a cluster's nodes access to the server from their next start, and creates a
    /// repository at a path in the bucket.
    ///
    /// # Errors
    /// Fails if the repository cannot be created.
    pub async fn create_repository(
        &self,
        cluster: &mut TestCluster,
        path: &str,
    ) -> Result<Backups> {
        let url = format!("http://127.0.0.1:{}", self.ports.base_port() + 1);
        let env = [
            ("AWS_ENDPOINT_URL", &*url),
            ("AWS_ALLOW_HTTP", "true"),
            ("AWS_REGION", "us-east-1"),
            CREDENTIALS[0],
            CREDENTIALS[1],
        ];
        for node in 1..=cluster.local.nodes().len() as u16 {
            let variables = env.map(|(name, value)| (name.into(), value.into()));
            cluster
                .local
                .node_mut(node)
                .overrides_mut()
                .env
                .extend(variables);
        }
        let mut backups = Backups::create(cluster).await?;
        backups.cli =
            (backups.cli).env(env.map(|(name, value)| (name.into(), value.into())).into());
        backups.location = format!("s3://backups/{path}");
        let output = backups.run(&["backup", "init"], &[]).await?;
        output.expect(cli_runner::OK)?;
        Ok(backups)
    }
}
