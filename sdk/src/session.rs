//! The task that sends the outbox and stores what arrives.
//!
//! It has one way to recover from a failure, such as a full disk: it drops the client and starts
//! over from the store, as a restarted process would.

use std::collections::HashSet;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use roost_client::{
    AttachOptions, Client, Event, Incoming, Lagged, Receipt, SendOptions, SendResult,
};
use tokio::task::JoinSet;

use crate::shared::Shared;
use crate::{ConnectionState, Error};

/// Delay before the session restarts after a failure of the store.
const RESTART_DELAY: Duration = Duration::from_secs(2);
/// Maximum number of entries, receipts or responses in one transaction.
const BATCH_MAX: usize = 256;
/// Idle time before a ping. The protocol requires one at least every 30 s.
const PING_INTERVAL: Duration = Duration::from_secs(29);
/// Time to wait for the response to a ping.
const PING_TIMEOUT: Duration = Duration::from_secs(10);

/// The sort key of a message, and the response to sending it or to querying its status.
type Response = (i64, Result<SendResult, roost_client::Error>);

struct Session<'a> {
    shared: &'a Arc<Shared>,
    client: Arc<Client>,
    /// The sort keys in `sends` and `queries`.
    in_flight: HashSet<i64>,
    sends: FuturesUnordered<BoxFuture<'a, Response>>,
    /// Separate tasks, because a query that is not polled could block sends in the client's queue.
    queries: JoinSet<Response>,
}

/// Maintains a session until the server ends it for good.
pub(crate) async fn run(shared: Arc<Shared>) {
    loop {
        // A separate task turns a panic into an error.
        let attempt = tokio::spawn(connect_and_serve(Arc::clone(&shared)));
        let Err(error) = attempt.await.map_err(Error::from).flatten();
        if let Error::Server {
            code,
            is_retryable: false,
            ..
        } = error
        {
            shared.state.send_replace(ConnectionState::Closed { code });
            return;
        }
        shared.state.send_replace(ConnectionState::Offline {
            reason: error.to_string(),
        });
        tokio::time::sleep(RESTART_DELAY).await;
    }
}

async fn connect_and_serve(shared: Arc<Shared>) -> Result<Infallible, Error> {
    let account = loop {
        match shared.transact(|tx| tx.account()).await? {
            Some(account) => break account,
            None => shared.written.notified().await,
        }
    };
    shared.state.send_replace(ConnectionState::Connecting);
    let attach = AttachOptions {
        cursor: shared.transact(|tx| tx.cursor()).await?,
        ..AttachOptions::default()
    };
    let client = Client::connect(roost_client::Options {
        ping_interval: PING_INTERVAL,
        idle_timeout: PING_INTERVAL + PING_TIMEOUT,
        ..roost_client::Options::new(shared.servers.clone(), account)
            .attach(attach)
            .watch()
    })?;
    // The previous process may have stored entries without acknowledging them.
    if let Some(cursor) = attach.cursor {
        client.ack(cursor);
    }
    let session = Session {
        shared: &shared,
        client: Arc::new(client),
        in_flight: HashSet::new(),
        sends: FuturesUnordered::new(),
        queries: JoinSet::new(),
    };
    session.serve().await
}

