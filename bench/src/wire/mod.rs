//! Protocol clients for the baselines. They are hand-written, so that a generator stays
//! single-threaded and sends all due messages in one batch.

mod amqp;
pub(crate) mod connection;
pub(crate) mod http;
mod nats;
pub(crate) mod xmpp;

pub(crate) use amqp::AmqpClient;
use anyhow::{Result, bail};
pub(crate) use connection::ServerEvent;
pub(crate) use nats::NatsClient;
use serde::{Deserialize, Serialize};
use xmpp::XmppClient;

/// The protocol of a baseline.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Protocol {
    /// NATS, with JetStream acknowledgments.
    Nats,
    /// AMQP 0-9-1, with RabbitMQ's publisher confirms.
    Amqp,
    /// XMPP. Senders to offline users request acknowledgments from the server.
    Xmpp,
}

/// A connection that publishes, receives, or both.
pub(crate) enum BaselineClient {
    Nats(NatsClient),
    Amqp(AmqpClient),
    Xmpp(Box<XmppClient>),
}

impl Protocol {
    /// Returns the number of random bytes that fit in a body of this length. XMPP carries text, and
    /// base64 leaves only three quarters of the length for data.
    pub(crate) fn random_bytes(self, body_bytes: usize) -> usize {
        match self {
            Self::Xmpp => body_bytes / 4 * 3,
            Self::Nats | Self::Amqp => body_bytes,
        }
    }
}

impl BaselineClient {
    /// Connects a user that does not receive messages.
    pub(crate) async fn open(protocol: Protocol, server: &str, user: u32) -> Result<Self> {
        Ok(match protocol {
            Protocol::Nats => Self::Nats(NatsClient::open(server, user).await?),
            Protocol::Amqp => Self::Amqp(AmqpClient::open(server).await?),
            Protocol::Xmpp => Self::Xmpp(Box::new(XmppClient::open(server, user).await?)),
        })
    }

    /// Connects a user whose messages the server acknowledges.
    pub(crate) async fn open_sender(protocol: Protocol, server: &str, user: u32) -> Result<Self> {
        let mut client = Self::open(protocol, server, user).await?;
        if let Self::Xmpp(xmpp) = &mut client {
            xmpp.enable_acks().await?;
        }
        Ok(client)
    }

    /// Connects a user that receives messages and has none queued yet.
    pub(crate) async fn open_receiver(protocol: Protocol, server: &str, user: u32) -> Result<Self> {
        let mut client = Self::open(protocol, server, user).await?;
        match &mut client {
            Self::Xmpp(xmpp) => xmpp.send_presence_and_wait().await?,
            Self::Nats(_) | Self::Amqp(_) => {
                bail!("message brokers do not support online receivers")
            }
        }
        Ok(client)
    }

    /// Connects a user that receives previously queued messages.
    pub(crate) async fn open_with_backlog(
        protocol: Protocol,
        server: &str,
        user: u32,
    ) -> Result<Self> {
        let mut client = Self::open(protocol, server, user).await?;
        match &mut client {
            Self::Xmpp(xmpp) => xmpp.send_presence(),
            _ => bail!("this protocol does not deliver queued messages on connect"),
        }
        Ok(client)
    }

    /// Buffers a message. `slot` is its index in the sender's in-flight window, which the response
    /// refers to.
    pub(crate) fn publish(&mut self, slot: usize, to: u32, body: &[u8]) {
        match self {
            Self::Nats(nats) => nats.publish(slot, to, body),
            Self::Amqp(amqp) => amqp.publish(slot, to, body),
            Self::Xmpp(xmpp) => xmpp.publish(slot, to, body),
        }
    }

    /// Flushes buffered output and waits for the next event. Cancel-safe.
    pub(crate) async fn next(&mut self) -> Result<ServerEvent> {
        match self {
            Self::Nats(nats) => nats.next().await,
            Self::Amqp(amqp) => amqp.next().await,
            Self::Xmpp(xmpp) => xmpp.next().await,
        }
    }
}
