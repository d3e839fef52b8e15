//! Figures of each fault, from a history: how long it lasted, the traffic under it, and how long shards did not answer.
//!
//! Pure functions, like the checker, so that an old history can be judged again.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use serde::Serialize;

use super::SHARDS;
use crate::history::{Event, Record};
use crate::test_cluster::shard_of;
use crate::workload::Sdk;

/// A period, in microseconds since the start of the history.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct Span {
    /// Its start.
    pub from_us: u64,
    /// Its end.
    pub to_us: u64,
}

impl Span {
    fn overlaps(&self, other: &Self) -> bool {
        self.from_us < other.to_us && other.from_us < self.to_us
    }

    /// Its duration.
    #[must_use]
    pub fn ms(&self) -> u64 {
        self.to_us.saturating_sub(self.from_us) / 1000
    }

    /// The pieces of this span that none of the others covers.
    fn without(self, others: &[Self]) -> Vec<Self> {
        let mut left = vec![self];
        for other in others {
            left = left
                .into_iter()
                .flat_map(|span| {
                    let before = Self {
                        to_us: span.to_us.min(other.from_us),
                        ..span
                    };
                    let behind = Self {
                        from_us: span.from_us.max(other.to_us),
                        ..span
                    };
                    if span.overlaps(other) {
                        vec![before, behind]
                    } else {
                        vec![span]
                    }
                })
                .filter(|span| span.from_us < span.to_us)
                .collect();
        }
        left
    }
}

/// One fault, from its injection until the cluster was whole again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Row {
    /// Name of the fault.
    pub fault: String,
    /// Whether every shard kept its majority.
    pub majority: bool,
    /// Evidence of its effect.
    pub proof: String,
    /// From injection to recovery.
    pub whole: Span,
    /// Whether the cluster repairs it by itself as soon as it detects it.
    pub mends_itself: bool,
    /// From its proof to its end. If the cluster repairs it by itself: from injection to recovery.
    pub lasted: Span,
    /// Messages accepted while it lasted. If it takes the majority: messages at risk, which are those accepted since the
    /// fault before it.
    pub accepted: u64,
    /// Entries delivered while it lasted.
    pub delivered: u64,
    /// From its end until every node was ready. If the cluster repairs it by itself: from its injection.
    pub recovery_ms: u64,
    /// The longest time, from injection to recovery, in which a shard with a majority did not answer a waiting client.
    pub longest_unavailable_ms: u64,
    /// After the kill of a leader: time until each of its shards has accepted a message that was sent after the kill.
    pub served_again_ms: Option<u64>,
}

/// A time in which a shard did not answer although a client waited.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Gap {
    /// The shard.
    pub shard: u32,
    /// The period.
    pub span: Span,
}

/// All faults of a history, in order. `gaps` are the gaps while a majority was up.
#[must_use]
pub fn rows(history: &[Record], gaps: &[Gap]) -> Vec<Row> {
    let mut rows: Vec<Row> = Vec::new();
    let end = history.last().map_or(0, |record| record.at_us);
    let (mut before, mut seen) = (0, HashSet::new());
    for record in history {
        let at = record.at_us;
        // A message that is sent again is accepted again, but counts once.
        if let Event::Accepted { client, to, id, .. } = &record.event
            && !seen.insert((*client, to.as_str(), id.as_str()))
        {
            continue;
        }
        before = match &record.event {
            Event::Accepted { .. } => before + 1,
            Event::Recovered => 0,
            _ => before,
        };
        match &record.event {
            Event::FaultBegins {
                fault,
                majority,
                mends_itself,
            } => rows.push(Row {
                fault: fault.clone(),
                majority: *majority,
                mends_itself: *mends_itself,
                proof: String::new(),
                whole: Span {
                    from_us: at,
                    to_us: end,
                },
                lasted: Span {
                    from_us: if *mends_itself { at } else { end },
                    to_us: end,
                },
                accepted: if *majority { 0 } else { before },
                delivered: 0,
                recovery_ms: 0,
                longest_unavailable_ms: 0,
                served_again_ms: None,
            }),
            event => {
                let Some(row) = rows.last_mut() else { continue };
                note(row, event, at, end);
            }
        }
    }
    for (row, ms) in served_again(history, &rows) {
        rows[row].served_again_ms = Some(ms);
    }
    for row in &mut rows {
        let longest = gaps.iter().filter(|gap| gap.span.overlaps(&row.whole));
        row.longest_unavailable_ms = longest.map(|gap| gap.span.ms()).max().unwrap_or(0);
    }
    rows
}

