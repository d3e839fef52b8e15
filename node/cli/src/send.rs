//! `roost send`: sends one message, or one per line of standard input, pipelined. Results are printed in the order of the input.
//!
//! The number of messages in progress is bounded, so memory is bounded for any input; a further line waits. A rejected line does
//! not stop the rest. Messages that the server tells to wait do not time out while others are answered. After the first message that
//! times out, no more lines are read.

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use clap::ValueEnum;
use futures::future::BoxFuture;
use futures::stream::{FuturesOrdered, StreamExt as _};
use parking_lot::Mutex;
use prost::Message as _;
use roost_base::types::{UserId, check_message_id};
use roost_client::wire::v1::Cursor;
use roost_client::{
    Client, Code, ConnectionState, Error, File, Kind, Reference, Relation, SendOptions, Status,
};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout, timeout_at};
use uuid::Uuid;

use crate::connection_args::{ServerArgs, Who, parse_duration, parse_user};
use crate::exit_code::{Exit, Failure};
use crate::output::{Progress, Sent, TIMED_OUT, UNKNOWN};
use crate::stdin;
use crate::stdin::Line;

/// How long to wait for the reason when a message has no answer. A server gives up on a shard without a majority after the same
/// time as the default `--timeout`, so its reason may come a little later.
const REASON_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of messages that were handed to the client and whose result is not printed yet.
const IN_PROGRESS_MAX: usize = 1024;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Without TEXT, each line of standard input is one message: all bytes before the newline, including a carriage return. A
line that is not UTF-8 is sent as data. An empty line is an empty message. After the first time-out, no more lines are
read.")]
pub(crate) struct Args {
    /// The sender. DEVICE may be left out if the account has only one device here.
    #[arg(long = "as", value_name = "PHONE[/DEVICE]")]
    sender: Who,
    /// The recipient.
    #[arg(long, value_name = "PHONE", value_parser = parse_user)]
    to: UserId,
    /// The message. Without it, each line of standard input is one message.
    #[arg(value_name = "TEXT")]
    text: Option<String>,
    /// Send this file, with TEXT beside it. It is stored on a majority of its nodes before the message is sent.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["edit", "delete", "react"])]
    file: Option<PathBuf>,
    /// The message's id, 1 to 64 bytes. A message sent again under the same id is delivered only once and gets the same answer,
    /// for as long as the cluster remembers ids (7 days). Lines of standard input get ID-1, ID-2 and so on.
    #[arg(long, value_name = "ID")]
    id: Option<String>,
    /// Time to live, for example 30d [default: the server's].
    #[arg(long, value_parser = parse_duration)]
    ttl: Option<Duration>,
    /// Wake the recipient's devices at once, also if they were woken before. For calls, with a short `--ttl`.
    #[arg(long)]
    urgent: bool,
    #[command(flatten)]
    about: About,
    /// The status to wait for.
    #[arg(long, value_enum, default_value_t = Until::Accepted)]
    until: Until,
    /// Give up when no message was answered for this long.
    #[arg(long, value_parser = parse_duration, default_value = "10s")]
    timeout: Duration,
    /// One JSON object per message: id, to, status, seq, code, retryable.
    #[arg(long)]
    json: bool,
}

/// The earlier message that this one is about, by its seq: the one that `roost send` or `roost listen` has printed.
#[derive(Debug, clap::Args)]
#[group(multiple = false)]
struct About {
    /// Answer the message with this seq.
    #[arg(long, value_name = "SEQ")]
    reply: Option<u64>,
    /// React to the message with this seq. TEXT is an emoji; an empty one takes the reaction back.
    #[arg(long, value_name = "SEQ")]
    react: Option<u64>,
    /// Replace the text of your own message with this seq.
    #[arg(long, value_name = "SEQ")]
    edit: Option<u64>,
    /// Delete your own message with this seq for everybody. Administrators of a group can delete every message.
    #[arg(long, value_name = "SEQ", conflicts_with = "text")]
    delete: Option<u64>,
}

