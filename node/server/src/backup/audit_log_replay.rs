//! Reapplies account changes made after a backup, so that a restore does not undo them.
//!
//! The input is each node's [audit log](roost_base::audit_log). An operator can add lines for
//! changes that users made themselves; such lines omit `time` and use a phone number as `account`.
//! Log positions, not clocks, determine whether the backup includes a change. Every line gets a
//! [`Verdict`].

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use anyhow::{Context as _, Result, ensure};
use roost_base::audit_log;
use roost_base::audit_log::{Action, AuditRecord, Outcome, Position};
use roost_base::auth::{ClusterSecret, Hash};
use roost_base::ids::{ShardId, UserId, validate_device_name};
use roost_proto::storage::command::Command;
use roost_proto::storage::service_change::Change;
use roost_proto::storage::{
    ChangeService, RemoveAccount, RemoveAllDevices, RemoveDevice, RevokeTokens, RevokedTokens,
    ServiceChange, SetBlocked, SetRegistrationLock, Suspend, Webhook,
};
use roost_state::shard::read::Reader;

/// Number of accounts read per page.
const PAGE_SIZE: usize = 1_024;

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
    NoAccount,
    NoDevice,
    Rejected,
    UnknownOutcome,
    OtherCluster,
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
            Self::NoAccount => "NOT replayed: the account does not exist in the restored cluster",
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
        let mut open_requests: HashMap<(Action, String, String), Vec<usize>> = HashMap::new();
        for (number, text) in (1..)
            .zip(text.lines())
            .filter(|(_, raw_line)| !raw_line.trim().is_empty())
        {
            let line = parse(text).with_context(|| format!("{file}, line {number}"))?;
            let requests =
                open_requests.entry((line.command, line.account.clone(), line.name.clone()));
            let requests = requests.or_default();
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

    /// Returns the indexes of the lines whose changes may be missing from a shard's backup, in the
    /// order in which to [`run`] them. The backup has `shards` shards, and this one ends at `end`.
    /// Also sets the verdict of the lines that must not be replayed.
    pub(crate) fn select(&mut self, end: &Position, shards: u32) -> Vec<usize> {
        let (mut pending, mut seen) = (Vec::new(), HashSet::new());
        let entries = self.0.iter_mut().enumerate();
        for (index, entry) in entries.filter(|(_, it)| it.verdict == Verdict::NoAccount) {
            let line = &entry.line;
            let mut positions = line.replayed_at.iter().chain(position(line));
            // A shard that split off after the backup has higher terms than its ancestor had.
            let backup_shard = |pos: &Position| ShardId(pos.shard).or_ancestor(shards).0;
            if positions.clone().any(|pos| backup_shard(pos) != end.shard) {
                continue;
            }
            let is_older = |pos: &&Position| (pos.term, pos.index) <= (end.term, end.index);
            let is_included = positions
                .clone()
                .filter(is_older)
                .any(|pos| pos.cluster == end.cluster);
            // Logs can overlap, and a restored cluster's log contains copies of the replayed lines.
            let is_duplicate = position(line).is_some_and(|pos| {
                !seen.insert((
                    pos.clone(),
                    line.command,
                    line.account.clone(),
                    line.name.clone(),
                ))
            });
            if is_included || is_duplicate {
                entry.verdict = Verdict::NotNeeded;
            } else if positions.any(|pos| is_older(&pos)) {
                entry.verdict = Verdict::OtherCluster;
            } else {
                pending.push(index);
            }
        }
        // Lines without a position come last.
        pending.sort_by_key(|index| {
            position(&self.0[*index].line).map_or((u64::MAX, 0), |pos| (pos.term, pos.index))
        });
        pending
    }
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
        if let Some(revocation) = token_revocation(line, user) {
            ensure!(apply(revocation)?, "a token revocation was rejected");
            without_account = Verdict::Replayed;
        }
        let (command, verdict) = match replay_command(line, user, secret) {
            Some((Some(command), verdict)) if !user.is_empty() => (command, verdict),
            Some((None, verdict)) => return Ok(verdict),
            _ => return Ok(without_account),
        };
        // An earlier line may have erased the account.
        let Some(row) = shard.user(user)?.filter(|row| !row.removed) else {
            return Ok(without_account);
        };
        let has_device = row.devices.iter().any(|it| match line.device {
            Some(number) => it.device == number,
            None => it.name == line.name,
        });
        line.account = audit_log::audit_id(secret, user);
        Ok(match line.command {
            Action::RemoveDevice if !has_device => Verdict::NoDevice,
            _ if apply(command)? => verdict,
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

/// Resolves account names, which are user ids or their hashes, to the shard's accounts.
fn find_users<'a>(
    shard: &Reader<'_>,
    secret: &ClusterSecret,
    names: impl Iterator<Item = &'a String>,
) -> Result<BTreeMap<String, UserId>> {
    let requested_names: BTreeSet<&String> = names.collect();
    let (mut users, mut after) = (BTreeMap::new(), None);
    while !requested_names.is_empty() {
        let page = shard.list_users(after.as_ref(), PAGE_SIZE)?;
        for (user, _) in &page {
            let names = [user.to_string(), audit_log::audit_id(secret, user.as_str())];
            let names = names
                .into_iter()
                .filter(|name| requested_names.contains(name));
            users.extend(names.map(|name| (name, user.clone())));
        }
        after = page.into_iter().last().map(|(user, _)| user);
        if after.is_none() {
            break;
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
        line.name.is_empty() || !applies_to_whole_account,
        "this command applies to the whole account and does not take a `name`; to remove a \
         single device, use remove-device"
    );
    if replay_command(&line, "", &ClusterSecret::default()).is_some() {
        ensure!(
            line.account.starts_with('#') || UserId::is_valid(&line.account),
            "`account` must be a phone number like +4915112345678 or the name of a service account"
        );
    }
    if matches!(line.command, Action::RemoveDevice | Action::RevokeToken) {
        validate_device_name(&line.name)?;
    }
    ensure!(
        line.command != Action::Block || UserId::is_valid(&line.name),
        "`name` must be the blocked user"
    );
    Ok(line)
}

/// Returns the command that revokes the tokens in a line. `user` is empty if the backup does not
/// have the account, which a token could otherwise create again.
fn token_revocation(line: &AuditRecord, user: &str) -> Option<Command> {
    let tokens = line.revoked_tokens.clone()?;
    Some(Command::RevokeTokens(RevokeTokens {
        user: user.to_owned(),
        user_hash: audit_log::parse_audit_id(&line.account)?.0.to_vec().into(),
        tokens: Some(RevokedTokens {
            issued_before_ms: tokens.issued_before_ms,
            hashes: tokens.hashes,
        }),
    }))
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
    let (user, name) = (user.to_owned(), line.name.clone());
    let remove_webhook = || change_service(Change::Webhook(Webhook::default()));
    let command = match line.command {
        Action::AddDevice => return Some((None, Verdict::DeviceLost)),
        Action::RemoveDevice => {
            let device = line.device.unwrap_or(0);
            Command::RemoveDevice(RemoveDevice { device, user, name, by_device: 0 })
        }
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
        // A restored cluster has new nodes and a new admin token, and raises its feature level
        // automatically.
        | Action::SetNodeState | Action::RecoverShard | Action::SetShardTarget
        | Action::PauseMoves | Action::ResumeMoves
        | Action::FinishUpgrade | Action::ChangeAdminToken => return None,
    };
    Some((Some(command), Verdict::Replayed))
}
