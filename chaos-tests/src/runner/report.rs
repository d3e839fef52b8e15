//! The results of a run: a JSON verdict and an HTML report.

use std::collections::{BTreeMap, HashSet};
use std::fmt::Write as _;
use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result};
use serde::Serialize;

use super::fault_stats::{FaultStats, FaultSummary, Outage};
use super::time_series::{Sample, per_second};
use super::{Options, fault_stats};
use roost_checker::history::{ClientId, Device, Event, Record};
use roost_checker::{Subject, Violation};

/// Maximum number of violations in the report, and of related events shown for each violation.
const VIOLATIONS_SHOWN: usize = 20;
const CONTEXT_EVENTS: usize = 30;
/// Maximum distance, in seqs, between the entry involved in a violation and the other entries shown
/// with it.
const CONTEXT_SEQS: u64 = 3;
/// Number of outages listed.
const OUTAGES_SHOWN: usize = 10;
/// Size of the charts.
const CHART_WIDTH: f64 = 1000.0;
const CHART_HEIGHT: f64 = 180.0;

/// The result of a run.
#[derive(Clone, Debug, Serialize)]
pub struct Verdict {
    /// Name of the scenario.
    pub scenario: String,
    /// The run's seed.
    pub seed: u64,
    /// Number of messages accepted.
    pub accepted: u64,
    /// Number of files that were sent and downloaded intact. A lost file is one of the `failures`.
    pub files: u64,
    /// Messages that were accepted and then lost, or removed before every device received them.
    pub lost: usize,
    /// Messages that a client received twice even though it kept its cursor.
    pub duplicated: usize,
    /// Messages that were out of order or missing from the middle of a sequence.
    pub reordered: usize,
    /// All other violations.
    pub other_violations: usize,
    /// Longest period during which a shard with a majority did not respond to a waiting client.
    pub longest_unavailable_ms: u64,
    /// Other failures, such as insufficient traffic, a cluster that did not recover, or a fault
    /// that had no effect.
    pub failures: Vec<String>,
    /// The longest outages, in descending order.
    pub longest_outages: Vec<OutageWindow>,
    /// Totals for each fault.
    pub fault_summaries: Vec<FaultSummary>,
    /// Every run of every fault.
    #[serde(skip)]
    pub faults: Vec<FaultStats>,
    #[serde(skip)]
    violations: Vec<Violation>,
}

/// An interval in which a shard with a majority did not respond to a waiting client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct OutageWindow {
    /// The shard.
    pub shard: u32,
    /// Start time, relative to the start of the history.
    pub at_ms: u64,
    /// Duration.
    pub duration_ms: u64,
}

/// Returns the longest outages.
fn longest_outages(outages: &[Outage]) -> Vec<OutageWindow> {
    let mut windows: Vec<OutageWindow> = outages
        .iter()
        .map(|outage| OutageWindow {
            shard: outage.shard,
            at_ms: outage.span.from_us / 1000,
            duration_ms: outage.span.duration_ms(),
        })
        .filter(|window| window.duration_ms > 0)
        .collect();
    windows.sort_by_key(|window| std::cmp::Reverse(window.duration_ms));
    windows.truncate(OUTAGES_SHOWN);
    windows
}

impl Verdict {
    pub(super) fn with_files(self, files: u64) -> Self {
        Self { files, ..self }
    }

