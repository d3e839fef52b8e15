//! Throughput and latency over time, for the report's charts.

use std::collections::BTreeMap;

use super::fault_stats::has_accurate_timestamps;
use roost_checker::history::{Event, Record};

/// Returns the accepted messages, delivered entries and accept latency for each second.
#[must_use]
pub fn per_second(history: &[Record]) -> Vec<Sample> {
    let mut samples: Vec<Sample> = Vec::new();
    let mut send_times = BTreeMap::new();
    let mut latencies: BTreeMap<usize, Vec<u64>> = BTreeMap::new();
    for record in history {
        let second = (record.at_us / 1_000_000) as usize;
        if samples.len() <= second {
            samples.resize(second + 1, Sample::default());
        }
        match &record.event {
            Event::Sent { client, to, id, .. } if has_accurate_timestamps(to) => {
                send_times.insert((*client, to.as_str(), id.as_str()), record.at_us);
            }
            Event::Accepted { client, to, id, .. } => {
                samples[second].accepted += 1;
                if let Some(sent_at_us) = send_times.remove(&(*client, to.as_str(), id.as_str())) {
                    latencies
                        .entry(second)
                        .or_default()
                        .push(record.at_us - sent_at_us);
                }
            }
            Event::Delivered { .. } => samples[second].delivered += 1,
            _ => {}
        }
    }
    for (second, mut latencies) in latencies {
        latencies.sort_unstable();
        samples[second].median_ms = latencies[latencies.len() / 2] / 1000;
        samples[second].max_ms = latencies[latencies.len() - 1] / 1000;
    }
    samples
}

/// Statistics for one second of a run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Sample {
    /// Messages accepted.
    pub accepted: u64,
    /// Entries delivered.
    pub delivered: u64,
    /// Median latency from send to accept.
    pub median_ms: u64,
    /// Maximum latency from send to accept.
    pub max_ms: u64,
}
