//! Central definitions of all node metrics.
//!
//! Names follow `roost_<module>_<thing>_<unit>` and use base units. Counters, and only counters,
//! end in `_total`. A metric has at most one label, whose cardinality is bounded: its value is a
//! shard number or a static string ([`Label`] accepts nothing else), never a user, message id or
//! address. A shard's gauges are set by its leader. A node that loses leadership resets them to 0,
//! so that sums across nodes do not double-count.
//!
//! Unlabeled handles are cached. Labeled handles are looked up on every call, so hot paths should
//! store them.

mod definitions;
mod kind;
#[cfg(test)]
mod tests;

use std::time::Duration;

use ::metrics::{KeyName, Recorder, with_recorder};
use metrics_exporter_prometheus::{BuildError, Matcher, PrometheusBuilder, PrometheusHandle};
use metrics_process::Collector;
use roost_proto::admin::{LatencyBucket, Load};

pub use self::definitions::*;
use self::kind::METADATA;
pub use self::kind::{Counter, Definition, Gauge, Histogram, Label};
use crate::config::Config;

/// Interval between calls to [`Exposition::upkeep`].
pub const UPKEEP_INTERVAL: Duration = Duration::from_secs(5);

/// This process's metrics, as served at `/metrics`.
#[derive(Clone)]
pub struct Exposition {
    metrics: PrometheusHandle,
    /// The standard Prometheus `process_` metrics: CPU time, memory, open files and start time.
    process: Collector,
}

impl Exposition {
    /// Renders all metrics in the Prometheus text format.
    #[must_use]
    pub fn render(&self) -> String {
        self.process.collect();
        if let Some(log) = crate::stderr::queue() {
            PENDING_LOG_LINES.handle().set(log.pending_lines() as f64);
            DROPPED_LOG_LINES.handle().absolute(log.dropped_lines());
        }
        self.metrics.render()
    }

    /// Returns the node's load, computed from its metrics.
    pub fn load(&self) -> Load {
        let text = self.metrics.render();
        // Sums a metric over all label values.
        let sum = |name: &str| {
            let samples = text.lines().filter_map(|line| {
                let rest = line.strip_prefix(name)?;
                rest.starts_with([' ', '{'])
                    .then(|| rest.rsplit(' ').next()?.parse::<f64>().ok())?
            });
            samples.sum::<f64>()
        };
        let sample_count =
            |histogram: &Histogram| sum(&format!("{}_count", histogram.name())) as u64;
        Load {
            accepted: sample_count(&ACCEPT_LATENCY),
            accept_latency: latency_buckets(&text, &ACCEPT_LATENCY),
            delivered: sample_count(&DELIVERY_LATENCY),
            rejected: sum(REJECTED_SENDS.name()) as u64,
            syncs: sample_count(&SYNC_LATENCY),
            sync_seconds: sum(&format!("{}_sum", SYNC_LATENCY.name())),
            sessions: sum(SESSIONS.name()) as u64,
            disk_free_ratio: sum(DISK_FREE_RATIO.name()),
        }
    }

    /// Drains histogram samples to limit their memory use. Call it every [`UPKEEP_INTERVAL`], even
    /// if `/metrics` is never scraped.
    pub fn upkeep(&self) {
        self.metrics.run_upkeep();
    }
}

/// Installs the process-wide recorder. Call it once, before creating any handle.
///
/// # Errors
/// Fails if another recorder is already installed.
pub fn install() -> Result<Exposition, BuildError> {
    let handle = builder()?.install_recorder()?;
    kind::mark_installed();
    with_recorder(|recorder| describe(recorder));
    let process = Collector::default();
    process.describe();
    Ok(Exposition {
        metrics: handle,
        process,
    })
}

/// Exports the configurable limits as metrics, so that they can be compared with the corresponding
/// gauges.
pub fn export_limits(config: &Config) {
    macro_rules! set {
        ($($section:ident: $($setting:ident)*;)*) => { $($(
            let setting_name = concat!(stringify!($section), ".", stringify!($setting));
            CONFIG_LIMIT.of(setting_name).set(config.$section.$setting as f64);
        )*)* };
    }
    set! {
        session: sessions_max in_flight_bytes_max resident_bytes_max;
        queue: entries_max bytes_max sender_ids_max;
        raft: log_bytes_max;
        storage: disk_reserve_percent memory_bytes;
        sms: per_day_max;
    }
}

/// Reads the finite buckets of an unlabeled histogram from the rendered metrics.
fn latency_buckets(text: &str, histogram: &Histogram) -> Vec<LatencyBucket> {
    let prefix = format!("{}_bucket{{le=\"", histogram.name());
    let buckets = text.lines().filter_map(|line| {
        let (bound, count) = line.strip_prefix(&prefix)?.split_once("\"} ")?;
        Some(LatencyBucket {
            seconds_max: bound.parse().ok().filter(|bound| f64::is_finite(*bound))?,
            count: count.parse().ok()?,
        })
    });
    buckets.collect()
}

fn builder() -> Result<PrometheusBuilder, BuildError> {
    ALL.iter()
        .filter(|(_, metric)| !metric.buckets.is_empty())
        .try_fold(PrometheusBuilder::new(), |builder, (_, metric)| {
            builder.set_buckets_for_metric(Matcher::Full(metric.name.to_owned()), metric.buckets)
        })
}

fn describe(recorder: &dyn Recorder) {
    for (kind, metric) in ALL {
        let name = KeyName::from_const_str(metric.name);
        let help = metric.help.into();
        match *kind {
            "Counter" => {
                recorder.describe_counter(name, Some(metric.unit), help);
                // Register the counter at 0, because Prometheus does not detect an increase in a
                // counter that first appears as 1.
                if metric.label.is_none() {
                    let counter = recorder.register_counter(&metric.key(None), &METADATA);
                    counter.increment(0);
                }
            }
            "Gauge" => recorder.describe_gauge(name, Some(metric.unit), help),
            _ => recorder.describe_histogram(name, Some(metric.unit), help),
        }
    }
    // An alert fires on the first mismatch, so that series must start at 0 too.
    ::metrics::with_local_recorder(recorder, || CONSISTENCY_CHECKS.of("mismatch").increment(0));
}
