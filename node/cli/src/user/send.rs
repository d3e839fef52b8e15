//! `roost send`: sends one message, or one message per line of standard input. Messages are
//! pipelined, and results are printed in input order.
//!
//! The number of in-flight messages is limited, so memory use is bounded for any input; at the
//! limit, reading pauses. A rejected line does not stop later lines from being sent. Throttled
//! messages do not time out as long as other messages get responses. After the first timeout, no
//! more lines are read.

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
use roost_base::ids::{UserId, validate_message_id};
use roost_client::wire::v1::Cursor;
use roost_client::{
    Client, Code, ConnectionState, Error, File, Kind, Reference, Relation, SendOptions, Status,
};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout, timeout_at};
use uuid::Uuid;

use crate::connection_args::{Identity, ServerArgs, parse_duration, parse_user};
use crate::exit_code::{Exit, Failure};
use crate::user::message_output::{Progress, SendOutput, TIMED_OUT, UNKNOWN};
use crate::user::stdin;
use crate::user::stdin::Line;

/// Extra time to wait for the server's error after a message times out. A server's timeout for a
/// shard without quorum equals the default `--timeout`, so its error may arrive slightly after the
/// client has given up.
const SERVER_ERROR_GRACE_PERIOD: Duration = Duration::from_secs(1);
/// Maximum number of messages submitted to the client whose result has not been printed yet.
const IN_PROGRESS_MAX: usize = 1024;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Without TEXT, each line of standard input is one message: all bytes before the newline,
including a carriage return. A line that is not valid UTF-8 is sent as binary data. An empty
line is an empty message. No more lines are read after the first timeout.")]
pub(crate) struct Args {
    /// The sender. DEVICE is optional if only one of the account's devices is on this host.
    #[arg(long = "as", value_name = "PHONE[/DEVICE]")]
    sender: Identity,
    /// The recipient.
    #[arg(long, value_name = "PHONE", value_parser = parse_user)]
    to: UserId,
    /// The message. If omitted, each line of standard input is sent as a message.
    #[arg(value_name = "TEXT")]
    text: Option<String>,
    /// Send this file, with TEXT as its caption. The message is sent once the file is stored on a
    /// majority of its replicas.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["edit", "delete", "react"])]
    file: Option<PathBuf>,
    /// Message id, 1 to 64 bytes. A message resent with the same id is delivered only once and gets
    /// the same response, within the cluster's deduplication window (7 days). Lines from standard
    /// input get ID-1, ID-2 and so on.
    #[arg(long, value_name = "ID")]
    id: Option<String>,
    /// Time to live, such as 30d [default: the server's].
    #[arg(long, value_parser = parse_duration)]
    ttl: Option<Duration>,
    /// Send a push notification to the recipient's devices immediately, even if they were already
    /// notified. Intended for calls, with a short `--ttl`.
    #[arg(long)]
    urgent: bool,
    #[command(flatten)]
    relation: RelationArgs,
    /// The status to wait for.
    #[arg(long, value_enum, default_value_t = Until::Accepted)]
    until: Until,
    /// Give up if no message gets a response, or an upload makes no progress, for this long. With
    /// `--file`, the default is 30s.
    #[arg(long, value_parser = parse_duration, default_value = "10s")]
    #[arg(default_value_if("file", clap::builder::ArgPredicate::IsPresent, "30s"))]
    timeout: Duration,
    /// Print one JSON object per message: id, to, status, seq, code, retryable.
    #[arg(long)]
    json: bool,
}

/// Options that refer to an earlier message, identified by the seq that `roost send` or
/// `roost listen` printed.
#[derive(Debug, clap::Args)]
#[group(multiple = false)]
struct RelationArgs {
    /// Reply to the message with this seq.
    #[arg(long, value_name = "SEQ")]
    reply: Option<u64>,
    /// React to the message with this seq. TEXT is an emoji; empty TEXT removes the reaction.
    #[arg(long, value_name = "SEQ")]
    react: Option<u64>,
    /// Replace the text of your own message with this seq.
    #[arg(long, value_name = "SEQ")]
    edit: Option<u64>,
    /// Delete your own message with this seq for everyone. Group administrators can delete any
    /// message.
    #[arg(long, value_name = "SEQ", conflicts_with = "text")]
    delete: Option<u64>,
}

