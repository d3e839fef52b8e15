//! Reads the settings again on SIGHUP.

use std::sync::Arc;

use roost_base::config::Config;
use roost_base::telemetry::Filter;
use roost_base::{config, metrics};
use roost_cluster::context::NodeContext;
use tokio::signal::unix::Signal;

/// Reads the settings from where they were read at the start. Takes the current settings. Blocks.
pub type Load = Arc<dyn Fn(&Config) -> Result<Config, config::Error> + Send + Sync>;

/// Runs until the node shuts down. What was rejected, or waits for a restart, is a warning of the node until the next signal.
pub(super) async fn run(
    context: Arc<NodeContext>,
    mut hangups: Signal,
    load: Load,
    filter: Filter,
) {
    while hangups.recv().await.is_some() {
        let warning = match reload(&context, Arc::clone(&load), &filter).await {
            Ok(waiting) if waiting.is_empty() => None,
            Ok(waiting) => Some(format!(
                "these settings change only with a restart: {}",
                waiting.join(", ")
            )),
            Err(error) => Some(format!(
                "the new settings are rejected, and all stay as they were: {error}"
            )),
        };
        if let Some(warning) = &warning {
            tracing::warn!("{warning}");
        }
        context.health.note("settings", warning);
    }
}

/// Returns the settings that need a restart.
async fn reload(context: &NodeContext, load: Load, filter: &Filter) -> anyhow::Result<Vec<String>> {
    let running = context.settings();
    let new = tokio::task::spawn_blocking(move || load(&running)).await?;
    let (new, placement) = (new.map_err(without_values)?, context.placement());
    if !placement.cluster_id.is_empty() {
        new.cluster
            .check_fixed(placement.shards, placement.copies)?;
    }
    let reloaded = context.settings().reloaded(&new)?;
    filter.set(&reloaded.config.log)?;
    metrics::set_bounds(&reloaded.config);
    context.reloaded.send_replace(Arc::new(reloaded.config));
    tracing::info!(
        changed = reloaded.changed.join(", "),
        "the settings are read again"
    );
    Ok(reloaded.waiting)
}

/// The parser quotes the line that it does not understand, which may hold a token.
fn without_values(error: config::Error) -> anyhow::Error {
    match error {
        config::Error::File { path, .. } => anyhow::anyhow!(
            "{} has a syntax error, an unknown key or a wrong type; `roost doctor --config FILE` shows where",
            path.display()
        ),
        error => error.into(),
    }
}
