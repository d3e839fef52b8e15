//! Reads elements from bytes as they arrive, within bounds for their size and depth.
//!
//! Elements and attributes whose names some parsers reject are dropped. Passed on, they would end
//! the recipient's stream, again after each login.

use bytes::{Buf as _, BytesMut};
use rxml::error::EndOrError;
use rxml::{AttrMap, Event, Options, Parse as _, Parser, QName, WithOptions as _};

use super::{Attribute, Element, Node, XML};

/// The depth to which elements may be nested. Real payloads need less than ten.
const DEPTH_MAX: usize = 32;

/// Bytes of a name or an attribute's value. Longer texts are read in pieces.
const TOKEN_BYTES_MAX: usize = 8 * 1024;

/// Bytes that an element may have beyond its maximum after the login. They are not kept, only read until its end, so that the client gets
/// an answer: a photograph of 10 MB has as many in base64.
const SKIPPED_BYTES_MAX: usize = 16 << 20;

/// What an element takes in memory besides its texts. It counts in the size of what is read: a client could otherwise send a short
/// text with thousands of elements.
const ELEMENT_OVERHEAD_BYTES: usize = 32;

/// The reserved namespace of declarations (Namespaces in XML 1.0, section 3).
const XMLNS: &str = "http://www.w3.org/2000/xmlns/";

/// Why a text is not accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Error {
    /// Not XML, or not UTF-8.
    #[error("the text is not well-formed XML")]
    Malformed,
    /// Comments, processing instructions, document types or entities (RFC 6120, section 11.1).
    #[error("XMPP does not allow comments, processing instructions, document types and entities")]
    Restricted,
    /// More bytes, or deeper, than the server reads.
    #[error("the element is too large or too deep")]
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

/// What a stream holds.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Item {
    /// The stream's own element has begun. It has attributes, and no content yet.
    Header(Element),
    /// A complete element of the stream.
    Element(Element),
    /// An element with too many bytes. It has its attributes, and no content.
    TooLarge(Element),
    /// The stream has ended.
    End,
}

/// Reads a stream, or a single element, from bytes as they arrive.
pub(crate) struct Reader {
    parser: Parser,
    /// The elements that are not complete yet, without the stream itself.
    open: Vec<Element>,
    /// Whether the outermost element is a stream that has not begun.
    expects_header: bool,
    /// Bytes since the last item, and those of them before the last event of the parser.
    bytes: usize,
    parsed_bytes: usize,
    bytes_max: usize,
    /// Further bytes of an element that are not kept.
    skipped_max: usize,
    /// Whether the open element has more than `bytes_max`.
    is_truncated: bool,
}

