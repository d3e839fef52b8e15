//! What has happened after a backup, and must not be undone by its restoration: removed devices and accounts, suspensions, blocks.
//!
//! A list has the lines of the [administrators' log](crate::admin_log), of which those count that say that a command is done. An operator
//! adds lines for what users have done themselves, with a phone number as `account`, and without `time`.

use std::collections::BTreeMap;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context as _, Result, ensure};
use roost_proto::storage::command::Command;
use roost_proto::storage::service_change::Change;
use roost_proto::storage::{
    ChangeService, RemoveAccount, RemoveDevice, ServiceChange, SetBlocked, SetLock, Suspend, User,
};

use crate::admin_log::{self, Action, Line};
use crate::auth::{ClusterSecret, Hash};
use crate::shard::read::Reader;
use crate::storage;
use crate::types::{UserId, check_device_name};

/// The clock that has dated a line may be this far behind that of the backup.
const MARGIN: Duration = Duration::from_secs(10);

/// Accounts that are read at a time.
const PAGE: usize = 1_024;

/// The lines of several lists, in the order in which they are repeated.
#[derive(Debug, Default)]
pub struct List(Vec<Listed>);

#[derive(Debug)]
struct Listed {
    time_ms: u64,
    /// The file and the number of the line.
    origin: String,
    line: Line,
}

impl List {
    /// Adds the lines of a file that can be repeated, and that the backup with this time may lack.
    ///
    /// # Errors
    /// The first line that is invalid, by its number.
    pub fn add(&mut self, file: &str, text: &str, backup_ms: u64) -> Result<()> {
        let lines = (1..)
            .zip(text.lines())
            .filter(|(_, text)| !text.trim().is_empty());
        for (number, text) in lines {
            let origin = format!("{file}, line {number}");
            let (time_ms, line) = parse(text).with_context(|| origin.clone())?;
            let is_later = time_ms >= backup_ms.saturating_sub(MARGIN.as_millis() as u64);
            let is_done = line.is_done || line.time.is_empty();
            if is_later && is_done && command(&line, "", &ClusterSecret::default()).is_some() {
                self.0.push(Listed {
                    time_ms,
                    origin,
                    line,
                });
            }
        }
        self.0.sort_by_key(|listed| listed.time_ms);
        Ok(())
    }

    /// Where each line is that has to be repeated.
    pub fn origins(&self) -> impl Iterator<Item = &str> {
        self.0.iter().map(|listed| listed.origin.as_str())
    }

    /// The commands for the accounts and devices that one shard has, each with the origin of its line.
    ///
    /// # Errors
    /// Errors of the store.
    pub fn commands(
        &self,
        shard: &Reader<'_>,
        secret: &ClusterSecret,
    ) -> Result<Vec<(&str, Command)>, storage::Error> {
        let named = self
            .0
            .iter()
            .map(|listed| (listed.line.account.as_str(), None));
        let mut users: BTreeMap<&str, Option<(UserId, User)>> = named.collect();
        let mut after = None;
        while !users.is_empty() {
            let page = shard.list_users(after.as_ref(), PAGE)?;
            for (user, row) in &page {
                for name in [user.as_str(), &admin_log::name_of(secret, user.as_str())] {
                    if let Some(found) = users.get_mut(name) {
                        *found = Some((user.clone(), row.clone()));
                    }
                }
            }
            after = page.into_iter().last().map(|(user, _)| user);
            if after.is_none() {
                break;
            }
        }
        let commands = self.0.iter().filter_map(|Listed { origin, line, .. }| {
            let (user, row) = users.get(line.account.as_str())?.as_ref()?;
            // The removal of an unknown device succeeds, but the device may only have had another name.
            let is_known = row.devices.iter().any(|device| device.name == line.name);
            let command = command(line, user.as_str(), secret)?;
            (is_known || line.command != Action::RemoveDevice).then_some((origin.as_str(), command))
        });
        Ok(commands.collect())
    }
}

/// A line with its time. Lines without one come last.
fn parse(text: &str) -> Result<(u64, Line)> {
    let line: Line = serde_json::from_str(text)?;
    if command(&line, "", &ClusterSecret::default()).is_some() {
        let is_account = line.account.starts_with('#') || UserId::is_valid(&line.account);
        ensure!(
            is_account,
            "`account` is no phone number like +4915112345678, and no name of a service"
        );
    }
    match line.command {
        Action::RemoveDevice => check_device_name(&line.name)?,
        Action::Block => ensure!(
            UserId::is_valid(&line.name),
            "`name` must be the blocked user"
        ),
        _ => {}
    }
    if line.time.is_empty() {
        return Ok((u64::MAX, line));
    }
    let time = humantime::parse_rfc3339(&line.time)?.duration_since(UNIX_EPOCH)?;
    Ok((time.as_millis() as u64, line))
}

/// What repeats a line. `None` for commands that need a secret, or change no account.
fn command(line: &Line, user: &str, secret: &ClusterSecret) -> Option<Command> {
    let (user, name) = (user.to_owned(), line.name.clone());
    Some(match line.command {
        Action::RemoveDevice => Command::RemoveDevice(RemoveDevice {
            user,
            name,
            by_device: 0,
        }),
        Action::RemoveAccount => Command::RemoveAccount(RemoveAccount {
            user,
            ..RemoveAccount::default()
        }),
        Action::Suspend | Action::Resume => Command::Suspend(Suspend {
            user,
            suspended: line.command == Action::Suspend,
        }),
        Action::Unlock => Command::SetLock(SetLock {
            user,
            ..SetLock::default()
        }),
        Action::Block => Command::SetBlocked(SetBlocked {
            user,
            by_device: 0,
            peer: name,
            blocked: true,
        }),
        // A new token of the same name has ended the old one.
        Action::RevokeToken | Action::GrantToken => Command::ChangeService(ChangeService {
            key_hash: Hash::of(&secret.service_key(&user))
                .as_bytes()
                .to_vec()
                .into(),
            user,
            change: Some(ServiceChange {
                change: Some(Change::Revoke(name)),
            }),
        }),
        _ => return None,
    })
}