impl RelationArgs {
    fn reference(&self, from: &UserId, to: &UserId) -> Option<Reference> {
        let candidates = [
            (Relation::Reply, self.reply),
            (Relation::Reaction, self.react),
            (Relation::Edit, self.edit),
            (Relation::Deletion, self.delete),
        ];
        let (relation, seq) = candidates
            .into_iter()
            .find_map(|(kind, seq)| Some((kind, seq?)))?;
        let mut reference = Reference {
            relation: relation.into(),
            message_ref: Some(Cursor {
                incarnation: 0,
                seq,
            }),
            ..Reference::default()
        };
        // In a group, the author is omitted because the message ref already identifies them.
        let author = if reference.redacts() { from } else { to };
        if !UserId::is_group(author.as_str()) {
            reference.author = author.to_string();
        }
        Some(reference)
    }
}

/// The status that a message must reach.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Until {
    /// Fsynced on a majority of the replicas of the recipient's shard.
    Accepted,
    /// Acknowledged by one of the recipient's devices.
    Delivered,
    /// Marked as read by the recipient.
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
    output: SendOutput,
    completion: Completion,
}

enum Completion {
    Reached,
    Rejected,
    TimedOut(Option<ConnectionState>),
    /// The session is closed, so no more messages can be sent.
    SessionClosed(Error),
}

/// Timeout for a message read from the input. It expires only after `--timeout` has passed without
/// a response to any message.
#[derive(Clone, Copy)]
struct IdleTimeout<'a> {
    read_at: Instant,
    /// Time of the most recent response to any message.
    last_response_at: &'a Mutex<Instant>,
    timeout: Duration,
}

impl IdleTimeout<'_> {
    /// Awaits `future`. Returns `None` on timeout.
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

    /// Like [`IdleTimeout::wait`], but also records the result as a response, which extends the
    /// other messages' deadlines.
    async fn wait_for_response<F: Future>(&self, future: F) -> Option<F::Output> {
        let response = self.wait(future).await?;
        *self.last_response_at.lock() = Instant::now();
        Some(response)
    }

    fn deadline(&self) -> Instant {
        self.read_at.max(*self.last_response_at.lock()) + self.timeout
    }
}

#[derive(Default)]
struct Tally {
    total: usize,
    rejected: usize,
    /// Error code of the first rejection.
    first_rejection: Option<String>,
    timed_out: usize,
    /// Number of timed-out messages that got no response at all. They may still have been accepted.
    unconfirmed: usize,
    connection_state: Option<ConnectionState>,
    fatal_error: Option<Failure>,
    /// Whether input lines were left unread after a timeout.
    has_unread_lines: bool,
}

pub(crate) async fn run(args: Args, server: &ServerArgs) -> Result<Exit, Failure> {
    if args.id.is_some() {
        validate_message_id(&message_id(&args, 1))
            .map_err(|error| Failure::usage(format!("--id: {error}")))?;
    }
    let mut options = server.client_options(&args.sender)?;
    // A watch-only session receives receipts without displacing a listener or consuming the queue.
    options.watch = args.until != Until::Accepted;
    // All messages belong to one conversation, so it may use the entire pending limit.
    options.pending_max = IN_PROGRESS_MAX;
    options.conversation_pending_max = IN_PROGRESS_MAX;
    let client = Client::connect(options)?;
    let lines = match &args.file {
        Some(path) => single_message(upload(&args, server, path).await?),
        None => input_lines(&args),
    };
    let mut tally = pipeline(&client, &args, lines).await?;
    if tally.unconfirmed > 0 && tally.connection_state.is_none() {
        let reason = timeout(SERVER_ERROR_GRACE_PERIOD, client.wait_for_problem()).await;
        tally.connection_state = reason.unwrap_or_default();
    }
    client.close().await;
    tally.finish(&args)
}

