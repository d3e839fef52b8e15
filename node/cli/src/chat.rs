//! `roost chat`: sends lines to one person and shows everything that arrives. Ticks show the status of the user's own lines.

use std::io::{IsTerminal as _, Write as _};
use std::time::Duration;

use bytes::Bytes;
use futures::stream::{FuturesUnordered, StreamExt as _};
use roost_base::types::UserId;
use roost_client::{
    Answer, AttachOptions, Client, EphemeralEvent, Error, Event, Incoming, Kind, Presence,
    SendHandle, SendOptions, Source, Status, ephemeral_event,
};
use tokio::time::timeout;

use crate::connection_args::{ServerArgs, Who, parse_user};
use crate::exit_code::{Exit, Failure};
use crate::output::printable;
use crate::signals::Stop;
use crate::stdin::Line;
use crate::{output, stdin};

/// Maximum number of own lines whose later ticks are shown. Of further lines only the first tick is shown.
const TICKING_MAX: usize = 256;
/// How long to wait for the last answers and read marks before leaving.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Type a line and press Enter. Leave with /quit, Ctrl-C or the end of input. Ticks: ✓ accepted, ✓✓ delivered, ✓✓ read.
All messages that are shown, from any sender, are acknowledged and marked as read. Contacts whom you allow it see that you
are online. On leaving, the command waits a few seconds for this, and for lines without a tick. If that is not enough, the
exit code is 4 or 69.")]
pub(crate) struct Args {
    /// The user. DEVICE may be left out if the account has only one device here.
    #[arg(long = "as", value_name = "PHONE[/DEVICE]")]
    user: Who,
    /// The other person, or a group.
    #[arg(value_name = "PHONE", value_parser = parse_user)]
    peer: UserId,
}

/// The number of an own line, and its status.
type Tick = (usize, Result<Answer, Error>);

pub(crate) async fn run(args: Args, server: &ServerArgs) -> Result<Exit, Failure> {
    let mut stop = Stop::listen()?;
    let options = server.client(&args.user)?;
    let client = Client::connect(options.attach(AttachOptions::default()).watch())?;
    let (mut entries, mut events) = (client.entries(), client.events());
    let mut signals = client.signals();
    let online = Presence {
        online: true,
        ..Presence::default()
    };
    client.set_presence(online).await?;
    let mut lines = stdin::lines();
    let (mut responses, mut ticks) = (FuturesUnordered::new(), FuturesUnordered::new());
    let mut reads = FuturesUnordered::new();
    let (mut number, mut unsent) = (0, 0);
    show(&format!("Talking to {}. /quit leaves.", args.peer))?;
    loop {
        tokio::select! {
            () = stop.wait() => break,
            line = lines.recv() => match line {
                Some(Ok(Line::Whole(line))) => {
                    let Some(body) = body(line) else { break };
                    if body.is_empty() {
                        continue;
                    }
                    number += 1;
                    let send = client.send(args.peer.as_str(), body, SendOptions::default().kind(Kind::Text));
                    let handle = tokio::select! {
                        handle = send => handle?,
                        // `send` waits while too many lines are unanswered, which may last for long.
                        () = stop.wait() => {
                            unsent = 1;
                            break;
                        }
                    };
                    show(&format!("  #{number}"))?;
                    responses.push(answer(number, handle));
                }
                Some(Ok(Line::TooLong)) => show("  this line is too long and was not sent")?,
                Some(Err(error)) => return Err(Failure::internal(format!("cannot read standard input: {error}"))),
                None => break,
            },
            Some(incoming) = entries.next() => {
                if let Some(line) = incoming_line(&incoming, &args.peer) {
                    show(&line)?;
                }
                client.ack(incoming.cursor());
                if let Incoming::Delivery(delivery) = incoming {
                    reads.push(client.mark_read(Source::from(&delivery.envelope), delivery.cursor()));
                }
            }
            Some(signal) = signals.next() => {
                if let Some(line) = signal_line(&signal, &args.peer) {
                    show(line)?;
                }
            }
            Some(tick) = responses.next(), if !responses.is_empty() => {
                if let Some((number, response, status)) = show_tick(tick)?
                    && ticks.len() < TICKING_MAX
                {
                    ticks.push(self::tick(&client, number, response, status));
                }
            }
            Some(tick) = ticks.next(), if !ticks.is_empty() => {
                if let Some((number, response, status)) = show_tick(tick)? {
                    ticks.push(self::tick(&client, number, response, status));
                }
            }
            // A rejected read mark is ignored: only the other person's `read` tick is missing.
            Some(_) = reads.next(), if !reads.is_empty() => {}
            Some(Ok(event)) = events.next() => show_event(&event)?,
            error = client.ended() => return Err(error.into()),
        }
    }
    drop(ticks);
    let flushed = timeout(FLUSH_TIMEOUT, flush(&client, &mut responses, &mut reads)).await;
    let (unanswered, unread) = (responses.len() + unsent, reads.len());
    let trouble = client.trouble();
    drop(reads);
    client.close().await;
    flushed.unwrap_or(Ok(()))?;
    let what = match (unanswered, unread) {
        (0, 0) => return Ok(Exit::Done),
        (0, unread) => format!("{unread} messages were shown, but may not be marked as read"),
        (unanswered, _) => format!("{unanswered} of {number} lines unanswered, perhaps not sent"),
    };
    Err(Failure::timed_out(&what, trouble.as_ref()))
}

