//! `roost listen`: prints the user's queue, one line per entry. Entries are acknowledged only after
//! they have been printed and flushed.

use std::convert::Infallible;
use std::io::Write as _;
use std::path::PathBuf;
use std::time::Duration;

use futures::future::FutureExt as _;
use futures::stream::{FuturesUnordered, StreamExt as _};
use roost_client::wire::v1::Envelope;
use roost_client::{
    AttachOptions, Client, ConnectionState, Cursor, Entries, Error, File, Incoming, Lagged,
    ReadPosition, Receipt, message_file,
};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::connection_args::{Identity, ServerArgs, parse_duration};
use crate::exit_code::{Exit, Failure};
use crate::signals::ShutdownSignal;
use crate::user::message_output;
use crate::user::saved_files::SavedFiles;

/// Maximum number of entries to print before flushing and acknowledging.
const BATCH_MAX: usize = 256;
/// Maximum time to wait on exit for the final acknowledgment and read marks.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval between connection checks. An outage is reported if two consecutive checks see it, so a
/// normal failover is not.
const OUTAGE_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Window size requested with `--no-ack`. Without acknowledgments, delivery stops once the window
/// is full. This value is larger than any window that a server grants, so only the server's own
/// limit applies.
const PEEK_ENTRIES_MAX: u32 = 65_536;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Without --count, runs until Ctrl-C or the timeout, and exits with 0 unless no server was
reachable. With --count, exits with 4 if fewer messages arrived in time. Messages sent by the
user's other devices are printed but not counted. Expired ranges and account notices are
reported on standard error. With --no-ack, delivery stops at the server's limit for
unacknowledged messages: 1,024 messages or 4 MiB by default.")]
pub(crate) struct Args {
    /// Your account. DEVICE is optional if only one of the account's devices is on this host. A new
    /// listener displaces the previous one.
    #[arg(long = "as", value_name = "PHONE[/DEVICE]")]
    receiver: Identity,
    /// Exit after this many messages.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    count: Option<u64>,
    /// Exit after this much time [default: no timeout].
    #[arg(long, value_parser = parse_duration)]
    timeout: Option<Duration>,
    /// Do not acknowledge messages, so they are delivered again next time.
    #[arg(long)]
    no_ack: bool,
    /// Save attached files to this directory. A message is acknowledged only after its file is
    /// saved or, if it is unavailable, recorded there for the next run to retry.
    #[arg(long, value_name = "DIR", conflicts_with = "no_ack")]
    save: Option<PathBuf>,
    /// Mark printed messages as read.
    #[arg(long, conflicts_with = "no_ack")]
    read: bool,
    /// Also print receipts for messages that this user has sent.
    #[arg(long)]
    receipts: bool,
    /// Print one JSON object per line. Entries have the fields seq, id, from, device, kind, body or
    /// body_base64, sent_at_ms and accepted_ms, plus `to` if sent by another of this user's
    /// devices, `group` if sent to a group, and `custom` for a custom message. Receipts have the
    /// fields receipt, peer, incarnation, up_to_seq, exactly and lost. Receipts, `roost send
    /// --reply` and similar options use a message's `message_ref`, not its `seq`.
    #[arg(long)]
    json: bool,
}

#[derive(Default)]
struct PrintState {
    message_count: u64,
    /// Cursor up to which all entries have been printed and can be acknowledged.
    ack_cursor: Option<Cursor>,
    /// The last message from each sender or group in this batch.
    read_positions: Vec<ReadPosition>,
    /// The files in this batch, with their senders.
    files: Vec<(String, File)>,
}

pub(crate) async fn run(args: Args, server: &ServerArgs) -> Result<Exit, Failure> {
    let mut stop = ShutdownSignal::listen()?;
    let mut saved_files = tokio::select! {
        result = resume_saving(&args, server) => result?,
        () = stop.wait() => return Ok(Exit::Done),
    };
    let deadline = args.timeout.map(|timeout| Instant::now() + timeout);
    let mut attach = AttachOptions::default();
    if args.no_ack {
        attach.window_entries = PEEK_ENTRIES_MAX;
    }
    let mut options = server.client_options(&args.receiver)?.attach(attach);
    options.watch = args.receipts;
    let client = Client::connect(options)?;
    let mut entries = client.entries();
    let mut receipts = client.receipts();
    let mut read_marks = FuturesUnordered::new();
    let mut print_state = PrintState::default();
    let mut timed_out = false;
    let mut outages = Box::pin(report_outages(&client));
    while args
        .count
        .is_none_or(|count| print_state.message_count < count)
    {
        tokio::select! {
            biased;
            () = stop.wait() => break,
            () = sleep_until(deadline.unwrap_or_else(Instant::now)), if deadline.is_some() => {
                timed_out = true;
                break;
            }
            Some(incoming) = entries.next() => {
                print_batch(&args, &mut entries, incoming, &mut print_state)?;
                let files = std::mem::take(&mut print_state.files);
                if let Some(saved_files) = &mut saved_files {
                    tokio::select! {
                        save_result = saved_files.save(files) => save_result?,
                        // The messages are not acknowledged, so they will be redelivered.
                        () = stop.wait() => return Ok(Exit::Done),
                    }
                }
                if let Some(cursor) = print_state.ack_cursor.filter(|_| !args.no_ack) {
                    client.ack(cursor);
                }
                for position in print_state.read_positions.drain(..).filter(|_| args.read) {
                    read_marks.push(client.mark_read(position));
                }
            }
            Some(mark_result) = read_marks.next(), if !read_marks.is_empty() => {
                mark_result.map(drop)?;
            }
            Some(receipt) = receipts.next(), if args.receipts => {
                print_receipt(&args, &client, receipt)?;
            }
            error = client.ended() => return Err(error.into()),
            never = &mut outages => match never {},
        }
    }
    drop(outages);
    let flush = async {
        if let Some(cursor) = print_state.ack_cursor.filter(|_| !args.no_ack) {
            client.acked(cursor).await?;
        }
        while let Some(mark_result) = read_marks.next().await {
            mark_result?;
        }
        Ok::<(), Error>(())
    };
    match timeout(FLUSH_TIMEOUT, flush).await {
        Ok(flush_result) => flush_result?,
        Err(_) => {
            let message = "the printed messages were not acknowledged and will be redelivered";
            return Err(Failure::timed_out(
                message,
                client.connection_state().as_ref(),
            ));
        }
    }
    drop(read_marks);
    let connection_state = client.connection_state();
    client.close().await;
    saved_files.map_or(Ok(()), SavedFiles::finish)?;
    finish(
        &args,
        timed_out,
        print_state.message_count,
        connection_state,
    )
}

