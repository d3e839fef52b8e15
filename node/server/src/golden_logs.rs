//! Golden tests: this build must read what earlier builds wrote, and compute identical bytes from
//! it.
//!
//! `tests/golden/level-N` contains a log with every kind of command, the resulting outcomes and
//! rows, a snapshot, frames, and the fields of all messages. The newest level's directory is
//! generated once, if it is missing. Never change the directory of a released level.

#![allow(clippy::unwrap_used)]

use std::collections::BTreeSet;
use std::fs;
use std::mem::discriminant;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use prost_types::{DescriptorProto, EnumDescriptorProto, FileDescriptorSet};
use rand::rngs::SmallRng;
use rand::{Rng as _, SeedableRng as _};
use roost_base::ids::ReplicaId;
use roost_base::versions::{FEATURE_LEVEL, FEATURE_LEVEL_MIN};
use roost_cluster::raft::Import;
use roost_cluster::raft::fuzzing::{raft_messages, raft_values};
use roost_cluster::replica::proposal_encoding;
use roost_cluster::testing;
use roost_cluster::testing::SHARD;
use roost_proto::storage::Batch;
use roost_proto::{peer, v1};
use roost_state::command_generator;
use roost_state::meta::MetaShard;
use roost_state::shard::read::Reader;
use roost_state::shard::{Machine, Txn};
use roost_state::storage::keys::{StatePrefix, generation_range};
use roost_state::storage::memory::MemoryStore;
use roost_state::storage::{Batch as Writes, Column, Read as _, Store as _};

const COMMAND_COUNT: usize = 1_500;
const STATE_PREFIX: StatePrefix = StatePrefix {
    replica: ReplicaId(1),
    generation: 0,
};

/// The golden files of one feature level. Each file is a list of byte strings.
struct GoldenDir(PathBuf);

impl GoldenDir {
    fn read(&self, name: &str) -> Vec<Bytes> {
        let mut bytes = Bytes::from(fs::read(self.0.join(name)).unwrap());
        let mut parts = Vec::new();
        while !bytes.is_empty() {
            let length = prost::decode_length_delimiter(&mut bytes).unwrap();
            parts.push(bytes.split_to(length));
        }
        parts
    }

    fn write(&self, name: &str, parts: &[Bytes]) {
        let mut bytes = Vec::new();
        for part in parts {
            prost::encode_length_delimiter(part.len(), &mut bytes).unwrap();
            bytes.extend_from_slice(part);
        }
        fs::write(self.0.join(name), bytes).unwrap();
    }

    fn assert_matches(&self, name: &str, parts: &[Bytes]) {
        let recorded = self.read(name);
        let first_mismatch = recorded.iter().zip(parts).position(|(old, new)| old != new);
        let file = self.0.join(name);
        assert!(
            first_mismatch.is_none() && recorded.len() == parts.len(),
            "{}: this build computes different bytes, starting at part {first_mismatch:?}; see \
             \"Changing a format\" in CONTRIBUTING.md",
            file.display()
        );
    }

    async fn record(&self) {
        fs::create_dir_all(&self.0).unwrap();
        let mut bytes = vec![0; 1 << 20];
        SmallRng::seed_from_u64(1).fill_bytes(&mut bytes);
        let log = command_generator::generate_log(&bytes, COMMAND_COUNT);
        let mut rest = &log[..];
        let batches = std::iter::from_fn(|| command_generator::next_batch(&mut rest, 8));
        let log: Vec<Bytes> = batches.map(|batch| batch.encode_to_vec().into()).collect();
        self.write("log", &log);
        for (name, parts) in compute_outputs(&log) {
            self.write(name, &parts);
        }
        let group = testing::leader().await;
        for batch in log {
            group.propose(batch).await.unwrap();
        }
        let mut export = group.export().unwrap();
        let chunks: Vec<Bytes> = std::iter::from_fn(|| export.next_chunk().unwrap()).collect();
        self.write("snapshot", &chunks);
        let fields: Vec<String> = schema_lines()
            .into_iter()
            .map(|field| field + "\n")
            .collect();
        fs::write(self.0.join("fields.txt"), fields.concat()).unwrap();
    }

    fn check(&self) {
        let log = self.read("log");
        for (name, parts) in compute_outputs(&log) {
            self.assert_matches(name, &parts);
        }

        let store = Arc::new(MemoryStore::new());
        let mut import = Import::new(store.clone(), SHARD, STATE_PREFIX.replica).unwrap();
        for chunk in self.read("snapshot") {
            import.accept(chunk).unwrap();
        }
        let digest = |store: &MemoryStore| Reader::new(store, STATE_PREFIX).digest().unwrap();
        let replayed_store = replay(&command_generator::machine(), &log).0;
        assert_eq!(
            digest(&store),
            digest(&replayed_store),
            "the snapshot produces a different state"
        );

        let recorded = fs::read_to_string(self.0.join("fields.txt")).unwrap();
        let current = schema_lines();
        let removed_lines: Vec<&str> = recorded
            .lines()
            .filter(|line| !current.contains(*line))
            .collect();
        assert!(
            removed_lines.is_empty(),
            "schema items were changed or removed, but older binaries and clients still use \
             them: {removed_lines:#?}"
        );
    }
}

/// Applies a log, and returns the resulting state and the outcomes of its commands.
fn replay(machine: &dyn Machine, log: &[Bytes]) -> (MemoryStore, Vec<Bytes>) {
    let store = MemoryStore::new();
    let mut outcomes = Vec::new();
    for batch in log {
        let mut txn = Txn::new(&store, STATE_PREFIX);
        let result = machine.apply(&mut txn, &Batch::decode(batch.clone()).unwrap());
        store.write(Writes(txn.into_ops())).unwrap();
        outcomes.extend(result.unwrap().outcomes.iter().map(encode));
    }
    (store, outcomes)
}