/// For each row in which a leader was killed: time until the last of its shards accepted a message that was sent after the
/// kill.
fn served_again(history: &[Record], rows: &[Row]) -> Vec<(usize, u64)> {
    let mut found = Vec::new();
    for (number, row) in rows.iter().enumerate() {
        let from = history.partition_point(|record| record.at_us < row.whole.from_us);
        let of_row = || history[from..].iter();
        let died = of_row().take_while(|record| record.at_us <= row.whole.to_us);
        let died = died
            .enumerate()
            .find_map(|(place, record)| match &record.event {
                Event::LeaderDies { shards } => Some((place, record.at_us, shards)),
                _ => None,
            });
        let Some((place, at, shards)) = died else {
            continue;
        };
        let mut waiting: BTreeSet<u32> = shards.iter().copied().collect();
        let mut sent = HashSet::new();
        for record in of_row().skip(place) {
            match &record.event {
                Event::Sent { client, to, id, .. } if is_timed(to) => {
                    sent.insert((*client, to.as_str(), id.as_str()));
                }
                Event::Accepted { client, to, id, .. }
                    if sent.contains(&(*client, to.as_str(), id.as_str())) =>
                {
                    waiting.remove(&shard_of(to, SHARDS));
                }
                _ => continue,
            }
            if waiting.is_empty() {
                found.push((number, (record.at_us - at) / 1000));
                break;
            }
        }
    }
    found
}

fn note(row: &mut Row, event: &Event, at: u64, end: u64) {
    let lasts = row.lasted.from_us <= at && row.lasted.to_us == end;
    match event {
        Event::FaultProved { proof } => row.proof.clone_from(proof),
        Event::Recovered => row.whole.to_us = at,
        Event::Accepted { .. } if lasts && row.majority => row.accepted += 1,
        Event::Delivered { .. } if lasts => row.delivered += 1,
        _ => {}
    }
    match (event, row.mends_itself) {
        (Event::FaultProved { .. }, false) => row.lasted.from_us = at,
        (Event::FaultEnds, false) => row.lasted.to_us = at,
        (Event::Recovered, false) => {
            row.recovery_ms = at.saturating_sub(row.lasted.to_us) / 1000;
        }
        (Event::Recovered, true) => {
            row.lasted.to_us = at;
            row.recovery_ms = row.lasted.ms();
        }
        _ => {}
    }
}

/// Totals of one fault.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Sum {
    /// Name of the fault.
    pub fault: String,
    /// Number of its runs.
    pub runs: usize,
    /// Messages accepted while it lasted.
    pub accepted: u64,
    /// The longest unavailability of each run: median, 99th percentile, maximum.
    pub unavailable_ms: [u64; 3],
    /// The longest recovery.
    pub recovery_ms: u64,
}

/// The totals of each fault, ordered by name.
#[must_use]
pub fn sums(rows: &[Row]) -> Vec<Sum> {
    let mut by_fault: BTreeMap<&str, Vec<&Row>> = BTreeMap::new();
    for row in rows {
        by_fault.entry(&row.fault).or_default().push(row);
    }
    let sums = by_fault.into_iter().map(|(fault, rows)| {
        let mut gaps: Vec<u64> = rows.iter().map(|row| row.longest_unavailable_ms).collect();
        gaps.sort_unstable();
        let at = |percent: usize| gaps[(gaps.len() * percent).div_ceil(100).max(1) - 1];
        Sum {
            fault: fault.to_owned(),
            runs: rows.len(),
            accepted: rows.iter().map(|row| row.accepted).sum(),
            unavailable_ms: [at(50), at(99), at(100)],
            recovery_ms: rows.iter().map(|row| row.recovery_ms).max().unwrap_or(0),
        }
    });
    sums.collect()
}

/// The gaps in which a shard did not answer although a message waited, without the times in which a majority was missing.
#[must_use]
pub fn gaps(history: &[Record], shards: u32) -> Vec<Gap> {
    let mut waiting: BTreeMap<u32, Waiting> = BTreeMap::new();
    let mut gaps = Vec::new();
    let end = history.last().map_or(0, |record| record.at_us);
    for record in history {
        let at = record.at_us;
        match &record.event {
            Event::Sent { to, .. } if is_timed(to) => {
                let shard = waiting.entry(shard_of(to, shards)).or_default();
                shard.since_us.get_or_insert(at);
                shard.open += 1;
            }
            Event::Accepted { to, .. } | Event::Rejected { to, .. } if is_timed(to) => {
                let shard = shard_of(to, shards);
                let state = waiting.entry(shard).or_default();
                if let Some(since) = state.since_us {
                    let span = Span {
                        from_us: since,
                        to_us: at,
                    };
                    gaps.push(Gap { shard, span });
                }
                state.open = state.open.saturating_sub(1);
                state.since_us = (state.open > 0).then_some(at);
            }
            _ => {}
        }
    }
    for (shard, state) in waiting {
        if let Some(since) = state.since_us {
            let span = Span {
                from_us: since,
                to_us: end,
            };
            gaps.push(Gap { shard, span });
        }
    }
    let dark = without_majority(history);
    let pieces = gaps.into_iter().flat_map(|gap| {
        let spans = gap.span.without(&dark);
        spans.into_iter().map(move |span| Gap { span, ..gap })
    });
    pieces.collect()
}

/// Whether the times of messages to this user measure the cluster. Those of the SDK's chat are recorded late.
pub(super) fn is_timed(to: &str) -> bool {
    !Sdk::USERS.contains(&to)
}