/// Reports the start and end of each outage, which would otherwise look like an empty queue.
async fn report_outages(client: &Client) -> Infallible {
    let mut failed_checks = 0_u32;
    loop {
        sleep(OUTAGE_CHECK_INTERVAL).await;
        if let Some(ConnectionState::Disconnected(reason)) = client.connection_state() {
            failed_checks = failed_checks.saturating_add(1);
            if failed_checks == 2 {
                let reason = message_output::sanitize(&reason);
                eprintln!("not connected ({reason}); retrying");
            }
        } else if std::mem::take(&mut failed_checks) >= 2 {
            eprintln!("connected");
        }
    }
}

async fn resume_saving(args: &Args, server: &ServerArgs) -> Result<Option<SavedFiles>, Failure> {
    let Some(directory) = &args.save else {
        return Ok(None);
    };
    let account = server.account_client(&args.receiver)?;
    let mut saved_files = SavedFiles::open(account, &args.receiver.user, directory)?;
    saved_files.retry_pending().await?;
    Ok(Some(saved_files))
}

fn finish(
    args: &Args,
    timed_out: bool,
    message_count: u64,
    connection_state: Option<ConnectionState>,
) -> Result<Exit, Failure> {
    let disconnected = matches!(connection_state, Some(ConnectionState::Disconnected(_)));
    match args.count {
        Some(count) if timed_out => {
            let message = format!("only {message_count} of {count} messages arrived in time");
            Err(Failure::timed_out(&message, connection_state.as_ref()))
        }
        None if timed_out && disconnected => Err(Failure::timed_out(
            "failed to listen for messages",
            connection_state.as_ref(),
        )),
        _ => Ok(Exit::Done),
    }
}

/// Prints `first` and any entries that have already arrived, then flushes. Updates `print_state`
/// with the cursor to acknowledge.
fn print_batch(
    args: &Args,
    entries: &mut Entries,
    first: Incoming,
    print_state: &mut PrintState,
) -> std::io::Result<()> {
    let mut out = std::io::BufWriter::new(std::io::stdout().lock());
    let mut next = Some(first);
    for _ in 0..BATCH_MAX {
        let Some(incoming) = next.take() else {
            break;
        };
        print_state.print(args, &incoming, &mut out)?;
        if args
            .count
            .is_some_and(|count| print_state.message_count >= count)
        {
            break;
        }
        next = entries.next().now_or_never().flatten();
    }
    if let Some(incoming) = next {
        // This entry was already taken from the stream, so it must be printed even though the batch
        // is full.
        print_state.print(args, &incoming, &mut out)?;
    }
    out.flush()
}

impl PrintState {
    fn print(
        &mut self,
        args: &Args,
        incoming: &Incoming,
        out: &mut impl std::io::Write,
    ) -> std::io::Result<()> {
        let cursor = incoming.cursor();
        match incoming {
            Incoming::Delivery(delivery) => {
                writeln!(
                    out,
                    "{}",
                    message_output::format_delivery(delivery, args.json)
                )?;
                self.message_count += 1;
                self.record_file(&delivery.envelope);
                let position = ReadPosition::from(delivery);
                self.read_positions
                    .retain(|existing| existing.chat != position.chat);
                self.read_positions.push(position);
            }
            Incoming::Copy(copy) => {
                writeln!(out, "{}", message_output::format_delivery(copy, args.json))?;
                self.record_file(&copy.envelope);
            }
            Incoming::Notice(notice) => eprintln!("{}", message_output::format_notice(notice)),
            Incoming::Skipped { own: true, .. } => {}
            Incoming::Skipped { first, .. } => {
                eprintln!("{}", message_output::format_skipped(*first, cursor));
            }
            Incoming::Missing { first, .. } => {
                eprintln!(
                    "{}",
                    message_output::format_range("acknowledged by another session", *first, cursor)
                );
            }
        }
        self.ack_cursor = Some(cursor);
        Ok(())
    }

    fn record_file(&mut self, envelope: &Envelope) {
        let file = message_file(envelope);
        self.files
            .extend(file.map(|file| (envelope.from.clone(), file)));
    }
}

fn print_receipt(
    args: &Args,
    client: &Client,
    receipt: Result<Receipt, Lagged>,
) -> std::io::Result<()> {
    let receipt = match receipt {
        Ok(receipt) => receipt,
        Err(lagged) => {
            eprintln!("receipts: {lagged}");
            return Ok(());
        }
    };
    let mut out = std::io::stdout().lock();
    writeln!(
        out,
        "{}",
        message_output::format_receipt(&receipt, args.json)
    )?;
    out.flush()?;
    if !args.no_ack {
        client.ack_receipts(receipt.revision);
    }
    Ok(())
}
