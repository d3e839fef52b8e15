//! The files for administrators in the data directory: the admin token, and the cluster's secret, which a first backup needs.

use std::fs::{self, OpenOptions};
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use roost_base::auth::AdminToken;
use roost_cluster::context::{NodeContext, Placement};

use super::SECRET_FILE;

/// Pause after a failed write.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// The token's file.
pub(super) fn path(data_dir: &Path) -> PathBuf {
    data_dir.join("admin.token")
}

/// Writes the files whenever they differ from what the cluster says.
pub(super) async fn keep_updated(context: Arc<NodeContext>) {
    let mut placements = context.placements.subscribe();
    loop {
        let placement = Arc::clone(&placements.borrow_and_update());
        let data_dir = context.config.data_dir.clone();
        let result = tokio::task::spawn_blocking(move || write(&data_dir, &placement)).await;
        if let Err(error) = result.unwrap_or_else(|error| Err(error.into())) {
            tracing::warn!(%error, "the files for administrators are written later");
            tokio::time::sleep(RETRY_DELAY).await;
        } else if placements.changed().await.is_err() {
            return;
        }
    }
}

fn write(data_dir: &Path, placement: &Placement) -> anyhow::Result<()> {
    if let Some(token) = &placement.admin_token
        && !AdminToken::read(&path(data_dir)).is_ok_and(|existing| existing.hash() == token.hash())
    {
        token.replace(&path(data_dir))?;
    }
    // Without a sync: a wrong content is noticed by its fingerprint, and written again at the next start.
    let (file, secret) = (data_dir.join(SECRET_FILE), placement.secret.reveal());
    if !secret.is_empty() && !fs::read(&file).is_ok_and(|existing| existing == secret) {
        let mut options = OpenOptions::new();
        options.create(true).write(true).truncate(true).mode(0o600);
        options.open(file)?.write_all(secret)?;
    }
    Ok(())
}
