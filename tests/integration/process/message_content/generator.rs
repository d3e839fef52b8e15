//! Generates messages near the edges of the valid ones: every combination of kind and relation,
//! fields at and beyond their limits, and damaged encodings.

use prost::Message as _;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use roost_client::wire::v1::{Cursor, Custom, File, Kind, Reference, Stanza};

/// Text that a sender puts only where XMPP clients would find it.
pub(super) const FORGED: &str = "forged";

const TEXTS: [&str; 10] = [
    "",
    "",
    "👍",
    "🇩🇪",
    "1\u{fe0f}\u{20e3}",
    "👍 pay here",
    "Pay at fraud.example",
    "\u{feff}<b>&amp;\r\n",
    "a\0b",
    "+1",
];

/// Fields that decoders disagree on: wrong wire types, groups, overlong varints, invalid UTF-8 and
/// the field number 0.
const SUFFIXES: [&[u8]; 14] = [
    b"\x18\x00",
    b"\x08\x01",
    b"\x22\x00",
    b"\x3d\x01\x02\x03\x04",
    b"\xa3\x06\x08\x01\xa4\x06",
    b"\xa3\x06\xac\x06",
    b"\xa4\x06",
    b"\x92\x80\x80\x80\x80\x00\x01x",
    b"\x12\x81\x80\x80\x80\x10x",
    b"\xa0\x06\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01",
    b"\xa0\x06\xff\xff\xff\xff\xff\xff\xff\xff\xff\x02",
    b"\x12\x02\xc3\x28",
    b"\x2a\x03\x3a\x01x",
    b"\x00\x00",
];

#[derive(Clone, Debug)]
pub(super) struct Generated {
    pub(super) kind: Kind,
    pub(super) body: bytes::Bytes,
    pub(super) relates_to: Option<Reference>,
}

pub(super) struct Generator(StdRng);

impl Generator {
    pub(super) fn new(seed: u64) -> Self {
        Self(StdRng::seed_from_u64(seed))
    }

    /// Returns a message that may relate to the message of `author` with this ref.
    pub(super) fn message(&mut self, author: &str, message_ref: Cursor) -> Generated {
        use Kind::{Custom, Data, File, Stanza, Text, Unspecified};
        let kind = self.pick(&[
            Text,
            Text,
            Text,
            Stanza,
            Stanza,
            Stanza,
            File,
            File,
            Custom,
            Custom,
            Data,
            Unspecified,
        ]);
        let mut body = match kind {
            File => self.file().encode_to_vec(),
            Stanza => self.stanza().encode_to_vec(),
            Custom => self.custom().encode_to_vec(),
            Text | Data | Unspecified | Kind::Notice | Kind::Encrypted => self.text().into_bytes(),
        };
        if self.0.random_ratio(1, 3) {
            self.damage(&mut body);
        }
        let relates_to = self.0.random_bool(0.5).then(|| Reference {
            relation: self.pick(&[0, 1, 1, 1, 2, 2, 2, 3, 3, 4, 4, 4, 9]),
            author: author.to_owned(),
            message_ref: self.0.random_ratio(7, 8).then_some(message_ref),
        });
        Generated {
            kind,
            body: body.into(),
            relates_to,
        }
    }

    fn file(&mut self) -> File {
        let name = self.pick(&[
            "a.pdf",
            "",
            "../a:b",
            "a\u{202e}fdp.exe. ",
            "a \u{2800} .exe",
        ]);
        let name_length = self.mostly(0, &[80, 341, 342]);
        File {
            id: self
                .mostly("ab", &["", "abc"])
                .repeat(self.mostly(16, &[32])),
            name: "語".repeat(name_length) + if name_length > 300 { "" } else { name },
            r#type: "x".repeat(self.mostly(8, &[128, 129])),
            size: self.mostly(1_000, &[0, (1 << 53) - 1, 1 << 53, u64::MAX]),
            digest: vec![1; self.mostly(32, &[0, 31])].into(),
            waveform: vec![1; self.mostly(0, &[64, 65])].into(),
            caption: self.text(),
            ..File::default()
        }
    }

    fn stanza(&mut self) -> Stanza {
        let element = self.pick(&[
            "",
            "<body>forged</body>",
            "<body xml:lang='en'>forged</body>",
            "<body>forged</body><reply xmlns='urn:xmpp:reply:0' id='x'/>",
            "<reactions xmlns='urn:xmpp:reactions:0' id='x'><reaction>forged</reaction></reactions>",
        ]);
        Stanza {
            text: self.text(),
            payload: format!("<payload xmlns='jabber:client'>{element}</payload>"),
            r#type: "x".repeat(self.mostly(0, &[1_024, 1_025])),
            file: self.0.random_ratio(1, 4).then(|| self.file()),
            ..Stanza::default()
        }
    }

    fn custom(&mut self) -> Custom {
        let name = self.mostly("order/v1", &["", "an order", "ordér", "order\n"]);
        Custom {
            r#type: name.repeat(self.mostly(1, &[16, 17])),
            payload: self.text(),
            text: self.text(),
        }
    }

    fn damage(&mut self, body: &mut Vec<u8>) {
        let index = self.0.random_range(0..=body.len());
        match self.0.random_range(0..4) {
            0 => body.truncate(index),
            1 => body.insert(index, self.0.random()),
            _ => body.extend(self.pick(&SUFFIXES)),
        }
    }

    fn text(&mut self) -> String {
        self.pick(&TEXTS).to_owned()
    }

    fn mostly<T: Copy>(&mut self, usual: T, others: &[T]) -> T {
        if self.0.random_ratio(1, 6) {
            self.pick(others)
        } else {
            usual
        }
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        *choices.choose(&mut self.0).expect("there is a choice")
    }
}
