//! A receiver, which consumes entries, checks for gaps and duplicates, and acknowledges each frame.

use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use roost_client::wire::v1::client_frame::Frame as ClientFrameKind;
use roost_client::wire::v1::server_frame::Frame as ServerFrameKind;
use roost_client::wire::v1::{Ack, Cursor, Entries, Kind};

use super::recorder::Recorder;
use super::session::Session;

/// Timeout for the next frame while messages or responses are outstanding.
const FRAME_TIMEOUT: Duration = Duration::from_secs(30);

/// An attached session that starts at its device's acknowledged cursor.
pub(super) struct Receiver {
    session: Session,
    recorder: Rc<Recorder>,
    last_seq: u64,
    acked_seq: u64,
}

impl Receiver {
    pub(super) fn new(session: Session, recorder: Rc<Recorder>) -> Self {
        Self {
            last_seq: session.acked_seq,
            acked_seq: session.acked_seq,
            session,
            recorder,
        }
    }

    /// Receives until an error occurs.
    ///
    /// # Errors
    /// Fails if the session breaks, or an entry is missing or duplicated.
    pub(super) async fn run(mut self) -> Result<()> {
        loop {
            self.handle_next_frame().await?;
        }
    }

    /// Receives until the first `messages` entries are acknowledged.
    ///
    /// # Errors
    /// Same as [`Receiver::run`]. Also fails if no frame arrives in time.
    pub(super) async fn receive_until_acked(mut self, messages: u64) -> Result<Session> {
        while self.acked_seq < messages {
            let result = tokio::time::timeout(FRAME_TIMEOUT, self.handle_next_frame()).await;
            result.with_context(|| {
                let received = self.last_seq;
                let acked = self.acked_seq;
                format!(
                    "timed out with {received} of {messages} messages received and {acked} \
                     acknowledged"
                )
            })??;
        }
        Ok(self.session)
    }

    async fn handle_next_frame(&mut self) -> Result<()> {
        match self.session.next().await? {
            ServerFrameKind::Entries(entries) => self.on_entries(&entries),
            ServerFrameKind::Ack(ack) => {
                ensure!(ack.error.is_none(), "an ack was rejected: {:?}", ack.error);
                self.acked_seq = ack.cursor.context("the ack response has no cursor")?.seq;
                Ok(())
            }
            ServerFrameKind::Receipts(_) => Ok(()),
            other => bail!("receiver got an unexpected frame: {other:?}"),
        }
    }

    fn on_entries(&mut self, entries: &Entries) -> Result<()> {
        ensure!(
            entries.skipped.is_empty(),
            "entries were skipped because they expired"
        );
        for entry in &entries.entries {
            ensure!(
                entry.seq == self.last_seq + 1,
                "entry {} arrived after entry {}",
                entry.seq,
                self.last_seq
            );
            self.last_seq = entry.seq;
            let envelope = entry
                .envelope
                .as_ref()
                .context("an entry has no envelope")?;
            if envelope.kind() == Kind::Notice {
                // Skip the notice that the group was created.
                continue;
            }
            self.recorder.record_delivered(&envelope.body)?;
        }
        self.session.send(ClientFrameKind::Ack(Ack {
            cursor: Some(Cursor {
                incarnation: entries.incarnation,
                seq: self.last_seq,
            }),
            unreadable: Vec::new(),
        }));
        Ok(())
    }
}
