//! A device's network link, which can be cut or can discard the server's responses.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::Result;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;

/// Length of the message ids that the SDKs generate.
const ID_BYTES: u8 = 36;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Mode {
    Open,
    /// Nothing reaches the device, starting with the response that accepts a message to this chat.
    Deaf(&'static str),
    Cut,
}

/// A TCP proxy, which stops when it is dropped.
pub(super) struct Link {
    pub(super) url: String,
    mode: watch::Sender<Mode>,
    discarded: Arc<AtomicBool>,
    _task: JoinSet<()>,
}

impl Link {
    pub(super) async fn start(target_url: &str) -> Result<Self> {
        let target = target_url.trim_start_matches("http://").to_owned();
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let url = format!("http://{}", listener.local_addr()?);
        let (mode, modes) = watch::channel(Mode::Open);
        let discarded = Arc::<AtomicBool>::default();
        let sink = Arc::clone(&discarded);
        let mut task = JoinSet::new();
        task.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((client, _)) = listener.accept().await {
                connections.spawn(relay(client, target.clone(), modes.clone(), sink.clone()));
            }
        });
        Ok(Self {
            url,
            mode,
            discarded,
            _task: task,
        })
    }

    pub(super) fn set_mode(&self, mode: Mode) {
        self.mode.send_replace(mode);
        self.discarded.store(false, Ordering::SeqCst);
    }

    /// Whether a response has been discarded since the last change of mode.
    pub(super) fn has_discarded_response(&self) -> bool {
        self.discarded.load(Ordering::SeqCst)
    }
}

/// Whether some bytes contain a `SendResponse` that accepts a message to this chat.
fn has_acceptance(bytes: &[u8], chat: &str) -> bool {
    // The frame starts with the length-prefixed fields `id` and `to`, and the status.
    let end = [&[0x12, chat.len() as u8], chat.as_bytes(), &[0x18, 1]].concat();
    let mut frames = bytes.windows(2 + usize::from(ID_BYTES) + end.len());
    frames.any(|frame| frame.starts_with(&[0x0a, ID_BYTES]) && frame.ends_with(&end))
}

async fn relay(
    client: TcpStream,
    target: String,
    mode: watch::Receiver<Mode>,
    discarded: Arc<AtomicBool>,
) -> std::io::Result<()> {
    let server = TcpStream::connect(target).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let (mut requests, mut to_client) = client.into_split();
    let (mut responses, mut to_server) = server.into_split();
    let relay_responses = async {
        let (mut buffer, mut received) = (vec![0; 16 << 10], Vec::new());
        while let length @ 1.. = responses.read(&mut buffer).await? {
            received.extend(&buffer[..length]);
            let current = *mode.borrow();
            match current {
                Mode::Open => received.clear(),
                Mode::Deaf(chat) if !has_acceptance(&received, chat) => {}
                Mode::Deaf(_) => {
                    discarded.store(true, Ordering::SeqCst);
                    continue;
                }
                Mode::Cut => continue,
            }
            to_client.write_all(&buffer[..length]).await?;
        }
        Ok(())
    };
    let mut changes = mode.clone();
    tokio::select! {
        biased;
        _ = changes.wait_for(|mode| *mode == Mode::Cut) => Ok(()),
        result = tokio::io::copy(&mut requests, &mut to_server) => result.map(drop),
        result = relay_responses => result,
    }
}
