//! Senders to offline recipients. Each sender has a fixed number of messages in flight that the server has not accepted yet.

use std::rc::Rc;
use std::time::Instant;

use anyhow::{Context as _, Result, bail};

use crate::load::job::{Pace, Sends, Start, Tasks, server};
use crate::load::recipients::Recipients;
use crate::load::recorder::Recorder;
use crate::wire::{News, Protocol, Wire};

pub(super) async fn open(
    protocol: Protocol,
    servers: &[String],
    sends: Sends,
    recorder: Rc<Recorder>,
) -> Result<Start> {
    let Pace::Window(window) = sends.pace else {
        bail!("senders to offline users of a rival work in closed loop");
    };
    let mut wires = Vec::new();
    for user in sends.senders.iter() {
        wires.push(Wire::sender(protocol, server(servers, user), user).await?);
    }
    Ok(Box::new(move |tasks: &mut Tasks| {
        let count = wires.len() as u64;
        for (n, wire) in (0..).zip(wires) {
            let sender = Sender {
                wire,
                recipients: Recipients::new(sends.recipients, sends.choice, n, count),
                body_bytes: protocol.random_bytes(sends.body_bytes),
                window,
                left: sends.share(n, count),
                recorder: Rc::clone(&recorder),
            };
            tasks.spawn_local(sender.run());
        }
    }))
}

struct Sender {
    wire: Wire,
    recipients: Recipients,
    body_bytes: usize,
    window: usize,
    /// Messages that are left to send. `None`: the sender never stops.
    left: Option<u64>,
    recorder: Rc<Recorder>,
}

impl Sender {
    async fn run(mut self) -> Result<()> {
        let mut free: Vec<usize> = (0..self.window).collect();
        let mut dues = vec![Instant::now(); self.window];
        while self.left != Some(0) || free.len() < self.window {
            while self.left != Some(0)
                && let Some(slot) = free.pop()
            {
                self.left = self.left.map(|left| left - 1);
                let (due, to) = (Instant::now(), self.recipients.next());
                dues[slot] = due;
                let bodies = &self.recorder.bodies;
                let body = bodies.make(due, self.recipients.state ^ slot as u64, self.body_bytes);
                self.wire.publish(slot, to, &body);
            }
            if let News::Accepted(slot) = self.wire.next().await? {
                let due = dues.get(slot).context("an answer to nothing")?;
                self.recorder.accepted(*due);
                self.recorder.count(1);
                free.push(slot);
            }
        }
        Ok(())
    }
}
