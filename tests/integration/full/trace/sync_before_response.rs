//! Checks the system call traces of three nodes to verify that each node syncs before it responds.

use std::collections::HashMap;

use anyhow::{Result, ensure};
use prost::Message as _;
use roost_proto::peer::Frame;
use roost_proto::peer::message::Message;
use roost_proto::peer::raft_request::Body;
use roost_proto::peer::request::Request;
use roost_proto::peer::response::Response;
use roost_proto::v1::server_frame::Frame as ServerMessage;
use roost_proto::v1::{ServerFrame, Status};
use roost_test_harness::peer_tls_decryption;
use roost_test_harness::peer_tls_decryption::{KeyLog, Side};

use super::grpc_parser::GrpcDecoder;
use super::strace_parser::Call;

/// Phrase included in every error about a missing sync.
pub(super) const NOT_SYNCED: &str = "was sent before the sync";
const MAJORITY: usize = 2;
/// Block size of the write-ahead log. Each block starts with a header, which may split a row.
const BLOCK_BYTES: usize = 32 << 10;
const BLOCK_HEADER_BYTES: usize = 7;
/// Length of the encoded vote at the start of a vote request or response: format, term, candidate,
/// and a flag.
const VOTE_BYTES: usize = 18;

#[derive(Clone, Copy, Debug)]
pub(super) struct Ports {
    pub(super) client: u16,
    pub(super) peer: u16,
}

/// Number of successful checks of each rule.
#[derive(Debug, Default)]
pub(super) struct CheckCounts {
    pub(super) accepted: usize,
    pub(super) appends: usize,
    pub(super) votes: usize,
}

/// The system calls of one node, classified by purpose.
#[derive(Debug)]
pub(super) struct NodeTrace {
    name: String,
    /// Writes to the write-ahead log.
    writes: Vec<Call>,
    syncs: Vec<Call>,
    /// IDs of accepted messages, each with the time its response was sent.
    accepted: Vec<(String, u64)>,
    exchanges: Vec<RaftExchange>,
}

/// A received Raft request and its response.
#[derive(Debug)]
struct RaftExchange {
    replica: u64,
    request: Body,
    response: Vec<u8>,
    responded_at_us: u64,
}

/// Decryption state for both directions of a peer connection.
#[derive(Default)]
struct TlsConnection {
    /// TLS client random that identifies the connection. Set once the connecting node has sent
    /// data.
    random: Option<[u8; 32]>,
    received: peer_tls_decryption::Decryptor,
    sent: peer_tls_decryption::Decryptor,
}

impl TlsConnection {
    /// Decrypts the data that a system call sent or received on an inbound peer connection.
    fn decrypt(&mut self, is_sent: bool, bytes: &[u8], keys: &KeyLog) -> Vec<u8> {
        if !is_sent && self.random.is_none() {
            self.random = peer_tls_decryption::client_random(bytes);
        }
        let random = self.random;
        let keys = |from| move || keys.keys(&random?, from);
        if is_sent {
            self.sent.feed(bytes, keys(Side::Server))
        } else {
            self.received.feed(bytes, keys(Side::Client))
        }
    }
}

/// Raft requests awaiting a response, by connection and request ID.
type PendingRequests = HashMap<(String, u64), (u64, Body)>;

impl NodeTrace {
    /// Classifies a node's system calls. `keys` holds the TLS keys of the peer connections.
    pub(super) fn new(name: &str, ports: Ports, calls: Vec<Call>, keys: &KeyLog) -> Self {
        let mut trace = Self {
            name: name.to_owned(),
            writes: Vec::new(),
            syncs: Vec::new(),
            accepted: Vec::new(),
            exchanges: Vec::new(),
        };
        let mut directions: HashMap<(String, bool), GrpcDecoder> = HashMap::new();
        let mut tls_connections: HashMap<String, TlsConnection> = HashMap::new();
        let mut pending = PendingRequests::new();
        let mut wal_offsets: HashMap<String, usize> = HashMap::new();
        for mut call in calls.into_iter().filter(|call| call.succeeded) {
            if call.name.contains("sync") {
                trace.syncs.push(call);
            } else if call.file.starts_with("TCP") {
                let is_sent = call.name.contains("write") || call.name.contains("send");
                if call.file.contains(&format!(":{}->", ports.peer)) {
                    let connection = tls_connections.entry(call.file.clone()).or_default();
                    call.data = connection.decrypt(is_sent, &call.data, keys);
                }
                let direction = directions.entry((call.file.clone(), is_sent)).or_default();
                for message in direction.feed(&call.data) {
                    trace.handle_message(ports, &call, is_sent, &message, &mut pending);
                }
            } else if call.file.ends_with(".log") && call.name.contains("write") {
                let offset = wal_offsets.entry(call.file.clone()).or_default();
                let bytes = call.data.len();
                call.data = strip_block_headers(&call.data, *offset);
                *offset += bytes;
                trace.writes.push(call);
            }
        }
        trace
    }

