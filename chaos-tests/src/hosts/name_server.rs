//! A name server (RFC 1035) that resolves `host-N.test` to host N, and can be slow or fail.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::Result;
use tokio::net::UdpSocket;
use tokio::sync::watch;

use super::CLIENT_HOST;
use super::namespace::{address, sh};

/// Delay of a slow response. It is just below the 5 s after which the resolver repeats its query.
const SLOW_DELAY: Duration = Duration::from_secs(4);
const HEADER_BYTES: usize = 12;

/// A fault of the name server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DnsFault {
    /// Every response is correct, but late.
    Slow,
    /// Every response is `SERVFAIL`.
    Failing,
}

/// The only name server of all hosts. It runs on the client host until the run ends.
#[derive(Debug)]
pub struct NameServer {
    fault: watch::Sender<Option<DnsFault>>,
    queries: Arc<AtomicUsize>,
}

impl NameServer {
    pub(super) async fn start() -> Result<Self> {
        let address = address(CLIENT_HOST);
        // The mount is private to the run. The file may be a link into /run, which is empty here.
        sh(&format!(
            "echo nameserver {address} > /run/name-server && file=$(readlink -m /etc/resolv.conf) \
             && case $file in /run/*) install -D /dev/null $file;; esac \
             && mount --bind /run/name-server $file"
        ))
        .await?;
        let socket = Arc::new(UdpSocket::bind((address, 53)).await?);
        let (fault, current_fault) = watch::channel(None);
        let queries = Arc::default();
        tokio::spawn(serve(socket, current_fault, Arc::clone(&queries)));
        Ok(Self { fault, queries })
    }

    /// Returns the name of a host.
    #[must_use]
    pub fn name(host: u16) -> String {
        format!("host-{host}.test")
    }

    /// Sets or clears the fault.
    pub fn set_fault(&self, fault: Option<DnsFault>) {
        self.fault.send_replace(fault);
        self.queries.store(0, Ordering::Relaxed);
    }

    /// Returns the number of queries since [`NameServer::set_fault`].
    #[must_use]
    pub fn queries(&self) -> usize {
        self.queries.load(Ordering::Relaxed)
    }
}

async fn serve(
    socket: Arc<UdpSocket>,
    fault: watch::Receiver<Option<DnsFault>>,
    queries: Arc<AtomicUsize>,
) {
    let mut query = [0; 512];
    while let Ok((length, client)) = socket.recv_from(&mut query).await {
        queries.fetch_add(1, Ordering::Relaxed);
        let fault = *fault.borrow();
        let Some(response) = respond(&query[..length], fault == Some(DnsFault::Failing)) else {
            continue;
        };
        let socket = Arc::clone(&socket);
        tokio::spawn(async move {
            if fault == Some(DnsFault::Slow) {
                tokio::time::sleep(SLOW_DELAY).await;
            }
            // The resolver repeats a query whose response is lost.
            drop(socket.send_to(&response, client).await);
        });
    }
}

/// Returns the response to a query, or `None` if the query is malformed.
fn respond(query: &[u8], is_failing: bool) -> Option<Vec<u8>> {
    let body = query.get(HEADER_BYTES..)?;
    let name_bytes = body.iter().position(|byte| *byte == 0)? + 1;
    let question = body.get(..name_bytes + 4)?;
    let label = str::from_utf8(question.get(1..=usize::from(question[0]))?).ok()?;
    let host = label.strip_prefix("host-").and_then(|it| it.parse().ok());
    let is_type_a = question[name_bytes..].starts_with(&[0, 1]);
    let host = host.filter(|_| is_type_a && !is_failing);
    let code = if is_failing { 2 } else { 0 };
    let header = [
        0x81,
        0x80 | code,
        0,
        1,
        0,
        host.is_some().into(),
        0,
        0,
        0,
        0,
    ];
    let mut response = [&query[..2], &header, question].concat();
    if let Some(host) = host {
        // A pointer to the question's name, type A, class IN, a TTL of 0, and the length.
        response.extend([0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 0, 0, 4]);
        response.extend(address(host).octets());
    }
    Some(response)
}