impl About {
    fn reference(&self, from: &UserId, to: &UserId) -> Option<Reference> {
        let all = [
            (Relation::Reply, self.reply),
            (Relation::Reaction, self.react),
            (Relation::Edit, self.edit),
            (Relation::Deletion, self.delete),
        ];
        let (relation, seq) = all.into_iter().find_map(|(it, seq)| Some((it, seq?)))?;
        let mut about = Reference {
            relation: relation.into(),
            message_ref: Some(Cursor {
                incarnation: 0,
                seq,
            }),
            ..Reference::default()
        };
        // In a group, the place says whose message it is.
        let author = if about.redacts() { from } else { to };
        if !UserId::is_group(author.as_str()) {
            about.author = author.to_string();
        }
        Some(about)
    }
}

/// The status that a message must reach.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Until {
    /// Fsynced on a majority of the recipient's shard.
    Accepted,
    /// Acknowledged by one of the recipient's devices.
    Delivered,
    /// Marked read by the recipient.
    Read,
}

impl Until {
    fn status(self) -> Status {
        match self {
            Self::Accepted => Status::Accepted,
            Self::Delivered => Status::Delivered,
            Self::Read => Status::Read,
        }
    }
}

struct Outcome {
    sent: Sent,
    end: End,
}

enum End {
    Reached,
    Rejected,
    TimedOut(Option<ConnectionState>),
    /// The session has ended, so no more messages can be sent.
    Over(Error),
}

/// How long to wait for a message that was read: as long as others are answered, and then for `--timeout`.
#[derive(Clone, Copy)]
struct Patience<'a> {
    read: Instant,
    /// When any message was answered last.
    answered: &'a Mutex<Instant>,
    timeout: Duration,
}

impl Patience<'_> {
    /// `None` if the time is over.
    async fn wait<F: Future>(&self, future: F) -> Option<F::Output> {
        let mut future = pin!(future);
        loop {
            let deadline = self.deadline();
            match timeout_at(deadline, future.as_mut()).await {
                Ok(output) => return Some(output),
                Err(_) if self.deadline() > deadline => {}
                Err(_) => return None,
            }
        }
    }

    /// As [`Patience::wait`], for an answer to the message.
    async fn answer<F: Future>(&self, future: F) -> Option<F::Output> {
        let response = self.wait(future).await?;
        *self.answered.lock() = Instant::now();
        Some(response)
    }

    fn deadline(&self) -> Instant {
        self.read.max(*self.answered.lock()) + self.timeout
    }
}

#[derive(Default)]
struct Tally {
    printed: usize,
    rejected: usize,
    /// The code of the first rejection.
    why: Option<String>,
    timed_out: usize,
    /// How many of them got no answer at all. They may have arrived.
    unanswered: usize,
    trouble: Option<ConnectionState>,
    over: Option<Failure>,
    /// Whether there were lines that were not read after a time-out.
    cut_short: bool,
}

pub(crate) async fn run(args: Args, server: &ServerArgs) -> Result<Exit, Failure> {
    if args.id.is_some() {
        check_message_id(&id(&args, 1))
            .map_err(|error| Failure::usage(format!("--id: {error}")))?;
    }
    let mut options = server.client(&args.sender)?;
    // A watching session sees receipts. It displaces no listener and takes nothing from the queue.
    options.watch = args.until != Until::Accepted;
    // All messages belong to one conversation.
    options.pending_max = IN_PROGRESS_MAX;
    options.conversation_pending_max = IN_PROGRESS_MAX;
    let client = Client::connect(options)?;
    let lines = match &args.file {
        Some(path) => one(upload(&args, server, path).await?),
        None => source(&args),
    };
    let mut tally = pipeline(&client, &args, lines).await?;
    if tally.unanswered > 0 && tally.trouble.is_none() {
        let reason = timeout(REASON_TIMEOUT, client.troubled()).await;
        tally.trouble = reason.unwrap_or_default();
    }
    client.close().await;
    tally.finish(&args)
}

/// The lines to send: only the text, if there is one, else standard input. A deletion has no text.
fn source(args: &Args) -> mpsc::Receiver<std::io::Result<Line>> {
    let no_text = args.about.delete.map(|_| String::new());
    let Some(text) = args.text.clone().or(no_text) else {
        return stdin::lines();
    };
    one(text.into_bytes())
}

/// A single message.
fn one(body: Vec<u8>) -> mpsc::Receiver<std::io::Result<Line>> {
    let (sender, lines) = mpsc::channel(1);
    // The channel has room for one line.
    let _ = sender.try_send(Ok(Line::Whole(body)));
    lines
}

