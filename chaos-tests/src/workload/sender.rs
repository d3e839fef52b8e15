//! A device that sends through a series of clients. Each message goes to a user whose conversation
//! has spare pipeline capacity.
//!
//! Each conversation has its own share of the pipeline, so an unresponsive shard does not delay
//! messages to other shards.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use futures::future::try_join_all;
use futures::stream::{FuturesUnordered, StreamExt as _};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use roost_client::{Credentials, SendResult, Status};
use tokio::time::{Instant, sleep_until};

use super::SharedState;
use roost_test_harness::recording_client::RecordingClient;

/// Maximum body size, in bytes.
const BODY_BYTES_MAX: usize = 200;
/// Maximum number of recipients per device in a continuous workload.
const RECIPIENTS_MAX: usize = 4;
/// Maximum number of messages that a client sends in a continuous workload before the next client
/// replaces it.
const CLIENT_MESSAGES_MAX: usize = 1_500;
/// Fraction of messages in a continuous workload that are resent after being accepted.
const RESEND_PROBABILITY: f64 = 0.01;

/// Sends all messages. Returns the number of entries received, which is always 0 for a sender.
pub(super) async fn run(shared: &SharedState, index: u64, device: &Credentials) -> Result<u64> {
    let result = send_all(shared, index, device).await;
    shared
        .active_senders
        .send_modify(|remaining| *remaining -= 1);
    result.with_context(|| format!("device {} of {}", device.device, device.user))?;
    Ok(0)
}

async fn send_all(shared: &SharedState, index: u64, device: &Credentials) -> Result<()> {
    let mut rng = shared.rng(1, index);
    let config = shared.config;
    let recipients = choose_recipients(shared, device);
    let mut closing_clients = FuturesUnordered::new();
    for client_number in 0..config.clients {
        if shared.is_stopped() {
            break;
        }
        let recording_client =
            RecordingClient::connect(&shared.history, shared.servers.options(device).watch())?;
        let message_count = if shared.misbehave {
            rng.random_range(1..=CLIENT_MESSAGES_MAX)
        } else {
            config.messages / config.clients
        };
        let seed = rng.random();
        let responses = {
            let mut send_task = pin!(send_pipelined(
                shared,
                &recording_client,
                seed,
                &recipients,
                client_number,
                message_count
            ));
            loop {
                tokio::select! {
                    responses = &mut send_task => break responses?,
                    Some(result) = closing_clients.next() => result?,
                }
            }
        };
        let should_wait = rng.random_bool(0.5);
        let shutdown = async move {
            if should_wait {
                wait_for_receipts(shared, &recording_client, &responses).await?;
            }
            recording_client.close().await;
            anyhow::Ok(())
        };
        // In a continuous workload, the next client does not wait for this client's receipts, which
        // may depend on a shard that is down.
        closing_clients.push(shutdown);
        if !shared.misbehave {
            closing_clients.next().await.transpose()?;
        }
    }
    while let Some(result) = closing_clients.next().await {
        result?;
    }
    Ok(())
}

/// Returns a device's recipients. In a continuous workload, these are its neighbors in the user
/// list, so that conversations go both ways; otherwise, all other users.
fn choose_recipients(shared: &SharedState, device: &Credentials) -> Vec<String> {
    let mut recipients: Vec<String> = shared.progress.accepted_by_user.keys().cloned().collect();
    let own_index = recipients.iter().position(|user| *user == device.user);
    if let Some(own_index) = own_index {
        recipients.rotate_left(own_index);
        recipients.remove(0);
    }
    if shared.misbehave && recipients.len() > RECIPIENTS_MAX {
        let preceding = recipients.split_off(recipients.len() - RECIPIENTS_MAX / 2);
        recipients.truncate(RECIPIENTS_MAX / 2);
        recipients.extend(preceding);
    }
    recipients
}

/// Sends `count` messages to random recipients and returns the responses for those that were
/// accepted.
async fn send_pipelined(
    shared: &SharedState,
    recording_client: &RecordingClient,
    seed: u64,
    recipients: &[String],
    client_number: usize,
    count: usize,
) -> Result<Vec<SendResult>> {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut responses = Vec::new();
    let mut in_flight = FuturesUnordered::new();
    let mut pending: BTreeMap<&str, usize> = BTreeMap::new();
    let pipeline_share = (shared.config.pipeline_depth / recipients.len()).max(1);
    let mut next_at = Instant::now();
    let mut number = 0;
    while number < count && !shared.is_stopped() {
        let candidates: Vec<&str> = recipients
            .iter()
            .map(String::as_str)
            .filter(|to| {
                pending
                    .get(to)
                    .is_none_or(|pending| *pending < pipeline_share)
            })
            .collect();
        let may_send = !candidates.is_empty();
        tokio::select! {
            Some((to, response)) = in_flight.next() => {
                *pending.entry(to).or_default() -= 1;
                responses.extend(record_accepted(shared, response?)?);
            }
            () = sleep_until(next_at), if may_send => {
                let to = candidates[rng.random_range(0..candidates.len())];
                let mut body = vec![0; rng.random_range(1..=BODY_BYTES_MAX)];
                rng.fill(&mut body[..]);
                let resend = shared.misbehave && rng.random_bool(RESEND_PROBABILITY);
                let id = format!("{client_number}-{number}");
                *pending.entry(to).or_default() += 1;
                in_flight.push(async move {
                    (to, send(shared, recording_client, to, &id, body, resend).await)
                });
                number += 1;
                next_at = next_send_time(shared, next_at);
            }
        }
    }
    while let Some((_, response)) = in_flight.next().await {
        responses.extend(record_accepted(shared, response?)?);
    }
    Ok(responses)
}

/// Returns the time of the next send. After a delay, the sender resumes at its normal rate rather
/// than catching up with a burst.
fn next_send_time(shared: &SharedState, previous: Instant) -> Instant {
    let now = Instant::now();
    match shared.rate {
        Some(rate) => (previous + Duration::from_secs_f64(1.0 / rate)).max(now),
        None => now,
    }
}

async fn send(
    shared: &SharedState,
    recording_client: &RecordingClient,
    to: &str,
    id: &str,
    body: Vec<u8>,
    resend: bool,
) -> Result<SendResult> {
    let pending = recording_client.send(to, id, body.clone(), None).await?;
    let response = recording_client
        .wait_for_response(pending, shared.time_left())
        .await?;
    if resend && response.is_accepted() {
        let pending = recording_client.send(to, id, body, None).await?;
        let resend_response = recording_client
            .wait_for_response(pending, shared.time_left())
            .await?;
        ensure!(
            resend_response.message_ref == response.message_ref,
            "{id} was resent and got message ref {:?}, expected {:?}",
            resend_response.message_ref,
            response.message_ref
        );
    }
    Ok(response)
}

fn record_accepted(shared: &SharedState, response: SendResult) -> Result<Option<SendResult>> {
    if !response.is_accepted() {
        bail!("{} was rejected: {:?}", response.id, response.error);
    }
    shared.progress.accepted_by_user[response.to.as_str()].fetch_add(1, Ordering::SeqCst);
    Ok(Some(response))
}

async fn wait_for_receipts(
    shared: &SharedState,
    recording_client: &RecordingClient,
    responses: &[SendResult],
) -> Result<()> {
    let waits = responses.iter().map(|response| {
        recording_client.wait_for_status(response, Status::Delivered, shared.time_left())
    });
    try_join_all(waits).await?;
    recording_client.record_settled();
    Ok(())
}
