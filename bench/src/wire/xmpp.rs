//! Minimal XMPP client (RFC 6120) for chat messages and server acknowledgments (XEP-0198).

use anyhow::{Context as _, Result, bail, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::BytesMut;
use rxml::error::EndOrError;
use rxml::{Parse as _, RawEvent, RawParser};

use super::connection::{Connection, InFlight, ServerEvent};

/// The domain of all users.
pub(crate) const DOMAIN: &str = "localhost";
const ENABLE_ACKS: &str = "<enable xmlns='urn:xmpp:sm:3'/>";
pub(crate) const ACK_REQUEST: &str = "<r xmlns='urn:xmpp:sm:3'/>";

/// An XMPP connection.
pub(crate) struct XmppClient {
    connection: Connection,
    reader: StanzaReader,
    in_flight: InFlight,
}

impl XmppClient {
    /// Logs in and binds a resource. No messages are delivered until presence is sent.
    pub(crate) async fn open_as(server: &str, user: u32, resource: &str) -> Result<Self> {
        let mut xmpp = Self {
            connection: Connection::open(server).await?,
            reader: StanzaReader::default(),
            in_flight: InFlight::default(),
        };
        xmpp.open_stream().await?;
        let name = name(user);
        let password = password(user);
        let login = BASE64.encode(format!("\0{name}\0{password}"));
        xmpp.write(&format!(
            "<auth xmlns='urn:ietf:params:xml:ns:xmpp-sasl' mechanism='PLAIN'>{login}</auth>"
        ));
        xmpp.expect("success").await?;
        xmpp.open_stream().await?;
        xmpp.write(&format!(
            "<iq type='set' id='bind'><bind xmlns='urn:ietf:params:xml:ns:xmpp-bind'>\
             <resource>{resource}</resource></bind></iq>"
        ));
        xmpp.expect("iq").await?;
        Ok(xmpp)
    }

    /// Enables server acknowledgments of accepted messages.
    pub(crate) async fn enable_acks(&mut self) -> Result<()> {
        self.write(ENABLE_ACKS);
        self.expect("enabled").await
    }

    /// Buffers a message. XMPP carries text, so the body is sent as base64.
    pub(super) fn publish(&mut self, slot: usize, to: u32, body: &[u8]) {
        let to = name(to);
        let body = BASE64.encode(body);
        self.write(&format!(
            "<message type='chat' to='{to}@{DOMAIN}'><body>{body}</body></message>"
        ));
        // Request an ack after every message, as if each sender were waiting for its message to be
        // accepted.
        self.in_flight.record_sent(slot);
        self.write(ACK_REQUEST);
    }

    pub(super) async fn next(&mut self) -> Result<ServerEvent> {
        loop {
            if let Some(slot) = self.in_flight.pop_acked() {
                return Ok(ServerEvent::Accepted(slot));
            }
            let Some(stanza) = self.reader.next(&mut self.connection.input)? else {
                self.connection.flush_and_read().await?;
                continue;
            };
            match stanza.name.as_str() {
                "a" => {
                    let handled_count = stanza
                        .handled_count
                        .context("the ack has no `h` attribute")?;
                    self.in_flight.ack_up_to(handled_count);
                }
                // The server may ping to confirm that earlier messages have arrived (XEP-0199).
                "iq" if stanza.is_request => {
                    self.write(&format!("<iq type='result' id='{}'/>", stanza.id));
                }
                _ => return Ok(ServerEvent::Ignored),
            }
        }
    }

    /// Opens a new stream, which is required after connecting and again after authentication.
    async fn open_stream(&mut self) -> Result<()> {
        self.reader = StanzaReader::default();
        self.write(&format!(
            "<?xml version='1.0'?><stream:stream to='{DOMAIN}' version='1.0' xmlns='jabber:client' \
             xmlns:stream='http://etherx.jabber.org/streams'>"
        ));
        self.expect("features").await
    }

    /// Receives the next stanza, which must have the given name.
    pub(crate) async fn expect(&mut self, name: &str) -> Result<()> {
        let actual = self.next_stanza().await?.name;
        ensure!(
            actual == name,
            "received <{actual}> from the server, expected <{name}>"
        );
        Ok(())
    }

    /// Receives the next stanza, and flushes buffered output if it has to wait. Cancel-safe.
    pub(crate) async fn next_stanza(&mut self) -> Result<Stanza> {
        loop {
            if let Some(stanza) = self.reader.next(&mut self.connection.input)? {
                return Ok(stanza);
            }
            self.connection.flush_and_read().await?;
        }
    }

    /// Ends the stream and disconnects.
    pub(crate) async fn close(mut self) -> Result<()> {
        self.write("</stream:stream>");
        self.connection.flush().await
    }

    /// Buffers XML.
    pub(crate) fn write(&mut self, text: &str) {
        self.connection.output.extend_from_slice(text.as_bytes());
    }
}

/// Returns the user's account name.
pub(crate) fn name(user: u32) -> String {
    format!("u{user}")
}

/// Returns the user's password. Not a secret: the server lives for one run and listens only on
/// loopback.
pub(crate) fn password(user: u32) -> String {
    format!("p{user}")
}

/// Splits a stream into stanzas.
#[derive(Default)]
struct StanzaReader {
    parser: RawParser,
    /// Number of open elements. Stanzas are direct children of the stream element.
    depth: usize,
    stanza: Stanza,
}

/// The parts of a stanza that are needed here.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Stanza {
    pub(crate) name: String,
    pub(crate) id: String,
    pub(crate) from: String,
    /// For a carbon (XEP-0280), the id of the forwarded message.
    pub(crate) carbon_id: Option<String>,
    is_request: bool,
    /// For an ack, the number of stanzas that the server has handled.
    handled_count: Option<u64>,
}