/// Returns the lines to send: the TEXT argument if given, otherwise standard input. A deletion has
/// no text.
fn input_lines(args: &Args) -> mpsc::Receiver<std::io::Result<Line>> {
    let no_text = args.relation.delete.map(|_| String::new());
    let Some(text) = args.text.clone().or(no_text) else {
        return stdin::lines();
    };
    single_message(text.into_bytes())
}

/// Returns a channel that yields a single message.
fn single_message(body: Vec<u8>) -> mpsc::Receiver<std::io::Result<Line>> {
    let (sender, lines) = mpsc::channel(1);
    // Cannot fail: the channel has capacity for one line.
    let _ = sender.try_send(Ok(Line::Complete(body)));
    lines
}

/// Uploads the file and returns the body of the message that references it.
async fn upload(args: &Args, server: &ServerArgs, path: &Path) -> Result<Vec<u8>, Failure> {
    let account = server.account_client(&args.sender)?;
    let progress = Progress::new("uploaded");
    let last_response_at = Mutex::new(Instant::now());
    let idle_timeout = IdleTimeout {
        read_at: Instant::now(),
        last_response_at: &last_response_at,
        timeout: args.timeout,
    };
    let upload = account.upload(path, args.to.as_str(), |done, total| {
        *last_response_at.lock() = Instant::now();
        progress.update(done, total);
    });
    let Some(file) = idle_timeout.wait(upload).await else {
        return Err(Failure::timed_out("the upload made no progress", None));
    };
    let file = File {
        caption: args.text.clone().unwrap_or_default(),
        ..file?
    };
    Ok(file.encode_to_vec())
}

async fn pipeline(
    client: &Client,
    args: &Args,
    mut lines: mpsc::Receiver<std::io::Result<Line>>,
) -> Result<Tally, Failure> {
    let mut tally = Tally::default();
    let last_response_at = Mutex::new(Instant::now());
    let mut in_progress = FuturesOrdered::new();
    let mut line_number = 0u64;
    let mut is_reading = true;
    while is_reading || !in_progress.is_empty() {
        let has_capacity = is_reading && in_progress.len() < IN_PROGRESS_MAX;
        tokio::select! {
            biased;
            Some(outcome) = in_progress.next(), if !in_progress.is_empty() => {
                print(&outcome, args)?;
                if !tally.record(outcome) && std::mem::take(&mut is_reading) {
                    tally.has_unread_lines = lines.try_recv().is_ok();
                }
            }
            line = lines.recv(), if has_capacity => match line {
                None => is_reading = false,
                Some(Err(error)) => {
                    let message = format!("failed to read standard input: {error}");
                    tally.fatal_error = Some(Failure::internal(message));
                    is_reading = false;
                }
                Some(Ok(line)) => {
                    line_number += 1;
                    let idle_timeout = IdleTimeout {
                        read_at: Instant::now(),
                        last_response_at: &last_response_at,
                        timeout: args.timeout,
                    };
                    in_progress
                        .push_back(submit(client, args, idle_timeout, line, line_number).await);
                }
            },
            // Without this branch, a closed session would go unnoticed until the next line,
            // possibly hours later.
            error = client.ended(), if in_progress.is_empty() => {
                tally.fatal_error = Some(error.into());
                is_reading = false;
            }
        }
    }
    Ok(tally)
}

