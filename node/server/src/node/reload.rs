//! Reloads the settings on SIGHUP.

use std::sync::Arc;

use roost_base::config::Config;
use roost_base::telemetry::Filter;
use roost_base::{config, metrics};
use roost_cluster::context::NodeContext;
use tokio::signal::unix::Signal;

/// Reloads the settings from their original source, given the current settings. Blocks.
pub type ConfigLoader = Arc<dyn Fn(&Config) -> Result<Config, config::Error> + Send + Sync>;

/// Runs until shutdown. Rejected settings, and those that need a restart, are reported as a node
/// warning until the next signal.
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
                "these settings take effect only with a restart: {}",
                needs_restart.join(", ")
            )),
            Err(error) => Some(format!(
                "the new settings were rejected, so all settings are unchanged: {error}"
            )),
        };
        if let Some(warning) = &warning {
            tracing::warn!("{warning}");
        }
        context.health.set_warning("settings", warning);
    }
}

/// Applies the new settings and returns those that need a restart.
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
    tracing::info!(changed = reloaded.changed.join(", "), "settings reloaded");
    Ok(reloaded.pending_restart)
}

/// Hides the parser's message, because it quotes the offending line, which may contain a token.
fn redact_parse_error(error: config::Error) -> anyhow::Error {
    match error {
        config::Error::File { path, .. } => anyhow::anyhow!(
            "{} has a syntax error, an unknown key or a wrong type; `roost doctor --config FILE` \
             shows where",
            path.display()
        ),
        error => error.into(),
    }
}
