//! Reapplies account changes and moderation, so that a restore does not undo them.
//!
//! The input is each node's [audit log](roost_base::audit_log). An operator can add lines for
//! changes that users made themselves; such lines omit `time` and use a phone number as `account`.
//!
//! Every line gets a [`Verdict`]. A line is skipped only if the backup is known to include it, and
//! applied only if it is known to be newer than the backup. Any other line is reported. Log
//! positions decide this, except that only clocks can order two clusters.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context as _, Result, ensure};
use roost_base::audit_log;
use roost_base::audit_log::{Action, AuditRecord, Outcome, Position};
use roost_base::auth::{ClusterSecret, Hash};
use roost_base::ids::{ShardId, UserId, UserRef, validate_device_name};
use roost_messaging::audit::moderation;
use roost_proto::storage::command::Command;
use roost_proto::storage::service_change::Change;
use roost_proto::storage::{
    BackupManifest, ChangeService, RemoveAccount, RemoveAllDevices, RemoveDevice, ReplayLockout,
    RevokedTokens, ServiceChange, SetBlocked, SetRegistrationLock, Suspend, Webhook,
};
use roost_state::shard::LEAP_DISTANCE_MIN;
use roost_state::shard::read::Reader;

/// Number of accounts read per page.
const PAGE_SIZE: usize = 1_024;

/// The fields that the lines of one request share.
type Request = (Action, [String; 3]);

/// The lines of one or more audit logs, each with its verdict.
#[derive(Debug, Default)]
pub struct Replay(Vec<Entry>);

/// One line of a log.
#[derive(Debug)]
pub struct Entry {
    /// The file name, as given by the operator.
    pub file: String,
    /// The line number, starting at 1.
    pub number: usize,
    /// The parsed line.
    pub line: AuditRecord,
    /// The result, once all shards are restored.
    pub verdict: Verdict,
}

/// The result of replaying one line.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize,
)]
#[allow(missing_docs, reason = "`describe` explains each variant")]
pub enum Verdict {
    Replayed,
    NotNeeded,
    TokenRevoked,
    WebhookRemoved,
    DeviceLost,
    NameLost,
    NoAccount,
    NoDevice,
    Rejected,
    UnknownOutcome,
    OtherCluster,
    BeforeRecovery,
    AmbiguousDevice,
}

impl Verdict {
    /// Returns whether the operator needs to review the line.
    #[must_use]
    pub fn needs_attention(self) -> bool {
        !matches!(self, Self::Replayed | Self::NotNeeded)
    }

    /// Returns whether the line changed the restored state.
    #[must_use]
    pub fn is_applied(self) -> bool {
        matches!(
            self,
            Self::Replayed | Self::TokenRevoked | Self::WebhookRemoved
        )
    }

    /// Returns the explanation for the operator.
    #[must_use]
    pub fn describe(self) -> &'static str {
        match self {
            Self::Replayed => "replayed",
            Self::NotNeeded => {
                "skipped: already in the backup, a duplicate, or not a completed account change"
            }
            Self::TokenRevoked => {
                "PARTLY replayed: the log contains no tokens, so grant the token again; any \
                 older token with this name has been revoked"
            }
            Self::WebhookRemoved => {
                "PARTLY replayed: the log does not contain URLs, so set the webhook again; it is \
                 disabled until then"
            }
            Self::DeviceLost => {
                "NOT replayed: the log does not contain keys, so add the device again"
            }
            Self::NameLost => "NOT replayed: the log does not contain names, so set the name again",
            Self::NoAccount => "NOT replayed: the restored cluster has no such account or group",
            Self::NoDevice => "NOT replayed: the account has no such device in the backup",
            Self::Rejected => "NOT replayed: the restored cluster rejected the change",
            Self::UnknownOutcome => {
                "NOT replayed: the log does not record whether it succeeded; run the command \
                 again if you still need it"
            }
            Self::OtherCluster => {
                "NOT replayed: it comes from a different cluster than the backup and is not \
                 known to be newer"
            }
            Self::BeforeRecovery => {
                "NOT replayed: its shard was recovered later, which may have undone it; check the \
                 account"
            }
            Self::AmbiguousDevice => {
                "NOT replayed: no device had this name when the command ran, but one in the \
                 backup does; remove it unless it was renamed"
            }
        }
    }
}

