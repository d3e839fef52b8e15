//! What one generator process does. The coordinator sends it as one line of JSON.

use std::path::PathBuf;

use anyhow::Result;
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;

use crate::users::Users;
use crate::wire::Protocol;

/// Sessions that one process opens at the same time.
pub(super) const OPEN_CONCURRENCY: usize = 64;

/// A load and the servers that get it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Job {
    /// The protocol of a rival's servers. `None`: Roost's own.
    pub(crate) rival: Option<Protocol>,
    /// Senders and pairs are spread over them: URLs of Roost, `host:port` of others.
    pub(crate) servers: Vec<String>,
    /// The certificate of Roost's servers, as a PEM file. `None`: without TLS.
    pub(crate) certificate: Option<PathBuf>,
    pub(crate) load: Load,
}

/// What the users of a job do.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) enum Load {
    /// Messages to users that are offline.
    Sends(Sends),
    /// As `Sends`, but all senders are connections of the first one. Not for rivals.
    Flood(Sends),
    /// Messages from each sender to its own receiver, which is connected to another server.
    Pairs(Pairs),
    /// Users connect and then do nothing.
    Idle(Users),
    /// This number of messages waits for each user: all connect at once, receive the messages and acknowledge them.
    Storm(Users, u64),
    /// Pairs whose sessions may break, with this number of messages of all senders together: each is accounted for. Not
    /// for rivals.
    Careful(Pairs, u64),
    /// Messages to the members of groups, who are all connected. Not for rivals.
    Groups(Groups),
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Sends {
    pub(crate) senders: Users,
    pub(crate) recipients: Users,
    pub(crate) choice: RecipientChoice,
    pub(crate) body_bytes: usize,
    /// For rivals only a window.
    pub(crate) pace: Pace,
    /// Messages of all senders together, after which the job is finished. `None`: the job has no end.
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
pub(crate) struct Groups {
    /// The members of all groups together.
    pub(crate) members: Users,
    /// Members of each group. One of them writes.
    pub(crate) size: u32,
    /// Whether there are groups. Otherwise he writes to the other members one by one.
    pub(crate) is_shared: bool,
    pub(crate) body_bytes: usize,
    pub(crate) pace: Pace,
}

/// How a sender chooses the next recipient.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) enum RecipientChoice {
    /// At random.
    Any,
    /// In turn, so that all recipients get the same number of messages.
    InTurn,
}

/// How fast the senders send.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) enum Pace {
    /// Closed loop: each sender always has this number of messages in flight.
    Window(usize),
    /// Open loop: this number of messages per second, all senders together, even if the server does not keep up.
    /// Latencies count from the time when a message was due, so they include stalls of the server.
    PerSecond(f64),
}

/// The tasks of a load. It is finished when all of them have ended.
pub(super) type Tasks = JoinSet<Result<()>>;
/// Starts the tasks of a load whose sessions are open.
pub(super) type Start = Box<dyn FnOnce(&mut Tasks)>;

impl Job {
    /// Divides the job among at most `parts` processes.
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
                    pace: sends.pace.share(count),
                    messages: sends.messages.map(|messages| messages / count),
                    ..sends
                };
                senders.into_iter().map(part).map(Self::Sends).collect()
            }
            Self::Pairs(pairs) => {
                let senders = pairs.senders.split(parts);
                let pace = pairs.pace.share(senders.len() as u64);
                let both = senders.into_iter().zip(pairs.receivers.split(parts));
                let part = |(senders, receivers)| Pairs {
                    senders,
                    receivers,
                    pace,
                    ..pairs
                };
                both.map(part).map(Self::Pairs).collect()
            }
            Self::Idle(users) => users.split(parts).into_iter().map(Self::Idle).collect(),
            Self::Storm(users, messages) => {
                let parts = users.split(parts).into_iter();
                parts.map(|users| Self::Storm(users, messages)).collect()
            }
            // One process is enough: such a load is small, or held back by the servers.
            Self::Careful(..) | Self::Flood(_) | Self::Groups(_) => vec![self],
        }
    }
}

impl Sends {
    /// The messages of the `n`th of `senders` senders.
    pub(super) fn share(&self, n: u64, senders: u64) -> Option<u64> {
        let share = |all| all / senders + u64::from(n < all % senders);
        self.messages.map(share)
    }
}

impl Pace {
    fn share(self, parts: u64) -> Self {
        match self {
            Self::Window(window) => Self::Window(window),
            Self::PerSecond(rate) => Self::PerSecond(rate / parts as f64),
        }
    }
}

/// The server of the `n`th session.
pub(super) fn server(servers: &[String], n: u32) -> &str {
    &servers[n as usize % servers.len()]
}