/// Uploads the file, and returns the body of the message about it.
async fn upload(args: &Args, server: &ServerArgs, path: &Path) -> Result<Vec<u8>, Failure> {
    let account = server.own_account(&args.sender)?;
    let shown = Progress::new("uploaded");
    let file = account.upload(path, args.to.as_str(), |done, all| shown.show(done, all));
    let file = File {
        caption: args.text.clone().unwrap_or_default(),
        ..file.await?
    };
    Ok(file.encode_to_vec())
}

async fn pipeline(
    client: &Client,
    args: &Args,
    mut lines: mpsc::Receiver<std::io::Result<Line>>,
) -> Result<Tally, Failure> {
    let (mut tally, answered) = (Tally::default(), Mutex::new(Instant::now()));
    let mut in_progress = FuturesOrdered::new();
    let mut number = 0u64;
    let mut reading = true;
    while reading || !in_progress.is_empty() {
        let room = reading && in_progress.len() < IN_PROGRESS_MAX;
        tokio::select! {
            biased;
            Some(outcome) = in_progress.next(), if !in_progress.is_empty() => {
                print(&outcome, args)?;
                if !tally.count(outcome) && std::mem::take(&mut reading) {
                    tally.cut_short = lines.try_recv().is_ok();
                }
            }
            line = lines.recv(), if room => match line {
                None => reading = false,
                Some(Err(error)) => {
                    tally.over = Some(Failure::internal(format!("cannot read standard input: {error}")));
                    reading = false;
                }
                Some(Ok(line)) => {
                    number += 1;
                    let patience = Patience {
                        read: Instant::now(),
                        answered: &answered,
                        timeout: args.timeout,
                    };
                    in_progress.push_back(start(client, args, patience, line, number).await);
                }
            },
            // Without this branch, the command would notice the end of the session only at the next line, perhaps hours later.
            error = client.ended(), if in_progress.is_empty() => {
                tally.over = Some(error.into());
                reading = false;
            }
        }
    }
    Ok(tally)
}

/// Hands the message to the client before it returns, which keeps the order of the lines. The returned future is the outcome.
async fn start<'a>(
    client: &'a Client,
    args: &'a Args,
    patience: Patience<'a>,
    line: Line,
    number: u64,
) -> BoxFuture<'a, Outcome> {
    let id = id(args, number);
    let Line::Whole(body) = line else {
        let sent = Sent {
            status: "rejected",
            ..Sent::unknown(&id, args.to.as_str(), Code::TooLarge.as_str_name(), false)
        };
        let end = End::Rejected;
        return Box::pin(async { Outcome { sent, end } });
    };
    let options = SendOptions {
        kind: match std::str::from_utf8(&body) {
            _ if args.file.is_some() => Kind::File,
            Ok(_) => Kind::Text,
            Err(_) => Kind::Data,
        },
        ttl: args.ttl,
        urgent: args.urgent,
        about: args.about.reference(&args.sender.user, &args.to),
        ..SendOptions::default()
    };
    let handed = client.send(args.to.as_str(), Bytes::from(body), options.id(id.clone()));
    let handed = patience.wait(handed).await;
    Box::pin(async move {
        match handed {
            Some(Ok(handle)) => follow(client, args, &id, handle, patience).await,
            Some(Err(error)) => over(&id, args, error),
            None => timed_out(
                client,
                Sent::unknown(&id, args.to.as_str(), TIMED_OUT, true),
            ),
        }
    })
}

async fn follow(
    client: &Client,
    args: &Args,
    id: &str,
    handle: roost_client::SendHandle,
    patience: Patience<'_>,
) -> Outcome {
    let response = match patience.answer(handle).await {
        Some(Ok(response)) => response,
        Some(Err(error)) => return over(id, args, error),
        None => {
            return timed_out(client, Sent::unknown(id, args.to.as_str(), TIMED_OUT, true));
        }
    };
    let settled = client.wait_status(&response, args.until.status());
    match patience.answer(settled).await {
        Some(Ok(response)) => {
            let end = match response.status {
                Status::Rejected => End::Rejected,
                Status::Expired if args.until != Until::Accepted => End::Rejected,
                _ => End::Reached,
            };
            let sent = Sent::of(&response);
            Outcome { sent, end }
        }
        // The message was accepted, but the server no longer knows its later status.
        Some(Err(Error::Rejected(rejection))) => Outcome {
            sent: Sent {
                code: Some(rejection.code.as_str_name().to_owned()),
                ..Sent::of(&response)
            },
            end: End::Rejected,
        },
        Some(Err(error)) => over(id, args, error),
        None => timed_out(
            client,
            Sent {
                code: Some(TIMED_OUT.to_owned()),
                retryable: true,
                ..Sent::of(&response)
            },
        ),
    }
}