impl Replay {
    /// Adds the lines of a file.
    ///
    /// # Errors
    /// Fails if the file is empty or has an invalid line. The error names the first such line.
    pub fn add(&mut self, file: &str, text: &str) -> Result<()> {
        ensure!(!text.trim().is_empty(), "{file} is empty");
        // Indexes of the requests that have no outcome yet.
        let mut open_requests: HashMap<Request, Vec<usize>> = HashMap::new();
        for (number, text) in (1..)
            .zip(text.lines())
            .filter(|(_, raw_line)| !raw_line.trim().is_empty())
        {
            let mut line = parse(text).with_context(|| format!("{file}, line {number}"))?;
            let requests = open_requests.entry(request(&line)).or_default();
            // An interrupted removal may have taken effect, so that its repeat finds no device.
            if line.outcome.is_some() && line.device.is_none() {
                let mut earlier_requests = requests.iter().rev();
                line.device = earlier_requests.find_map(|index| self.0[*index].line.device);
            }
            if let Some(request) = line.outcome.as_ref().and_then(|_| requests.pop()) {
                self.0[request].verdict = Verdict::NotNeeded;
            }
            let verdict = match &line.outcome {
                _ if replay_command(&line, "", &ClusterSecret::default()).is_none() => {
                    Verdict::NotNeeded
                }
                Some(Outcome::Rejected) => Verdict::NotNeeded,
                None if !line.time.is_empty() => {
                    requests.push(self.0.len());
                    Verdict::UnknownOutcome
                }
                // This verdict is provisional: it changes if the account is found in a shard.
                Some(Outcome::Done(_)) | None => Verdict::NoAccount,
            };
            let file = file.to_owned();
            self.0.push(Entry {
                file,
                number,
                line,
                verdict,
            });
        }
        Ok(())
    }

    /// Returns all lines, in the order they were added.
    #[must_use]
    pub fn entries(&self) -> &[Entry] {
        &self.0
    }

    /// Records the verdict that one shard has reached for a line. Only the account's shard can
    /// reach a final one.
    pub(crate) fn record(&mut self, index: usize, verdict: Verdict) {
        if self.0[index].verdict == Verdict::NoAccount {
            self.0[index].verdict = verdict;
        }
    }

    /// Returns, for each of the backup's shards, the indexes of the lines to [`run`], in order.
    /// Also sets the verdict of the lines that must not be replayed.
    pub(crate) fn select(&mut self, backup: &BackupManifest) -> Vec<Vec<usize>> {
        let mut pending = Vec::from_iter(0..self.0.len());
        pending.retain(|index| self.0[*index].verdict == Verdict::NoAccount);
        // Logs can overlap, and a restored cluster's log contains copies of the replayed lines. Any
        // copy can prove that the backup includes the change.
        let mut handled = HashSet::new();
        for index in &pending {
            let line = &self.0[*index].line;
            if exclusion(line, backup) == Some(Verdict::NotNeeded) {
                handled.extend(identity(line));
            }
        }
        pending.retain(|index| {
            let Entry { line, verdict, .. } = &mut self.0[*index];
            let is_duplicate = identity(line).is_some_and(|it| !handled.insert(it));
            let excluded = is_duplicate.then_some(Verdict::NotNeeded);
            *verdict = (excluded.or_else(|| exclusion(line, backup))).unwrap_or(*verdict);
            *verdict == Verdict::NoAccount
        });
        self.sort(&mut pending, &backup.cluster_id);
        let lines_of = |shard| {
            let may_concern = |index: &usize| may_concern(&self.0[*index].line, backup, shard);
            pending.iter().copied().filter(may_concern).collect()
        };
        let shards = (0..backup.shards.len() as u32).map(ShardId);
        shards.map(lines_of).collect()
    }

