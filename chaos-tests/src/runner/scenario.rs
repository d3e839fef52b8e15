//! Scenarios: sets of faults that run on one cluster.

use super::fault_catalog::{FAULTS, FaultSpec};
use super::fault_requirements::{BASIC, Requirements};

/// Faults that run in sequence on one cluster.
#[derive(Clone, Debug)]
pub struct Scenario {
    /// The scenario's name.
    pub name: String,
    /// The faults, in order.
    pub faults: Vec<FaultSpec>,
    /// Whether users sign up during the faults.
    pub has_sign_ups: bool,
}

impl Scenario {
    /// Whether the cluster runs with server-side history.
    #[must_use]
    pub fn has_history(&self) -> bool {
        self.name.split('+').any(|part| part == HISTORY)
    }

    /// Returns the nodes' `before_send.on_failure`, if they have a hook.
    #[must_use]
    pub fn hook_failure_mode(&self) -> Option<&str> {
        let mut parts = self.name.split('+');
        parts.find_map(|part| part.strip_prefix("hook-"))
    }

    /// Whether Prometheus monitors the cluster, and its alerts are checked against the faults.
    #[must_use]
    pub fn has_alerts(&self) -> bool {
        self.name.split('+').any(|part| part == ALERTS)
    }

    /// Returns the combined requirements of all faults.
    #[must_use]
    pub fn requirements(&self) -> Requirements {
        let requirements = self.faults.iter().map(|spec| spec.requirements);
        requirements.fold(BASIC, Requirements::union)
    }

    /// Returns the fault names joined with `+`, in the form that [`parse`] accepts.
    #[must_use]
    pub fn fault_names(&self) -> String {
        let names: Vec<&str> = self.faults.iter().map(|spec| spec.name).collect();
        names.join("+")
    }

    /// Returns the names of the faults that require root.
    #[must_use]
    pub fn faults_requiring_root(&self) -> Vec<&'static str> {
        let root_only_faults = self.faults.iter().filter(|spec| spec.requirements.root);
        root_only_faults.map(|spec| spec.name).collect()
    }
}

/// The scenarios in which users sign up, also during the faults that they are joined with.
const ACCOUNTS: &str = "accounts";
const SIGN_UPS: &str = "sign-ups";
/// The scenario that checks the alerts and dashboards, also for the faults that it is joined with.
const ALERTS: &str = "alerts";
/// The scenario that enables server-side history, also for the scenarios that it is joined with.
const HISTORY: &str = "history";
/// The scenario with every three-node fault, and a variant that omits the faults that require root.
const SMOKE: &str = "smoke";
const ROOTLESS: &str = "rootless";

/// Multi-fault scenarios: name, description, and the faults or sets that they contain.
const SETS: &[(&str, &str, &[&str])] = &[
    (
        SMOKE,
        "every three-node fault once, on one cluster",
        &[
            "processes",
            "partitions",
            "connections",
            "connection-flood",
            "group-flood",
            "links",
            "memory",
            "disks",
            "corruption",
            "clocks",
            "known-loss-cases",
        ],
    ),
    (
        ACCOUNTS,
        "users sign up, guess PINs and lose devices while nodes are killed and partitioned",
        &[
            "kill-leader*3",
            "isolate-leader*2",
            "pause-leader",
            "one-way-out",
            "partition-majority",
            "rolling-restart",
            "kill-all*2",
        ],
    ),
    (
        SIGN_UPS,
        "the workload of `accounts`, with fewer faults",
        &["kill-leader", "isolate-leader", "kill-all"],
    ),
    (
        ALERTS,
        "the alerts and dashboards must reflect each fault, as evaluated by a real Prometheus",
        &["kill-one", "kill-majority", "kill-all"],
    ),
    (
        HISTORY,
        "server-side history is enabled, also for the scenarios that are joined with this one",
        &["kill-leader", "kill-all"],
    ),
    (
        "hook-wait",
        "a slow and failing before-send hook delays messages, also in joined scenarios",
        &["kill-leader"],
    ),
    (
        "hook-pass",
        "a slow and failing before-send hook lets messages pass, also in joined scenarios",
        &["kill-leader"],
    ),
    (
        "gate-kills",
        "200 leader kills, to measure elections (with --rate 0 --hold 0)",
        &["kill-leader*200"],
    ),
    (
        "gate-partitions",
        "50 leader isolations, asymmetric partitions and disk stalls (with --rate 0 --hold 2)",
        &[
            "isolate-leader*50",
            "one-way-out*10",
            "one-way-in*10",
            "disk-stalls*10",
        ],
    ),
    (
        "processes",
        "killed, paused and restarted nodes",
        &[
            "kill-one",
            "kill-leader",
            "kill-all",
            "pause-leader",
            "rolling-restart",
        ],
    ),
    (
        "partitions",
        "every kind of partition, and connection resets",
        &[
            "partition-majority",
            "isolate-leader",
            "one-way-out",
            "one-way-in",
            "bridge",
            "flapping",
            "resets",
        ],
    ),
    (
        "connections",
        "slow and failing name lookups, and connections that fall silent",
        &["dns-failing", "dns-slow", "silent-connections"],
    ),
    (
        "links",
        "packet loss, dropped large packets and low bandwidth",
        &[
            "large-packets-out",
            "large-packets-in",
            "loss-light",
            "loss-heavy",
            "bandwidth",
        ],
    ),
    (
        "disks",
        "disks that lose power, fill up, hang, slow down or fail",
        &[
            "power-one",
            "power-all",
            "disk-full",
            "disk-hangs",
            "disk-stalls",
            "disk-slow",
            "syncs-slow",
            "sync-errors",
            "write-errors",
            "read-only",
        ],
    ),
    (
        "disk-space",
        "snapshots and splits on nearly full disks",
        &["snapshot-no-space", "split-no-space"],
    ),
    (
        "corruption",
        "data corruption on disk or in transit, and a wiped disk",
        &[
            "disk-wipe",
            "flipped-log",
            "truncated-log",
            "flipped-tables",
            "truncated-tables",
            "flipped-tables-dead",
            "truncated-tables-dead",
            "flipped-snapshot",
            "truncated-snapshot",
        ],
    ),
    (
        "combined",
        "two and three concurrent faults, chosen from the seed",
        &["pair*3", "triple*3"],
    ),
    (
        "known-loss-cases",
        "cases in which other servers lose acknowledged messages",
        &["receiver-killed", "link-dead", "all-killed"],
    ),
    (
        "clocks",
        "wall clock skew",
        &["clock-minutes", "clock-years", "clock-drift"],
    ),
    (
        "membership",
        "the cluster grows from 3 to 5 to 7 nodes and shrinks back to 3; disks and a zone are \
         lost, and addresses change",
        &[
            "bootstrap-race",
            "join",
            "join-lost-disk",
            "zone-lost",
            "address-change",
            "unmounted",
            "shard-recovery",
            "replace",
            "remove*3",
            "lost-volume*3",
        ],
    ),
    (
        "wan",
        "high round-trip latency, with longer Raft timeouts",
        &["jitter", "latency"],
    ),
];