    pub(super) fn new(
        options: &Options,
        history: &[Record],
        violations: Vec<Violation>,
        faults: Vec<FaultStats>,
        outages: &[Outage],
        failures: Vec<String>,
    ) -> Self {
        let count =
            |predicate: fn(&Violation) -> bool| violations.iter().filter(|v| predicate(v)).count();
        let lost = count(|v| {
            matches!(
                v,
                Violation::Lost { .. }
                    | Violation::RemovedEarly { .. }
                    | Violation::SeqReused { .. }
            )
        });
        let duplicated = count(|v| matches!(v, Violation::Duplicated { .. }));
        let reordered = count(|v| {
            matches!(
                v,
                Violation::OutOfOrder { .. }
                    | Violation::QueueOutOfOrder { .. }
                    | Violation::Gap { .. }
                    | Violation::QueueGap { .. }
            )
        });
        // A resent message is accepted again but counts only once.
        let accepted: HashSet<_> = history
            .iter()
            .filter_map(|record| match &record.event {
                Event::Accepted { client, to, id, .. } => Some((client, to, id)),
                _ => None,
            })
            .collect();
        Self {
            scenario: options.scenario.name.clone(),
            seed: options.seed,
            accepted: accepted.len() as u64,
            files: 0,
            lost,
            duplicated,
            reordered,
            other_violations: violations.len() - lost - duplicated - reordered,
            longest_unavailable_ms: outages
                .iter()
                .map(|outage| outage.span.duration_ms())
                .max()
                .unwrap_or(0),
            failures,
            longest_outages: longest_outages(outages),
            fault_summaries: fault_stats::summarize(&faults),
            faults,
            violations,
        }
    }

    /// Whether the run had no violations and no other failures.
    #[must_use]
    pub fn passed(&self) -> bool {
        self.violations.is_empty() && self.failures.is_empty()
    }

    /// Returns the failures and violations as text.
    #[must_use]
    pub fn failure_reasons(&self) -> Vec<String> {
        let violations = self
            .violations
            .iter()
            .take(VIOLATIONS_SHOWN)
            .map(ToString::to_string);
        self.failures.iter().cloned().chain(violations).collect()
    }

    /// Serializes the verdict as one line of JSON.
    ///
    /// # Errors
    /// Never fails in practice, because the verdict is plain data.
    pub fn to_json(&self) -> Result<String> {
        serde_json::to_string(self).context("failed to serialize the verdict")
    }
}

/// Writes `report.html` and `verdict.json`.
pub(super) fn write_report(
    directory: &Path,
    options: &Options,
    history: &[Record],
    verdict: &Verdict,
) -> Result<()> {
    fs::write(directory.join("verdict.json"), verdict.to_json()?)?;
    let page = render_page(options, history, verdict)?;
    fs::write(directory.join("report.html"), page).context("failed to write the report")
}

fn render_page(options: &Options, history: &[Record], verdict: &Verdict) -> Result<String> {
    let mut page = String::from(
        "<!doctype html><meta charset=utf-8><title>Chaos</title><style>body{font:14px \
         sans-serif;max-width:1020px;margin:2em auto}td,th{text-align:right;padding:2px \
         8px;border-bottom:1px solid #ddd}td:first-child,th:first-child,\
         td:last-child{text-align:left}pre{background:#f6f6f6;overflow:auto}</style>",
    );
    let title = &options.scenario.name;
    let passed = verdict.passed();
    let outcome = if passed { "passed" } else { "FAILED" };
    write!(page, "<h1>{title}, seed {}: {outcome}</h1>", options.seed)?;
    write!(
        page,
        "<p>{} accepted, {} lost, {} duplicated, {} reordered, {} other violations; longest \
         outage {} ms.</p>",
        verdict.accepted,
        verdict.lost,
        verdict.duplicated,
        verdict.reordered,
        verdict.other_violations,
        verdict.longest_unavailable_ms
    )?;
    for failure in &verdict.failures {
        write!(page, "<p><b>{}</b></p>", escape_html(failure))?;
    }
    let seconds = per_second(history);
    page += "<h2>Accepted (blue) and delivered (green) per second; faults shaded</h2>";
    let rates = [
        (
            "#36c",
            seconds.iter().map(|s| s.accepted).collect::<Vec<_>>(),
        ),
        ("#393", seconds.iter().map(|s| s.delivered).collect()),
    ];
    page += &render_chart(&rates, &verdict.faults, seconds.len());
    page += "<h2>Accept latency (ms): median (blue), maximum (red)</h2>";
    let latencies = [
        (
            "#c33",
            seconds
                .iter()
                .map(|s: &Sample| s.max_ms)
                .collect::<Vec<_>>(),
        ),
        ("#36c", seconds.iter().map(|s| s.median_ms).collect()),
    ];
    page += &render_chart(&latencies, &verdict.faults, seconds.len());
    render_faults(&mut page, verdict)?;
    page += "<h2>Longest outages of shards that had a majority</h2>\
         <table><tr><th>shard<th>start (s)<th>duration (ms)</tr>";
    for window in &verdict.longest_outages {
        let at_seconds = window.at_ms as f64 / 1000.0;
        write!(
            page,
            "<tr><td>{}<td>{at_seconds:.1}<td>{}</tr>",
            window.shard, window.duration_ms
        )?;
    }
    page += "</table><h2>Violations, and the events around them</h2>";
    for violation in verdict.violations.iter().take(VIOLATIONS_SHOWN) {
        write!(
            page,
            "<p><b>{}</b></p>",
            escape_html(&violation.to_string())
        )?;
        write!(
            page,
            "<pre>{}</pre>",
            escape_html(&related_events(history, violation)?)
        )?;
    }
    Ok(page)
}