    /// Sorts by cluster, and then by position. The backup's cluster comes first, and the others
    /// follow in the order of their first lines. Lines without a position come last.
    fn sort(&self, indexes: &mut [usize], first_cluster: &str) {
        let mut start_times = BTreeMap::from([(first_cluster, "")]);
        for line in indexes.iter().map(|index| &self.0[*index].line) {
            if let Some(position) = position(line) {
                let start_time = start_times.entry(&position.cluster).or_insert(&line.time);
                *start_time = (*start_time).min(&line.time);
            }
        }
        indexes.sort_by_key(|index| {
            let position = position(&self.0[*index].line);
            let key = position.map(|it| (start_times[&*it.cluster], it.term, it.index));
            (key.is_none(), key)
        });
    }
}

fn request(line: &AuditRecord) -> Request {
    let fields = [&line.account, &line.name, &line.change];
    (line.command, fields.map(String::clone))
}

/// Returns the fields that all copies of a logged change share.
fn identity(line: &AuditRecord) -> Option<(Position, Request)> {
    Some((position(line)?.clone(), request(line)))
}

/// Returns the position at which a change first took effect, or `None` if an operator has just
/// written the line.
fn origin(line: &AuditRecord) -> Option<&Position> {
    position(line).or(line.replayed_at.as_ref())
}

/// Returns the reason why a line must not be replayed onto a backup, if any.
fn exclusion(line: &AuditRecord, backup: &BackupManifest) -> Option<Verdict> {
    let origin = origin(line)?;
    let is_same_cluster = |position: &Position| position.cluster == backup.cluster_id;
    if line.replayed_at.as_ref().is_some_and(is_same_cluster) {
        return Some(Verdict::NotNeeded);
    }
    // A shard that split off after the backup has higher terms than its ancestor had.
    let shard = ShardId(origin.shard).or_ancestor(backup.shards.len() as u32);
    let Some(end) = backup.shards.get(shard.0 as usize) else {
        return Some(Verdict::Rejected);
    };
    let is_past_end = (origin.term, origin.index) > (end.term, end.index);
    if is_same_cluster(origin) {
        // A recovery skips terms, and drops an unknown number of entries before them.
        let is_recovered = end.term.saturating_sub(origin.term) >= LEAP_DISTANCE_MIN / 2;
        return match (is_past_end, is_recovered) {
            (true, _) => None,
            (false, true) => Some(Verdict::BeforeRecovery),
            (false, false) => Some(Verdict::NotNeeded),
        };
    }
    // Each restore skips a random number of terms, so a higher term alone proves nothing.
    let is_later = match humantime::parse_rfc3339(&line.time) {
        Ok(time) => {
            let restored_ms = backup.restores.last().map_or(0, |it| it.restored_ms);
            time > UNIX_EPOCH + Duration::from_millis(backup.time_ms.max(restored_ms))
        }
        // An operator's line has no time. Its index is the end of the backup that it was applied
        // to.
        Err(_) => origin.index >= end.index,
    };
    (!(is_past_end && is_later)).then_some(Verdict::OtherCluster)
}

/// Whether a line's account may be in one of the backup's shards.
fn may_concern(line: &AuditRecord, backup: &BackupManifest, shard: ShardId) -> bool {
    origin(line).is_none_or(|origin| {
        let logged_shard = ShardId(origin.shard).or_ancestor(backup.shards.len() as u32);
        // Another cluster may have had fewer shards than the backup.
        let mut ancestors = std::iter::successors(shard.parent(), |it| it.parent());
        shard == logged_shard
            || (origin.cluster != backup.cluster_id && ancestors.any(|it| it == logged_shard))
    })
}

