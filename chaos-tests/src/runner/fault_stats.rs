//! Per-fault statistics computed from a history: duration, traffic, and shard unavailability.
//!
//! Like the checker, these are pure functions, so an old history can be reanalyzed.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use serde::Serialize;

use super::SHARDS;
use crate::workload::SdkWorkload;
use roost_checker::history::{Event, Record};
use roost_test_harness::test_cluster::shard_of;

/// A time interval, in microseconds since the start of the history.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct Span {
    /// Start of the interval.
    pub from_us: u64,
    /// End of the interval.
    pub to_us: u64,
}

impl Span {
    fn overlaps(&self, other: &Self) -> bool {
        self.from_us < other.to_us && other.from_us < self.to_us
    }

    /// Returns the duration in milliseconds.
    #[must_use]
    pub fn duration_ms(&self) -> u64 {
        self.to_us.saturating_sub(self.from_us) / 1000
    }

    /// Returns the parts of this span that none of `others` covers.
    fn subtract(self, others: &[Self]) -> Vec<Self> {
        let mut remaining = vec![self];
        for other in others {
            remaining = remaining
                .into_iter()
                .flat_map(|span| {
                    let before = Self {
                        to_us: span.to_us.min(other.from_us),
                        ..span
                    };
                    let after = Self {
                        from_us: span.from_us.max(other.to_us),
                        ..span
                    };
                    if span.overlaps(other) {
                        vec![before, after]
                    } else {
                        vec![span]
                    }
                })
                .filter(|span| span.from_us < span.to_us)
                .collect();
        }
        remaining
    }
}

/// Statistics for one fault, from injection until the cluster was healthy again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct FaultStats {
    /// Name of the fault.
    pub fault: String,
    /// Whether every shard kept its majority.
    pub keeps_majority: bool,
    /// Evidence that the fault had an effect.
    pub evidence: String,
    /// The interval from injection to recovery.
    pub total_span: Span,
    /// Whether the cluster repairs the fault automatically once it detects it.
    pub is_self_healing: bool,
    /// The interval during which the fault was active: from verification to healing or, for a
    /// self-healing fault, from injection to recovery.
    pub active_span: Span,
    /// Number of messages accepted during the fault. For a fault that takes down a majority, this
    /// is instead the number of messages at risk, that is, those accepted since the previous fault.
    pub accepted: u64,
    /// Entries delivered during the fault.
    pub delivered: u64,
    /// Time from healing (or injection, for a self-healing fault) until every node was ready.
    pub recovery_ms: u64,
    /// Longest period, between injection and recovery, during which a shard with a majority did not
    /// respond to a waiting client.
    pub longest_unavailable_ms: u64,
    /// Failover time: from killing a leader until each of its shards accepted a message that was
    /// sent after the kill.
    pub failover_ms: Option<u64>,
}

/// An interval in which a shard did not respond to a waiting client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Outage {
    /// The shard.
    pub shard: u32,
    /// The interval.
    pub span: Span,
}

/// Returns statistics for each fault in a history, in order. `outages` must contain only outages
/// during which a majority was up.
#[must_use]
pub fn per_fault(history: &[Record], outages: &[Outage]) -> Vec<FaultStats> {
    let mut all_stats: Vec<FaultStats> = Vec::new();
    let end = history.last().map_or(0, |record| record.at_us);
    let mut accepted_since_recovery = 0;
    let mut seen = HashSet::new();
    for record in history {
        let at_us = record.at_us;
        // A resent message is accepted again but counts only once.
        if let Event::Accepted { client, to, id, .. } = &record.event
            && !seen.insert((*client, to.as_str(), id.as_str()))
        {
            continue;
        }
        accepted_since_recovery = match &record.event {
            Event::Accepted { .. } => accepted_since_recovery + 1,
            Event::Recovered => 0,
            _ => accepted_since_recovery,
        };
        match &record.event {
            Event::FaultStarted {
                fault,
                keeps_majority,
                is_self_healing,
            } => all_stats.push(FaultStats {
                fault: fault.clone(),
                keeps_majority: *keeps_majority,
                is_self_healing: *is_self_healing,
                evidence: String::new(),
                total_span: Span {
                    from_us: at_us,
                    to_us: end,
                },
                active_span: Span {
                    from_us: if *is_self_healing { at_us } else { end },
                    to_us: end,
                },
                accepted: if *keeps_majority {
                    0
                } else {
                    accepted_since_recovery
                },
                delivered: 0,
                recovery_ms: 0,
                longest_unavailable_ms: 0,
                failover_ms: None,
            }),
            event => {
                let Some(stats) = all_stats.last_mut() else {
                    continue;
                };
                record_event(stats, event, at_us, end);
            }
        }
    }
    for (stats, ms) in failover_times(history, &all_stats) {
        all_stats[stats].failover_ms = Some(ms);
    }
    for stats in &mut all_stats {
        let overlapping_outages = outages
            .iter()
            .filter(|outage| outage.span.overlaps(&stats.total_span));
        stats.longest_unavailable_ms = overlapping_outages
            .map(|outage| outage.span.duration_ms())
            .max()
            .unwrap_or(0);
    }
    all_stats
}

