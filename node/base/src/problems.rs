//! The catalog of problems that keep a cluster from being healthy (contract C15), and the one rule
//! by which repeated failures become a problem.
//!
//! A state that a node can observe, such as a full disk, is reported for as long as it lasts. Work
//! that can only be tried, such as a push notification or a client's request, reports the result
//! of each attempt with [`record_failure`] and [`record_success`]. Like metrics, these results are
//! kept per process, so that any code can report them.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::time::Duration;

use parking_lot::Mutex;
use roost_proto::admin::{Problem, Verdict};
use roost_proto::peer::Fitness;
use tokio::time::Instant;

/// Maximum number of subjects that are tracked per code. Failures of further subjects are ignored,
/// because the problem is being reported anyway.
const SUBJECTS_MAX: usize = 32;
/// Time for which most work must keep failing. Longer than an election or a first retry.
const PERSISTENCE_MIN: Duration = Duration::from_secs(4);

static FAILURES: Mutex<Failures> = Mutex::new(Failures(BTreeMap::new()));

macro_rules! codes {
    ($(
        $(#[$doc:meta])*
        $name:ident = $text:literal, $verdict:ident, $fitness:ident, $runbook:literal;
    )*) => {
        /// The kind of a problem.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Code {
            $($(#[$doc])* $name,)*
        }

        impl Code {
            /// All codes. Causes come before their effects.
            pub const ALL: &'static [Self] = &[$(Self::$name),*];

            /// Returns the stable name, which scripts and alerts rely on.
            #[must_use]
            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$name => $text,)*
                }
            }

            /// Returns the best possible fitness of a node that has this problem.
            #[must_use]
            pub fn fitness(self) -> Fitness {
                match self {
                    $(Self::$name => Fitness::$fitness,)*
                }
            }

            /// Creates a problem that does not list any nodes or shards yet.
            #[must_use]
            pub fn problem(self, message: String) -> Problem {
                let (verdict, runbook) = match self {
                    $(Self::$name => (Verdict::$verdict, $runbook),)*
                };
                Problem {
                    code: self.name().to_owned(),
                    verdict: verdict.into(),
                    message,
                    runbook: runbook.to_owned(),
                    ..Problem::default()
                }
            }
        }
    };
}