/// Replays lines for the accounts of one shard, and returns their verdicts. `apply` applies a
/// command to the state that `shard` reads, and returns `false` if the command is rejected. In the
/// applied lines, accounts are renamed as in the audit log.
///
/// # Errors
/// Fails on a storage error.
pub(crate) fn run(
    lines: &mut [AuditRecord],
    shard: &Reader<'_>,
    secret: &ClusterSecret,
    mut apply: impl FnMut(Command) -> Result<bool>,
) -> Result<Vec<Verdict>> {
    let users = find_users(shard, secret, lines.iter().map(|line| &line.account))?;
    let run_line = |line: &mut AuditRecord| {
        let user = users.get(&line.account).map_or("", UserId::as_str);
        let mut without_account = Verdict::NoAccount;
        if let Some(lockout) = lockout(line, user) {
            ensure!(apply(lockout)?, "a lockout was rejected");
            without_account = Verdict::Replayed;
        }
        let (command, verdict) = match replay_command(line, user, secret) {
            // Its user's messages outlive the account.
            Some((Some(command @ Command::WithdrawMessages(_)), verdict)) => {
                return Ok(if apply(command)? {
                    verdict
                } else {
                    Verdict::Rejected
                });
            }
            Some((Some(command), verdict)) if !user.is_empty() => (command, verdict),
            Some((None, verdict)) => return Ok(verdict),
            _ => return Ok(without_account),
        };
        // An earlier line may have erased the account or group.
        let id = UserRef::new(user);
        let devices = match shard.user(id)?.filter(|row| !row.removed) {
            Some(row) => row.devices,
            None if id.is_group() && shard.group(id)?.0.incarnation > 0 => Vec::new(),
            None => return Ok(without_account),
        };
        let has_device = devices.iter().any(|it| match line.device {
            Some(number) => it.device == number,
            None => it.name == line.name,
        });
        line.account = audit_log::audit_id(secret, user);
        Ok(match line.command {
            // The logged command found no device to remove.
            Action::RemoveDevice if line.device.is_none() && line.outcome.is_some() => {
                if has_device {
                    Verdict::AmbiguousDevice
                } else {
                    Verdict::NotNeeded
                }
            }
            Action::RemoveDevice if !has_device => Verdict::NoDevice,
            _ if apply(command)? => verdict,
            // A device that a registration has replaced can still be wiped.
            Action::WipeDevice if !has_device => Verdict::NoDevice,
            _ => Verdict::Rejected,
        })
    };
    lines.iter_mut().map(run_line).collect()
}

fn position(line: &AuditRecord) -> Option<&Position> {
    match &line.outcome {
        Some(Outcome::Done(position)) => Some(position),
        Some(Outcome::Rejected) | None => None,
    }
}

/// Resolves account names, which are user ids or their hashes, to the shard's accounts and groups.
fn find_users<'a>(
    shard: &Reader<'_>,
    secret: &ClusterSecret,
    names: impl Iterator<Item = &'a String>,
) -> Result<BTreeMap<String, UserId>> {
    let requested_names: BTreeSet<&String> = names.collect();
    let mut users = BTreeMap::new();
    for is_group in [false, true] {
        let mut after = None;
        while !requested_names.is_empty() {
            let mut page = if is_group {
                shard.list_groups(after.as_ref(), PAGE_SIZE)?
            } else {
                let page = shard.list_users(after.as_ref(), PAGE_SIZE)?;
                page.into_iter().map(|(user, _)| user).collect()
            };
            for user in &page {
                let names = [user.to_string(), audit_log::audit_id(secret, user.as_str())];
                let names = names
                    .into_iter()
                    .filter(|name| requested_names.contains(name));
                users.extend(names.map(|name| (name, user.clone())));
            }
            after = page.pop();
            if after.is_none() {
                break;
            }
        }
    }
    Ok(users)
}

fn parse(text: &str) -> Result<AuditRecord> {
    let line: AuditRecord =
        serde_json::from_str(text).context("fix the line, or delete it if a crash truncated it")?;
    let applies_to_whole_account = matches!(
        line.command,
        Action::RemoveAccount
            | Action::RemoveAllDevices
            | Action::Suspend
            | Action::Resume
            | Action::Unlock
    );
    ensure!(
        (line.name.is_empty() && line.device.is_none()) || !applies_to_whole_account,
        "this command applies to the whole account and does not take a `name` or `device`; to \
         remove a single device, use remove-device"
    );
    if replay_command(&line, "", &ClusterSecret::default()).is_some() {
        ensure!(
            line.account.starts_with('#') || UserId::is_valid(&line.account),
            "`account` must be a phone number like +4915112345678 or the name of a service account"
        );
    }
    if matches!(line.command, Action::RemoveDevice | Action::RevokeToken)
        || line.command == Action::WipeDevice && line.device.is_none()
    {
        validate_device_name(&line.name)?;
    }
    ensure!(
        line.command != Action::Block || UserId::is_valid(&line.name),
        "`name` must be the blocked user"
    );
    Ok(line)
}

