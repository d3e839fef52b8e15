//! Connections to the rivals, each with its own protocol, written by hand so that a generator stays one thread and sends
//! everything that is due at once.

mod amqp;
mod connection;
pub(crate) mod http;
mod nats;
pub(crate) mod xmpp;

pub(crate) use amqp::Amqp;
use anyhow::{Result, bail};
pub(crate) use connection::ServerEvent;
pub(crate) use nats::Nats;
use serde::{Deserialize, Serialize};
use xmpp::Xmpp;

/// The protocol of a rival.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Protocol {
    /// NATS, with acknowledgements by JetStream.
    Nats,
    /// AMQP 0-9-1, with RabbitMQ's confirms.
    Amqp,
    /// XMPP. Senders to offline users ask the server which messages it has accepted.
    Xmpp,
}

/// One connection that publishes, or receives, or both.
pub(crate) enum Wire {
    Nats(Nats),
    Amqp(Amqp),
    Xmpp(Box<Xmpp>),
}

impl Protocol {
    /// The random bytes in a body of this length. XMPP carries text: in base64 a body holds only three quarters of its
    /// length.
    pub(crate) fn random_bytes(self, body_bytes: usize) -> usize {
        match self {
            Self::Xmpp => body_bytes / 4 * 3,
            Self::Nats | Self::Amqp => body_bytes,
        }
    }
}

impl Wire {
    /// Connects a user that receives nothing.
    pub(crate) async fn open(protocol: Protocol, server: &str, user: u32) -> Result<Self> {
        Ok(match protocol {
            Protocol::Nats => Self::Nats(Nats::open(server, user).await?),
            Protocol::Amqp => Self::Amqp(Amqp::open(server).await?),
            Protocol::Xmpp => Self::Xmpp(Box::new(Xmpp::open(server, user).await?)),
        })
    }

    /// Connects a user that learns which of its messages the server has accepted.
    pub(crate) async fn open_sender(protocol: Protocol, server: &str, user: u32) -> Result<Self> {
        let mut wire = Self::open(protocol, server, user).await?;
        if let Self::Xmpp(xmpp) = &mut wire {
            xmpp.enable_acks().await?;
        }
        Ok(wire)
    }

    /// Connects a user that receives messages. No messages wait for it yet.
    pub(crate) async fn open_receiver(protocol: Protocol, server: &str, user: u32) -> Result<Self> {
        let mut wire = Self::open(protocol, server, user).await?;
        match &mut wire {
            Self::Xmpp(xmpp) => xmpp.send_presence_and_wait().await?,
            Self::Nats(_) | Self::Amqp(_) => bail!("queues have no connected users"),
        }
        Ok(wire)
    }

    /// Connects a user that receives the messages that have waited for it.
    pub(crate) async fn open_with_backlog(
        protocol: Protocol,
        server: &str,
        user: u32,
    ) -> Result<Self> {
        let mut wire = Self::open(protocol, server, user).await?;
        match &mut wire {
            Self::Xmpp(xmpp) => xmpp.send_presence(),
            _ => bail!("no messages wait there for a new connection"),
        }
        Ok(wire)
    }

    /// Writes a message. `slot` is the place among the sender's messages in flight that the answer names.
    pub(crate) fn publish(&mut self, slot: usize, to: u32, body: &[u8]) {
        match self {
            Self::Nats(nats) => nats.publish(slot, to, body),
            Self::Amqp(amqp) => amqp.publish(slot, to, body),
            Self::Xmpp(xmpp) => xmpp.publish(slot, to, body),
        }
    }

    /// Sends what was written, and waits for the next event. Cancel-safe.
    pub(crate) async fn next(&mut self) -> Result<ServerEvent> {
        match self {
            Self::Nats(nats) => nats.next().await,
            Self::Amqp(amqp) => amqp.next().await,
            Self::Xmpp(xmpp) => xmpp.next().await,
        }
    }
}