/// Submits the message to the client before returning, which preserves line order. The returned
/// future resolves to the outcome.
async fn submit<'a>(
    client: &'a Client,
    args: &'a Args,
    idle_timeout: IdleTimeout<'a>,
    line: Line,
    line_number: u64,
) -> BoxFuture<'a, Outcome> {
    let id = message_id(args, line_number);
    let Line::Complete(body) = line else {
        let output = SendOutput {
            status: "rejected",
            ..SendOutput::unknown(&id, args.to.as_str(), Code::TooLarge.as_str_name(), false)
        };
        let completion = Completion::Rejected;
        return Box::pin(async { Outcome { output, completion } });
    };
    let options = SendOptions {
        kind: match std::str::from_utf8(&body) {
            _ if args.file.is_some() => Kind::File,
            Ok(_) => Kind::Text,
            Err(_) => Kind::Data,
        },
        ttl: args.ttl,
        urgent: args.urgent,
        relates_to: args.relation.reference(&args.sender.user, &args.to),
        ..SendOptions::default()
    };
    let submission = client.send(args.to.as_str(), Bytes::from(body), options.id(id.clone()));
    let submission = idle_timeout.wait(submission).await;
    Box::pin(async move {
        match submission {
            Some(Ok(handle)) => await_outcome(client, args, &id, handle, idle_timeout).await,
            Some(Err(error)) => session_closed(&id, args, error),
            None => timed_out(
                client,
                SendOutput::unknown(&id, args.to.as_str(), TIMED_OUT, true),
            ),
        }
    })
}

async fn await_outcome(
    client: &Client,
    args: &Args,
    id: &str,
    handle: roost_client::SendHandle,
    idle_timeout: IdleTimeout<'_>,
) -> Outcome {
    let response = match idle_timeout.wait_for_response(handle).await {
        Some(Ok(response)) => response,
        Some(Err(error)) => return session_closed(id, args, error),
        None => {
            return timed_out(
                client,
                SendOutput::unknown(id, args.to.as_str(), TIMED_OUT, true),
            );
        }
    };
    let status_future = client.wait_status(&response, args.until.status());
    match idle_timeout.wait_for_response(status_future).await {
        Some(Ok(response)) => {
            let completion = match response.status {
                Status::Rejected => Completion::Rejected,
                Status::Expired if args.until != Until::Accepted => Completion::Rejected,
                _ => Completion::Reached,
            };
            let output = SendOutput::from_response(&response);
            Outcome { output, completion }
        }
        // The message was accepted, but the server no longer has its delivery status.
        Some(Err(Error::Rejected(rejection))) => Outcome {
            output: SendOutput {
                code: Some(rejection.code.as_str_name().to_owned()),
                ..SendOutput::from_response(&response)
            },
            completion: Completion::Rejected,
        },
        Some(Err(error)) => session_closed(id, args, error),
        None => timed_out(
            client,
            SendOutput {
                code: Some(TIMED_OUT.to_owned()),
                retryable: true,
                ..SendOutput::from_response(&response)
            },
        ),
    }
}

fn session_closed(id: &str, args: &Args, error: Error) -> Outcome {
    let code = match &error {
        Error::Unauthenticated(_) => Code::Unauthenticated,
        Error::Displaced => Code::Displaced,
        Error::SessionTerminated(rejection) | Error::Rejected(rejection) => rejection.code,
        _ => Code::Internal,
    };
    Outcome {
        output: SendOutput::unknown(id, args.to.as_str(), code.as_str_name(), false),
        completion: Completion::SessionClosed(error),
    }
}

fn timed_out(client: &Client, output: SendOutput) -> Outcome {
    Outcome {
        output,
        completion: Completion::TimedOut(client.connection_state()),
    }
}

fn message_id(args: &Args, line_number: u64) -> String {
    let is_single_message =
        args.text.is_some() || args.file.is_some() || args.relation.delete.is_some();
    match &args.id {
        None => Uuid::new_v4().to_string(),
        Some(id) if is_single_message => id.clone(),
        Some(id) => format!("{id}-{line_number}"),
    }
}

fn print(outcome: &Outcome, args: &Args) -> std::io::Result<()> {
    let mut out = std::io::stdout().lock();
    writeln!(out, "{}", outcome.output.to_line(args.json))?;
    out.flush()
}