fn render_faults(page: &mut String, verdict: &Verdict) -> Result<()> {
    *page += "<h2>Faults</h2><table><tr><th>fault<th>start (s)<th>duration (ms)<th>accepted\
              <th>delivered<th>unavailable (ms)<th>recovery (ms)<th>evidence</tr>";
    for stats in &verdict.faults {
        write!(
            page,
            "<tr><td>{}<td>{}<td>{}<td>{}<td>{}<td>{}<td>{}<td>{}</tr>",
            stats.fault,
            stats.total_span.from_us / 1_000_000,
            stats.active_span.duration_ms(),
            stats.accepted,
            stats.delivered,
            stats.longest_unavailable_ms,
            stats.recovery_ms,
            escape_html(&stats.evidence)
        )?;
    }
    *page += "</table>";
    Ok(())
}

/// Renders a per-second line chart with the faults shaded.
fn render_chart(lines: &[(&str, Vec<u64>)], faults: &[FaultStats], seconds: usize) -> String {
    let max = lines.iter().flat_map(|(_, values)| values).max();
    let max = (*max.unwrap_or(&1)).max(1) as f64;
    let x = |second: f64| second * CHART_WIDTH / seconds.max(1) as f64;
    let mut svg = format!(
        "<svg viewBox='0 0 {CHART_WIDTH} {CHART_HEIGHT}' width='{CHART_WIDTH}' \
         height='{CHART_HEIGHT}' style='border:1px solid #ccc'>"
    );
    for stats in faults {
        let from = stats.total_span.from_us as f64 / 1e6;
        let to = stats.total_span.to_us as f64 / 1e6;
        svg += &format!(
            "<rect x='{:.1}' y='0' width='{:.1}' height='{CHART_HEIGHT}' \
             fill='{}'><title>{}</title></rect>",
            x(from),
            x(to - from).max(1.0),
            if stats.keeps_majority { "#fed" } else { "#fbb" },
            escape_html(&stats.fault)
        );
        let label_x = x(from) + 3.0;
        svg += &format!(
            "<text x='{label_x:.1}' y='16' font-size='9' fill='#963' transform='rotate(90 \
             {label_x:.1} 16)'>{}</text>",
            escape_html(&stats.fault)
        );
    }
    for (color, values) in lines {
        let points: Vec<String> = (0..)
            .zip(values)
            .map(|(second, value)| {
                let y = CHART_HEIGHT - *value as f64 / max * (CHART_HEIGHT - 12.0);
                format!("{:.1},{y:.1}", x(f64::from(second)))
            })
            .collect();
        svg += &format!(
            "<polyline points='{}' fill='none' stroke='{color}'/>",
            points.join(" ")
        );
    }
    svg + &format!(
        "<text x='4' y='12' font-size='11'>{max}</text><text x='4' y='{CHART_HEIGHT}' dy='-4' \
         font-size='11'>0 s</text><text x='{CHART_WIDTH}' y='{CHART_HEIGHT}' dx='-4' dy='-4' \
         font-size='11' text-anchor='end'>{seconds} s</text></svg>"
    )
}