fn over(id: &str, args: &Args, error: Error) -> Outcome {
    let code = match &error {
        Error::Unauthenticated(_) => Code::Unauthenticated,
        Error::Displaced => Code::Displaced,
        Error::Ended(rejection) | Error::Rejected(rejection) => rejection.code,
        _ => Code::Internal,
    };
    Outcome {
        sent: Sent::unknown(id, args.to.as_str(), code.as_str_name(), false),
        end: End::Over(error),
    }
}

fn timed_out(client: &Client, sent: Sent) -> Outcome {
    Outcome {
        sent,
        end: End::TimedOut(client.trouble()),
    }
}

fn id(args: &Args, number: u64) -> String {
    match (&args.id, &args.text) {
        (None, _) => Uuid::new_v4().to_string(),
        (Some(id), Some(_)) => id.clone(),
        (Some(id), None) => format!("{id}-{number}"),
    }
}

fn print(outcome: &Outcome, args: &Args) -> std::io::Result<()> {
    let mut out = std::io::stdout().lock();
    writeln!(out, "{}", outcome.sent.line(args.json))?;
    out.flush()
}

impl Tally {
    /// Whether to read more lines.
    fn count(&mut self, outcome: Outcome) -> bool {
        self.printed += 1;
        match outcome.end {
            End::Reached => true,
            End::Rejected => {
                self.rejected += 1;
                let why = outcome
                    .sent
                    .code
                    .unwrap_or_else(|| outcome.sent.status.to_owned());
                self.why.get_or_insert(why);
                true
            }
            End::TimedOut(trouble) => {
                self.timed_out += 1;
                self.unanswered += usize::from(outcome.sent.status == UNKNOWN);
                self.trouble = trouble.or(self.trouble.take());
                false
            }
            End::Over(error) => {
                self.over.get_or_insert(error.into());
                false
            }
        }
    }

    /// A session that has ended outweighs time-outs, and time-outs outweigh rejections.
    fn finish(self, args: &Args) -> Result<Exit, Failure> {
        if let Some(failure) = self.over {
            return Err(failure);
        }
        let limit = humantime::format_duration(args.timeout);
        if self.timed_out > 0 {
            let rest = if self.cut_short {
                format!(" (only the first {} lines were sent)", self.printed)
            } else {
                String::new()
            };
            let (missing, wanted) = match self.unanswered {
                0 => (self.timed_out, crate::output::status(args.until.status())),
                unanswered => (unanswered, "answered"),
            };
            let unsure = match self.unanswered {
                0 => "",
                _ => ", and may have arrived",
            };
            let what = format!(
                "{missing} of {} messages were not {wanted} within {limit}{unsure}{rest}; try again with the same --id",
                self.printed,
            );
            return Err(Failure::timed_out(&what, self.trouble.as_ref()));
        }
        if self.rejected > 0 {
            let what = format!(
                "{} of {} messages rejected or expired, the first with {}; docs/PROTOCOL.md says what to do about each code",
                self.rejected,
                self.printed,
                self.why.unwrap_or_default()
            );
            return Err(Failure::new(Exit::Rejected, what));
        }
        Ok(Exit::Done)
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    /// Regression: a pipeline beyond the rate limit reported hundreds of messages as not accepted, and nearly all of them had arrived.
    /// Method: of three messages one is answered every 8 s, and a fourth never.
    #[tokio::test(start_paused = true)]
    async fn a_message_does_not_time_out_while_others_are_answered() {
        let answered = Mutex::new(Instant::now());
        let patience = Patience {
            read: Instant::now(),
            answered: &answered,
            timeout: Duration::from_secs(10),
        };
        let response = |after| patience.answer(sleep(Duration::from_secs(after)));
        let begin = Instant::now();
        let never = async {
            (
                patience.wait(std::future::pending::<()>()).await,
                begin.elapsed(),
            )
        };
        let all = futures::join!(response(8), response(16), response(24), never);
        assert_eq!(
            all,
            (
                Some(()),
                Some(()),
                Some(()),
                (None, Duration::from_secs(34))
            )
        );
    }
}