/// Returns, for each fault that killed a leader, the time until all of that leader's shards had
/// accepted a message sent after the kill.
fn failover_times(history: &[Record], all_stats: &[FaultStats]) -> Vec<(usize, u64)> {
    let mut times = Vec::new();
    for (index, stats) in all_stats.iter().enumerate() {
        let from = history.partition_point(|record| record.at_us < stats.total_span.from_us);
        let records_since = || history[from..].iter();
        let kill = records_since().take_while(|record| record.at_us <= stats.total_span.to_us);
        let kill = kill
            .enumerate()
            .find_map(|(offset, record)| match &record.event {
                Event::LeaderKilled { shards } => Some((offset, record.at_us, shards)),
                _ => None,
            });
        let Some((offset, killed_at_us, shards)) = kill else {
            continue;
        };
        let mut pending_shards: BTreeSet<u32> = shards.iter().copied().collect();
        let mut sent_after_kill = HashSet::new();
        for record in records_since().skip(offset) {
            match &record.event {
                Event::Sent { client, to, id, .. } if has_accurate_timestamps(to) => {
                    sent_after_kill.insert((*client, to.as_str(), id.as_str()));
                }
                Event::Accepted { client, to, id, .. }
                    if sent_after_kill.contains(&(*client, to.as_str(), id.as_str())) =>
                {
                    pending_shards.remove(&shard_of(to, SHARDS));
                }
                _ => continue,
            }
            if pending_shards.is_empty() {
                times.push((index, (record.at_us - killed_at_us) / 1000));
                break;
            }
        }
    }
    times
}

fn record_event(stats: &mut FaultStats, event: &Event, at_us: u64, end: u64) {
    let is_active = stats.active_span.from_us <= at_us && stats.active_span.to_us == end;
    match event {
        Event::FaultVerified { evidence } => stats.evidence.clone_from(evidence),
        Event::Recovered => stats.total_span.to_us = at_us,
        Event::Accepted { .. } if is_active && stats.keeps_majority => stats.accepted += 1,
        Event::Delivered { .. } if is_active => stats.delivered += 1,
        _ => {}
    }
    match (event, stats.is_self_healing) {
        (Event::FaultVerified { .. }, false) => stats.active_span.from_us = at_us,
        (Event::FaultEnded, false) => stats.active_span.to_us = at_us,
        (Event::Recovered, false) => {
            stats.recovery_ms = at_us.saturating_sub(stats.active_span.to_us) / 1000;
        }
        (Event::Recovered, true) => {
            stats.active_span.to_us = at_us;
            stats.recovery_ms = stats.active_span.duration_ms();
        }
        _ => {}
    }
}

/// Totals across all runs of one fault.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct FaultSummary {
    /// Name of the fault.
    pub fault: String,
    /// Number of runs.
    pub runs: usize,
    /// Messages accepted during the fault.
    pub accepted: u64,
    /// Median, 99th percentile and maximum of the longest outage in each run.
    pub unavailable_ms: [u64; 3],
    /// The longest recovery time.
    pub recovery_ms: u64,
}

