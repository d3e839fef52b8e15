//! A wrapper around the library client that records every invocation, response and delivery in the
//! history.

use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use bytes::Bytes;
use futures::StreamExt as _;
use futures::future::try_join_all;
use futures::stream::{self, BoxStream};
use roost_client::{
    AttachOptions, Client, Credentials, Cursor, Delivery, Incoming, Options, SendHandle,
    SendOptions, SendResult, Status,
};
use tokio::sync::Mutex;

use crate::test_cluster::{device, with_timeout};
use roost_checker::history::{
    ClientId, DeliveryStatus, Device, Digest, Event, History, MessageRef,
};

/// Number of entries between the acks of [`RecordingClient::auto_acked_entries`]. Must be smaller
/// than the client's receive window.
const ACK_INTERVAL_ENTRIES: usize = 100;

/// A client that records its operations in a history, under a single client id.
#[derive(Debug)]
pub struct RecordingClient {
    client: Client,
    client_id: ClientId,
    history: History,
    /// Held from the moment a send is recorded until the message is submitted to the client, so
    /// that the history matches the client's send order.
    send_lock: Mutex<()>,
}

/// A message that was submitted to the client and is still awaiting a response.
#[derive(Debug)]
pub struct PendingSend {
    /// Resolves to the response. [`RecordingClient::wait_for_response`] awaits and records it.
    pub handle: SendHandle,
}

impl RecordingClient {
    /// Starts a client.
    ///
    /// # Errors
    /// Fails if the options are invalid.
    pub fn connect(history: &History, options: Options) -> Result<Self> {
        let device = device(&options.credentials);
        let cursor = options
            .attach
            .and_then(|attach| attach.cursor)
            .map(to_message_ref);
        // Record the start before the client has a chance to do anything.
        let client_id = history.start_client(&device, cursor);
        Ok(Self {
            client: Client::connect(options)?,
            client_id,
            history: history.clone(),
            send_lock: Mutex::new(()),
        })
    }

    /// Starts a client that receives from `cursor` or, if it is `None`, from the device's
    /// server-side cursor.
    ///
    /// # Errors
    /// Same as [`RecordingClient::connect`].
    pub fn listen(history: &History, options: Options, cursor: Option<Cursor>) -> Result<Self> {
        let attach = AttachOptions {
            cursor,
            ..AttachOptions::default()
        };
        Self::attach(history, options, attach)
    }

    /// Starts a client that receives with the given options.
    ///
    /// # Errors
    /// Same as [`RecordingClient::connect`].
    pub fn attach(history: &History, options: Options, attach: AttachOptions) -> Result<Self> {
        Self::connect(history, options.attach(attach))
    }

    /// Returns the underlying client, for calls that the history does not record.
    #[must_use]
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// Returns the client's id in the history.
    #[must_use]
    pub fn client_id(&self) -> ClientId {
        self.client_id
    }

    /// Submits a message to the client.
    ///
    /// # Errors
    /// Fails if the client has stopped.
    pub async fn send(
        &self,
        to: &str,
        id: &str,
        body: impl Into<Bytes>,
        ttl: Option<Duration>,
    ) -> Result<PendingSend> {
        let body = body.into();
        let _guard = self.send_lock.lock().await;
        self.history.record(Event::Sent {
            client: self.client_id,
            to: to.to_owned(),
            id: id.to_owned(),
            body: Digest::of(&body),
            ttl_ms: ttl.map(|ttl| ttl.as_millis() as u64),
        });
        let options = SendOptions {
            ttl,
            ..SendOptions::default().id(id)
        };
        let handle = self.client.send(to, body, options).await?;
        Ok(PendingSend { handle })
    }

    /// Waits for the response to a message.
    ///
    /// # Errors
    /// Fails on timeout, or if the client has stopped.
    pub async fn wait_for_response(
        &self,
        pending: PendingSend,
        timeout: Duration,
    ) -> Result<SendResult> {
        let PendingSend { handle } = pending;
        let id = handle.id().to_owned();
        let response = with_timeout(timeout, &format!("the response to {id}"), handle).await??;
        self.record_response(&response);
        Ok(response)
    }

