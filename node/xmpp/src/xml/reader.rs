//! Incremental XML parser with limits on element size and depth.
//!
//! Elements and attributes are dropped if some parsers would reject their names. If they were
//! forwarded, they would terminate the recipient's stream, and would do so again after every login.

use bytes::{Buf as _, BytesMut};
use rxml::error::EndOrError;
use rxml::{AttrMap, Event, Options, Parse as _, Parser, QName, WithOptions as _};

use super::{Attribute, Element, Node, XML_NAMESPACE};

/// Maximum nesting depth of elements. Real payloads need fewer than ten levels.
const DEPTH_MAX: usize = 32;

/// Maximum size of a name or an attribute value. Longer text nodes are read in chunks.
const TOKEN_BYTES_MAX: usize = 8 * 1024;

/// Maximum number of bytes by which an element may exceed the size limit after login. The excess is
/// read and discarded, so that the client gets an error response. This is enough for a 10 MB photo
/// in base64.
const SKIPPED_BYTES_MAX: usize = 16 << 20;

/// Memory overhead of an element, excluding its strings. It counts toward the size limit, because a
/// short input could otherwise contain thousands of elements.
const ELEMENT_OVERHEAD_BYTES: usize = 32;

/// The reserved namespace for namespace declarations (Namespaces in XML 1.0, section 3).
const XMLNS: &str = "http://www.w3.org/2000/xmlns/";

/// An XML parse error.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Error {
    /// Invalid XML or invalid UTF-8.
    #[error("the input is not well-formed XML")]
    Malformed,
    /// Comments, processing instructions, document types or entities (RFC 6120, section 11.1).
    #[error("XMPP does not allow comments, processing instructions, document types or entities")]
    Restricted,
    /// The size or depth limit was exceeded.
    #[error("the element is too large or too deeply nested")]
    TooLarge,
}

impl From<rxml::Error> for Error {
    fn from(error: rxml::Error) -> Self {
        match error {
            rxml::Error::RestrictedXml(_) | rxml::Error::UndeclaredEntity => Self::Restricted,
            _ => Self::Malformed,
        }
    }
}

/// An item parsed from a stream.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Item {
    /// The stream's start tag, with attributes but no content.
    Header(Element),
    /// A complete top-level element.
    Element(Element),
    /// An element that exceeds the size limit, with its attributes but no content.
    TooLarge(Element),
    /// The end of the stream.
    End,
}

/// Incrementally parses a stream or a single element.
pub(crate) struct Reader {
    parser: Parser,
    /// Stack of open elements, excluding the stream element.
    open_elements: Vec<Element>,
    /// Whether the next start tag is a stream header.
    expects_header: bool,
    /// Bytes read since the last item. `parsed_bytes` is the portion consumed up to the parser's
    /// last event.
    bytes: usize,
    parsed_bytes: usize,
    bytes_max: usize,
    /// Maximum number of excess bytes that are discarded per element.
    skipped_bytes_max: usize,
    /// Whether the open element exceeds `bytes_max`.
    is_truncated: bool,
}

impl Reader {
    /// Creates a reader for a stream whose elements are at most `bytes_max` bytes each.
    pub(crate) fn for_stream(bytes_max: usize) -> Self {
        Self::new(true, bytes_max)
    }

    fn new(expects_header: bool, bytes_max: usize) -> Self {
        let options = Options {
            max_token_length: TOKEN_BYTES_MAX,
            ..Options::default()
        };
        Self {
            parser: Parser::with_options(options),
            open_elements: Vec::new(),
            expects_header,
            bytes: 0,
            parsed_bytes: 0,
            bytes_max,
            skipped_bytes_max: 0,
            is_truncated: false,
        }
    }

    /// Starts a new stream on the same connection after login.
    pub(crate) fn restart(&mut self, bytes_max: usize) {
        *self = Self {
            skipped_bytes_max: SKIPPED_BYTES_MAX,
            ..Self::for_stream(bytes_max)
        };
    }

