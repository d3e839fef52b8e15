//! A node whose disk is replaced by an empty one. The node must not take its former place.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};

use super::{EFFECT_LIMIT, Fault, Field, Step};
use crate::test_cluster::until;

/// Metric of the node: the role of each of its replicas.
const ROLE: &str = "roost_raft_role";

/// A node that starts again on an empty disk. The heal puts the old disk back.
#[derive(Debug, Default)]
pub struct Wiped {
    node: u16,
}

impl Wiped {
    fn aside(&self, field: &Field) -> PathBuf {
        field.cluster.directory().join(format!("old-{}", self.node))
    }

    /// Checks that the node is not ready and has no replica, so that it cannot vote.
    async fn stays_out(&self, field: &Field) -> Result<()> {
        let response = field.cluster.local.node(self.node).get("/readyz").await?;
        ensure!(
            response.status != 200,
            "the wiped node reports that it is ready"
        );
        let role = field.cluster.metric(self.node, ROLE).await?;
        ensure!(role.unwrap_or(0.0) == 0.0, "the wiped node has a replica");
        Ok(())
    }

    /// Moves everything from one directory to another.
    fn move_all(from: &Path, to: &Path) -> Result<()> {
        let moved = std::process::Command::new("cp")
            .arg("-a")
            .arg(from.join("."))
            .arg(to)
            .status()?;
        ensure!(moved.success(), "copying {} failed", from.display());
        for entry in fs::read_dir(from)? {
            let path = entry?.path();
            if path.is_dir() {
                fs::remove_dir_all(path)?
            } else {
                fs::remove_file(path)?
            }
        }
        Ok(())
    }
}

impl Fault for Wiped {
    fn name(&self) -> String {
        "disk wiped, node started again".to_owned()
    }

    fn victims(&self) -> Vec<u16> {
        vec![self.node]
    }

    fn inject<'a>(&'a mut self, field: &'a mut Field) -> Step<'a> {
        Box::pin(async move {
            self.node = field.bad_disk()?;
            field
                .cluster
                .fault(format!("disk of node {} wiped", self.node));
            let aside = self.aside(field);
            let node = field.cluster.local.node_mut(self.node);
            node.kill().await?;
            fs::create_dir_all(&aside)?;
            Self::move_all(&node.data_dir(), &aside)?;
            node.start()?;
            Ok(())
        })
    }

    fn prove<'a>(&'a mut self, field: &'a mut Field) -> Step<'a, String> {
        Box::pin(async move {
            let node = field.cluster.local.node(self.node);
            let why = until(
                EFFECT_LIMIT,
                "the wiped node says why it is not ready",
                async || {
                    let Ok(response) = node.get("/readyz").await else {
                        return Ok(None);
                    };
                    ensure!(
                        response.status != 200,
                        "the wiped node reports that it is ready"
                    );
                    let why = response.body.trim().to_owned();
                    // Every node answers this in its first moments.
                    Ok(Some(why).filter(|why| !why.is_empty() && !why.contains("is starting")))
                },
            );
            let why = why.await?;
            self.stays_out(field).await?;
            Ok(format!(
                "node {} is not ready and has no replica that could vote: {why}",
                self.node
            ))
        })
    }

    fn go_on<'a>(&'a mut self, field: &'a mut Field) -> Step<'a, bool> {
        Box::pin(async move {
            self.stays_out(field).await?;
            Ok(true)
        })
    }

    fn heal<'a>(&'a mut self, field: &'a mut Field) -> Step<'a> {
        Box::pin(async move {
            let aside = self.aside(field);
            let node = field.cluster.local.node_mut(self.node);
            node.kill().await?;
            let directory = node.data_dir();
            let gone = field.cluster.directory().join("gone");
            fs::create_dir_all(&gone)?;
            Self::move_all(&directory, &gone)?;
            Self::move_all(&aside, &directory)?;
            fs::remove_dir_all(gone)?;
            field.start(&[self.node])
        })
    }
}