impl Reader {
    /// For a stream whose elements each have at most so many bytes.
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
            open: Vec::new(),
            expects_header,
            bytes: 0,
            parsed_bytes: 0,
            bytes_max,
            skipped_max: 0,
            is_truncated: false,
        }
    }

    /// A new stream on the same connection, after the login.
    pub(crate) fn restart(&mut self, bytes_max: usize) {
        *self = Self {
            skipped_max: SKIPPED_BYTES_MAX,
            ..Self::for_stream(bytes_max)
        };
    }

    /// The next item, if it has arrived completely. Takes its bytes from `input`.
    pub(crate) fn next(&mut self, input: &mut BytesMut) -> Result<Option<Item>, Error> {
        if self.expects_header && self.bytes == 0 {
            // Some clients send a line break behind the last element of the stream before.
            let spaces = input.iter().take_while(|byte| byte.is_ascii_whitespace());
            input.advance(spaces.count());
        }
        loop {
            let before = input.len();
            let parsed = self.parser.parse_buf(input, false);
            self.bytes += before - input.len();
            if let Err(EndOrError::Error(error)) = parsed {
                return Err(error.into());
            }
            self.check_size()?;
            let item = match parsed {
                Ok(Some(event)) => self.handle_event(event)?,
                Ok(None) => Some(Item::End),
                Err(_) => {
                    if self.open.is_empty() {
                        // The stream may be silent for hours.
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

    /// Drops the content of an element that is too large.
    fn check_size(&mut self) -> Result<(), Error> {
        // The parser keeps what belongs to its next event.
        let buffered = self.bytes - self.parsed_bytes;
        let is_too_large = self.bytes > self.bytes_max + self.skipped_max;
        if is_too_large || buffered > self.bytes_max || self.open.len() > DEPTH_MAX {
            return Err(Error::TooLarge);
        }
        self.is_truncated |= self.bytes > self.bytes_max;
        if self.is_truncated {
            self.open.iter_mut().for_each(|open| open.content.clear());
        }
        Ok(())
    }

    fn handle_event(&mut self, event: Event) -> Result<Option<Item>, Error> {
        match event {
            Event::XmlDeclaration(..) => {}
            Event::StartElement(_, name, attributes) => {
                let element = Element::from_start_tag(name, attributes);
                // Each element has a copy of its namespace, which the text names only once.
                let namespaces = element.attributes.iter().map(|it| it.namespace.len());
                self.bytes +=
                    ELEMENT_OVERHEAD_BYTES + element.namespace.len() + namespaces.sum::<usize>();
                if std::mem::take(&mut self.expects_header) {
                    return Ok(Some(Item::Header(element)));
                }
                self.open.push(element);
            }
            Event::Text(_, text) => match self.open.last_mut() {
                Some(element) => element.append_text(text),
                // Spaces between elements keep a connection alive.
                None if text.trim().is_empty() => self.bytes = 0,
                None => return Err(Error::Malformed),
            },
            Event::EndElement(_) => {
                let Some(element) = self.open.pop() else {
                    return Ok(Some(Item::End));
                };
                let is_allowed =
                    element.namespace != XML && is_portable(&element.namespace, &element.name);
                match self.open.last_mut() {
                    Some(_) if !is_allowed => {}
                    None if !is_allowed => return Err(Error::Malformed),
                    Some(outer) => outer.content.push(Node::Element(element)),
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

/// Whether every parser accepts this name. Expat has the name characters of XML 1.0 before its
/// fifth edition, and rejects namespaces with characters that no URI has (RFC 3986, section 2).
fn is_portable(namespace: &str, name: &str) -> bool {
    let is_uri_byte = |byte: u8| byte.is_ascii_graphic() && !b"\"<>\\^`{|}".contains(&byte);
    name.is_ascii() && namespace != XMLNS && namespace.bytes().all(is_uri_byte)
}

/// Reads a text that holds exactly one element.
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
        let (mut reader, mut items) = (Reader::for_stream(1000), Vec::new());
        // One byte at a time, the smallest pieces that can arrive.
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
            "{HEADER}  <message to='a'><body>&lt;b&gt;</body></message> <r xmlns='urn:xmpp:sm:3'/></stream:stream>"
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
        assert!(request.is(ns::SM, "r"));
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

    /// Goal: a short text cannot take much memory. Method: many elements in a long namespace, which each of them copies.
    #[test]
    fn namespace_size_counts_per_element() {
        let namespace = "x".repeat(50);
        let few = format!("{HEADER}<a xmlns='{namespace}'>{}</a>", "<b/>".repeat(5));
        assert!(read_items(&few).is_ok());
        let many = format!("{HEADER}<a xmlns='{namespace}'>{}</a>", "<b/>".repeat(15));
        assert!(many.len() < 1000);
        assert_eq!(read_items(&many), Err(Error::TooLarge));
    }

    /// Goal: a client that sends a large picture learns that it is too large, and goes on. Before the login the stream ends.
    #[test]
    fn skips_oversized_element_after_login() {
        let upload = format!("<iq id='1'><a>{}</a></iq>", "c".repeat(100_000));
        assert_eq!(
            read_items(&format!("{HEADER}{upload}")),
            Err(Error::TooLarge)
        );
        let (mut reader, mut items) = (Reader::for_stream(1000), Vec::new());
        reader.restart(20_000);
        let text = format!("{HEADER}{upload}<iq id='2'/>");
        // Pieces like those of a network.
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

    /// Goal: what is skipped takes no memory. Method: a tag that the parser would have to keep as a whole.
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

    /// Goal: what a client sends arrives as the same elements, whatever prefixes it uses.
    #[test]
    fn elements_round_trip() {
        let text = "<message xmlns='jabber:client' xml:lang='de' xmlns:x='urn:x' x:mood='good'><x:y a='&apos;\"&#10;'>\
                    <z xmlns='urn:z'/><body>a &amp; b</body></x:y></message>";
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
    fn malicious_streams_get_matching_error() {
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
