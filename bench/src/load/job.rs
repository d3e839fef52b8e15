//! The job of one generator process, which the coordinator sends as one line of JSON.

use std::path::PathBuf;

use anyhow::Result;
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;

use crate::users::Users;
use crate::wire::Protocol;

/// Number of sessions that one process opens concurrently.
pub(super) const OPEN_CONCURRENCY: usize = 64;

/// A load and its target servers.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Job {
    /// Protocol of a baseline's servers, or `None` for Roost's native protocol.
    pub(crate) baseline_protocol: Option<Protocol>,
    /// Servers across which senders and pairs are spread: URLs for Roost, `host:port` for
    /// baselines.
    pub(crate) servers: Vec<String>,
    /// PEM file with the certificate of Roost's servers, or `None` for plaintext.
    pub(crate) certificate: Option<PathBuf>,
    pub(crate) load: Load,
}

/// The workload of a job. Baselines support only `Sends`.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) enum Load {
    /// Messages to offline users.
    Sends(Sends),
    /// Like `Sends`, but all connections belong to the first sender.
    Flood(Sends),
    /// Messages from each sender to its own receiver, which is connected to another server.
    Pairs(Pairs),
    /// Users connect and then stay idle.
    Idle(Users),
    /// Like `Idle`, but many sessions share each connection.
    IdleMultiplexed(Users),
    /// All users connect simultaneously, and each receives and acknowledges the given number of
    /// queued messages.
    Storm(Users, u64),
    /// Like `Pairs`, but sessions may break and every message is tracked. The number is the total
    /// message count across all senders.
    ReliablePairs(Pairs, u64),
    /// Messages to a group whose members are all online.
    Group(Group),
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Sends {
    pub(crate) senders: Users,
    pub(crate) recipients: Users,
    pub(crate) choice: RecipientChoice,
    pub(crate) body_bytes: usize,
    /// Baselines support only `Pace::Window`.
    pub(crate) pace: Pace,
    /// Total message count across all senders, or `None` to run indefinitely.
    pub(crate) messages: Option<u64>,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Pairs {
    pub(crate) senders: Users,
    pub(crate) receivers: Users,
    pub(crate) body_bytes: usize,
    pub(crate) pace: Pace,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Group {
    /// The first member is the sender.
    pub(crate) members: Users,
    pub(crate) body_bytes: usize,
    pub(crate) pace: Pace,
}

/// Strategy for choosing the next recipient.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) enum RecipientChoice {
    /// At random.
    Random,
    /// Round-robin, so that all recipients get the same number of messages.
    RoundRobin,
}

/// The senders' pacing.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) enum Pace {
    /// Closed loop: each sender keeps this many messages in flight.
    Window(usize),
    /// Open loop: this many messages per second across all senders, even if the server falls
    /// behind. Latency is measured from a message's due time, so it includes server stalls.
    PerSecond(f64),
}

/// The tasks of a load. The load is finished when all of them have exited.
pub(super) type Tasks = JoinSet<Result<()>>;
/// Starts the tasks of a load whose sessions are open.
pub(super) type StartFn = Box<dyn FnOnce(&mut Tasks)>;

impl Job {
    /// Splits the job across at most `parts` processes.
    pub(crate) fn split(&self, parts: u32) -> Vec<Self> {
        let loads = self.load.split(parts).into_iter();
        loads
            .map(|load| Self {
                load,
                ..self.clone()
            })
            .collect()
    }
}

impl Load {
    fn split(self, parts: u32) -> Vec<Self> {
        match self {
            Self::Sends(sends) => {
                let senders = sends.senders.split(parts);
                let count = senders.len() as u64;
                let part = |senders| Sends {
                    senders,
                    pace: sends.pace.split(count),
                    messages: sends.messages.map(|messages| messages / count),
                    ..sends
                };
                senders.into_iter().map(part).map(Self::Sends).collect()
            }
            Self::Pairs(pairs) => {
                let senders = pairs.senders.split(parts);
                let pace = pairs.pace.split(senders.len() as u64);
                let user_pairs = senders.into_iter().zip(pairs.receivers.split(parts));
                let part = |(senders, receivers)| Pairs {
                    senders,
                    receivers,
                    pace,
                    ..pairs
                };
                user_pairs.map(part).map(Self::Pairs).collect()
            }
            Self::Idle(users) => users.split(parts).into_iter().map(Self::Idle).collect(),
            Self::Storm(users, messages) => {
                let parts = users.split(parts).into_iter();
                parts.map(|users| Self::Storm(users, messages)).collect()
            }
            // One process is enough: these loads are small or throttled by the servers.
            Self::IdleMultiplexed(_)
            | Self::ReliablePairs(..)
            | Self::Flood(_)
            | Self::Group(_) => vec![self],
        }
    }
}

impl Sends {
    /// Returns the message count for the `n`th of `senders` senders.
    pub(super) fn messages_for_sender(&self, n: u64, senders: u64) -> Option<u64> {
        let share = |total| total / senders + u64::from(n < total % senders);
        self.messages.map(share)
    }
}

impl Pace {
    fn split(self, parts: u64) -> Self {
        match self {
            Self::Window(window) => Self::Window(window),
            Self::PerSecond(rate) => Self::PerSecond(rate / parts as f64),
        }
    }
}

/// Returns the server for the `n`th session.
pub(super) fn pick_server(servers: &[String], n: u32) -> &str {
    &servers[n as usize % servers.len()]
}