/// Returns the events related to a violation, each preceded by the most recent fault event.
fn related_events(history: &[Record], violation: &Violation) -> Result<String> {
    let mut devices = BTreeMap::new();
    let mut lines = String::new();
    let mut fault = None;
    let mut count = 0;
    for record in history {
        if let Event::Started { client, device, .. } = &record.event {
            devices.insert(*client, device);
        }
        if matches!(
            record.event,
            Event::Fault { .. } | Event::FaultStarted { .. } | Event::Recovered
        ) {
            fault = Some(record);
        }
        if !is_related(&record.event, violation.subject(), &devices) {
            continue;
        }
        for record in fault.take().into_iter().chain([record]) {
            lines += &serde_json::to_string(record)?;
            lines.push('\n');
        }
        count += 1;
        if count == CONTEXT_EVENTS {
            break;
        }
    }
    Ok(lines)
}

/// Whether an event relates to the subject of a violation.
fn is_related(event: &Event, subject: Subject<'_>, devices: &BTreeMap<ClientId, &Device>) -> bool {
    match (event, subject) {
        (
            Event::Sent { client, to, id, .. }
            | Event::Accepted { client, to, id, .. }
            | Event::Rejected { client, to, id, .. }
            | Event::ReceiptReceived { client, to, id, .. },
            Subject::Message(key),
        ) => *id == key.id && *to == key.to && devices.get(client) == Some(&&key.from),
        (
            Event::Delivered {
                client, from, id, ..
            },
            Subject::Message(key),
        ) => {
            let to = devices.get(client).map(|device| &device.user);
            *id == key.id && *from == key.from && to == Some(&key.to)
        }
        (
            Event::Delivered { client, cursor, .. }
            | Event::Skipped {
                client,
                first: cursor,
                ..
            }
            | Event::AckCalled { client, cursor }
            | Event::AckCommitted { client, cursor },
            Subject::Entry(device, target),
        ) => {
            let is_near = cursor.incarnation == target.incarnation
                && cursor.seq.abs_diff(target.seq) <= CONTEXT_SEQS;
            is_near && devices.get(client) == Some(&device)
        }
        _ => false,
    }
}

fn escape_html(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;")
}

#[cfg(test)]
mod tests {
    use super::*;
    use roost_checker as checker;
    use roost_checker::history::{Digest, MessageRef};

    /// The report shows only the events of the message involved in the violation, not those of
    /// another message with the same id. Two devices send "a" to one recipient, and one of the two
    /// messages is lost.
    #[test]
    fn shows_only_events_related_to_violation() -> Result<()> {
        let device = |user: &str| Device {
            user: user.to_owned(),
            device: 1,
        };
        let [ann, eve, bob] = ["ann", "eve", "bob"].map(device);
        let mut events: Vec<Event> = [&ann, &eve, &bob]
            .map(|device| Event::DeviceAdded {
                device: device.clone(),
            })
            .into();
        for (client, device) in (1..).map(ClientId).zip([&ann, &eve, &bob]) {
            events.push(Event::Started {
                client,
                device: device.clone(),
                cursor: None,
            });
        }
        for (client, seq) in [(ClientId(1), 1), (ClientId(2), 2)] {
            let to = bob.user.clone();
            let id = "a".to_owned();
            events.push(Event::Sent {
                client,
                to: to.clone(),
                id: id.clone(),
                body: Digest::of(b""),
                ttl_ms: None,
            });
            events.push(Event::Accepted {
                client,
                to,
                id,
                message_ref: MessageRef {
                    incarnation: 1,
                    seq,
                },
            });
        }
        events.push(Event::Delivered {
            client: ClientId(3),
            cursor: MessageRef {
                incarnation: 1,
                seq: 2,
            },
            message_ref: MessageRef {
                incarnation: 1,
                seq: 2,
            },
            from: eve,
            id: "a".to_owned(),
            body: Digest::of(b""),
        });
        events.push(Event::Drained { device: bob });
        let history: Vec<Record> = (0..)
            .zip(events)
            .map(|(at_us, event)| Record { at_us, event })
            .collect();
        let violations = checker::check(&history);
        assert_eq!(violations.len(), 1, "{violations:?}");
        let related_lines = related_events(&history, &violations[0])?;
        assert_eq!(related_lines.lines().count(), 2, "{related_lines}");
        assert!(
            related_lines
                .lines()
                .all(|line| line.contains("\"client\":1"))
        );
        Ok(())
    }
}
