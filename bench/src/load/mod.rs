//! A generator process: its load, the commands it receives from the coordinator, and the events it
//! sends back.
//!
//! A generator is this same binary, started as `bench worker`. It reads its [`Job`] from standard
//! input as one line of JSON, opens its sessions, and then executes one [`GeneratorCommand`] per
//! subsequent line. It writes one [`Event`] per line. It is single-threaded, because it shares the
//! CPUs with the servers under test.

mod baseline_sends;
mod bodies;
mod client_library_pairs;
mod fan_out_latency;
mod groups;
mod idle;
mod job;
mod offline_sends;
mod online_pairs;
mod pacer;
mod pending_sends;
mod receiver;
mod recipient_selection;
mod reconnect_storm;
mod recorder;
mod sender;
pub(crate) mod session;
mod tls;

use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
pub(crate) use job::{Group, Job, Load, Pace, Pairs, RecipientChoice, Sends};
use job::{StartFn, Tasks};
pub(crate) use recorder::Outcome;
use recorder::Recorder;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt as _, BufReader, Lines, Stdin};
use tokio::task::LocalSet;

/// Interval between progress events.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// Commands that the coordinator sends after the job.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) enum GeneratorCommand {
    /// Start the load.
    Go,
    /// End the warm-up and reset the counters.
    Measure,
    /// Report the results and exit.
    Stop,
}

/// Events that a generator reports.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Event {
    /// The job's initial sessions are all open.
    Ready,
    /// Messages completed since the measurement began.
    Progress(u64),
    /// A job with a fixed number of messages has finished.
    Finished,
    /// The response to [`GeneratorCommand::Stop`].
    Outcome(Box<Outcome>),
    /// The job failed for the given reason.
    Failed(String),
}

/// Runs the job read from standard input. A broken session or an invalid server response is
/// reported as an event on standard output rather than by exiting, because this process cannot exit
/// while it is blocked reading commands.
///
/// # Errors
/// Fails if the event cannot be written.
pub(crate) async fn run_generator() -> Result<()> {
    match LocalSet::new().run_until(run_job()).await {
        Ok(()) => Ok(()),
        Err(error) => emit(&Event::Failed(format!("{error:#}"))),
    }
}

async fn run_job() -> Result<()> {
    let mut commands = BufReader::new(tokio::io::stdin()).lines();
    let job = next_line(&mut commands).await?.context("no job received")?;
    let recorder = Rc::new(Recorder::new());
    let mut start = Some(open(job, Rc::clone(&recorder)).await?);
    emit(&Event::Ready)?;
    let mut tasks = Tasks::new();
    let mut progress = tokio::time::interval(PROGRESS_INTERVAL);
    loop {
        tokio::select! {
            command = next_line(&mut commands) => match command? {
                Some(GeneratorCommand::Go) => {
                    start.take().context("received the Go command twice")?(&mut tasks);
                }
                Some(GeneratorCommand::Measure) => recorder.clear(),
                Some(GeneratorCommand::Stop) => {
                    return emit(&Event::Outcome(Box::new(recorder.take_outcome())));
                }
                // The coordinator has exited, so the results are not needed.
                None => bail!("the coordinator exited"),
            },
            Some(result) = tasks.join_next() => {
                result??;
                if tasks.is_empty() {
                    emit(&Event::Finished)?;
                }
            }
            _ = progress.tick() => emit(&Event::Progress(recorder.completed_count()))?,
        }
    }
}

/// Opens the job's sessions.
async fn open(job: Job, recorder: Rc<Recorder>) -> Result<StartFn> {
    let Job {
        baseline_protocol,
        servers,
        certificate,
        load,
    } = job;
    if let Some(protocol) = baseline_protocol {
        let Load::Sends(sends) = load else {
            bail!("this load is only supported for Roost");
        };
        return baseline_sends::open(protocol, &servers, sends, recorder).await;
    }
    let endpoints = session::endpoints(&servers, certificate.as_deref())?;
    match load {
        Load::Sends(sends) => {
            offline_sends::open(&endpoints, sends, |sender| sender, recorder).await
        }
        Load::Flood(sends) => {
            let flooder = sends.senders.first;
            offline_sends::open(&endpoints, sends, |_| flooder, recorder).await
        }
        Load::Pairs(pairs) => online_pairs::open(&endpoints, pairs, recorder).await,
        Load::Idle(users) => idle::open(&endpoints, users).await,
        Load::IdleMultiplexed(users) => idle::open_multiplexed(&endpoints, users).await,
        Load::Storm(users, messages) => {
            Ok(reconnect_storm::open(endpoints, users, messages, recorder))
        }
        Load::ReliablePairs(pairs, messages) => {
            client_library_pairs::open(&servers, certificate, pairs, messages, recorder).await
        }
        Load::Group(group) => groups::open(&servers, certificate, group, recorder).await,
    }
}

async fn next_line<T: for<'a> Deserialize<'a>>(
    lines: &mut Lines<BufReader<Stdin>>,
) -> Result<Option<T>> {
    let line = lines.next_line().await?;
    Ok(line.map(|line| serde_json::from_str(&line)).transpose()?)
}

#[allow(clippy::print_stdout, reason = "events go to standard output")]
fn emit(event: &Event) -> Result<()> {
    println!("{}", serde_json::to_string(event)?);
    Ok(())
}
