//! Load in which both sender and receiver are online. A message counts as complete, and frees its
//! slot in the in-flight window, once it reaches the receiver.

use std::rc::Rc;
use std::time::Instant;

use anyhow::Result;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

use crate::load::job::{Pace, Pairs, StartFn, Tasks, pick_server};
use crate::load::pacer;
use crate::load::recorder::Recorder;
use crate::wire::{BaselineClient, Protocol, ServerEvent};

pub(super) async fn open(
    protocol: Protocol,
    servers: &[String],
    pairs: Pairs,
    recorder: Rc<Recorder>,
) -> Result<StartFn> {
    let body_bytes = protocol.random_bytes(pairs.body_bytes);
    let mut connections = Vec::new();
    for (index, (sender, receiver)) in (0..).zip(pairs.senders.iter().zip(pairs.receivers.iter())) {
        // Connect the receiver to the next server after the sender's, so that messages cross nodes.
        let to = BaselineClient::open_receiver(protocol, pick_server(servers, index + 1), receiver)
            .await?;
        let from = BaselineClient::open(protocol, pick_server(servers, index), sender).await?;
        connections.push((from, to, receiver));
    }
    Ok(Box::new(move |tasks: &mut Tasks| {
        let mut paced_senders = Vec::new();
        for (sender, receiver, to) in connections {
            let (due_tx, due_rx) = unbounded_channel();
            let free_slot_tx = match pairs.pace {
                Pace::Window(window) => {
                    for _ in 0..window {
                        // The receiving end is still alive, so this cannot fail.
                        let _ = due_tx.send(Instant::now());
                    }
                    Some(due_tx)
                }
                Pace::PerSecond(_) => {
                    paced_senders.push(due_tx);
                    None
                }
            };
            tasks.spawn_local(receive(receiver, free_slot_tx, Rc::clone(&recorder)));
            tasks.spawn_local(send(sender, to, due_rx, body_bytes, Rc::clone(&recorder)));
        }
        if let Pace::PerSecond(rate) = pairs.pace {
            pacer::start(rate, paced_senders);
        }
    }))
}

async fn receive(
    mut client: BaselineClient,
    free_slot_tx: Option<UnboundedSender<Instant>>,
    recorder: Rc<Recorder>,
) -> Result<()> {
    loop {
        if let ServerEvent::Delivered(body) = client.next().await? {
            recorder.record_delivered(&body)?;
            recorder.record_completed(1);
            if let Some(due_tx) = &free_slot_tx {
                due_tx.send(Instant::now())?;
            }
        }
    }
}

/// Sends a message whenever one is due.
async fn send(
    mut client: BaselineClient,
    to: u32,
    mut due_rx: UnboundedReceiver<Instant>,
    body_bytes: usize,
    recorder: Rc<Recorder>,
) -> Result<()> {
    for slot in 0.. {
        // Server responses must be drained, but are ignored.
        let due = loop {
            tokio::select! {
                biased;
                due = due_rx.recv() => break due,
                event = client.next() => { event?; }
            }
        };
        let Some(due) = due else { break };
        let body = recorder.bodies.generate(due, slot as u64, body_bytes);
        client.publish(slot, to, &body);
    }
    Ok(())
}
