//! Reloads the settings on SIGHUP.

use std::sync::Arc;

use roost_base::config::Config;
use roost_base::logging::Filter;
use roost_base::{config, metrics};
use roost_cluster::context::NodeContext;
use tokio::signal::unix::Signal;

/// A blocking function that reloads the settings from their original source, given the current
/// settings.
pub type ConfigLoader = Arc<dyn Fn(&Config) -> Result<Config, config::Error> + Send + Sync>;

/// Runs until shutdown. Rejected settings, and settings that need a restart, are reported as a node
/// warning until the next SIGHUP.
pub(super) async fn run(
    context: Arc<NodeContext>,
    mut hangups: Signal,
    load_config: ConfigLoader,
    filter: Filter,
) {
    while hangups.recv().await.is_some() {
        let warning = match reload(&context, Arc::clone(&load_config), &filter).await {
            Ok(pending_restart) if pending_restart.is_empty() => None,
            Ok(pending_restart) => Some(format!(
                "these settings require a restart to take effect: {}",
                pending_restart.join(", ")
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
    load_config: ConfigLoader,
    filter: &Filter,
) -> anyhow::Result<Vec<String>> {
    let current_config = context.settings();
    let new_config = tokio::task::spawn_blocking(move || load_config(&current_config)).await?;
    let new_config = new_config.map_err(redact_parse_error)?;
    let placement = context.placement();
    if !placement.cluster_id.is_empty() {
        new_config
            .cluster
            .check_immutable(placement.shards, placement.replication_factor)?;
    }
    let reloaded = context.settings().apply_reload(&new_config)?;
    filter.set(&reloaded.config.log)?;
    metrics::export_limits(&reloaded.config);
    context
        .current_config
        .send_replace(Arc::new(reloaded.config));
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
