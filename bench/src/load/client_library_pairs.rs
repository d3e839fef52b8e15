//! Pairs that use the client library, for scenarios that break sessions. Every message is tracked.

use std::path::PathBuf;
use std::rc::Rc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use futures::future::LocalBoxFuture;
use futures::stream::{FuturesUnordered, StreamExt as _};
use roost_client::{
    AttachOptions, Client, Entries, Error, Incoming, Options, SendOptions, SendResult, Trust,
};
use tokio::sync::mpsc;

use super::job::{Pairs, StartFn, Tasks};
use super::pacer::{SenderPace, sender_paces};
use super::recorder::Recorder;
use crate::users;

/// Time without progress after which missing messages count as lost.
const LOSS_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) async fn open(
    servers: &[String],
    certificate: Option<PathBuf>,
    pairs: Pairs,
    messages: u64,
    recorder: Rc<Recorder>,
) -> Result<StartFn> {
    let trust = certificate.map_or(Trust::System, Trust::File);
    let options = |user| Options {
        trust: trust.clone(),
        ..options(servers, user)
    };
    let mut clients = Vec::new();
    for (sender, receiver) in pairs.senders.iter().zip(pairs.receivers.iter()) {
        let receiver_options = options(receiver).attach(AttachOptions::default());
        let sender = Client::connect(options(sender))?;
        clients.push((
            sender,
            Client::connect(receiver_options)?,
            users::name(receiver),
        ));
    }
    for (sender, receiver, _) in &clients {
        sender.ready().await?;
        receiver.ready().await?;
    }
    Ok(Box::new(move |tasks: &mut Tasks| {
        let paces = sender_paces(pairs.pace, clients.len());
        let per_pair = messages / clients.len().max(1) as u64;
        for ((sender, receiver, to), pace) in clients.into_iter().zip(paces) {
            let pair = Pair {
                sender,
                to,
                entries: receiver.entries(),
                receiver,
                recorder: Rc::clone(&recorder),
                body_bytes: pairs.body_bytes,
                messages: vec![Message::default(); per_pair as usize],
                responses: FuturesUnordered::new(),
            };
            tasks.spawn_local(pair.run(pace));
        }
    }))
}

fn options(servers: &[String], user: u32) -> Options {
    Options::new(servers.to_vec(), users::credentials(user))
}

struct Pair {
    sender: Client,
    to: String,
    receiver: Client,
    entries: Entries,
    recorder: Rc<Recorder>,
    body_bytes: usize,
    messages: Vec<Message>,
    responses: FuturesUnordered<LocalBoxFuture<'static, (usize, Result<SendResult, Error>)>>,
}

#[derive(Clone, Default)]
struct Message {
    due: Option<Instant>,
    is_accepted: bool,
    is_received: bool,
}

impl Pair {
    async fn run(mut self, pace: SenderPace) -> Result<()> {
        let SenderPace::Scheduled(mut due_rx) = pace else {
            anyhow::bail!("reliable pairs only support open-loop pacing");
        };
        let mut max_latency = Duration::ZERO;
        let mut last_progress = Instant::now();
        let mut sent = 0;
        let mut outstanding = self.messages.len();
        while outstanding > 0 && last_progress.elapsed() < LOSS_TIMEOUT {
            tokio::select! {
                due = next_due(&mut due_rx), if sent < self.messages.len() => {
                    self.send(sent, due?).await?;
                    sent += 1;
                }
                Some((index, response)) = self.responses.next() => {
                    let message = &mut self.messages[index];
                    ensure!(response?.is_accepted(), "a message was rejected permanently");
                    message.is_accepted = true;
                    self.recorder.record_accepted(
                        message.due.context("no due time was recorded when the message was sent")?,
                    );
                    outstanding -= usize::from(message.is_received);
                }
                Some(incoming) = self.entries.next() => {
                    if let Some(index) = self.handle_incoming(incoming)? {
                        let message = &mut self.messages[index];
                        let due = message
                            .due
                            .context("no due time was recorded when the message was sent")?;
                        max_latency = max_latency.max(due.elapsed());
                        outstanding -= usize::from(message.is_accepted);
                    }
                }
                () = tokio::time::sleep(LOSS_TIMEOUT) => break,
            }
            last_progress = Instant::now();
        }
        let accepted = self.messages.iter().filter(|message| message.is_accepted);
        let lost_count = accepted.filter(|message| !message.is_received).count();
        self.recorder
            .record_pair_result(max_latency, lost_count as u64);
        Ok(())
    }

    async fn send(&mut self, index: usize, due: Instant) -> Result<()> {
        let message = &mut self.messages[index];
        message.due = Some(due);
        let mut body = self
            .recorder
            .bodies
            .generate(due, index as u64, self.body_bytes)
            .to_vec();
        body.extend_from_slice(&u32::try_from(index)?.to_be_bytes());
        let send_future = self
            .sender
            .send(&self.to, Bytes::from(body), SendOptions::default());
        let handle = send_future.await?;
        self.responses
            .push(Box::pin(async move { (index, handle.await) }));
        Ok(())
    }

    /// Returns the message's index, or `None` for a duplicate.
    fn handle_incoming(&mut self, incoming: Incoming) -> Result<Option<usize>> {
        self.receiver.ack(incoming.cursor());
        let Incoming::Delivery(delivery) = incoming else {
            anyhow::bail!("entries are missing or have expired");
        };
        let body = &delivery.envelope.body;
        let index = body
            .last_chunk::<4>()
            .context("received a body that this process did not generate")?;
        let index = u32::from_be_bytes(*index) as usize;
        let message = self
            .messages
            .get_mut(index)
            .context("received a message that was never sent")?;
        if std::mem::replace(&mut message.is_received, true) {
            self.recorder.record_duplicate();
            return Ok(None);
        }
        self.recorder.record_delivered(body)?;
        self.recorder.record_completed(1);
        Ok(Some(index))
    }
}

async fn next_due(due_rx: &mut mpsc::UnboundedReceiver<Instant>) -> Result<Instant> {
    due_rx.recv().await.context("the pacer stopped")
}
