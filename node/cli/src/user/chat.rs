//! `roost chat`: sends input lines to one user and prints everything that arrives. Ticks show the
//! delivery status of sent lines.

use std::io::{IsTerminal as _, Write as _};
use std::time::Duration;

use bytes::Bytes;
use futures::stream::{FuturesUnordered, StreamExt as _};
use roost_base::ids::UserId;
use roost_client::{
    AttachOptions, Client, EphemeralEvent, Error, Event, Incoming, Kind, Presence, ReadPosition,
    SendHandle, SendOptions, SendResult, Status, ephemeral_event,
};
use tokio::time::timeout;

use crate::connection_args::{Identity, ServerArgs, parse_user};
use crate::exit_code::{Exit, Failure};
use crate::signals::ShutdownSignal;
use crate::user::message_output::sanitize;
use crate::user::stdin::Line;
use crate::user::{message_output, stdin};

/// Maximum number of sent lines whose delivery status is tracked. Any further lines show only the
/// first tick (accepted).
const TRACKED_MESSAGES_MAX: usize = 256;
/// Maximum time to wait on exit for outstanding responses and read marks.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Type a line and press Enter. Exit with /quit, Ctrl-C or end of input. Ticks: ✓ accepted, ✓✓
delivered, ✓✓ read. Every displayed message, from any sender, is acknowledged and marked as
read. Contacts who may see your presence see you as online. On exit, waits a few seconds for
pending acknowledgments, read marks and lines without a tick, and exits with 4 or 69 if any
remain.")]
pub(crate) struct Args {
    /// Your account. DEVICE is optional if only one of the account's devices is on this host.
    #[arg(long = "as", value_name = "PHONE[/DEVICE]")]
    user: Identity,
    /// The user or group to chat with.
    #[arg(value_name = "PHONE", value_parser = parse_user)]
    peer: UserId,
}

/// A sent line's number and its delivery status.
type StatusUpdate = (usize, Result<SendResult, Error>);

pub(crate) async fn run(args: Args, server: &ServerArgs) -> Result<Exit, Failure> {
    let mut stop = ShutdownSignal::listen()?;
    let options = server.client_options(&args.user)?;
    let client = Client::connect(options.attach(AttachOptions::default()).watch())?;
    let mut entries = client.entries();
    let mut events = client.events();
    let mut ephemeral_events = client.ephemeral_events();
    let online = Presence {
        online: true,
        ..Presence::default()
    };
    client.set_presence(online).await?;
    let mut lines = stdin::lines();
    let mut responses = FuturesUnordered::new();
    let mut status_updates = FuturesUnordered::new();
    let mut read_marks = FuturesUnordered::new();
    let mut line_number = 0;
    let mut unsent = 0;
    print_line(&format!("Chatting with {}. Type /quit to exit.", args.peer))?;
    loop {
        tokio::select! {
            () = stop.wait() => break,
            line = lines.recv() => match line {
                Some(Ok(Line::Complete(line))) => {
                    let Some(body) = parse_input(line) else { break };
                    if body.is_empty() {
                        continue;
                    }
                    line_number += 1;
                    let options = SendOptions::default().kind(Kind::Text);
                    let send = client.send(args.peer.as_str(), body, options);
                    let handle = tokio::select! {
                        handle = send => handle?,
                        // `send` blocks while too many lines are pending, possibly for a long time.
                        () = stop.wait() => {
                            unsent = 1;
                            break;
                        }
                    };
                    print_line(&format!("  #{line_number}"))?;
                    responses.push(await_response(line_number, handle));
                }
                Some(Ok(Line::TooLong)) => print_line("  this line is too long and was not sent")?,
                Some(Err(error)) => {
                    let message = format!("failed to read standard input: {error}");
                    return Err(Failure::internal(message));
                }
                None => break,
            },
            Some(incoming) = entries.next() => {
                if let Some(line) = format_incoming(&incoming, &args.peer) {
                    print_line(&line)?;
                }
                client.ack(incoming.cursor());
                if let Incoming::Delivery(delivery) = incoming {
                    read_marks.push(client.mark_read(ReadPosition::from(&delivery)));
                }
            }
            Some(ephemeral) = ephemeral_events.next() => {
                if let Some(line) = format_ephemeral_event(&ephemeral, &args.peer) {
                    print_line(line)?;
                }
            }
            Some(update) = responses.next(), if !responses.is_empty() => {
                if let Some((line_number, response, status)) = print_status(update)?
                    && status_updates.len() < TRACKED_MESSAGES_MAX
                {
                    status_updates.push(self::await_status(&client, line_number, response, status));
                }
            }
            Some(update) = status_updates.next(), if !status_updates.is_empty() => {
                if let Some((line_number, response, status)) = print_status(update)? {
                    status_updates.push(self::await_status(&client, line_number, response, status));
                }
            }
            // Ignore rejected read marks: the only effect is that the peer gets no read receipt.
            Some(_) = read_marks.next(), if !read_marks.is_empty() => {}
            Some(Ok(event)) = events.next() => print_event(&event)?,
            error = client.ended() => return Err(error.into()),
        }
    }
    drop(status_updates);
    let flush_result = timeout(
        FLUSH_TIMEOUT,
        flush(&client, &mut responses, &mut read_marks),
    )
    .await;
    let pending = responses.len() + unsent;
    let unread = read_marks.len();
    let connection_state = client.connection_state();
    drop(read_marks);
    client.close().await;
    flush_result.unwrap_or(Ok(()))?;
    let message = match (pending, unread) {
        (0, 0) => return Ok(Exit::Done),
        (0, unread) => {
            format!("{unread} messages were displayed but may not have been marked as read")
        }
        (pending, _) => {
            format!("no response for {pending} of {line_number} lines; they may not have been sent")
        }
    };
    Err(Failure::timed_out(&message, connection_state.as_ref()))
}

