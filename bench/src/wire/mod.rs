//! Protocol clients for the baselines. They are hand-written, so that a generator stays
//! single-threaded and sends all due messages in one batch.

mod amqp;
mod connection;
pub(crate) mod xmpp;

pub(crate) use amqp::AmqpClient;
use anyhow::Result;
pub(crate) use connection::ServerEvent;
use serde::{Deserialize, Serialize};
use xmpp::XmppClient;

/// The protocol of a baseline.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Protocol {
    /// AMQP 0-9-1, with RabbitMQ's publisher confirms.
    Amqp,
    /// XMPP. Senders to offline users request acknowledgments from the server.
    Xmpp,
}

/// A connection that publishes.
pub(crate) enum BaselineClient {
    Amqp(AmqpClient),
    Xmpp(Box<XmppClient>),
}

impl Protocol {
    /// Returns the number of random bytes that fit in a body of this length. XMPP carries text, and
    /// base64 leaves only three quarters of the length for data.
    pub(crate) fn random_bytes(self, body_bytes: usize) -> usize {
        match self {
            Self::Xmpp => body_bytes / 4 * 3,
            Self::Amqp => body_bytes,
        }
    }
}

impl BaselineClient {
    /// Connects a user whose messages the server acknowledges.
    pub(crate) async fn open(protocol: Protocol, server: &str, user: u32) -> Result<Self> {
        Ok(match protocol {
            Protocol::Amqp => Self::Amqp(AmqpClient::open(server).await?),
            Protocol::Xmpp => {
                let mut client = XmppClient::open_as(server, user, "bench").await?;
                client.enable_acks().await?;
                Self::Xmpp(Box::new(client))
            }
        })
    }

    /// Buffers a message. `slot` is its index in the sender's in-flight window, which the response
    /// refers to.
    pub(crate) fn publish(&mut self, slot: usize, to: u32, body: &[u8]) {
        match self {
            Self::Amqp(amqp) => amqp.publish(slot, to, body),
            Self::Xmpp(xmpp) => xmpp.publish(slot, to, body),
        }
    }

    /// Flushes buffered output and waits for the next event. Cancel-safe.
    pub(crate) async fn next(&mut self) -> Result<ServerEvent> {
        match self {
            Self::Amqp(amqp) => amqp.next().await,
            Self::Xmpp(xmpp) => xmpp.next().await,
        }
    }
}
