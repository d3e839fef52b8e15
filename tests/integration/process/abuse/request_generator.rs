//! Generates requests of every kind from the protocol descriptors and the node's source code.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::sync::LazyLock;
use std::time::SystemTime;

use anyhow::Result;
use prost_reflect::{
    DescriptorPool, DynamicMessage, FieldDescriptor, Kind, MapKey, MessageDescriptor,
    MethodDescriptor, ReflectMessage as _, Value,
};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use roost_proto::v1;
use roost_test_harness::test_cluster::list_files;

pub(super) static PROTOCOL: LazyLock<DescriptorPool> = LazyLock::new(|| {
    DescriptorPool::decode(roost_proto::CLIENT_DESCRIPTORS)
        .expect("the protocol descriptors should be valid")
});

/// A kind of request in the native protocol.
#[derive(Clone, Debug)]
pub(super) enum RequestKind {
    /// A method of the accounts service.
    Call(MethodDescriptor),
    /// A variant of `ClientFrame`.
    Frame(FieldDescriptor),
}

impl RequestKind {
    pub(super) fn all() -> Vec<Self> {
        let services = PROTOCOL.services().map(|service| service.name().to_owned());
        let services: BTreeSet<_> = services.collect();
        let expected = ["Accounts", "Admin", "Messaging"].map(str::to_owned);
        assert_eq!(
            services,
            expected.into(),
            "add the new service to these tests"
        );
        let accounts = PROTOCOL.get_service_by_name("roost.accounts.v1.Accounts");
        let accounts = accounts.expect("the accounts service should exist");
        let frame = descriptor("roost.v1.ClientFrame");
        let calls = accounts.methods().map(Self::Call);
        calls.chain(frame.fields().map(Self::Frame)).collect()
    }

    /// Returns the number of fields in a request of this kind.
    pub(super) fn field_count(&self) -> usize {
        match self {
            Self::Call(method) => method.input().fields().len(),
            Self::Frame(field) => field
                .kind()
                .as_message()
                .map_or(1, |message| message.fields().len()),
        }
    }

    pub(super) fn name(&self) -> &str {
        match self {
            Self::Call(method) => method.name(),
            Self::Frame(field) => field.name(),
        }
    }
}

pub(super) fn descriptor(name: &str) -> MessageDescriptor {
    let descriptor = PROTOCOL.get_message_by_name(name);
    descriptor.expect("the message type should exist in the protocol")
}

/// Generates requests with mostly valid field values that target the given users and groups.
pub(super) struct RequestGenerator {
    rng: StdRng,
    users: Vec<String>,
    groups: Vec<String>,
    /// Fraction of messages that are addressed to a group.
    pub(super) group_ratio: f64,
    now_ms: u64,
}

impl RequestGenerator {
    pub(super) fn new(users: Vec<String>, groups: Vec<String>) -> Result<Self> {
        Ok(Self {
            rng: StdRng::seed_from_u64(0),
            users,
            groups,
            group_ratio: 0.0,
            now_ms: SystemTime::UNIX_EPOCH.elapsed()?.as_millis() as u64,
        })
    }

    /// Generates a request of the given kind: either a call's request message or a `ClientFrame`.
    pub(super) fn request(&mut self, kind: &RequestKind) -> DynamicMessage {
        match kind {
            RequestKind::Call(method) => self.message(method.input()),
            RequestKind::Frame(field) => {
                let mut frame = DynamicMessage::new(field.parent_message().clone());
                frame.set_field(field, self.value(field));
                frame
            }
        }
    }

    /// Generates a `ClientFrame` with a valid text message. Most sends from [`Self::request`] are
    /// invalid in some field.
    pub(super) fn valid_send(&mut self) -> DynamicMessage {
        let is_group = self.rng.random_bool(self.group_ratio);
        let recipients = if is_group { &self.groups } else { &self.users };
        let send = v1::Send {
            to: self.choose(&recipients.clone()),
            id: format!("x{}", self.rng.random::<u32>()),
            producer_id: self.rng.random(),
            position: 1,
            kind: v1::Kind::Text.into(),
            body: "Hello".into(),
            sent_at_ms: self.now_ms,
            ..v1::Send::default()
        };
        let frame = Some(v1::client_frame::Frame::Send(send));
        let mut message = DynamicMessage::new(descriptor("roost.v1.ClientFrame"));
        let result = message.transcode_from(&v1::ClientFrame { frame });
        result.expect("the frame should match its descriptor");
        message
    }

    fn message(&mut self, descriptor: MessageDescriptor) -> DynamicMessage {
        let mut message = DynamicMessage::new(descriptor.clone());
        for field in descriptor.fields() {
            let is_optional = field.is_list() || field.is_map() || field.supports_presence();
            if is_optional && self.rng.random_ratio(2, 3) {
                continue;
            }
            let value = if field.is_list() {
                let values = (0..self.users.len()).map(|_| self.value(&field));
                Value::List(values.collect())
            } else if let Some(entry) = field.kind().as_message().filter(|_| field.is_map()) {
                let keys = self.users.clone().into_iter().map(MapKey::String);
                let entries = keys.map(|key| (key, self.value(&entry.map_entry_value_field())));
                Value::Map(entries.collect())
            } else {
                self.value(&field)
            };
            message.set_field(&field, value);
        }
        message
    }