codes! {
    /// A user shard has no leader that is in contact with a majority.
    ShardWithoutLeader = "shard_without_leader", Unavailable, Sound, "roostshardwithoutleader";
    /// A user shard's leader does not commit its entries.
    ShardStalled = "shard_stalled", Unavailable, Sound, "roostdeliverystalled";
    /// A user shard rejects messages, because its leader or a majority lacks disk space.
    ShardFull = "shard_full", Unavailable, Sound, "roostdiskspacelow";
    /// Clients cannot connect to a node, because its certificate has expired.
    CertificateExpired = "certificate_expired", Unavailable, Sound, "roostcertificateexpiring";
    /// A node did not report its status.
    NodeUnreachable = "node_unreachable", Degraded, Unfit, "roostnodedown";
    /// A node's disk is lost, and its replicas have not been replaced.
    NodeLost = "node_lost", Degraded, Unfit, "a-node-is-lost";
    /// Two running nodes cannot exchange entries.
    LinkBroken = "link_broken", Degraded, Impaired, "a-link-is-broken";
    /// Two nodes have recently been unable to exchange entries, although neither has restarted.
    LinkUnstable = "link_unstable", Degraded, Impaired, "a-link-is-broken";
    /// Files of a running node's store have been deleted.
    StoreDeleted = "store_deleted", Degraded, Failing, "rooststoredeleted";
    /// A node has corrupt replicas.
    Corruption = "corruption", Degraded, Sound, "roostcorruptiondetected";
    /// A node's free disk space is below the reserve.
    DiskFull = "disk_full", Degraded, Full, "roostdiskspacelow";
    /// A node's free disk space suffices for messages, but not for files or copies of replicas.
    DiskSpaceLow = "disk_space_low", Degraded, Sound, "roostdiskspacelow";
    /// A node's disk is much slower than those of the other nodes, or takes a second per sync.
    DiskSlow = "disk_slow", Degraded, Impaired, "roosthighdisksynclatency";
    /// A node replicates entries much more slowly than the other nodes.
    NodeSlow = "node_slow", Degraded, Impaired, "a-node-is-slow";
    /// A node's clock differs from that of the majority.
    ClockSkew = "clock_skew", Degraded, Impaired, "roostclockskew";
    /// A node is running, but should not receive clients.
    NodeNotReady = "node_not_ready", Degraded, Unfit, "roostnodenotready";
    /// A node lacks a replica that it should have, or the replica has not caught up.
    ReplicaBehind = "replica_behind", Degraded, Impaired, "roostreplicalagging";
    /// A node lacks copies of user files.
    FilesMissing = "files_missing", Degraded, Impaired, "roostfilesunderreplicated";
    /// A shard is between two leaders.
    ShardElecting = "shard_electing", Degraded, Sound, "roostshardwithoutleader";
    /// The meta shard does not commit. Users are served, but the cluster cannot be changed.
    MetadataUnavailable = "metadata_unavailable", Degraded, Sound, "roostshardwithoutleader";
    /// No node has a copy of some user files.
    FilesLost = "files_lost", Degraded, Sound, "roostfileslost";
    /// An accepted canary message was lost.
    MessageLost = "message_lost", Degraded, Sound, "roostmessagelost";
    /// Canary messages are late.
    DeliveryStalled = "delivery_stalled", Degraded, Sound, "roostdeliverystalled";
    /// The replicas of a shard have different states.
    ReplicasDiverged = "replicas_diverged", Degraded, Sound, "roostreplicasdiverged";
    /// Nodes of another cluster with the same token are running.
    OtherCluster = "other_cluster", Degraded, Sound, "another-cluster-is-running";
    /// Deleted data has stayed on a disk for longer than `storage.purge_deadline_ms`.
    PurgeOverdue = "purge_overdue", Degraded, Sound, "roostpurgeoverdue";
    /// The latest backup is older than `storage.backup_age_max_ms`.
    BackupStale = "backup_stale", Degraded, Sound, "roostbackupstale";
    /// The media bucket fails, or the nodes disagree about it.
    BucketFailing = "bucket_failing", Degraded, Sound, "roostmediabucketerrors";
    /// The SMS provider fails.
    SmsFailing = "sms_failing", Degraded, Sound, "roostsmsfailing";
    /// The cluster has reached `sms.per_day_max`.
    SmsLimitReached = "sms_limit_reached", Degraded, Sound, "the-sms-limit-is-reached";
    /// A push service fails.
    PushFailing = "push_failing", Degraded, Sound, "roostpushfailing";
    /// A service account's webhook or the before-send hook fails.
    WebhookFailing = "webhook_failing", Degraded, Sound, "roostwebhooksfailing";
    /// A node keeps refusing requests or connections through no fault of the clients.
    RequestsRefused = "requests_refused", Degraded, Sound, "requests-are-refused";
}

impl Code {
    /// Returns the code with this name, or `None` if it comes from a newer version.
    #[must_use]
    pub fn parse(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|code| code.name() == name)
    }

    /// Whether the nodes that report this problem may only be its witnesses, because the cause can
    /// be another node or an outside service.
    #[must_use]
    pub fn is_witnessed(self) -> bool {
        matches!(
            self,
            Self::MessageLost
                | Self::DeliveryStalled
                | Self::ReplicasDiverged
                | Self::OtherCluster
                | Self::BucketFailing
                | Self::SmsFailing
                | Self::SmsLimitReached
                | Self::PushFailing
                | Self::WebhookFailing
                | Self::RequestsRefused
        )
    }

    /// Returns how long work must keep failing to be a problem, and how long its last failure is
    /// remembered. The second exceeds the work's retry interval.
    fn timing(self) -> (Duration, Duration) {
        const MINUTE: Duration = Duration::from_secs(60);
        match self {
            Self::MessageLost | Self::ReplicasDiverged => (Duration::ZERO, 120 * MINUTE),
            // Each attempt already includes several retries.
            Self::BucketFailing => (Duration::ZERO, 10 * MINUTE),
            Self::SmsFailing | Self::PushFailing | Self::WebhookFailing => {
                (PERSISTENCE_MIN, 3 * MINUTE)
            }
            _ => (PERSISTENCE_MIN, Duration::from_secs(10)),
        }
    }
}