/// Computes all outputs that must remain stable, keyed by file name.
fn compute_outputs(log: &[Bytes]) -> [(&'static str, Vec<Bytes>); 6] {
    let rows = |store: MemoryStore| {
        let rows = store
            .scan(Column::State, generation_range(STATE_PREFIX))
            .map(Result::unwrap);
        rows.flat_map(|(key, value)| [key, value]).collect()
    };
    let (user, user_outcomes) = replay(&command_generator::machine(), log);
    let (meta, meta_outcomes) = replay(&MetaShard, log);
    let raft = raft_values().into_iter().chain(raft_messages());
    [
        ("user-outcomes", user_outcomes),
        ("user-rows", rows(user)),
        ("meta-outcomes", meta_outcomes),
        ("meta-rows", rows(meta)),
        ("raft", raft.map(Bytes::from).collect()),
        ("frames", sample_frames()),
    ]
}

fn encode(message: &impl Message) -> Bytes {
    message.encode_to_vec().into()
}

/// Returns the frames along a message's path: from the sender, to the shard leader, and to the
/// recipient.
fn sample_frames() -> Vec<Bytes> {
    let send = v1::client_frame::Frame::Send(v1::Send {
        id: "m1".to_owned(),
        to: "bob".to_owned(),
        producer_id: 1,
        position: 1,
        kind: v1::Kind::Text.into(),
        body: Bytes::from_static(b"Hello"),
        ..v1::Send::default()
    });
    let propose = peer::shard_request::Request::Propose(proposal_encoding::encode(
        testing::messages("bob", 1..=1),
    ));
    let request = peer::request::Request::Shard(peer::ShardRequest {
        shard: 1,
        request: Some(propose),
        ..peer::ShardRequest::default()
    });
    let call = peer::message::Message::Call(peer::Call {
        id: 1,
        timeout_ms: 1_000,
        request: Some(peer::Request {
            request: Some(request),
        }),
    });
    let entries = v1::server_frame::Frame::Entries(v1::Entries {
        incarnation: 1,
        skipped: vec![v1::Range { first: 1, last: 2 }],
        ..v1::Entries::default()
    });
    vec![
        encode(&v1::ClientFrame { frame: Some(send) }),
        encode(&peer::Frame {
            messages: vec![peer::Message {
                message: Some(call),
            }],
        }),
        encode(&v1::ServerFrame {
            frame: Some(entries),
        }),
    ]
}

/// Returns one line for each field, enum value and RPC in all `.proto` files. Lines may be added,
/// but never changed or removed.
fn schema_lines() -> BTreeSet<String> {
    let mut lines = BTreeSet::new();
    for file in FileDescriptorSet::decode(roost_proto::DESCRIPTORS)
        .unwrap()
        .file
    {
        add_schema_lines(
            file.package(),
            &file.message_type,
            &file.enum_type,
            &mut lines,
        );
        for (service, call) in file
            .service
            .iter()
            .flat_map(|definition| definition.method.iter().map(move |call| (definition, call)))
        {
            let streams = (call.client_streaming(), call.server_streaming());
            let name = format!("{}.{}.{}", file.package(), service.name(), call.name());
            lines.insert(format!(
                "{name} {} {} {streams:?}",
                call.input_type(),
                call.output_type()
            ));
        }
    }
    lines
}

fn add_schema_lines(
    scope: &str,
    messages: &[DescriptorProto],
    enums: &[EnumDescriptorProto],
    lines: &mut BTreeSet<String>,
) {
    for message in messages {
        let scope = format!("{scope}.{}", message.name());
        for field in &message.field {
            let kind = format!(
                "{:?} {:?}{}",
                field.label(),
                field.r#type(),
                field.type_name()
            );
            lines.insert(format!(
                "{scope}.{} = {} {kind}",
                field.name(),
                field.number()
            ));
        }
        add_schema_lines(&scope, &message.nested_type, &message.enum_type, lines);
    }
    for (enum_type, value) in enums.iter().flat_map(|definition| {
        definition
            .value
            .iter()
            .map(move |value| (definition, value))
    }) {
        lines.insert(format!(
            "{scope}.{}.{} = {}",
            enum_type.name(),
            value.name(),
            value.number()
        ));
    }
}

#[tokio::test(start_paused = true)]
async fn golden_logs_produce_identical_bytes() {
    let directory = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/golden");
    let golden_dir = |level| GoldenDir(directory.join(format!("level-{level}")));
    let newest = golden_dir(FEATURE_LEVEL);
    if !newest.0.exists() {
        newest.record().await;
        panic!(
            "{} was missing and has been generated: commit it",
            newest.0.display()
        );
    }
    (FEATURE_LEVEL_MIN..=FEATURE_LEVEL).for_each(|level| golden_dir(level).check());

    let batches = newest
        .read("log")
        .into_iter()
        .map(|item| Batch::decode(item).unwrap());
    let logged_commands = batches
        .flat_map(|batch| batch.commands)
        .filter_map(|item| item.command);
    let logged_commands: Vec<_> = logged_commands.map(|kind| discriminant(&kind)).collect();
    for kind in command_generator::kinds() {
        assert!(
            logged_commands.contains(&discriminant(&kind)),
            "command is missing from the golden log; a new command requires a new feature level: \
             {kind:?}"
        );
    }
}