fn print_event(event: &Event) -> std::io::Result<()> {
    match event {
        Event::Disconnected { reason } => print_line(&format!("  (no connection: {reason})")),
        Event::Connected { node } => print_line(&format!("  (connected to {node})")),
        _ => Ok(()),
    }
}

/// Waits for the outstanding responses and prints their status, and waits until all displayed
/// messages are marked as read.
async fn flush(
    client: &Client,
    responses: &mut FuturesUnordered<impl Future<Output = StatusUpdate>>,
    read_marks: &mut FuturesUnordered<impl Future>,
) -> Result<(), Failure> {
    while !(responses.is_empty() && read_marks.is_empty()) {
        tokio::select! {
            biased;
            error = client.ended() => return Err(error.into()),
            Some(update) = responses.next(), if !responses.is_empty() => {
                print_status(update)?;
            }
            Some(_) = read_marks.next(), if !read_marks.is_empty() => {}
        }
    }
    Ok(())
}

async fn await_response(line_number: usize, handle: SendHandle) -> StatusUpdate {
    (line_number, handle.await)
}

async fn await_status(
    client: &Client,
    line_number: usize,
    response: SendResult,
    status: Status,
) -> StatusUpdate {
    (line_number, client.wait_status(&response, status).await)
}

/// Prints a delivery status and returns the next status to wait for.
fn print_status(
    (line_number, result): StatusUpdate,
) -> std::io::Result<Option<(usize, SendResult, Status)>> {
    let response = match result {
        Ok(response) => response,
        Err(error) => {
            print_line(&format!("  #{line_number} ? {error}"))?;
            return Ok(None);
        }
    };
    let (mark, next_status) = match response.status {
        Status::Accepted => ("✓".to_owned(), Some(Status::Delivered)),
        Status::Delivered => ("✓✓".to_owned(), Some(Status::Read)),
        Status::Read => ("✓✓ read".to_owned(), None),
        Status::Expired => ("expired".to_owned(), None),
        Status::Rejected | Status::Unspecified => {
            let reason = response.error.as_ref().map(ToString::to_string);
            (format!("rejected: {}", reason.unwrap_or_default()), None)
        }
    };
    print_line(&format!("  #{line_number} {mark}"))?;
    Ok(next_status.map(|status| (line_number, response, status)))
}

/// Formats an incoming entry. Returns `None` for the user's own messages that are already displayed
/// or belong to another conversation.
fn format_incoming(incoming: &Incoming, peer: &UserId) -> Option<String> {
    Some(match incoming {
        Incoming::Delivery(delivery) => {
            let envelope = &delivery.envelope;
            let group = match &envelope.group[..] {
                "" => String::new(),
                group if group == peer.as_str() => String::new(),
                group => format!(" -> {}", sanitize(group)),
            };
            let from = sanitize(&envelope.from);
            let body = message_output::format_body(envelope);
            format!("{from}{group}: {body}")
        }
        Incoming::Copy(copy) if copy.envelope.to == peer.as_str() => {
            let device = copy.envelope.device;
            let body = message_output::format_body(&copy.envelope);
            format!("  (from your device {device}) {body}")
        }
        Incoming::Copy(_) | Incoming::Skipped { own: true, .. } => return None,
        Incoming::Notice(notice) => format!("  ({})", message_output::format_notice(notice)),
        Incoming::Skipped { first, .. } => {
            format!(
                "  ({})",
                message_output::format_skipped(*first, incoming.cursor())
            )
        }
        Incoming::Missing { first, last, .. } => {
            format!("  (shown by another session: {first} to {last})")
        }
    })
}

/// Formats the peer's presence or typing notification.
fn format_ephemeral_event(ephemeral: &EphemeralEvent, peer: &UserId) -> Option<&'static str> {
    if ephemeral.from != peer.as_str() {
        return None;
    }
    Some(match ephemeral.event.as_ref()? {
        ephemeral_event::Event::Typing(true) => "  (is typing)",
        ephemeral_event::Event::Typing(false)
        | ephemeral_event::Event::GroupTyping(_)
        | ephemeral_event::Event::Pubsub(_)
        | ephemeral_event::Event::Iq(_) => {
            return None;
        }
        ephemeral_event::Event::Presence(Presence { online: true, .. }) => "  (is online)",
        ephemeral_event::Event::Presence(_) => "  (is offline)",
    })
}

/// Converts an input line to a message body. Returns `None` if the user wants to quit.
fn parse_input(line: Vec<u8>) -> Option<Bytes> {
    let line = String::from_utf8_lossy(&line).trim_end().to_owned();
    (line != "/quit").then(|| line.into())
}

fn print_line(line: &str) -> std::io::Result<()> {
    let mut out = std::io::stdout().lock();
    if out.is_terminal() {
        // Return to the start of the line and clear it.
        write!(out, "\r\x1b[K")?;
    }
    writeln!(out, "{line}")?;
    out.flush()
}