impl Session<'_> {
    /// The client's task shares this task's thread, so it cannot run before these subscriptions,
    /// or between polling the events and polling the receipts. `ReceiptsMissed` is therefore
    /// handled before any later receipt.
    async fn serve(mut self) -> Result<Infallible, Error> {
        let mut events = self.client.events();
        let mut receipts = self.client.receipts().ready_chunks(BATCH_MAX);
        let mut entries = self.client.entries().ready_chunks(BATCH_MAX);
        loop {
            tokio::select! {
                biased;
                error = self.client.ended() => return Err(error.into()),
                Some(event) = events.next() => self.handle_event(event.map_err(lagged)?).await?,
                Some(batch) = receipts.next() => self.store_receipts(batch).await?,
                Some(response) = self.sends.next() => self.store_responses(response).await?,
                Some(response) = self.queries.join_next() => self.store_status(response?).await?,
                () = self.shared.written.notified() => self.start_requests().await?,
                Some(batch) = entries.next() => self.store_entries(batch).await?,
            }
        }
    }

    async fn handle_event(&mut self, event: Event) -> Result<(), Error> {
        match event {
            Event::Connected { .. } => {
                self.shared.state.send_replace(ConnectionState::Online);
                self.start_requests().await?;
            }
            Event::Disconnected { reason } => {
                self.shared
                    .state
                    .send_replace(ConnectionState::Offline { reason });
            }
            Event::ReceiptsMissed { up_to } => {
                self.shared
                    .transact(|tx| tx.mark_statuses_unknown())
                    .await?;
                self.client.ack_receipts(up_to);
            }
            // The client recovers from the other events on its own.
            _ => {}
        }
        Ok(())
    }

    /// Sends the head of the outbox, and queries the statuses that are unknown.
    async fn start_requests(&mut self) -> Result<(), Error> {
        let client = &self.client;
        let Some(now_ms) = client.server_time_ms() else {
            return Ok(());
        };
        let load = self
            .shared
            .transact(move |tx| Ok((tx.prepare_sends(now_ms)?, tx.unknown_statuses()?)));
        let (outbox, unknown) = load.await?;
        for (key, envelope) in outbox {
            if self.in_flight.insert(key) {
                let options = SendOptions {
                    sent_at_ms: Some(envelope.sent_at_ms),
                    ..SendOptions::default().id(envelope.id)
                };
                let response = client.send(envelope.to, envelope.body, options).await?;
                self.sends
                    .push(response.map(move |result| (key, result)).boxed());
            }
        }
        for (key, message, next_status) in unknown {
            if self.in_flight.insert(key) {
                let client = Arc::clone(client);
                let query =
                    async move { (key, client.wait_status(&message.into(), next_status).await) };
                self.queries.spawn(query);
            }
        }
        Ok(())
    }

    /// Stores a send's response, together with the others that are ready.
    async fn store_responses(&mut self, first: Response) -> Result<(), Error> {
        let ready = std::iter::from_fn(|| self.sends.next().now_or_never().flatten());
        let mut results = Vec::new();
        for (key, result) in std::iter::once(first).chain(ready).take(BATCH_MAX) {
            self.in_flight.remove(&key);
            results.push((key, result?));
        }
        self.shared
            .transact(move |tx| {
                results
                    .into_iter()
                    .try_for_each(|(key, result)| match result.error {
                        Some(error) => tx.reject(key, error.code),
                        None => {
                            tx.accept(key, result.message_ref.unwrap_or_default(), result.status)
                        }
                    })
            })
            .await
    }

    async fn store_status(&mut self, (key, result): Response) -> Result<(), Error> {
        self.in_flight.remove(&key);
        let status = match result {
            Ok(result) => Some(result.status),
            Err(roost_client::Error::Rejected(_)) => None,
            Err(error) => return Err(error.into()),
        };
        self.shared
            .transact(move |tx| tx.resolve_status(key, status))
            .await
    }

    async fn store_receipts(&mut self, batch: Vec<Result<Receipt, Lagged>>) -> Result<(), Error> {
        let revision = batch
            .iter()
            .flatten()
            .last()
            .map_or(0, |receipt| receipt.revision);
        let store = self.shared.transact(move |tx| {
            batch.iter().try_for_each(|receipt| match receipt {
                Ok(receipt) => tx.apply_receipt(receipt),
                // Restarting would replay the same backlog, and fall behind again.
                Err(Lagged(_)) => tx.mark_statuses_unknown(),
            })
        });
        store.await?;
        self.client.ack_receipts(revision);
        Ok(())
    }

    async fn store_entries(&mut self, batch: Vec<Incoming>) -> Result<(), Error> {
        let cursors: Vec<_> = batch.iter().map(Incoming::cursor).collect();
        self.shared
            .transact(move |tx| batch.iter().try_for_each(|entry| tx.receive(entry)))
            .await?;
        cursors
            .into_iter()
            .for_each(|cursor| self.client.ack(cursor));
        Ok(())
    }
}

/// A dropped event may have been `ReceiptsMissed`, which the server repeats after a restart.
fn lagged(error: Lagged) -> Error {
    Error::Internal(error.to_string())
}
