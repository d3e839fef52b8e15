//! The admin files in the data directory: the admin token, and the cluster secret, which the first
//! backup needs.

use std::fs::{self, OpenOptions};
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use roost_base::auth::AdminToken;
use roost_cluster::context::{NodeContext, Placement};

use super::SECRET_FILE;

/// Delay before retrying a failed write.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Returns the path of the token file.
pub(super) fn path(data_dir: &Path) -> PathBuf {
    data_dir.join("admin.token")
}

/// Rewrites the files whenever they differ from the cluster state.
pub(crate) async fn keep_updated(context: Arc<NodeContext>) {
    let mut placements = context.placements.subscribe();
    loop {
        let placement = Arc::clone(&placements.borrow_and_update());
        let data_dir = context.config.data_dir.clone();
        let result = tokio::task::spawn_blocking(move || write(&data_dir, &placement)).await;
        if let Err(error) = result.unwrap_or_else(|error| Err(error.into())) {
            tracing::warn!(%error, "failed to write the admin files; will retry");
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
    // No sync is needed: a corrupt secret is detected by its fingerprint, and the file is rewritten
    // at the next startup.
    let file = data_dir.join(SECRET_FILE);
    let secret = placement.secret.reveal();
    if !secret.is_empty() && !fs::read(&file).is_ok_and(|existing| existing == secret) {
        let mut options = OpenOptions::new();
        options.create(true).write(true).truncate(true).mode(0o600);
        options.open(file)?.write_all(secret)?;
    }
    Ok(())
}

/// Generates the admin token for a new cluster. After a crash between writing the token and writing
/// the plan, the file holds a token that no cluster uses yet, so that token is reused.
pub(crate) fn load_or_generate(data_dir: &Path) -> anyhow::Result<AdminToken> {
    let path = path(data_dir);
    if path.exists() {
        Ok(AdminToken::read(&path)?)
    } else {
        Ok(AdminToken::from_random(rand::random()))
    }
}
