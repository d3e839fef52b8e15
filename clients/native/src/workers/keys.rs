//! The requests to the key directory that a session needs. They run concurrently, so that one
//! chat's unavailable shard delays no other.

use std::collections::{BTreeSet, HashSet};
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use roost_api::accounts as wire;
use roost_api::v1::Code;
use tokio::time::sleep;

use super::BACKOFF;
use crate::context::{Login, call};
use crate::store::encryption::user_keys;
use crate::{Error, Result};

#[derive(Clone, PartialEq, Eq, Hash)]
enum Request {
    Fetch(String),
    Publish(Vec<u8>),
}

/// The requests in progress. Each is repeated until it succeeds or the session ends.
#[derive(Default)]
pub(super) struct KeyRequests<'a> {
    active: HashSet<Request>,
    running: FuturesUnordered<BoxFuture<'a, Request>>,
}

impl<'a> KeyRequests<'a> {
    /// Fetches the keys of these chats, and publishes `record` unless it is empty.
    pub(super) fn start(&mut self, login: &'a Login, chats: BTreeSet<String>, record: Vec<u8>) {
        let publish = (!record.is_empty()).then_some(Request::Publish(record));
        for request in chats.into_iter().map(Request::Fetch).chain(publish) {
            if self.active.insert(request.clone()) {
                self.running.push(Box::pin(repeat(login, request)));
            }
        }
    }

    /// Waits for a request to succeed. Returns `None` at once if there is none.
    pub(super) async fn next(&mut self) -> Option<()> {
        let request = self.running.next().await?;
        self.active.remove(&request);
        Some(())
    }
}

/// Fetches and stores a chat's keys. If the chat does not exist, that is stored.
pub(crate) async fn fetch_keys(Login { database, rpc, .. }: &Login, chat: &str) -> Result<()> {
    let (id, chat) = (chat.to_owned(), chat.to_owned());
    let known = database.transact(move |tx| tx.keyring(|keyring| keyring.known_digests(&id)));
    let request = wire::GetKeysRequest {
        chat: chat.clone(),
        known: known.await?.into_iter().collect(),
    };
    let keys = match call!(rpc, get_keys, request) {
        Ok(keys) => Some(roost_encryption::ChatKeys {
            digest: keys.digest,
            members: keys.members,
            users: (keys.users.into_iter().map(|it| (it.0, user_keys(it.1)))).collect(),
        }),
        Err(error) if matches!(error.final_code(), Some(Code::NotFound | Code::Invalid)) => None,
        Err(error) => return Err(error),
    };
    let store = database.transact(move |tx| {
        let shown = tx.chat_row(&chat)?.encryption.into();
        tx.keyring(|keyring| keyring.apply_keys(&chat, keys.as_ref(), shown))
    });
    store.await
}

async fn publish(Login { database, rpc, .. }: &Login, record: Vec<u8>) -> Result<()> {
    let request = wire::PublishKeysRequest {
        record: record.clone().into(),
    };
    call!(rpc, publish_keys, request)?;
    (database.transact(move |tx| tx.keyring(|keyring| keyring.confirm_record(&record)))).await
}

async fn repeat(login: &Login, request: Request) -> Request {
    let mut backoff = BACKOFF;
    loop {
        let result = match &request {
            Request::Fetch(chat) => fetch_keys(login, chat).await,
            Request::Publish(record) => publish(login, record.clone()).await,
        };
        let delay_min = match result {
            Ok(()) => return request,
            Err(Error::Server { retry_after_ms, .. }) => retry_after_ms.unsigned_abs(),
            Err(_) => 0,
        };
        sleep(backoff.next_delay().max(Duration::from_millis(delay_min))).await;
    }
}