    fn handle_message(
        &mut self,
        ports: Ports,
        call: &Call,
        is_sent: bool,
        message: &[u8],
        pending: &mut PendingRequests,
    ) {
        let is_on_port = |port: u16| call.file.contains(&format!(":{port}->"));
        if is_on_port(ports.client) && is_sent {
            if let Some(id) = accepted_id(message) {
                self.accepted.push((id, call.start_us));
            }
            return;
        }
        // A node receives requests and sends responses on inbound connections.
        let Some(frame) = is_on_port(ports.peer)
            .then(|| Frame::decode(message).ok())
            .flatten()
        else {
            return;
        };
        for message in frame
            .messages
            .into_iter()
            .filter_map(|message| message.message)
        {
            match message {
                Message::Call(peer_call) if !is_sent => {
                    let request = peer_call.request.and_then(|request| request.request);
                    if let Some(Request::Raft(raft)) = request
                        && let Some(body) = raft.body
                    {
                        let key = (call.file.clone(), peer_call.id);
                        pending.insert(key, (raft.replica, body));
                    }
                }
                Message::Reply(reply) if is_sent => {
                    let response = reply.response.and_then(|response| response.response);
                    let key = (call.file.clone(), reply.id);
                    if let Some((replica, request)) = pending.remove(&key)
                        && let Some(Response::Raft(raft)) = response
                    {
                        self.exchanges.push(RaftExchange {
                            replica,
                            request,
                            response: raft.body.to_vec(),
                            responded_at_us: call.start_us,
                        });
                    }
                }
                _ => {}
            }
        }
    }

    /// Whether a write containing `bytes` was synced before `before_us`.
    fn is_synced(&self, bytes: &[u8], before_us: u64) -> bool {
        let write = self
            .writes
            .iter()
            .find(|write| contains(&write.data, bytes));
        write.is_some_and(|write| {
            let mut syncs = self.syncs.iter();
            syncs.any(|sync| {
                sync.file == write.file && sync.start_us >= write.end_us && sync.end_us <= before_us
            })
        })
    }
}

/// Removes the block headers from data that was written at `offset` in a write-ahead log.
fn strip_block_headers(data: &[u8], offset: usize) -> Vec<u8> {
    let indexed_bytes = (offset..).zip(data);
    indexed_bytes
        .filter(|(indexed_bytes, _)| indexed_bytes % BLOCK_BYTES >= BLOCK_HEADER_BYTES)
        .map(|(_, byte)| *byte)
        .collect()
}

fn accepted_id(message: &[u8]) -> Option<String> {
    match ServerFrame::decode(message).ok()?.frame? {
        ServerMessage::Send(response) if response.status() == Status::Accepted => Some(response.id),
        _ => None,
    }
}

fn contains(data: &[u8], bytes: &[u8]) -> bool {
    data.windows(bytes.len()).any(|window| window == bytes)
}

/// Checks the traces against the rules. Also fails if a rule was never exercised.
pub(super) fn check(nodes: &[NodeTrace], ids: &[String]) -> Result<CheckCounts> {
    let mut counts = CheckCounts::default();
    for node in nodes {
        for (id, sent_at_us) in &node.accepted {
            check_accepted(nodes, id, *sent_at_us)?;
            counts.accepted += 1;
        }
        for exchange in &node.exchanges {
            match &exchange.request {
                Body::Append(entries) => {
                    counts.appends += check_append(node, exchange, entries, ids)?;
                }
                Body::Vote(request) => {
                    counts.votes += check_vote(node, exchange, request)?;
                }
                // Responses to pre-votes and snapshot chunks do not guarantee durability.
                _ => {}
            }
        }
    }
    ensure!(
        counts.accepted >= ids.len() && counts.appends >= ids.len() && counts.votes > 0,
        "too few responses in the traces: {counts:?}"
    );
    Ok(counts)
}