    /// Consumes bytes from `input` and returns the next item, if it is complete.
    pub(crate) fn next(&mut self, input: &mut BytesMut) -> Result<Option<Item>, Error> {
        if self.expects_header && self.bytes == 0 {
            // Some clients send a line break after the last element of the previous stream.
            let spaces = input.iter().take_while(|byte| byte.is_ascii_whitespace());
            input.advance(spaces.count());
        }
        loop {
            let initial_len = input.len();
            let parsed = self.parser.parse_buf(input, false);
            self.bytes += initial_len - input.len();
            if let Err(EndOrError::Error(error)) = parsed {
                return Err(error.into());
            }
            self.check_size()?;
            let item = match parsed {
                Ok(Some(event)) => self.handle_event(event)?,
                Ok(None) => Some(Item::End),
                Err(_) => {
                    if self.open_elements.is_empty() {
                        // Release the parser's buffers, because the stream may be idle for hours.
                        self.parser.release_temporaries();
                    }
                    return Ok(None);
                }
            };
            self.parsed_bytes = self.bytes;
            if item.is_some() {
                (self.bytes, self.parsed_bytes, self.is_truncated) = (0, 0, false);
                return Ok(item);
            }
        }
    }

    /// Enforces the limits, and discards the content of an oversized element.
    fn check_size(&mut self) -> Result<(), Error> {
        // The parser buffers the bytes of its next event.
        let buffered = self.bytes - self.parsed_bytes;
        let is_too_large = self.bytes > self.bytes_max + self.skipped_bytes_max;
        if is_too_large || buffered > self.bytes_max || self.open_elements.len() > DEPTH_MAX {
            return Err(Error::TooLarge);
        }
        self.is_truncated |= self.bytes > self.bytes_max;
        if self.is_truncated {
            self.open_elements
                .iter_mut()
                .for_each(|element| element.content.clear());
        }
        Ok(())
    }

    fn handle_event(&mut self, event: Event) -> Result<Option<Item>, Error> {
        match event {
            Event::XmlDeclaration(..) => {}
            Event::StartElement(_, name, attributes) => {
                let element = Element::from_start_tag(name, attributes);
                // Count the namespace for each element: every element stores its own copy, even
                // though it appears only once in the input.
                let namespaces = element
                    .attributes
                    .iter()
                    .map(|attribute| attribute.namespace.len());
                self.bytes +=
                    ELEMENT_OVERHEAD_BYTES + element.namespace.len() + namespaces.sum::<usize>();
                if std::mem::take(&mut self.expects_header) {
                    return Ok(Some(Item::Header(element)));
                }
                self.open_elements.push(element);
            }
            Event::Text(_, text) => match self.open_elements.last_mut() {
                Some(element) => element.append_text(text),
                // Whitespace between elements is a keepalive.
                None if text.trim().is_empty() => self.bytes = 0,
                None => return Err(Error::Malformed),
            },
            Event::EndElement(_) => {
                let Some(element) = self.open_elements.pop() else {
                    return Ok(Some(Item::End));
                };
                let is_allowed = element.namespace != XML_NAMESPACE
                    && is_portable(&element.namespace, &element.name);
                match self.open_elements.last_mut() {
                    Some(_) if !is_allowed => {}
                    None if !is_allowed => return Err(Error::Malformed),
                    Some(parent) => parent.content.push(Node::Element(element)),
                    None if self.is_truncated => return Ok(Some(Item::TooLarge(element))),
                    None => return Ok(Some(Item::Element(element))),
                }
            }
        }
        Ok(None)
    }
}

impl Element {
    fn append_text(&mut self, chunk: String) {
        match self.content.last_mut() {
            Some(Node::Text(text)) => text.push_str(&chunk),
            _ => self.content.push(Node::Text(chunk)),
        }
    }

    fn from_start_tag((namespace, name): QName, attributes: AttrMap) -> Self {
        let attributes = attributes.into_iter();
        let attributes = attributes.filter(|((namespace, name), _)| is_portable(namespace, name));
        let attributes = attributes.map(|((namespace, name), value)| Attribute {
            namespace: namespace.as_str().to_owned(),
            name: name.as_str().to_owned().into(),
            value,
        });
        Self {
            namespace: namespace.as_str().to_owned().into(),
            name: name.as_str().to_owned().into(),
            attributes: attributes.collect(),
            content: Vec::new(),
        }
    }
}

