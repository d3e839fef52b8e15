//! Backs up and restores a test cluster using the CLI.

use std::ffi::OsStr;
use std::fs;
use std::path::PathBuf;

use anyhow::Result;
use roost_dev_cluster::Node;

use crate::cli_runner;
use crate::cli_runner::{Cli, Output};
use crate::test_cluster::{RECOVERY_TIMEOUT, TestCluster, poll_until};

/// A backup repository and its key.
#[derive(Clone, Debug)]
pub struct Backups {
    /// Command-line client for the test cluster.
    pub cli: Cli,
    /// Location of the repository. Defaults to a subdirectory of the test cluster's directory.
    pub location: String,
    /// Path of the key file.
    pub key_file: PathBuf,
}

impl Backups {
    /// Creates a repository with a new key.
    ///
    /// # Errors
    /// Fails if the binary under test is missing or the disk is full.
    pub async fn create(cluster: &TestCluster) -> Result<Self> {
        let cli = Cli::new(&cluster.local, cluster.directory())?;
        let directory = tempfile::tempdir_in(cluster.directory())?.keep();
        let key_file = directory.join("key");
        fs::write(
            &key_file,
            cli.run(&["token"]).await?.expect(cli_runner::OK)?.stdout,
        )?;
        let location = directory.join("backups").display().to_string();
        let backups = Self {
            cli,
            location,
            key_file,
        };
        backups
            .run(&["backup", "init"], &[])
            .await?
            .expect(cli_runner::OK)?;
        Ok(backups)
    }

    /// Runs a command that takes a repository and a key, such as `backup verify`, with additional
    /// options.
    ///
    /// # Errors
    /// Fails if the command cannot be started or times out.
    pub async fn run(&self, command: &[&str], options: &[&str]) -> Result<Output> {
        let key_file = self.key_file.display().to_string();
        let args = [command, &[&self.location, "--key-file", &key_file], options].concat();
        self.cli.run(&args).await
    }

    /// Runs `roost restore` with the configuration of a stopped node.
    ///
    /// # Errors
    /// See [`Backups::run`].
    pub async fn restore(&self, node: &Node, options: &[&str]) -> Result<Output> {
        node.write_config()?;
        let config = node.config_file().display().to_string();
        self.run(&["restore"], &[&["--config", &config], options].concat())
            .await
    }

    /// Runs `roost restore` for all of a cluster's nodes, after [`start_empty_nodes`]. The future
    /// does not borrow the cluster, so that nodes can be killed meanwhile.
    pub fn restore_to_nodes<'a>(
        &'a self,
        cluster: &TestCluster,
        options: &'a [&str],
    ) -> impl Future<Output = Result<Output>> + use<'a> {
        let config = format!("--config={}", cluster.local.node(1).config_file().display());
        let nodes = cluster.local.nodes().iter();
        let mut args: Vec<_> = nodes
            .map(|it| format!("--node={}", it.peer_address()))
            .collect();
        args.extend([config, "--set=cluster.restore=true".to_owned()]);
        async move {
            let args = args
                .iter()
                .map(String::as_str)
                .chain(options.iter().copied());
            self.run(&["restore"], &Vec::from_iter(args)).await
        }
    }
}

/// Destroys a cluster, and starts all of its nodes to wait for a restore. Their later starts are
/// without `cluster.restore`.
///
/// # Errors
/// Fails if a node does not start.
pub async fn start_empty_nodes(cluster: &mut TestCluster) -> Result<()> {
    const VARIABLE: &str = "ROOST_CLUSTER__RESTORE";
    cluster.local.kill_all().await?;
    for number in 1..=cluster.local.nodes().len() as u16 {
        let node = cluster.local.node_mut(number);
        if node.data_dir().exists() {
            fs::remove_dir_all(node.data_dir())?;
        }
        (node.overrides_mut().env).insert(VARIABLE.into(), "true".into());
        node.start()?;
        node.overrides_mut().env.remove(OsStr::new(VARIABLE));
        poll_until(
            RECOVERY_TIMEOUT,
            "a node to wait for a restore",
            async || {
                let response = node.get("/readyz").await;
                Ok(response
                    .is_ok_and(|it| it.body.contains("restore"))
                    .then_some(()))
            },
        )
        .await?;
    }
    Ok(())
}
