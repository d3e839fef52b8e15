//! Scenarios: sets of faults that run on one cluster.

use super::catalog::{FAULTS, FaultSpec};
use super::requirements::{BASIC, Requirements};

/// Faults that run one after the other on one cluster.
#[derive(Clone, Debug)]
pub struct Scenario {
    /// Its name.
    pub name: String,
    /// The faults, in this order.
    pub faults: Vec<FaultSpec>,
    /// Whether people sign up during the faults.
    pub has_sign_ups: bool,
}

impl Scenario {
    /// The combined needs of all its faults.
    #[must_use]
    pub fn requirements(&self) -> Requirements {
        let requirements = self.faults.iter().map(|spec| spec.requirements);
        requirements.fold(BASIC, Requirements::union)
    }

    /// The names of its faults, joined with `+`, as [`named`] accepts them.
    #[must_use]
    pub fn fault_names(&self) -> String {
        let names: Vec<&str> = self.faults.iter().map(|spec| spec.name).collect();
        names.join("+")
    }

    /// The names of those that need root.
    #[must_use]
    pub fn faults_requiring_root(&self) -> Vec<&'static str> {
        let needs_root = self.faults.iter().filter(|spec| spec.requirements.root);
        needs_root.map(|spec| spec.name).collect()
    }
}

/// The scenario in which people sign up.
const ACCOUNTS: &str = "accounts";
/// The scenario with every fault for three nodes, and the same without those that need root.
const SMOKE: &str = "smoke";
const ROOTLESS: &str = "rootless";

/// Scenarios of several faults: name, description, and faults or other sets.
const SETS: &[(&str, &str, &[&str])] = &[
    (
        SMOKE,
        "every fault for three nodes once, on one cluster",
        &[
            "processes",
            "partitions",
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
        "people sign up, guess PINs, and lose devices, while nodes are killed and cut off",
        &[
            "kill-leader*4",
            "isolate-leader*3",
            "pause-leader",
            "one-way-out",
            "partition-majority",
            "rolling-restart",
            "kill-all*2",
        ],
    ),
    (
        "gate-kills",
        "200 kills of leaders, to measure elections (with --rate 0 --hold 0)",
        &["kill-leader*200"],
    ),
    (
        "gate-partitions",
        "50 isolated leaders, one-way cuts, stalling disks (with --rate 0 --hold 2)",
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
        "every shape of partition, and connection resets",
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
        "links",
        "lost packets and low bandwidth",
        &["loss-light", "loss-heavy", "bandwidth"],
    ),
    (
        "disks",
        "disks that lose power, fill up, hang, are slow or fail",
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
        "corruption",
        "damaged data: on disks, in transit, or a wiped disk",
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
        "two and three faults at the same time, drawn from the seed",
        &["pair*3", "triple*3"],
    ),
    (
        "known-loss-cases",
        "experiments in which other servers lose acknowledged messages",
        &["receiver-killed", "link-dead", "all-killed"],
    ),
    (
        "clocks",
        "wrong wall clocks",
        &["clock-minutes", "clock-years", "clock-drift"],
    ),
    (
        "membership",
        "3 nodes become 5, 7 and again 3; disks, a zone and addresses are lost",
        &[
            "bootstrap-race",
            "join",
            "join-lost-disk",
            "zone-lost",
            "address-change",
            "unmounted",
            "shard-recovery",
            "lost-volume",
            "replace",
            "remove*3",
        ],
    ),
    (
        "wan",
        "long round trips, with longer Raft times",
        &["jitter", "latency"],
    ),
];

/// Finds a scenario by name: a set, a single fault, or several of these joined with `+`, on one cluster.
#[must_use]
pub fn parse(name: &str) -> Option<Scenario> {
    let mut faults = Vec::new();
    for part in name.split('+') {
        let mut found = match part {
            ROOTLESS => expand(SMOKE),
            _ => expand(part),
        };
        found.retain(|spec| part != ROOTLESS || !spec.requirements.root);
        if found.is_empty() {
            return None;
        }
        faults.extend(found);
    }
    Some(Scenario {
        name: name.to_owned(),
        faults,
        has_sign_ups: name.split('+').any(|part| part == ACCOUNTS),
    })
}

/// The faults of a set, or of one name.
fn expand(name: &str) -> Vec<FaultSpec> {
    match SETS.iter().find(|(set, _, _)| *set == name) {
        Some((_, _, faults)) => faults.iter().flat_map(|name| expand(name)).collect(),
        None => parse_repeated(name),
    }
}

/// Parses `kill-one*20` as twenty times `kill-one`.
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

/// Name and description of every scenario.
#[must_use]
pub fn list() -> Vec<(&'static str, &'static str)> {
    let sets = SETS
        .iter()
        .map(|(name, description, _)| (*name, *description));
    let single_faults = FAULTS.iter().map(|spec| (spec.name, spec.description));
    let rootless = (ROOTLESS, "the faults of `smoke` that need no root");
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
        assert_eq!(rootless, Some((35, 0)));
        assert!(parse("no-such-thing").is_none());
        // The scenarios of every test run, see `cargo xtask test`.
        let regular = parse(
            "smoke+wan+kill-half+kill-minority+pair+triple+backup-restore+mixed-versions+membership",
        )
        .map(|regular| regular.faults);
        let regular = regular.unwrap_or_default();
        for spec in FAULTS {
            assert!(
                regular.iter().any(|fault| fault.name == spec.name),
                "{}",
                spec.name
            );
        }
        let both = parse("links+kill-one*2");
        assert_eq!(both.map(|both| both.faults.len()), Some(5));
        assert!(parse("links+no-such-thing").is_none());
    }
}
