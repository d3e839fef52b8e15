use ::metrics::Unit;

use super::definitions::ALL;
use super::*;
use crate::ids::ShardId;

const MODULES: &[&str] = &[
    "session", "accounts", "shard", "replica", "raft", "storage", "router", "peer", "sms", "push",
    "canary", "node", "config", "media", "webhook", "hook", "cluster",
];

/// Allowed unit suffixes of a metric name, before any `_total`.
const UNITS: &[&str] = &[
    "seconds",
    "bytes",
    "entries",
    "sessions",
    "sends",
    "frames",
    "rows",
    "ids",
    "marks",
    "reads",
    "receipts",
    "proposals",
    "commands",
    "attachments",
    "watches",
    "accounts",
    "devices",
    "files",
    "signals",
    "replicas",
    "moves",
    "restarts",
    "term",
    "elections",
    "snapshots",
    "appends",
    "ranges",
    "retries",
    "callbacks",
    "syncs",
    "stalls",
    "ratio",
    "forwards",
    "lines",
    "links",
    "connections",
    "redials",
    "calls",
    "grants",
    "replies",
    "messages",
    "copies",
    "limit",
    "acks",
    "checks",
    "failures",
    "notifications",
    "producers",
    "ready",
    "relays",
    "resignations",
    "role",
    "verdict",
    "problems",
];

/// Every metric has a unique name that follows the convention, and a description.
#[test]
fn names_follow_convention() {
    let mut names: Vec<&str> = ALL.iter().map(|(_, metric)| metric.name).collect();
    for (
        kind,
        Definition {
            name,
            help,
            buckets,
            ..
        },
    ) in ALL
    {
        let rest = name.strip_suffix("_total");
        assert_eq!(
            rest.is_some(),
            *kind == "Counter",
            "{name}: counters, and only counters, must end in _total"
        );
        let parts: Vec<&str> = rest.unwrap_or(name).split('_').collect();
        assert_eq!(parts[0], "roost", "{name}");
        // Prometheus has its own convention for this metric.
        if *name != BUILD_INFO.name() {
            assert!(MODULES.contains(&parts[1]), "{name}: unknown module");
            assert!(
                parts.len() > 2 && UNITS.contains(&parts[parts.len() - 1]),
                "{name}: unknown unit"
            );
        }
        assert!(help.len() > 20 && help.ends_with('.'), "{name}: {help}");
        assert_eq!(
            !buckets.is_empty(),
            *kind == "Histogram",
            "{name}: histograms, and only histograms, must have buckets"
        );
        assert!(buckets.is_sorted(), "{name}");
    }
    names.sort_unstable();
    let count = names.len();
    names.dedup();
    assert_eq!(names.len(), count, "duplicate metric name");
}

/// A metric's declared unit matches the suffix of its name.
#[test]
fn units_match_name_suffixes() {
    for (_, Definition { name, unit, .. }) in ALL {
        let base_name = name.trim_end_matches("_total");
        assert_eq!(
            base_name.ends_with("_seconds"),
            *unit == Unit::Seconds,
            "{name}"
        );
        assert_eq!(
            base_name.ends_with("_bytes"),
            *unit == Unit::Bytes,
            "{name}"
        );
    }
}

/// A recorded value is rendered with its description, and histograms have buckets.
#[test]
fn renders_recorded_values() {
    let recorder = builder()
        .expect("the buckets should be valid")
        .build_recorder();
    ::metrics::with_local_recorder(&recorder, || {
        describe(&recorder);
        ACCEPT_LATENCY.handle().record(0.003);
        QUEUE_ENTRIES.of(ShardId(3)).set(7.0);
        RAFT_TERM.of(ShardId::META).set(2.0);
        REJECTED_SENDS.of("QUEUE_FULL").increment(1);
        let mut config = Config::default();
        config.session.sessions_max = 100_000;
        export_limits(&config);
    });
    let text = recorder.handle().render();
    for line in [
        "# TYPE roost_session_accept_latency_seconds histogram",
        "roost_session_accept_latency_seconds_bucket{le=\"0.005\"} 1",
        "roost_shard_queue_entries{shard=\"3\"} 7",
        "roost_raft_current_term{shard=\"meta\"} 2",
        "roost_session_rejected_sends_total{code=\"QUEUE_FULL\"} 1",
        "roost_config_limit{setting=\"session.sessions_max\"} 100000",
        "roost_canary_lost_messages_total 0",
    ] {
        assert!(text.contains(line), "{line} is missing from:\n{text}");
    }
    let buckets = latency_buckets(&text, &ACCEPT_LATENCY).into_iter();
    let buckets: Vec<_> = buckets.map(|it| (it.seconds_max, it.count)).collect();
    assert_eq!(buckets[2..4], [(0.002, 0), (0.005, 1)]);
    assert_eq!(buckets.last(), Some(&(10.0, 1)));
    assert!(
        text.contains("# HELP roost_shard_queue_entries Entries in all queues"),
        "{text}"
    );
}