/// Parses a scenario name: a set, a single fault, or several of these joined with `+` to run on one
/// cluster.
#[must_use]
pub fn parse(name: &str) -> Option<Scenario> {
    let mut faults = Vec::new();
    for part in name.split('+') {
        let mut specs = match part {
            ROOTLESS => expand(SMOKE),
            _ => expand(part),
        };
        specs.retain(|spec| part != ROOTLESS || !spec.requirements.root);
        if specs.is_empty() {
            return None;
        }
        faults.extend(specs);
    }
    Some(Scenario {
        name: name.to_owned(),
        faults,
        has_sign_ups: name
            .split('+')
            .any(|part| [ACCOUNTS, SIGN_UPS].contains(&part)),
    })
}

/// Expands a set or fault name into its faults.
fn expand(name: &str) -> Vec<FaultSpec> {
    match SETS.iter().find(|(set, _, _)| *set == name) {
        Some((_, _, faults)) => faults.iter().flat_map(|name| expand(name)).collect(),
        None => parse_repeated(name),
    }
}

/// Parses `kill-one*20` as 20 repetitions of `kill-one`.
fn parse_repeated(name: &str) -> Vec<FaultSpec> {
    let (name, count) = match name.split_once('*') {
        Some((name, count)) => (name, count.parse().unwrap_or(0)),
        None => (name, 1),
    };
    find_fault(name).map_or_else(Vec::new, |spec| vec![spec; count])
}

fn find_fault(name: &str) -> Option<FaultSpec> {
    FAULTS.iter().find(|spec| spec.name == name).copied()
}

/// Returns the name and description of every scenario.
#[must_use]
pub fn list() -> Vec<(&'static str, &'static str)> {
    let sets = SETS
        .iter()
        .map(|(name, description, _)| (*name, *description));
    let single_faults = FAULTS.iter().map(|spec| (spec.name, spec.description));
    let rootless = (ROOTLESS, "the faults in `smoke` that do not require root");
    sets.chain([rootless]).chain(single_faults).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sets_contain_only_existing_faults() {
        for (_, _, faults) in SETS {
            for fault in *faults {
                assert!(!expand(fault).is_empty(), "{fault}");
            }
        }
        assert_eq!(parse_repeated("kill-one*20").len(), 20);
        let rootless = parse(ROOTLESS).map(|rootless| {
            (
                rootless.faults.len(),
                rootless.faults_requiring_root().len(),
            )
        });
        assert_eq!(rootless, Some((40, 0)));
        assert!(parse("no-such-thing").is_none());
        let combined_scenario = parse("links+kill-one*2");
        assert_eq!(
            combined_scenario.map(|combined_scenario| combined_scenario.faults.len()),
            Some(7)
        );
        assert!(parse("links+no-such-thing").is_none());
    }
}
