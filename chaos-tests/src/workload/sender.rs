//! A device that sends over several clients, one after the other, to users whose conversation has room in the pipeline.
//!
//! Each conversation has its own share of the pipeline, so that a silent shard does not delay messages to other shards.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use futures::future::try_join_all;
use futures::stream::{FuturesUnordered, StreamExt as _};
use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};
use roost_client::{Answer, Credentials, Status};
use tokio::time::{Instant, sleep_until};

use super::Stage;
use crate::recording_client::Witness;

/// Maximum length of a body, in bytes.
const BODY_BYTES_MAX: usize = 200;
/// Maximum number of recipients of one device in a load.
const FRIENDS_MAX: usize = 4;
/// Maximum number of messages of one client in a load, before the next client replaces it.
const CLIENT_MESSAGES_MAX: usize = 1_500;
/// Share of the messages in a load that are sent again after they were accepted.
const AGAIN: f64 = 0.01;

/// Sends all messages. Returns 0, the number of received entries.
pub(super) async fn play(stage: &Stage, index: u64, device: &Credentials) -> Result<u64> {
    let result = send_all(stage, index, device).await;
    stage.senders_left.send_modify(|left| *left -= 1);
    result.with_context(|| format!("device {} of {}", device.device, device.user))?;
    Ok(0)
}

async fn send_all(stage: &Stage, index: u64, device: &Credentials) -> Result<()> {
    let mut chance = stage.chance(1, index);
    let plan = stage.plan;
    let friends = friends(stage, device);
    let mut settling = FuturesUnordered::new();
    for client in 0..plan.clients {
        if stage.is_stopped() {
            break;
        }
        let witness = Witness::connect(&stage.history, stage.servers.options(device).watch())?;
        let share = if stage.odd {
            chance.random_range(1..=CLIENT_MESSAGES_MAX)
        } else {
            plan.messages / plan.clients
        };
        let seed = chance.random();
        let responses = {
            let mut sent = pin!(pipeline(stage, &witness, seed, &friends, client, share));
            loop {
                tokio::select! {
                    responses = &mut sent => break responses?,
                    Some(settled) = settling.next() => settled?,
                }
            }
        };
        let settles = chance.random_bool(0.5);
        let end = async move {
            if settles {
                settle(stage, &witness, &responses).await?;
            }
            witness.close().await;
            anyhow::Ok(())
        };
        // In a load the next client does not wait for the ticks of this client, which may need a shard that is down.
        settling.push(end);
        if !stage.odd {
            settling.next().await.transpose()?;
        }
    }
    while let Some(settled) = settling.next().await {
        settled?;
    }
    Ok(())
}

/// The recipients of a device: in a load its neighbours in the list of users, so that conversations go both ways; otherwise
/// all.
fn friends(stage: &Stage, device: &Credentials) -> Vec<String> {
    let mut others: Vec<String> = stage.users.keys().cloned().collect();
    let own = others.iter().position(|user| *user == device.user);
    if let Some(own) = own {
        others.rotate_left(own);
        others.remove(0);
    }
    if stage.odd && others.len() > FRIENDS_MAX {
        let far = others.split_off(others.len() - FRIENDS_MAX / 2);
        others.truncate(FRIENDS_MAX / 2);
        others.extend(far);
    }
    others
}

/// Sends `count` messages to random recipients, and returns the answers to the accepted ones.
async fn pipeline(
    stage: &Stage,
    witness: &Witness,
    seed: u64,
    friends: &[String],
    client: usize,
    count: usize,
) -> Result<Vec<Answer>> {
    let mut chance = StdRng::seed_from_u64(seed);
    let mut responses = Vec::new();
    let mut under_way = FuturesUnordered::new();
    let mut open: BTreeMap<&str, usize> = BTreeMap::new();
    let share = (stage.plan.pipeline / friends.len()).max(1);
    let mut next_at = Instant::now();
    let mut number = 0;
    while number < count && !stage.is_stopped() {
        let with_room: Vec<&str> = friends
            .iter()
            .map(String::as_str)
            .filter(|to| open.get(to).is_none_or(|open| *open < share))
            .collect();
        let may_send = !with_room.is_empty();
        tokio::select! {
            Some((to, response)) = under_way.next() => {
                *open.entry(to).or_default() -= 1;
                responses.extend(kept(stage, response?)?);
            }
            () = sleep_until(next_at), if may_send => {
                let to = with_room[chance.random_range(0..with_room.len())];
                let mut body = vec![0; chance.random_range(1..=BODY_BYTES_MAX)];
                chance.fill(&mut body[..]);
                let again = stage.odd && chance.random_bool(AGAIN);
                let id = format!("{client}-{number}");
                *open.entry(to).or_default() += 1;
                under_way.push(async move { (to, send(stage, witness, to, &id, body, again).await) });
                number += 1;
                next_at = later(stage, next_at);
            }
        }
    }
    while let Some((_, response)) = under_way.next().await {
        responses.extend(kept(stage, response?)?);
    }
    Ok(responses)
}

/// When to send the next message. Messages that were delayed are not made up for.
fn later(stage: &Stage, at: Instant) -> Instant {
    let now = Instant::now();
    match stage.rate {
        Some(rate) => (at + Duration::from_secs_f64(1.0 / rate)).max(now),
        None => now,
    }
}

async fn send(
    stage: &Stage,
    witness: &Witness,
    to: &str,
    id: &str,
    body: Vec<u8>,
    again: bool,
) -> Result<Answer> {
    let pending = witness.send(to, id, body.clone(), None).await?;
    let response = witness.answer(pending, stage.left()).await?;
    if again && response.is_accepted() {
        let pending = witness.send(to, id, body, None).await?;
        let repeated = witness.answer(pending, stage.left()).await?;
        ensure!(
            repeated.place == response.place,
            "{id} was sent again and got the place {:?} instead of {:?}",
            repeated.place,
            response.place
        );
    }
    Ok(response)
}

fn kept(stage: &Stage, response: Answer) -> Result<Option<Answer>> {
    if !response.is_accepted() {
        bail!("{} was rejected: {:?}", response.id, response.error);
    }
    stage.users[response.to.as_str()].fetch_add(1, Ordering::SeqCst);
    stage.progress.accepted.fetch_add(1, Ordering::SeqCst);
    Ok(Some(response))
}

async fn settle(stage: &Stage, witness: &Witness, responses: &[Answer]) -> Result<()> {
    let waits = responses
        .iter()
        .map(|response| witness.wait_status(response, Status::Delivered, stage.left()));
    try_join_all(waits).await?;
    witness.settled();
    Ok(())
}