/// Returns the totals for each fault, sorted by name.
#[must_use]
pub fn summarize(all_stats: &[FaultStats]) -> Vec<FaultSummary> {
    let mut by_fault: BTreeMap<&str, Vec<&FaultStats>> = BTreeMap::new();
    for stats in all_stats {
        by_fault.entry(&stats.fault).or_default().push(stats);
    }
    let summaries = by_fault.into_iter().map(|(fault, all_stats)| {
        let mut durations: Vec<u64> = all_stats
            .iter()
            .map(|stats| stats.longest_unavailable_ms)
            .collect();
        durations.sort_unstable();
        let percentile =
            |percent: usize| durations[(durations.len() * percent).div_ceil(100).max(1) - 1];
        FaultSummary {
            fault: fault.to_owned(),
            runs: all_stats.len(),
            accepted: all_stats.iter().map(|stats| stats.accepted).sum(),
            unavailable_ms: [percentile(50), percentile(99), percentile(100)],
            recovery_ms: all_stats
                .iter()
                .map(|stats| stats.recovery_ms)
                .max()
                .unwrap_or(0),
        }
    });
    summaries.collect()
}

/// Returns the intervals in which a shard did not respond to a pending message, excluding periods
/// without a majority.
#[must_use]
pub fn find_outages(history: &[Record], shards: u32) -> Vec<Outage> {
    let spans_without_majority = majority_loss_spans(history);
    let pieces = find_all_outages(history, shards)
        .into_iter()
        .flat_map(|outage| {
            let spans = outage.span.subtract(&spans_without_majority);
            spans.into_iter().map(move |span| Outage { span, ..outage })
        });
    pieces.collect()
}

/// Returns the intervals in which a shard did not respond to a pending message.
pub(super) fn find_all_outages(history: &[Record], shards: u32) -> Vec<Outage> {
    let mut backlogs: BTreeMap<u32, ShardBacklog> = BTreeMap::new();
    let mut outages = Vec::new();
    let end = history.last().map_or(0, |record| record.at_us);
    for record in history {
        let at_us = record.at_us;
        match &record.event {
            Event::Sent { to, .. } if has_accurate_timestamps(to) => {
                let shard = backlogs.entry(shard_of(to, shards)).or_default();
                shard.since_us.get_or_insert(at_us);
                shard.pending += 1;
            }
            Event::Accepted { to, .. } | Event::Rejected { to, .. }
                if has_accurate_timestamps(to) =>
            {
                let shard = shard_of(to, shards);
                let state = backlogs.entry(shard).or_default();
                if let Some(since_us) = state.since_us {
                    let span = Span {
                        from_us: since_us,
                        to_us: at_us,
                    };
                    outages.push(Outage { shard, span });
                }
                state.pending = state.pending.saturating_sub(1);
                state.since_us = (state.pending > 0).then_some(at_us);
            }
            _ => {}
        }
    }
    for (shard, state) in backlogs {
        if let Some(since_us) = state.since_us {
            let span = Span {
                from_us: since_us,
                to_us: end,
            };
            outages.push(Outage { shard, span });
        }
    }
    outages
}

/// Whether messages to this user have accurate timestamps and can serve as latency samples. The SDK
/// workload's messages do not, because its events are recorded with a delay.
pub(super) fn has_accurate_timestamps(to: &str) -> bool {
    !SdkWorkload::USERS.as_flattened().contains(&to)
}

#[derive(Debug, Default)]
struct ShardBacklog {
    pending: usize,
    since_us: Option<u64>,
}