    /// Sends all `bodies` in a pipeline, with the ids `prefix-1`, `prefix-2`, ..., and waits until
    /// all of them are accepted.
    ///
    /// # Errors
    /// Fails on timeout, if a message is rejected, or if the client has stopped.
    pub async fn send_all(
        &self,
        to: &str,
        prefix: &str,
        bodies: &[Vec<u8>],
        timeout: Duration,
    ) -> Result<Vec<SendResult>> {
        let mut pending = Vec::with_capacity(bodies.len());
        for (number, body) in (1..).zip(bodies) {
            let id = format!("{prefix}-{number}");
            pending.push(self.send(to, &id, body.clone(), None).await?);
        }
        let responses = pending
            .into_iter()
            .map(|pending| self.wait_for_response(pending, timeout));
        let responses = try_join_all(responses).await?;
        match responses.iter().find(|response| !response.is_accepted()) {
            Some(rejection) => bail!("{} was rejected: {:?}", rejection.id, rejection.error),
            None => Ok(responses),
        }
    }

    /// Records whether a message was accepted or rejected.
    pub fn record_response(&self, response: &SendResult) {
        let client = self.client_id;
        let to = response.to.clone();
        let id = response.id.clone();
        match (response.message_ref, &response.error) {
            (Some(cursor), _) => {
                let message_ref = to_message_ref(cursor);
                self.history.record(Event::Accepted {
                    client,
                    to,
                    id,
                    message_ref,
                });
                self.record_receipt(response);
            }
            (None, error) => self.history.record(Event::Rejected {
                client,
                to,
                id,
                code: error
                    .as_ref()
                    .map_or("NO_CODE", |error| error.code.as_str_name())
                    .to_owned(),
                retryable: error.as_ref().is_some_and(|error| error.retryable),
            }),
        }
    }

    /// Records the delivery status that a response carries, if any.
    pub fn record_receipt(&self, response: &SendResult) {
        let status = match response.status {
            Status::Delivered => DeliveryStatus::Delivered,
            Status::Read => DeliveryStatus::Read,
            Status::Expired => DeliveryStatus::Expired,
            Status::Accepted | Status::Rejected | Status::Unspecified => return,
        };
        self.history.record(Event::ReceiptReceived {
            client: self.client_id,
            to: response.to.clone(),
            id: response.id.clone(),
            status,
        });
    }

    /// Waits until a message reaches at least the given status or expires.
    ///
    /// # Errors
    /// Fails on timeout, or if the client has stopped.
    pub async fn wait_for_status(
        &self,
        response: &SendResult,
        status: Status,
        timeout: Duration,
    ) -> Result<SendResult> {
        let description = format!("the {status:?} receipt for {}", response.id);
        let response = with_timeout(
            timeout,
            &description,
            self.client.wait_status(response, status),
        )
        .await?
        .with_context(|| description.clone())?;
        self.record_receipt(&response);
        Ok(response)
    }

    /// Records that this client has finished waiting for its receipts.
    pub fn record_settled(&self) {
        self.history.record(Event::Settled {
            client: self.client_id,
        });
    }

    /// Returns the next item in the queue, or `None` if the client has stopped.
    pub async fn next(&self) -> Option<Incoming> {
        let incoming = self.client.entries().next().await?;
        let client = self.client_id;
        match &incoming {
            Incoming::Delivery(delivery) => self.history.record(Event::Delivered {
                client,
                cursor: to_message_ref(delivery.cursor()),
                message_ref: to_message_ref(
                    delivery.envelope.message_ref.unwrap_or_default().into(),
                ),
                from: Device {
                    user: delivery.envelope.from.clone(),
                    device: delivery.envelope.device,
                },
                id: delivery.envelope.id.clone(),
                body: Digest::of(&delivery.envelope.body),
            }),
            // The checker treats these entries as skipped, because they are not messages addressed
            // to this user.
            Incoming::Copy(entry) | Incoming::Notice(entry) => {
                self.history.record(Event::Skipped {
                    client,
                    first: to_message_ref(entry.cursor()),
                    last: entry.seq,
                });
            }
            Incoming::Skipped {
                incarnation,
                first,
                last,
                ..
            } => self.history.record(Event::Skipped {
                client,
                first: MessageRef {
                    incarnation: *incarnation,
                    seq: *first,
                },
                last: *last,
            }),
            // Deliberately not recorded. This client is the only one that acks for its device, so
            // the checker reports the missing entries as a gap.
            Incoming::Missing { .. } => {}
        }
        Some(incoming)
    }

