//! Throughput and latency over time, for the charts of a report.

use std::collections::BTreeMap;

use super::fault_stats::is_timed;
use crate::history::{Event, Record};

/// Accepted messages, delivered entries, and the time from send to accepted, for each second.
#[must_use]
pub fn seconds(history: &[Record]) -> Vec<Second> {
    let mut seconds: Vec<Second> = Vec::new();
    let mut sent = BTreeMap::new();
    let mut took: BTreeMap<usize, Vec<u64>> = BTreeMap::new();
    for record in history {
        let at = (record.at_us / 1_000_000) as usize;
        if seconds.len() <= at {
            seconds.resize(at + 1, Second::default());
        }
        match &record.event {
            Event::Sent { client, to, id, .. } if is_timed(to) => {
                sent.insert((*client, to.as_str(), id.as_str()), record.at_us);
            }
            Event::Accepted { client, to, id, .. } => {
                seconds[at].accepted += 1;
                if let Some(since) = sent.remove(&(*client, to.as_str(), id.as_str())) {
                    took.entry(at).or_default().push(record.at_us - since);
                }
            }
            Event::Delivered { .. } => seconds[at].delivered += 1,
            _ => {}
        }
    }
    for (at, mut took) in took {
        took.sort_unstable();
        seconds[at].median_ms = took[took.len() / 2] / 1000;
        seconds[at].worst_ms = took[took.len() - 1] / 1000;
    }
    seconds
}

/// One second of a run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Second {
    /// Messages accepted.
    pub accepted: u64,
    /// Entries delivered.
    pub delivered: u64,
    /// Median time from send to accepted.
    pub median_ms: u64,
    /// Longest time from send to accepted.
    pub worst_ms: u64,
}