/// Returns the command that replays a line's suspension or revoked tokens. `user` is empty if the
/// backup does not have the account, which its user could otherwise create again.
fn lockout(line: &AuditRecord, user: &str) -> Option<Command> {
    let tokens = line.revoked_tokens.clone().map(|tokens| RevokedTokens {
        issued_before_ms: tokens.issued_before_ms,
        hashes: tokens.hashes,
    });
    let suspended = matches!(line.command, Action::Suspend | Action::Resume)
        .then_some(line.command == Action::Suspend);
    let user_hash = audit_log::parse_audit_id(&line.account)?.0.to_vec().into();
    (tokens.is_some() || suspended.is_some()).then(|| {
        Command::ReplayLockout(ReplayLockout {
            user: user.to_owned(),
            user_hash,
            tokens,
            suspended,
        })
    })
}

/// Returns the command that replays a line, if any, and the verdict if it succeeds. Returns `None`
/// if the line does not change an account.
///
/// The log does not contain secrets, so a line that replaced a secret is replayed by revoking the
/// old secret.
fn replay_command(
    line: &AuditRecord,
    user: &str,
    secret: &ClusterSecret,
) -> Option<(Option<Command>, Verdict)> {
    let change_service = |change| {
        let key_hash = Hash::of(&secret.service_key(user));
        Command::ChangeService(ChangeService {
            user: user.to_owned(),
            key_hash: key_hash.as_bytes().to_vec().into(),
            change: Some(ServiceChange {
                change: Some(change),
            }),
        })
    };
    let user = user.to_owned();
    let name = line.name.clone();
    let remove_webhook = || change_service(Change::Webhook(Webhook::default()));
    let command = match line.command {
        Action::AddDevice => return Some((None, Verdict::DeviceLost)),
        Action::RenameUser => return Some((None, Verdict::NameLost)),
        Action::Moderate => match moderation::open(secret, &line.change) {
            Some(command) => command,
            None => return Some((None, Verdict::Rejected)),
        },
        Action::RemoveDevice | Action::WipeDevice => Command::RemoveDevice(RemoveDevice {
            user,
            name,
            device: line.device.unwrap_or(0),
            wipe: line.command == Action::WipeDevice,
            ..RemoveDevice::default()
        }),
        Action::RemoveAllDevices => Command::RemoveAllDevices(RemoveAllDevices { user }),
        Action::RemoveAccount => Command::RemoveAccount(RemoveAccount {
            user,
            ..RemoveAccount::default()
        }),
        Action::Suspend | Action::Resume => Command::Suspend(Suspend {
            user,
            suspended: line.command == Action::Suspend,
        }),
        Action::Unlock => Command::SetRegistrationLock(SetRegistrationLock {
            user,
            ..SetRegistrationLock::default()
        }),
        Action::Block => Command::SetBlocked(SetBlocked {
            user,
            by_device: 0,
            peer: name,
            blocked: true,
        }),
        Action::RevokeToken => change_service(Change::Revoke(name)),
        Action::GrantToken => {
            return Some((Some(change_service(Change::Revoke(name))), Verdict::TokenRevoked));
        }
        Action::RemoveWebhook => remove_webhook(),
        Action::SetWebhook => return Some((Some(remove_webhook()), Verdict::WebhookRemoved)),
        // These are read-only.
        Action::ExportAccount | Action::ListAccounts | Action::Backup | Action::Rejected
        | Action::ListLostFiles | Action::ViewAccount
        // A backup has its own copy of the file.
        | Action::RecoverFile
        // A restored cluster has new nodes and a new admin token, and raises its feature level
        // automatically.
        | Action::SetNodeState | Action::RecoverShard | Action::SetShardTarget
        | Action::PauseMoves | Action::ResumeMoves
        | Action::FinishUpgrade | Action::ChangeAdminToken => return None,
    };
    Some((Some(command), Verdict::Replayed))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use roost_proto::storage::ShardManifest;
    use roost_proto::v1::RestoreInfo;
    use serde_json::{Value, json};

    use super::*;

    const RESTORED_TERMS: [u64; 2] = [1 << 37, 1 << 38];

    fn at(cluster: &str, term: u64, index: u64) -> Value {
        json!({"cluster": cluster, "shard": 0, "term": term, "index": index})
    }

    fn done(second: u64, command: &str, position: Value) -> Value {
        let time = format!("1970-01-01T00:00:{second:02}.000Z");
        json!({"time": time, "command": command, "account": "#1", "outcome": {"done": position}})
    }

    fn backup(cluster: &str, second: u64, term: u64, shards: usize) -> BackupManifest {
        let end = ShardManifest {
            term,
            index: 10,
            ..ShardManifest::default()
        };
        BackupManifest {
            cluster_id: cluster.to_owned(),
            time_ms: second * 1_000,
            shards: vec![end; shards],
            ..BackupManifest::default()
        }
    }

    fn load(lines: &[&Value]) -> Replay {
        let mut replay = Replay::default();
        let lines = Vec::from_iter(lines.iter().map(ToString::to_string));
        replay.add("log", &lines.join("\n")).unwrap();
        replay
    }

    /// Clusters `b` and `c` are restored from the same backup of `a`, in that order.
    #[test]
    fn result_depends_neither_on_random_terms_nor_on_the_order_of_logs() {
        let [low, high] = RESTORED_TERMS;
        for (b_term, c_term) in [(low, high), (high, low)] {
            let resume = done(10, "resume", at("b", b_term, 30));
            let mut copy = resume.clone();
            copy["replayed_at"] = at("c", c_term, 10);
            let suspend = done(30, "suspend", at("c", c_term, 11));
            // The backup's time is a lower bound, and may precede the restore.
            let mut of_c = backup("c", 5, c_term + 1, 1);
            of_c.restores.push(RestoreInfo {
                restored_ms: 20_000,
                ..RestoreInfo::default()
            });
            for lines in [[&resume, &copy, &suspend], [&suspend, &copy, &resume]] {
                let mut replay = load(&lines);
                assert!(replay.select(&of_c)[0].is_empty());
                assert!(replay.0.iter().all(|it| it.verdict == Verdict::NotNeeded));

                let mut replay = load(&lines);
                let indexes = replay.select(&backup("a", 1, 1, 1)).remove(0);
                let commands = indexes.iter().map(|index| replay.0[*index].line.command);
                assert!(commands.eq([Action::Resume, Action::Suspend]));
            }
            let mut replay = load(&[&resume]);
            assert!(replay.select(&of_c)[0].is_empty());
            assert_eq!(replay.0[0].verdict, Verdict::OtherCluster);
        }
    }

    #[test]
    fn line_from_a_smaller_cluster_reaches_every_shard_that_may_have_the_account() {
        let mut line = done(10, "remove-account", at("b", RESTORED_TERMS[0], 5));
        line["outcome"]["done"]["shard"] = 1.into();
        let selected = load(&[&line]).select(&backup("a", 1, 1, 8));
        let counts = Vec::from_iter(selected.iter().map(Vec::len));
        assert_eq!(counts, [0, 1, 0, 1, 0, 1, 0, 1]);
    }

    #[test]
    fn line_that_a_recovery_may_have_undone_is_reported() {
        let mut replay = load(&[&done(1, "suspend", at("a", 3, 5))]);
        replay.select(&backup("a", 9, LEAP_DISTANCE_MIN + 2, 1));
        assert_eq!(replay.0[0].verdict, Verdict::BeforeRecovery);
    }

    #[test]
    fn repeated_removal_inherits_the_device_of_the_interrupted_one() {
        let mut outcome = done(2, "remove-device", at("a", 1, 11));
        outcome["name"] = "phone".into();
        let mut repeat = outcome.clone();
        repeat["outcome"] = Value::Null;
        let mut interrupted = repeat.clone();
        interrupted["device"] = 7.into();
        let replay = load(&[&interrupted, &repeat, &outcome]);
        assert_eq!(replay.0[2].line.device, Some(7));
    }
}