impl Tally {
    /// Records an outcome and returns whether to keep reading lines.
    fn record(&mut self, outcome: Outcome) -> bool {
        self.total += 1;
        match outcome.completion {
            Completion::Reached => true,
            Completion::Rejected => {
                self.rejected += 1;
                let reason = outcome
                    .output
                    .code
                    .unwrap_or_else(|| outcome.output.status.to_owned());
                self.first_rejection.get_or_insert(reason);
                true
            }
            Completion::TimedOut(connection_state) => {
                self.timed_out += 1;
                self.unconfirmed += usize::from(outcome.output.status == UNKNOWN);
                self.connection_state = connection_state.or(self.connection_state.take());
                false
            }
            Completion::SessionClosed(error) => {
                self.fatal_error.get_or_insert(error.into());
                false
            }
        }
    }

    /// Returns the command's result. A closed session takes precedence over timeouts, and timeouts
    /// over rejections.
    fn finish(self, args: &Args) -> Result<Exit, Failure> {
        if let Some(failure) = self.fatal_error {
            return Err(failure);
        }
        let timeout_text = humantime::format_duration(args.timeout);
        if self.timed_out > 0 {
            let truncation_note = if self.has_unread_lines {
                format!(" (only the first {} lines were sent)", self.total)
            } else {
                String::new()
            };
            let (failed_count, expected_status) = match self.unconfirmed {
                0 => (
                    self.timed_out,
                    crate::user::message_output::status_name(args.until.status()),
                ),
                no_response => (no_response, "confirmed"),
            };
            let caveat = match self.unconfirmed {
                0 => "",
                _ => " but may have arrived",
            };
            let message = format!(
                "{failed_count} of {} messages were not {expected_status} within \
                 {timeout_text}{caveat}{truncation_note}; try again with the same --id",
                self.total,
            );
            return Err(Failure::timed_out(&message, self.connection_state.as_ref()));
        }
        if self.rejected > 0 {
            let message = format!(
                "{} of {} messages were rejected or expired (first error: {}); see \
                 docs/reference/protocol.md for how to handle each code",
                self.rejected,
                self.total,
                self.first_rejection.unwrap_or_default()
            );
            return Err(Failure::new(Exit::Rejected, message));
        }
        Ok(Exit::Done)
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    #[test]
    fn only_lines_from_standard_input_get_an_id_suffix() {
        let cases = [
            ("hello", "x"),
            ("--file photo.jpg", "x"),
            ("--delete 7", "x"),
            ("", "x-1"),
        ];
        for (options, expected) in cases {
            let line = format!("roost send --as billing --to news --id x {options}");
            let cli = crate::parse(line.split_whitespace().map(Into::into)).expect(&line);
            let crate::Command::Send(args) = cli.command else {
                panic!("{line}")
            };
            assert_eq!(message_id(&args, 1), expected, "{line}");
        }
    }

    /// Regression test: a rate-limited pipeline reported hundreds of messages as not accepted,
    /// although nearly all had arrived. Here, three messages get responses 8 s apart, and a fourth
    /// never gets a response.
    #[tokio::test(start_paused = true)]
    async fn responses_to_other_messages_extend_the_timeout() {
        let last_response_at = Mutex::new(Instant::now());
        let idle_timeout = IdleTimeout {
            read_at: Instant::now(),
            last_response_at: &last_response_at,
            timeout: Duration::from_secs(10),
        };
        let response = |after| idle_timeout.wait_for_response(sleep(Duration::from_secs(after)));
        let started_at = Instant::now();
        let no_response = async {
            (
                idle_timeout.wait(std::future::pending::<()>()).await,
                started_at.elapsed(),
            )
        };
        let results = futures::join!(response(8), response(16), response(24), no_response);
        assert_eq!(
            results,
            (
                Some(()),
                Some(()),
                Some(()),
                (None, Duration::from_secs(34))
            )
        );
    }
}