    /// Returns the items in the queue, and acks often enough to keep the receive window open. The
    /// stream ends when the client stops.
    ///
    /// Every item counts toward the next ack, because items that the caller ignores, such as
    /// redeliveries, also occupy the window. Each stream counts from zero, so a caller that opens
    /// many short streams must acknowledge by itself.
    pub fn auto_acked_entries(&self) -> BoxStream<'_, Incoming> {
        stream::unfold(1_usize, move |count| async move {
            let incoming = self.next().await?;
            if count.is_multiple_of(ACK_INTERVAL_ENTRIES) {
                self.ack_no_wait(incoming.cursor());
            }
            Some((incoming, count + 1))
        })
        .boxed()
    }

    /// Receives `count` entries and returns them in arrival order. Acks only as often as needed to
    /// keep the client's window open.
    ///
    /// # Errors
    /// Fails on timeout. The error reports how many entries arrived.
    pub async fn receive(&self, count: usize, timeout: Duration) -> Result<Vec<Delivery>> {
        let mut deliveries = Vec::new();
        let receive = async {
            let mut entries = self.auto_acked_entries();
            while deliveries.len() < count {
                match entries.next().await {
                    Some(Incoming::Delivery(delivery)) => deliveries.push(delivery),
                    Some(_) => {}
                    None => return Err(self.client.ended().await),
                }
            }
            Ok(())
        };
        let result = with_timeout(timeout, &format!("{count} entries to arrive"), receive).await;
        result.with_context(|| format!("only {} entries arrived", deliveries.len()))??;
        Ok(deliveries)
    }

    /// Acks everything up to `cursor` and waits for the commit.
    ///
    /// # Errors
    /// Fails if the ack is rejected or not committed in time.
    pub async fn ack(&self, cursor: Cursor, timeout: Duration) -> Result<()> {
        self.ack_no_wait(cursor);
        with_timeout(
            timeout,
            "the ack to be committed",
            self.client.acked(cursor),
        )
        .await??;
        self.history.record(Event::AckCommitted {
            client: self.client_id,
            cursor: to_message_ref(cursor),
        });
        Ok(())
    }

    /// Acks everything up to `cursor` without waiting for the commit.
    pub fn ack_no_wait(&self, cursor: Cursor) {
        self.history.record(Event::AckCalled {
            client: self.client_id,
            cursor: to_message_ref(cursor),
        });
        self.client.ack(cursor);
    }

    /// Marks a chat as read up to `delivery` and waits for the commit.
    ///
    /// # Errors
    /// Fails if the read mark is rejected or not committed in time.
    pub async fn mark_read(&self, delivery: &Delivery, timeout: Duration) -> Result<()> {
        let client = self.client_id;
        let from = delivery.envelope.from.clone();
        let cursor = to_message_ref(delivery.cursor());
        self.history.record(Event::ReadCalled {
            client,
            from: from.clone(),
            cursor,
        });
        let commit = self.client.mark_read(delivery);
        with_timeout(timeout, "a read mark to be committed", commit).await??;
        self.history.record(Event::ReadCommitted {
            client,
            from,
            cursor,
        });
        Ok(())
    }

    /// Closes the session.
    pub async fn close(self) {
        self.client.close().await;
    }
}

fn to_message_ref(cursor: Cursor) -> MessageRef {
    MessageRef {
        incarnation: cursor.incarnation,
        seq: cursor.seq,
    }
}

/// Records that a device has received every message that it will ever receive.
pub fn record_drained(history: &History, credentials: &Credentials) {
    history.record(Event::Drained {
        device: device(credentials),
    });
}
