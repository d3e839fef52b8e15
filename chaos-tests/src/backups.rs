//! Writes backups of a lab, and restores them, with the command line.

use std::fs;
use std::path::PathBuf;

use anyhow::Result;
use roost_local::Node;

use crate::cli::{self, Cli, Output};
use crate::test_cluster::TestCluster;

/// A repository for backups, with its key.
#[derive(Clone, Debug)]
pub struct Backups {
    /// Calls to the lab's cluster.
    pub cli: Cli,
    /// At first a directory of the lab.
    pub location: String,
    /// The file with the key.
    pub key_file: PathBuf,
}

impl Backups {
    /// Creates a repository with a new key.
    ///
    /// # Errors
    /// When there is no binary to test, or no room for files.
    pub async fn create(cluster: &TestCluster) -> Result<Self> {
        let cli = Cli::new(&cluster.local, cluster.directory())?;
        let directory = tempfile::tempdir_in(cluster.directory())?.keep();
        let key_file = directory.join("key");
        fs::write(
            &key_file,
            cli.run(&["token"]).await?.expect(cli::OK)?.stdout,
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
            .expect(cli::OK)?;
        Ok(backups)
    }

    /// Runs a command that takes a repository and a key, such as `backup verify`, with further
    /// options.
    ///
    /// # Errors
    /// When it does not start or does not end in time.
    pub async fn run(&self, command: &[&str], options: &[&str]) -> Result<Output> {
        let key_file = self.key_file.display().to_string();
        let args = [command, &[&self.location, "--key-file", &key_file], options].concat();
        self.cli.run(&args).await
    }

    /// Runs `roost restore` with the settings of a node that does not run.
    ///
    /// # Errors
    /// As [`Backups::run`].
    pub async fn restore(&self, node: &Node, options: &[&str]) -> Result<Output> {
        node.write_config()?;
        let config = node.config_file().display().to_string();
        self.run(&["restore"], &[&["--config", &config], options].concat())
            .await
    }
}