#[derive(Debug, Default)]
struct Waiting {
    open: usize,
    since_us: Option<u64>,
}

/// From injection to recovery of every fault that takes the majority.
fn without_majority(history: &[Record]) -> Vec<Span> {
    let none: &[Gap] = &[];
    let rows = rows(history, none);
    let taken = rows.iter().filter(|row| !row.majority);
    taken.map(|row| row.whole).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::{ClientRun, Digest, Place};

    const BOB: &str = "+15550002";

    fn sent(id: &str) -> Event {
        Event::Sent {
            client: ClientRun(1),
            to: BOB.to_owned(),
            id: id.to_owned(),
            body: Digest::of(b""),
            ttl_ms: None,
        }
    }

    fn accepted(id: &str) -> Event {
        Event::Accepted {
            client: ClientRun(1),
            to: BOB.to_owned(),
            id: id.to_owned(),
            place: Place {
                incarnation: 1,
                seq: 1,
            },
        }
    }

    fn begins(majority: bool) -> Event {
        Event::FaultBegins {
            fault: "kill".to_owned(),
            majority,
            mends_itself: false,
        }
    }

    fn proved() -> Event {
        Event::FaultProved {
            proof: "seen".to_owned(),
        }
    }

    /// One event per second, from 1 s on.
    fn history(events: impl IntoIterator<Item = Event>) -> Vec<Record> {
        let at = (1..).map(|second| second * 1_000_000);
        let records = at.zip(events);
        records
            .map(|(at_us, event)| Record { at_us, event })
            .collect()
    }

    fn longest_ms(history: &[Record]) -> u64 {
        let gaps = gaps(history, 8);
        gaps.iter().map(|gap| gap.span.ms()).max().unwrap_or(0)
    }

    #[test]
    fn only_time_in_which_somebody_waits_is_a_gap() {
        let quiet = history([
            sent("a"),
            accepted("a"),
            Event::Recovered,
            sent("b"),
            accepted("b"),
        ]);
        assert_eq!(longest_ms(&quiet), 1000);
        let waiting = history([sent("a"), Event::Recovered, sent("b"), accepted("b")]);
        assert_eq!(longest_ms(&waiting), 3000);
        let never = history([sent("a"), Event::Recovered, Event::Recovered]);
        assert_eq!(longest_ms(&never), 2000);
    }

    #[test]
    fn time_without_a_majority_is_left_out() {
        let all = |majority| {
            history([
                sent("a"),
                begins(majority),
                proved(),
                Event::FaultEnds,
                Event::Recovered,
                accepted("a"),
            ])
        };
        assert_eq!(longest_ms(&all(true)), 5000);
        assert_eq!(longest_ms(&all(false)), 1000);
    }

    /// An answer to a message from before the kill may come from the old leader, so it does not count.
    #[test]
    fn a_dead_leaders_shards_serve_again_with_a_message_sent_after_it() {
        let shards = vec![shard_of(BOB, SHARDS)];
        let history = history([
            sent("a"),
            begins(true),
            Event::LeaderDies { shards },
            accepted("a"),
            sent("b"),
            accepted("b"),
            Event::Recovered,
        ]);
        assert_eq!(rows(&history, &[])[0].served_again_ms, Some(3000));
    }

    #[test]
    fn only_messages_accepted_before_a_fault_without_a_majority_count_for_it() {
        let history = history([
            sent("a"),
            accepted("a"),
            Event::Recovered,
            sent("b"),
            accepted("b"),
            begins(false),
            proved(),
            sent("c"),
            accepted("c"),
        ]);
        assert_eq!(rows(&history, &[])[0].accepted, 1);
    }

    #[test]
    fn a_fault_that_mends_itself_lasts_until_the_recovery() {
        let damage = Event::FaultBegins {
            fault: "corruption".to_owned(),
            majority: true,
            mends_itself: true,
        };
        let history = history([
            damage,
            sent("a"),
            accepted("a"),
            proved(),
            Event::FaultEnds,
            sent("b"),
            accepted("b"),
            Event::Recovered,
            sent("c"),
            accepted("c"),
        ]);
        let row = &rows(&history, &[])[0];
        assert_eq!((row.accepted, row.recovery_ms), (2, 7000));
    }

    #[test]
    fn only_what_came_while_a_fault_lasted_counts_as_life() {
        let history = history([
            sent("a"),
            begins(true),
            accepted("a"),
            proved(),
            sent("b"),
            accepted("b"),
            Event::FaultEnds,
            sent("c"),
            accepted("c"),
            Event::Recovered,
        ]);
        let rows = rows(&history, &gaps(&history, 8));
        assert_eq!(rows.len(), 1);
        assert_eq!((rows[0].accepted, rows[0].recovery_ms), (1, 3000));
        assert_eq!((rows[0].whole.ms(), rows[0].lasted.ms()), (8000, 3000));
        assert_eq!(rows[0].longest_unavailable_ms, 2000);
    }
}