impl StanzaReader {
    /// Returns the next stanza, if it is complete.
    fn next(&mut self, input: &mut BytesMut) -> Result<Option<Stanza>> {
        loop {
            let event = match self.parser.parse_buf(input, false) {
                Ok(event) => event.context("the stream has ended")?,
                Err(EndOrError::NeedMoreData) => return Ok(None),
                Err(EndOrError::Error(error)) => bail!("invalid XML from the server: {error}"),
            };
            match event {
                RawEvent::ElementHeadOpen(_, (_, name)) => self.start_element(&name)?,
                RawEvent::Attribute(_, (None, name), value) if self.depth == 2 => {
                    match (name.as_str(), value.as_str()) {
                        ("type", "error") => {
                            bail!("the server returned an error: <{}>", self.stanza.name)
                        }
                        ("h", count) => self.stanza.handled_count = Some(count.parse()?),
                        ("type", "get") => self.stanza.is_request = true,
                        ("from", from) => from.clone_into(&mut self.stanza.from),
                        ("id", id) => id.clone_into(&mut self.stanza.id),
                        _ => {}
                    }
                }
                // The path is stream, message, sent or received, forwarded, message.
                RawEvent::Attribute(_, (None, name), id) if self.depth == 5 && name == "id" => {
                    self.stanza.carbon_id = Some(id);
                }
                RawEvent::ElementFoot(_) => {
                    self.depth = self.depth.checked_sub(1).context("unmatched end tag")?;
                    match self.depth {
                        0 => bail!("the server closed the stream"),
                        1 => return Ok(Some(std::mem::take(&mut self.stanza))),
                        _ => {}
                    }
                }
                _ => {}
            }
        }
    }

    fn start_element(&mut self, name: &str) -> Result<()> {
        self.depth += 1;
        match self.depth {
            2 => self.stanza.name = name.to_owned(),
            3 => {
                let is_rejected =
                    matches!(self.stanza.name.as_str(), "error" | "failure" | "failed");
                ensure!(!is_rejected, "the server returned an error: <{name}>");
            }
            _ => {}
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STREAM_HEADER: &str = "<?xml version='1.0'?><stream:stream xmlns='jabber:client' id='1' \
                         xmlns:stream='http://etherx.jabber.org/streams'>";

    fn read(text: &str) -> Result<Vec<Stanza>> {
        let mut reader = StanzaReader::default();
        let mut stanzas = Vec::new();
        // Feed one byte at a time, the worst-case fragmentation.
        for byte in format!("{STREAM_HEADER}{text}").bytes() {
            let mut input = BytesMut::from(&[byte][..]);
            while let Some(stanza) = reader.next(&mut input)? {
                stanzas.push(stanza);
            }
        }
        Ok(stanzas)
    }

    #[test]
    fn parses_acks_and_message_ids() -> Result<()> {
        let stanzas =
            read("<a h='17' xmlns='urn:xmpp:sm:3'/><message id='m'><x id='no'/></message>")?;
        assert_eq!(stanzas[0].handled_count, Some(17));
        assert_eq!(stanzas[1].id, "m");
        Ok(())
    }

    #[test]
    fn reports_rejections_as_errors() {
        for rejection in [
            "<message type='error'><error/></message>",
            "<stream:error><conflict/></stream:error>",
            "<failure><not-authorized/></failure>",
            "</stream:stream>",
        ] {
            assert!(read(rejection).is_err(), "{rejection}");
        }
    }
}