fn check_accepted(nodes: &[NodeTrace], id: &str, sent_at_us: u64) -> Result<()> {
    let synced_nodes = nodes
        .iter()
        .filter(|node| node.is_synced(id.as_bytes(), sent_at_us));
    let count = synced_nodes.count();
    ensure!(
        count >= MAJORITY,
        "the `accepted` response to {id} {NOT_SYNCED}: only {count} of {} nodes had synced the \
         message",
        nodes.len()
    );
    Ok(())
}

/// Checks a follower's response to appended entries. Returns the number of test messages among
/// them.
fn check_append(
    node: &NodeTrace,
    exchange: &RaftExchange,
    entries: &[u8],
    ids: &[String],
) -> Result<usize> {
    let test_ids = ids.iter().filter(|id| contains(entries, id.as_bytes()));
    let mut count = 0;
    for id in test_ids {
        ensure!(
            node.is_synced(id.as_bytes(), exchange.responded_at_us),
            "the response from {} to the append of {id} {NOT_SYNCED}",
            node.name
        );
        count += 1;
    }
    Ok(count)
}

/// Checks that a granted vote was written to the log exactly as requested, under a key made of the
/// replica's ID and ordinal 1. A repeated grant need not be written again, and a rejected vote is
/// not written.
fn check_vote(node: &NodeTrace, exchange: &RaftExchange, request: &[u8]) -> Result<usize> {
    ensure!(
        request.len() > VOTE_BYTES && exchange.response.len() > VOTE_BYTES,
        "a vote request or response has an unexpected format"
    );
    let is_granted = exchange.response[VOTE_BYTES] == 1;
    if !is_granted {
        return Ok(0);
    }
    // The row is a length-prefixed key and value. In the value, the vote comes between the version
    // and the checksum.
    let mut row = vec![9];
    row.extend(exchange.replica.to_be_bytes());
    row.extend([1, 1 + VOTE_BYTES as u8 + 4, 1]);
    row.extend(&request[..VOTE_BYTES]);
    ensure!(
        node.is_synced(&row, exchange.responded_at_us),
        "a vote of {} {NOT_SYNCED}",
        node.name
    );
    Ok(1)
}

/// A granted vote that was never written is detected, even if the log contains another replica's
/// vote for the same candidate.
#[test]
fn each_granted_vote_requires_its_own_write() {
    const REPLICA: u64 = 7;
    let vote = [[1; VOTE_BYTES].as_slice(), &[1]].concat();
    let call = |name: &str, data: Vec<u8>, start_us| Call {
        name: name.to_owned(),
        file: "1.log".to_owned(),
        data,
        start_us,
        end_us: start_us + 1,
        succeeded: true,
    };
    let mut wal_bytes = vec![0; BLOCK_HEADER_BYTES];
    wal_bytes.extend([9, 0, 0, 0, 0, 0, 0, 0, REPLICA as u8, 1, 23, 1]);
    wal_bytes.extend(&vote);
    let calls = vec![
        call("write", wal_bytes, 10),
        call("fdatasync", Vec::new(), 20),
    ];
    let ports = Ports { client: 1, peer: 2 };
    let node = NodeTrace::new("node-1", ports, calls, &KeyLog::default());
    let votes = |replica, responded_at_us| {
        let exchange = RaftExchange {
            replica,
            request: Body::Vote(vote.clone().into()),
            response: vote.clone(),
            responded_at_us,
        };
        check_vote(&node, &exchange, &vote).map_err(|error| error.to_string())
    };
    assert_eq!(votes(REPLICA, 30), Ok(1));
    let missing_sync = Err(format!("a vote of node-1 {NOT_SYNCED}"));
    assert_eq!(votes(REPLICA, 15), missing_sync);
    assert_eq!(votes(REPLICA + 1, 30), missing_sync);
}