/// Records a failed attempt. `subject` distinguishes work that fails independently, such as two
/// push services. `description` is shown to the operator, so it must not contain personal data.
pub fn record_failure(code: Code, subject: &str, description: impl Display) {
    (FAILURES.lock()).record(code, subject, description, Instant::now());
}

/// Records a successful attempt, which ends the subject's problem.
pub fn record_success(code: Code, subject: &str) {
    FAILURES.lock().clear(code, subject);
}

/// Returns the description of the last failure of all work that keeps failing.
#[must_use]
pub fn persistent_failures() -> Vec<(Code, String)> {
    FAILURES.lock().persistent(Instant::now())
}

struct Failures(BTreeMap<Code, BTreeMap<String, Streak>>);

/// Consecutive failures of one subject.
struct Streak {
    first_at: Instant,
    last_at: Instant,
    description: String,
}

impl Failures {
    fn record(&mut self, code: Code, subject: &str, description: impl Display, now: Instant) {
        let (_, memory) = code.timing();
        let streaks = self.0.entry(code).or_default();
        streaks.retain(|_, streak| now - streak.last_at <= memory);
        let first_at = streaks.get(subject).map(|streak| streak.first_at);
        if first_at.is_some() || streaks.len() < SUBJECTS_MAX {
            let streak = Streak {
                first_at: first_at.unwrap_or(now),
                last_at: now,
                description: description.to_string(),
            };
            streaks.insert(subject.to_owned(), streak);
        }
    }

    fn clear(&mut self, code: Code, subject: &str) {
        if let Some(streaks) = self.0.get_mut(&code) {
            streaks.remove(subject);
        }
    }

    fn persistent(&self, now: Instant) -> Vec<(Code, String)> {
        let mut failures = Vec::new();
        for (code, streaks) in &self.0 {
            let (persistence_min, memory) = code.timing();
            let persistent = streaks.values().filter(|streak| {
                streak.last_at - streak.first_at >= persistence_min
                    && now - streak.last_at <= memory
            });
            failures.extend(persistent.map(|streak| (*code, streak.description.clone())));
        }
        failures
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each character of a history is one second: `x` is a failure, and `o` a success.
    #[test]
    fn only_persistent_and_recent_failures_are_problems() {
        for (code, history, expected) in [
            (Code::RequestsRefused, "xxx", false),
            (Code::RequestsRefused, "x...x", true),
            (Code::RequestsRefused, "x...x..........", true),
            (Code::RequestsRefused, "x...x...........", false),
            (Code::RequestsRefused, "x...........x", false),
            (Code::PushFailing, "x...........x...........", true),
            (Code::PushFailing, "xxxxxo", false),
            (Code::PushFailing, "xxxoxxx", false),
            (Code::MessageLost, "x...........", true),
        ] {
            let mut failures = Failures(BTreeMap::new());
            let mut now = Instant::now();
            for attempt in history.chars() {
                now += Duration::from_secs(1);
                failures.clear(code, "another subject");
                match attempt {
                    'x' => failures.record(code, "subject", "failed", now),
                    'o' => failures.clear(code, "subject"),
                    _ => {}
                }
            }
            let is_problem = !failures.persistent(now).is_empty();
            assert_eq!(is_problem, expected, "{code:?} {history}");
        }
    }

    #[test]
    fn runbook_lists_every_code_and_has_its_section() {
        let runbook = include_str!("../../../docs/operate/runbook.md");
        let headings = runbook.lines().filter_map(|line| line.strip_prefix("## "));
        let anchors: Vec<String> = headings
            .map(|heading| heading.to_lowercase().replace(' ', "-"))
            .collect();
        for code in Code::ALL {
            let Problem {
                code,
                runbook: anchor,
                ..
            } = code.problem(String::new());
            assert!(anchors.contains(&anchor), "{code}: no section {anchor}");
            let row = format!("| [`{code}`](#{anchor}) |");
            assert!(runbook.contains(&row), "no row {row}");
        }
    }
}