fn show_event(event: &Event) -> std::io::Result<()> {
    match event {
        Event::Disconnected { reason } => show(&format!("  (no connection: {reason})")),
        Event::Connected { node } => show(&format!("  (connected to {node})")),
        _ => Ok(()),
    }
}

/// Shows the first ticks that are still missing, and waits until all shown messages are marked as read.
async fn flush(
    client: &Client,
    responses: &mut FuturesUnordered<impl Future<Output = Tick>>,
    reads: &mut FuturesUnordered<impl Future>,
) -> Result<(), Failure> {
    while !(responses.is_empty() && reads.is_empty()) {
        tokio::select! {
            biased;
            error = client.ended() => return Err(error.into()),
            Some(tick) = responses.next(), if !responses.is_empty() => {
                show_tick(tick)?;
            }
            Some(_) = reads.next(), if !reads.is_empty() => {}
        }
    }
    Ok(())
}

async fn answer(number: usize, handle: SendHandle) -> Tick {
    (number, handle.await)
}

async fn tick(client: &Client, number: usize, response: Answer, status: Status) -> Tick {
    (number, client.wait_status(&response, status).await)
}

/// Shows a tick, and returns the next status to wait for.
fn show_tick((number, result): Tick) -> std::io::Result<Option<(usize, Answer, Status)>> {
    let response = match result {
        Ok(response) => response,
        Err(error) => {
            show(&format!("  #{number} ? {error}"))?;
            return Ok(None);
        }
    };
    let (mark, next) = match response.status {
        Status::Accepted => ("✓".to_owned(), Some(Status::Delivered)),
        Status::Delivered => ("✓✓".to_owned(), Some(Status::Read)),
        Status::Read => ("✓✓ read".to_owned(), None),
        Status::Expired => ("expired".to_owned(), None),
        Status::Rejected | Status::Unspecified => {
            let why = response.error.as_ref().map(ToString::to_string);
            (format!("rejected: {}", why.unwrap_or_default()), None)
        }
    };
    show(&format!("  #{number} {mark}"))?;
    Ok(next.map(|status| (number, response, status)))
}

/// Returns `None` for own messages that are shown already, or that belong to another conversation.
fn incoming_line(incoming: &Incoming, peer: &UserId) -> Option<String> {
    Some(match incoming {
        Incoming::Delivery(delivery) => {
            let envelope = &delivery.envelope;
            let group = match &envelope.group[..] {
                "" => String::new(),
                group if group == peer.as_str() => String::new(),
                group => format!(" -> {}", printable(group)),
            };
            let (from, body) = (printable(&envelope.from), output::body(envelope));
            format!("{from}{group}: {body}")
        }
        Incoming::Copy(copy) if copy.envelope.to == peer.as_str() => {
            let (device, body) = (copy.envelope.device, output::body(&copy.envelope));
            format!("  (from your device {device}) {body}")
        }
        Incoming::Copy(_) | Incoming::Skipped { own: true, .. } => return None,
        Incoming::Notice(notice) => format!("  ({})", output::notice(notice)),
        Incoming::Skipped { first, .. } => {
            format!("  ({})", output::skipped(*first, incoming.cursor()))
        }
        Incoming::Missing { first, last, .. } => {
            format!("  (shown by another session: {first} to {last})")
        }
    })
}

/// What the other person does at the moment.
fn signal_line(signal: &EphemeralEvent, peer: &UserId) -> Option<&'static str> {
    if signal.from != peer.as_str() {
        return None;
    }
    Some(match signal.event.as_ref()? {
        ephemeral_event::Event::Typing(true) => "  (is writing)",
        ephemeral_event::Event::Typing(false)
        | ephemeral_event::Event::Pubsub(_)
        | ephemeral_event::Event::Iq(_) => {
            return None;
        }
        ephemeral_event::Event::Presence(Presence { online: true, .. }) => "  (is online)",
        ephemeral_event::Event::Presence(_) => "  (is offline)",
    })
}

/// Returns `None` if the user wants to leave.
fn body(line: Vec<u8>) -> Option<Bytes> {
    let line = String::from_utf8_lossy(&line).trim_end().to_owned();
    (line != "/quit").then(|| line.into())
}

fn show(line: &str) -> std::io::Result<()> {
    let mut out = std::io::stdout().lock();
    if out.is_terminal() {
        // Return to the start of the line and clear it.
        write!(out, "\r\x1b[K")?;
    }
    writeln!(out, "{line}")?;
    out.flush()
}
