//! Reads the settings again on SIGHUP.

use std::sync::Arc;

use roost_base::config::Config;
use roost_base::telemetry::Filter;
use roost_base::{config, metrics};
use roost_cluster::context::NodeContext;
use tokio::signal::unix::Signal;

/// Reads the settings from where they were read at the start. Takes the current settings. Blocks.
pub type ConfigLoader = Arc<dyn Fn(&Config) -> Result<Config, config::Error> + Send + Sync>;

/// Runs until the node shuts down. What was rejected, or waits for a restart, is a warning of the node until the next signal.
pub(super) async fn run(
    context: Arc<NodeContext>,
    mut hangups: Signal,
    load: ConfigLoader,
    filter: Filter,
) {
    while hangups.recv().await.is_some() {
        let warning = match reload(&context, Arc::clone(&load), &filter).await {
            Ok(needs_restart) if needs_restart.is_empty() => None,
            Ok(needs_restart) => Some(format!(
                "these settings change only with a restart: {}",
                needs_restart.join(", ")
            )),
            Err(error) => Some(format!(
                "the new settings are rejected, and all stay as they were: {error}"
            )),
        };
        if let Some(warning) = &warning {
            tracing::warn!("{warning}");
        }
        context.health.set_warning("settings", warning);
    }
}

/// Returns the settings that need a restart.
async fn reload(
    context: &NodeContext,
    load: ConfigLoader,
    filter: &Filter,
) -> anyhow::Result<Vec<String>> {
    let running = context.settings();
    let new = tokio::task::spawn_blocking(move || load(&running)).await?;
    let (new, placement) = (new.map_err(redact_parse_error)?, context.placement());
    if !placement.cluster_id.is_empty() {
        new.cluster
            .check_immutable(placement.shards, placement.replication_factor)?;
    }
    let reloaded = context.settings().apply_reload(&new)?;
    filter.set(&reloaded.config.log)?;
    metrics::export_limits(&reloaded.config);
    context.reloaded.send_replace(Arc::new(reloaded.config));
    tracing::info!(
        changed = reloaded.changed.join(", "),
        "the settings are read again"
    );
    Ok(reloaded.pending_restart)
}

/// The parser quotes the line that it does not understand, which may hold a token.
fn redact_parse_error(error: config::Error) -> anyhow::Error {
    match error {
        config::Error::File { path, .. } => anyhow::anyhow!(
            "{} has a syntax error, an unknown key or a wrong type; `roost doctor --config FILE` shows where",
            path.display()
        ),
        error => error.into(),
    }
}
