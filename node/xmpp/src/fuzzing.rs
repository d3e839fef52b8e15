//! Fuzz target that parses arbitrary bytes as a client's stream and translates its messages.

use bytes::BytesMut;
use roost_proto::v1::{Envelope, Reference};

use crate::iq::IqTarget;
use crate::message_translation::ParsedMessage;
use crate::xml::{Item, Reader};
use crate::{iq, message_translation, xml};

const BYTES_MAX: usize = 4096;

/// Parses a stream, and checks that its messages would reach another client as well-formed XML.
///
/// # Panics
/// Panics if the other client could not parse a message.
pub fn xmpp_stream(input: &[u8]) {
    let mut reader = Reader::for_stream(BYTES_MAX);
    let mut input = BytesMut::from(input);
    while let Ok(Some(item)) = reader.next(&mut input) {
        let Item::Element(element) = item else {
            continue;
        };
        let reparsed = xml::parse(&element.to_xml(), usize::MAX);
        assert_eq!(
            reparsed.as_ref(),
            Ok(&element),
            "the element does not round-trip"
        );
        if let Some(request) = element.children().next().filter(|_| element.name() == "iq") {
            for target in [
                IqTarget::OwnAccount,
                IqTarget::OtherAccount("c@d"),
                IqTarget::Room("e@f"),
            ] {
                iq::parse(request, "set", target, "a@b");
                iq::parse(request, "get", target, "a@b");
            }
        }
        if let ParsedMessage::Message(message) =
            message_translation::parse(&element, Some(Reference::default()))
        {
            let envelope = Envelope {
                id: message.id,
                kind: message.kind.into(),
                body: message.body.into(),
                ..Envelope::default()
            };
            let stanza = message_translation::from_envelope(&envelope, "a@b", "c@d/e", BYTES_MAX);
            let text = stanza.map(|stanza| stanza.to_xml()).unwrap_or_default();
            assert!(xml::parse(&text, usize::MAX).is_ok(), "{text}");
        }
    }
}

/// Returns valid streams for seeding the fuzzer.
#[must_use]
pub fn xmpp_streams() -> Vec<Vec<u8>> {
    const HEADER: &str = "<?xml version='1.0'?><stream:stream to='localhost' version='1.0' \
         xmlns='jabber:client' xmlns:stream='http://etherx.jabber.org/streams'>";
    let elements = [
        "<auth xmlns='urn:ietf:params:xml:ns:xmpp-sasl' mechanism='PLAIN'>AGEAYg==</auth>",
        "<message type='chat' to='a@b/c' id='0123456789abcdef' xml:lang='en'><body>a &lt; b \
         &#x1f600;</body><x:y xmlns:x='urn:x' x:z='1'><![CDATA[<b>]]></x:y><origin-id \
         xmlns='urn:xmpp:sid:0' id='o'/></message>",
        "<message type='chat' id='2'><body>a b</body><reply xmlns='urn:xmpp:reply:0' \
         id='1'/><fallback xmlns='urn:xmpp:fallback:0' for='urn:xmpp:reply:0'><body start='0' \
         end='2'/></fallback></message>",
        "<iq type='get' id='1'><query xmlns='http://jabber.org/protocol/disco#info'/></iq> \
         </stream:stream>",
        "<iq type='set' id='2'><pubsub xmlns='http://jabber.org/protocol/pubsub'><publish \
         node='a'><item id='b'><c xmlns='d'/></item></publish><publish-options><x \
         xmlns='jabber:x:data'><field \
         var='pubsub#access_model'><value>open</value></field></x></publish-options></pubsub></iq>",
    ];
    let streams = elements.map(|element| format!("{HEADER}{element}").into_bytes());
    streams.to_vec()
}
