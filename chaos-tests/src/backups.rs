//! Backs up and restores a test cluster using the CLI.

use std::fs;
use std::path::PathBuf;

use anyhow::Result;
use roost_local::Node;

use crate::cli_runner;
use crate::cli_runner::{Cli, Output};
use crate::test_cluster::TestCluster;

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
}