/// Returns the span from injection to recovery of every fault that takes down a majority.
fn majority_loss_spans(history: &[Record]) -> Vec<Span> {
    let no_outages: &[Outage] = &[];
    let all_stats = per_fault(history, no_outages);
    let lost_majority = all_stats.iter().filter(|stats| !stats.keeps_majority);
    lost_majority.map(|stats| stats.total_span).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use roost_checker::history::{ClientId, Digest, MessageRef};

    const BOB: &str = "+15550002";

    fn sent(id: &str) -> Event {
        Event::Sent {
            client: ClientId(1),
            to: BOB.to_owned(),
            id: id.to_owned(),
            body: Digest::of(b""),
            ttl_ms: None,
        }
    }

    fn accepted(id: &str) -> Event {
        Event::Accepted {
            client: ClientId(1),
            to: BOB.to_owned(),
            id: id.to_owned(),
            message_ref: MessageRef {
                incarnation: 1,
                seq: 1,
            },
        }
    }

    fn fault_started(keeps_majority: bool) -> Event {
        Event::FaultStarted {
            fault: "kill".to_owned(),
            keeps_majority,
            is_self_healing: false,
        }
    }

    fn fault_verified() -> Event {
        Event::FaultVerified {
            evidence: "seen".to_owned(),
        }
    }

    /// Builds a history with one event per second, starting at 1 s.
    fn history(events: impl IntoIterator<Item = Event>) -> Vec<Record> {
        let timestamps = (1..).map(|second| second * 1_000_000);
        let records = timestamps.zip(events);
        records
            .map(|(at_us, event)| Record { at_us, event })
            .collect()
    }

    fn longest_outage_ms(history: &[Record]) -> u64 {
        let outages = find_outages(history, 8);
        outages
            .iter()
            .map(|outage| outage.span.duration_ms())
            .max()
            .unwrap_or(0)
    }

    #[test]
    fn outage_counts_only_time_with_pending_sends() {
        let idle_history = history([
            sent("a"),
            accepted("a"),
            Event::Recovered,
            sent("b"),
            accepted("b"),
        ]);
        assert_eq!(longest_outage_ms(&idle_history), 1000);
        let pending_history = history([sent("a"), Event::Recovered, sent("b"), accepted("b")]);
        assert_eq!(longest_outage_ms(&pending_history), 3000);
        let no_response_history = history([sent("a"), Event::Recovered, Event::Recovered]);
        assert_eq!(longest_outage_ms(&no_response_history), 2000);
    }

    #[test]
    fn outage_excludes_time_without_majority() {
        let build_history = |keeps_majority| {
            history([
                sent("a"),
                fault_started(keeps_majority),
                fault_verified(),
                Event::FaultEnded,
                Event::Recovered,
                accepted("a"),
            ])
        };
        assert_eq!(longest_outage_ms(&build_history(true)), 5000);
        assert_eq!(longest_outage_ms(&build_history(false)), 1000);
    }

    /// The response to a message sent before the kill may come from the old leader, so it does not
    /// count.
    #[test]
    fn failover_ends_with_message_sent_after_kill() {
        let shards = vec![shard_of(BOB, SHARDS)];
        let history = history([
            sent("a"),
            fault_started(true),
            Event::LeaderKilled { shards },
            accepted("a"),
            sent("b"),
            accepted("b"),
            Event::Recovered,
        ]);
        assert_eq!(per_fault(&history, &[])[0].failover_ms, Some(3000));
    }

    #[test]
    fn majority_loss_counts_only_messages_accepted_before_it() {
        let history = history([
            sent("a"),
            accepted("a"),
            Event::Recovered,
            sent("b"),
            accepted("b"),
            fault_started(false),
            fault_verified(),
            sent("c"),
            accepted("c"),
        ]);
        assert_eq!(per_fault(&history, &[])[0].accepted, 1);
    }

    #[test]
    fn self_healing_fault_lasts_until_recovery() {
        let corruption = Event::FaultStarted {
            fault: "corruption".to_owned(),
            keeps_majority: true,
            is_self_healing: true,
        };
        let history = history([
            corruption,
            sent("a"),
            accepted("a"),
            fault_verified(),
            Event::FaultEnded,
            sent("b"),
            accepted("b"),
            Event::Recovered,
            sent("c"),
            accepted("c"),
        ]);
        let stats = &per_fault(&history, &[])[0];
        assert_eq!((stats.accepted, stats.recovery_ms), (2, 7000));
    }

    #[test]
    fn liveness_counts_only_traffic_during_fault() {
        let history = history([
            sent("a"),
            fault_started(true),
            accepted("a"),
            fault_verified(),
            sent("b"),
            accepted("b"),
            Event::FaultEnded,
            sent("c"),
            accepted("c"),
            Event::Recovered,
        ]);
        let all_stats = per_fault(&history, &find_outages(&history, 8));
        assert_eq!(all_stats.len(), 1);
        assert_eq!((all_stats[0].accepted, all_stats[0].recovery_ms), (1, 3000));
        assert_eq!(
            (
                all_stats[0].total_span.duration_ms(),
                all_stats[0].active_span.duration_ms()
            ),
            (8000, 3000)
        );
        assert_eq!(all_stats[0].longest_unavailable_ms, 2000);
    }
}
