//! A baseline's senders to offline recipients. Each sender keeps a fixed number of messages in
//! flight, that is, sent but not yet accepted by the server.

use std::rc::Rc;
use std::time::Instant;

use anyhow::{Context as _, Result, bail};

use super::job::{Pace, Sends, StartFn, Tasks, pick_server};
use super::recipient_selection::RecipientSelector;
use super::recorder::Recorder;
use crate::wire::{BaselineClient, Protocol, ServerEvent};

pub(super) async fn open(
    protocol: Protocol,
    servers: &[String],
    sends: Sends,
    recorder: Rc<Recorder>,
) -> Result<StartFn> {
    let Pace::Window(window) = sends.pace else {
        bail!("baselines only support closed-loop sends to offline users");
    };
    let mut clients = Vec::new();
    for user in sends.senders.iter() {
        clients.push(BaselineClient::open(protocol, pick_server(servers, user), user).await?);
    }
    Ok(Box::new(move |tasks: &mut Tasks| {
        let count = clients.len() as u64;
        for (index, client) in (0..).zip(clients) {
            let sender = Sender {
                client,
                recipients: RecipientSelector::new(sends.recipients, sends.choice, index, count),
                body_bytes: protocol.random_bytes(sends.body_bytes),
                window,
                remaining: sends.messages_for_sender(index, count),
                recorder: Rc::clone(&recorder),
            };
            tasks.spawn_local(sender.run());
        }
    }))
}

struct Sender {
    client: BaselineClient,
    recipients: RecipientSelector,
    body_bytes: usize,
    window: usize,
    /// Messages left to send, or `None` to send indefinitely.
    remaining: Option<u64>,
    recorder: Rc<Recorder>,
}

impl Sender {
    async fn run(mut self) -> Result<()> {
        let mut free_slots: Vec<usize> = (0..self.window).collect();
        let mut due_times = vec![Instant::now(); self.window];
        while self.remaining != Some(0) || free_slots.len() < self.window {
            while self.remaining != Some(0)
                && let Some(slot) = free_slots.pop()
            {
                self.remaining = self.remaining.map(|remaining| remaining - 1);
                let due = Instant::now();
                let to = self.recipients.next();
                due_times[slot] = due;
                let bodies = &self.recorder.bodies;
                let body =
                    bodies.generate(due, self.recipients.state ^ slot as u64, self.body_bytes);
                self.client.publish(slot, to, &body);
            }
            if let ServerEvent::Accepted(slot) = self.client.next().await? {
                let due = due_times
                    .get(slot)
                    .context("received a response for an unknown window slot")?;
                self.recorder.record_accepted(*due);
                self.recorder.record_completed(1);
                free_slots.push(slot);
            }
        }
        Ok(())
    }
}