/// Whether all parsers accept this name. Expat allows only the name characters of XML 1.0 before
/// its fifth edition, and rejects namespaces with characters that are invalid in a URI (RFC 3986,
/// section 2).
fn is_portable(namespace: &str, name: &str) -> bool {
    let is_uri_byte = |byte: u8| byte.is_ascii_graphic() && !b"\"<>\\^`{|}".contains(&byte);
    name.is_ascii() && namespace != XMLNS && namespace.bytes().all(is_uri_byte)
}

/// Parses a string that contains exactly one element.
pub(crate) fn parse(text: &str, bytes_max: usize) -> Result<Element, Error> {
    let mut reader = Reader::new(false, bytes_max);
    let mut input = BytesMut::from(text);
    match reader.next(&mut input)? {
        Some(Item::Element(element)) if input.iter().all(u8::is_ascii_whitespace) => Ok(element),
        _ => Err(Error::Malformed),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use crate::ns;

    const HEADER: &str = "<?xml version='1.0'?><stream:stream to='localhost' xmlns='jabber:client' \
                          xmlns:stream='http://etherx.jabber.org/streams'>";

    fn serialize(element: &Element) -> String {
        let mut text = String::new();
        element.write(ns::CLIENT, &mut text);
        text
    }

    fn read_items(text: &str) -> Result<Vec<Item>, Error> {
        let mut reader = Reader::for_stream(1000);
        let mut items = Vec::new();
        // Feed one byte at a time, the smallest possible chunk.
        for byte in text.bytes() {
            let mut input = BytesMut::from(&[byte][..]);
            while let Some(item) = reader.next(&mut input)? {
                items.push(item);
            }
        }
        Ok(items)
    }

    #[test]
    fn parses_header_and_elements() {
        let text = format!(
            "{HEADER}  <message to='a'><body>&lt;b&gt;</body></message> <r \
             xmlns='urn:xmpp:sm:3'/></stream:stream>"
        );
        let items = read_items(&text).unwrap();
        let [
            Item::Header(header),
            Item::Element(message),
            Item::Element(request),
            Item::End,
        ] = &items[..]
        else {
            panic!("{items:?}");
        };
        assert_eq!(header.attribute("to"), Some("localhost"));
        assert!(message.is(ns::CLIENT, "message"));
        assert_eq!(message.child(ns::CLIENT, "body").unwrap().text(), "<b>");
        assert!(request.is(ns::STREAM_MANAGEMENT, "r"));
    }

    #[test]
    fn drops_names_that_some_parsers_reject() {
        let rejected = [
            "<\u{2070}a/>",
            "<b xmlns='a}b'><c xmlns='c'/></b>",
            "<b xmlns='a b'/>",
            "<b xmlns='http://www.w3.org/2000/xmlns/'/>",
            "<xml:b/>",
        ];
        for inner in rejected {
            let text = format!("<a xmlns:p='a}}b' p:q='' \u{2070}='' xml:lang='en'>{inner}</a>");
            let parsed = parse(&text, usize::MAX).map(|element| element.to_xml());
            assert_eq!(parsed.as_deref(), Ok("<a xml:lang='en'/>"), "{inner}");
            assert_eq!(parse(inner, usize::MAX), Err(Error::Malformed), "{inner}");
        }
    }

    /// A short input cannot use much memory, even if it has many elements that each copy a long
    /// namespace.
    #[test]
    fn namespace_counts_toward_size_of_each_element() {
        let namespace = "x".repeat(50);
        let small_input = format!("{HEADER}<a xmlns='{namespace}'>{}</a>", "<b/>".repeat(5));
        assert!(read_items(&small_input).is_ok());
        let large_input = format!("{HEADER}<a xmlns='{namespace}'>{}</a>", "<b/>".repeat(15));
        assert!(large_input.len() < 1000);
        assert_eq!(read_items(&large_input), Err(Error::TooLarge));
    }

    /// A client that sends an oversized image gets an error and can continue. Before login, the
    /// stream is closed instead.
    #[test]
    fn skips_oversized_element_after_login() {
        let upload = format!("<iq id='1'><a>{}</a></iq>", "c".repeat(100_000));
        assert_eq!(
            read_items(&format!("{HEADER}{upload}")),
            Err(Error::TooLarge)
        );
        let mut reader = Reader::for_stream(1000);
        let mut items = Vec::new();
        reader.restart(20_000);
        let text = format!("{HEADER}{upload}<iq id='2'/>");
        // Use a typical network chunk size.
        for chunk in text.as_bytes().chunks(700) {
            let mut input = BytesMut::from(chunk);
            while let Some(item) = reader.next(&mut input).unwrap() {
                items.push(item);
            }
        }
        let [
            Item::Header(_),
            Item::TooLarge(first),
            Item::Element(second),
        ] = &items[..]
        else {
            panic!("{items:?}");
        };
        assert_eq!(
            (first.attribute("id"), first.children().count()),
            (Some("1"), 0)
        );
        assert_eq!(second.attribute("id"), Some("2"));
    }

    /// Skipping an oversized element must not consume memory, so a tag that the parser would have
    /// to buffer in full is an error.
    #[test]
    fn rejects_oversized_start_tag() {
        let attributes: String = (0..1_000).map(|number| format!(" a{number}='c'")).collect();
        let mut input = BytesMut::from(&*format!("{HEADER}<a{attributes}/>"));
        let mut reader = Reader::for_stream(1000);
        reader.restart(1000);
        assert!(matches!(reader.next(&mut input), Ok(Some(Item::Header(_)))));
        assert_eq!(reader.next(&mut input), Err(Error::TooLarge));
    }

    #[test]
    fn allows_whitespace_before_stream() {
        let items = read_items(&format!("\n {HEADER}<a/>")).unwrap();
        assert!(matches!(&items[..], [Item::Header(_), Item::Element(_)]));
        let wrapped = "<?xml version='1.0'?> <?xml version='1.0'?><a/>";
        assert!(read_items(wrapped).is_err());
    }

    /// A client's elements are preserved, whatever namespace prefixes it uses.
    #[test]
    fn elements_round_trip() {
        let text = "<message xmlns='jabber:client' xml:lang='de' xmlns:x='urn:x' \
             x:mood='good'><x:y a='&apos;\"&#10;'><z xmlns='urn:z'/><body>a &amp; \
             b</body></x:y></message>";
        let element = parse(text, 1000).unwrap();
        let wrapped = format!(
            "<stream xmlns='jabber:client'>{}</stream>",
            serialize(&element)
        );
        let stream = parse(&wrapped, 1000).unwrap();
        assert_eq!(stream.children().next(), Some(&element));
        assert_eq!(parse(&element.to_xml(), 1000), Ok(element));
    }

    #[test]
    fn escaping_prevents_xml_injection() {
        let hostile = "</body><evil/>\0\u{1}]]>&'\"";
        let body = Element::new(ns::CLIENT, "body").with_text(hostile);
        let text = serialize(
            &Element::new(ns::CLIENT, "message")
                .with("id", hostile)
                .with_child(body),
        );
        let items = read_items(&format!("{HEADER}{text}")).unwrap();
        let Some(Item::Element(message)) = items.last() else {
            panic!("{items:?}");
        };
        let expected = hostile.replace(['\0', '\u{1}'], "\u{fffd}");
        assert_eq!(message.attribute("id"), Some(&*expected));
        assert_eq!(message.children().count(), 1);
        assert_eq!(message.child(ns::CLIENT, "body").unwrap().text(), expected);
    }

    #[test]
    fn malicious_streams_fail_with_expected_error() {
        let cases = [
            ("<a><b></a>", Error::Malformed),
            ("text<a/>", Error::Malformed),
            ("<x:a/>", Error::Malformed),
            ("<a b='1' b='2'/>", Error::Malformed),
            ("<a>&lol;</a>", Error::Restricted),
            ("<!-- comment -->", Error::Restricted),
            ("<?run it?>", Error::Restricted),
        ];
        for (text, error) in cases {
            assert_eq!(read_items(&format!("{HEADER}{text}")), Err(error), "{text}");
        }
        let entities = "<?xml version='1.0'?><!DOCTYPE lolz [<!ENTITY lol 'lol'>]><stream/>";
        assert_eq!(read_items(entities), Err(Error::Malformed));
        let large = [
            "<a>".repeat(DEPTH_MAX + 1),
            format!("<a>{}", "<b/>".repeat(300)),
            format!("<a {}", "b".repeat(2000)),
            format!("<a b='{}'/>", "c".repeat(2000)),
            format!("<a>{}</a>", "c".repeat(2000)),
        ];
        for text in large {
            assert_eq!(read_items(&format!("{HEADER}{text}")), Err(Error::TooLarge));
        }
    }
}
