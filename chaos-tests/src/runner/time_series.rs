//! Throughput and latency over time, for the charts of a report.

use std::collections::BTreeMap;

use super::fault_stats::is_timed;
use crate::history::{Event, Record};

/// Accepted messages, delivered entries, and the time from send to accepted, for each second.
#[must_use]
pub fn per_second(history: &[Record]) -> Vec<Sample> {
    let mut samples: Vec<Sample> = Vec::new();
    let mut sent = BTreeMap::new();
    let mut latencies: BTreeMap<usize, Vec<u64>> = BTreeMap::new();
    for record in history {
        let second = (record.at_us / 1_000_000) as usize;
        if samples.len() <= second {
            samples.resize(second + 1, Sample::default());
        }
        match &record.event {
            Event::Sent { client, to, id, .. } if is_timed(to) => {
                sent.insert((*client, to.as_str(), id.as_str()), record.at_us);
            }
            Event::Accepted { client, to, id, .. } => {
                samples[second].accepted += 1;
                if let Some(sent_at_us) = sent.remove(&(*client, to.as_str(), id.as_str())) {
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

/// One second of a run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Sample {
    /// Messages accepted.
    pub accepted: u64,
    /// Entries delivered.
    pub delivered: u64,
    /// Median time from send to accepted.
    pub median_ms: u64,
    /// Longest time from send to accepted.
    pub max_ms: u64,
}