    fn value(&mut self, field: &FieldDescriptor) -> Value {
        match field.kind() {
            Kind::String => Value::String(self.text(field)),
            Kind::Bytes => {
                let sizes: &[usize] = match field.name() {
                    "body" => &[10, 2_000, 2_000, 2_000, 100_000],
                    "server_key" => &[0],
                    _ => &[32],
                };
                let size = self.choose(sizes);
                let byte = self.rng.random();
                Value::Bytes(vec![byte; size].into())
            }
            Kind::Bool => Value::Bool(self.rng.random()),
            // The tests' own devices must stay signed in.
            Kind::Uint32 if field.parent_message().name() == "RemoveDeviceRequest" => {
                Value::U32(self.choose(&[0, u32::MAX]))
            }
            Kind::Uint32 => Value::U32(self.choose(&[0, 1, 2, u32::MAX])),
            Kind::Uint64 | Kind::Fixed64 => Value::U64(match field.name() {
                "producer_id" => self.rng.random(),
                "position" => self.choose(&[1, 1, 1, 1, 2]),
                "sent_at_ms" => self.choose(&[self.now_ms, self.now_ms, self.now_ms, 1]),
                "ttl_ms" => self.choose(&[0, 0, 0, 0, 1 << 62]),
                _ => self.choose(&[0, 1, 1 << 62]),
            }),
            Kind::Enum(values) => {
                let values: Vec<_> = values.values().map(|variant| variant.number()).collect();
                Value::EnumNumber(self.choose(&values))
            }
            Kind::Message(descriptor) => Value::Message(self.message(descriptor)),
            other => panic!("the generator does not support the type {other:?}"),
        }
    }

    /// Generates a value for a string field. Defaults to a user ID unless the field is known to
    /// hold something else.
    fn text(&mut self, field: &FieldDescriptor) -> String {
        let unique_name = format!("x{}", self.rng.random::<u32>());
        match (field.parent_message().name(), field.name()) {
            ("CreateGroupRequest", "group") => format!("group.{unique_name}"),
            (_, "id" | "name" | "new_name" | "device_name") => unique_name,
            (_, "country") => String::new(),
            (_, "group") => self.choose(&self.groups.clone()),
            (_, "to" | "chat") if self.rng.random_bool(self.group_ratio) => {
                self.choose(&self.groups.clone())
            }
            _ => self.choose(&self.users.clone()),
        }
    }

    fn choose<T: Clone>(&mut self, values: &[T]) -> T {
        values
            .choose(&mut self.rng)
            .expect("the list of values should not be empty")
            .clone()
    }
}

/// Recursively clears the timestamps and random values of a message.
pub(super) fn normalize(message: &mut DynamicMessage) {
    let parent = message.descriptor();
    for field in parent.fields() {
        let is_random = matches!(
            (parent.name(), field.name()),
            ("LinkCode" | "GroupInvite", "code") | (_, "password" | "epoch" | "last_seen_day")
        );
        // The ref of a direct message is a time.
        let is_direct_ref = (parent.name(), field.name()) == ("Cursor", "seq")
            && message.get_field(&field).as_u64() > Some(1 << 48);
        if is_random || is_direct_ref || field.name().ends_with("_ms") {
            message.clear_field(&field);
        }
    }
    for (_, value) in message.fields_mut() {
        let values: Vec<&mut Value> = match value {
            Value::List(values) => values.iter_mut().collect(),
            Value::Map(values) => values.values_mut().collect(),
            value => vec![value],
        };
        let messages = values.into_iter().filter_map(Value::as_message_mut);
        messages.for_each(normalize);
    }
}

/// Returns the concatenated source files in a directory of the node.
fn read_sources(directory: &str) -> Result<String> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../node");
    let texts = list_files(&root.join(directory))?.into_iter();
    Ok(texts.map(fs::read_to_string).collect::<Result<_, _>>()?)
}

/// Returns the paths of all HTTP routes, with their `{parameters}`.
pub(super) fn routes() -> Result<BTreeSet<String>> {
    let sources = read_sources("server/src/edge")?;
    let routes = sources.split(".route(").skip(1).filter_map(|rest| {
        let path = rest.trim_start().strip_prefix('"')?;
        Some(path.split('"').next()?.to_owned())
    });
    Ok(routes.collect())
}

/// Returns the namespaces and names of all XML elements that the node's source code mentions.
pub(super) fn elements() -> Result<BTreeSet<(String, String)>> {
    let sources = read_sources("xmpp/src")?;
    let until_quote = |text: &str| Some(text.split_once('"')?.0.to_owned());
    let elements = sources.split("ns::").skip(1).filter_map(|rest| {
        let (constant, rest) = rest.split_once(", \"")?;
        let (_, namespace) = sources.split_once(&format!("const {constant}: &str = \""))?;
        let is_name = |name: &String| name.chars().all(|c| c.is_alphanumeric() || c == '-');
        Some((until_quote(namespace)?, until_quote(rest).filter(is_name)?))
    });
    Ok(elements.collect())
}
