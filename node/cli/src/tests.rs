//! Tests for the interface that scripts rely on: arguments, exit codes and JSON fields.
#![allow(clippy::unwrap_used)]

use std::time::Duration;

use bytes::Bytes;
use clap::Parser as _;
use roost_admin_client::AdminError;
use roost_client::{
    Code, ConnectionState, Cursor, Delivery, Envelope, Error, Kind, Receipt, ServerError, Status,
    Trust,
};
use roost_proto::accounts::AccountDevice;
use roost_proto::admin;
use roost_proto::storage::NodeState;
use serde_json::{Value, json};

use crate::admin::{node_admin, top};
use crate::connection_args::{Identity, parse_user};
use crate::exit_code::{Exit, Failure};
use crate::user::device::Link;
use crate::user::message_output::{SendOutput, TIMED_OUT};
use crate::user::{device, message_output};
use crate::{Cli, Command};

fn rejection(code: Code) -> ServerError {
    ServerError {
        code,
        message: String::new(),
        retryable: false,
        retry_after: None,
    }
}

#[test]
fn parses_valid_command_lines() {
    for line in [
        "roost node --config f --set a.b=1 --set c=2 --dump-config",
        "roost node list --json",
        "roost node drain node-1 --admin-token f",
        "roost node resume node-1",
        "roost node remove node-1 --lost --dry-run",
        "roost dev",
        "roost dev --nodes 1 --shards 8 --data-dir d --fresh --base-port 8400 --respawn --tls",
        "roost register +4915112345678 --device phone --lock secret",
        "roost register +4915112345678 --device phone --from +4915187654321/phone --force",
        "roost unregister +4915112345678/phone",
        "roost device list --as +4915112345678",
        "roost device link --as +4915112345678/phone",
        "roost device link +4915112345678/ABCDEFGHJK23 --device tablet",
        "roost device rename --as +4915112345678 phone old-phone",
        "roost device remove --as +4915112345678 phone",
        "roost device password --as +4915112345678 --device xmpp",
        "roost contact list --as +4915112345678",
        "roost contact add --as +4915112345678 +4915187654321 --name Bob",
        "roost contact allow --as +4915112345678 +4915187654321",
        "roost profile --as +4915112345678 --name Ann --avatar ann.png --contacts-only true",
        "roost profile --as +4915112345678 +4915187654321",
        "roost block --as +4915112345678",
        "roost block --as +4915112345678 news",
        "roost unblock --as +4915112345678 news",
        "roost lock --as +4915112345678 --remove",
        "roost account add +4915112345678 --device phone --admin-token f",
        "roost account list --server http://h:1,http://h:2",
        "roost account suspend +4915112345678",
        "roost account resume +4915112345678",
        "roost account export +4915112345678",
        "roost account remove +4915112345678",
        "roost account remove +4915112345678 --device phone",
        "roost send --as +4915112345678/phone --to billing hello",
        "roost send --as billing --to news --id x --ttl 30d --until delivered --timeout 1m --json",
        "roost --credentials d listen --as billing --count 3 --timeout 10s --no-ack --json",
        "roost listen --as billing/a --read --receipts",
        "roost chat --as billing +4915112345678",
        "roost status --json --admin-token f",
        "roost listen --as billing --server h:1 --ca ca.pem",
        "roost token",
        "roost completions bash",
    ] {
        let parsed = Cli::try_parse_from(line.split(' '));
        assert!(
            parsed.is_ok(),
            "{line}: {}",
            parsed.expect_err("expected a parse error")
        );
    }
}

#[test]
fn rejects_invalid_command_lines() {
    for line in [
        "roost",
        "roost fly",
        "roost dev --shards 3",
        "roost dev --nodes 0",
        "roost send --as 12 --to billing x",
        "roost send --as billing --to Bob x",
        "roost send --as billing --to news --until soon x",
        "roost send --as billing --to news --ttl long x",
        "roost listen --as billing --count 0",
        "roost listen --as billing --no-ack --read",
        "roost listen",
        "roost register +4915112345678 --device phone --force",
        "roost device link",
        "roost device link +4915112345678/ABCDEFGHJK23",
        "roost device link --as +4915112345678 --device tablet",
        "roost device link ABCDEFGHJK23 --device tablet",
        "roost unblock --as +4915112345678",
    ] {
        let parsed = Cli::try_parse_from(line.split(' '));
        let error = parsed.expect_err(line);
        assert!(error.use_stderr() || line == "roost", "{line}");
    }
}

/// Admin commands never use the client addresses, because the admin ports differ.
#[test]
fn admin_commands_use_servers_listed_next_to_token() {
    let directory = tempfile::tempdir().unwrap();
    let token = directory.path().join("admin.token");
    std::fs::write(&token, "secret\n").unwrap();
    std::fs::write(directory.path().join("admin.servers"), "h:1\nh:2\n").unwrap();
    let servers = |flags: &str| {
        let line = format!("roost status --admin-token {} {flags}", token.display());
        let cli = crate::parse(line.split_whitespace().map(Into::into)).unwrap();
        let Command::Status(args) = cli.command else {
            panic!("{line}")
        };
        format!("{:?}", args.admin.admin(&cli.server).unwrap())
    };
    let default_client = servers("");
    assert!(
        default_client.contains("h:1") && default_client.contains("h:2"),
        "{default_client}"
    );
    let explicit_client = servers("--server h:3");
    assert!(
        explicit_client.contains("h:3") && !explicit_client.contains("h:1"),
        "{explicit_client}"
    );
}

/// `--ca` enables TLS, unless the server is local and the CA file does not exist.
#[test]
fn ca_option_enables_tls() {
    let servers = |line: &str| {
        let parsed = Cli::try_parse_from(line.split(' ')).expect(line);
        parsed.server.servers()
    };
    for (line, server, is_trusted) in [
        ("roost block --as billing --server h:1", "h:1", false),
        (
            "roost block --as billing --server h:1 --ca /none",
            "https://h:1",
            true,
        ),
        (
            "roost block --as billing --server 127.0.0.1:1 --ca /none",
            "127.0.0.1:1",
            false,
        ),
        (
            "roost block --as billing --server 127.0.0.1:1 --ca /dev/null",
            "https://127.0.0.1:1",
            true,
        ),
        (
            "roost block --as billing --server http://h:1 --ca /none",
            "http://h:1",
            true,
        ),
    ] {
        let (servers, trust) = servers(line);
        assert_eq!(servers, [server], "{line}");
        assert_eq!(matches!(trust, Trust::File(_)), is_trusted, "{line}");
    }
}

#[test]
fn parses_optional_device_name() {
    let identity = |text: &str| text.parse::<Identity>();
    let device = |text: &str| identity(text).map(|identity| identity.device);
    assert_eq!(device("billing"), Ok(None));
    assert_eq!(device("billing/a"), Ok(Some("a".to_owned())));
    assert!(identity("billing/").is_err());
    assert!(identity("/a").is_err());
}

/// Every way of writing a phone number must resolve to the same account, for both credentials and
/// messages.
#[test]
fn normalizes_phone_numbers() {
    let parse = |text: &str| parse_user(text).map(|user| user.to_string());
    for text in [
        "+4915112345678",
        "+49 151 12345678",
        " +49 (151) 1234-5678",
        "+49 (0)151 / 12345678",
    ] {
        assert_eq!(parse(text).as_deref(), Ok("+4915112345678"), "{text:?}");
    }
    // Numbers outside known ranges and service account names are left unchanged.
    for text in ["+15550001", "+4915100000001", "billing", "a-1.b_2"] {
        assert_eq!(parse(text).as_deref(), Ok(text));
    }
    for text in ["0151 12345678", "4915112345678", "+49", "+", "Billing", ""] {
        assert!(parse(text).is_err(), "{text:?}");
    }
}

#[test]
fn normalizes_link_codes() {
    let link: Result<Link, String> = "+49 151 12345678/abcd-efgh jk23".parse();
    let expected = Link {
        user: parse_user("+4915112345678").expect("the phone number should be valid"),
        code: "ABCDEFGHJK23".to_owned(),
    };
    assert_eq!(link, Ok(expected));
}

#[test]
fn formats_device() {
    let device = AccountDevice {
        device: 2,
        name: "tablet".to_owned(),
        is_caller: true,
        has_password: false,
        last_seen_day: 20_000,
    };
    let expected = "tablet  last connected 2024-10-04  this device";
    assert_eq!(device::format_device(&device), expected);
}

#[test]
fn maps_errors_to_exit_codes() {
    let client_exit_code = |error: Error| Failure::from(error).exit().code();
    assert_eq!(
        client_exit_code(Error::Unauthenticated(rejection(Code::Unauthenticated))),
        77
    );
    assert_eq!(client_exit_code(Error::Displaced), 1);
    assert_eq!(
        client_exit_code(Error::Rejected(rejection(Code::NotFound))),
        1
    );
    assert_eq!(
        client_exit_code(Error::Rejected(rejection(Code::Internal))),
        2
    );
    assert_eq!(
        client_exit_code(Error::Rejected(rejection(Code::WrongPin))),
        77
    );
    let registered_elsewhere = rejection(Code::RegisteredElsewhere);
    assert_eq!(
        client_exit_code(Error::SessionTerminated(registered_elsewhere)),
        77
    );
    let rate_limit_failure = Failure::from(ServerError {
        retryable: true,
        retry_after: Some(Duration::from_millis(90_500)),
        ..rejection(Code::TooManyRequests)
    });
    assert_eq!(rate_limit_failure.exit(), Exit::TimedOut);
    assert!(
        rate_limit_failure
            .to_string()
            .ends_with("try again in 1m 30s"),
        "{rate_limit_failure}"
    );
    assert_eq!(client_exit_code(Error::Unreachable(String::new())), 69);
    assert_eq!(client_exit_code(Error::Invalid(String::new())), 64);
    assert_eq!(client_exit_code(Error::Closed), 2);
    let admin_exit_code = |error: AdminError| Failure::from(error).exit().code();
    assert_eq!(admin_exit_code(rejection(Code::Unauthenticated).into()), 77);
    assert_eq!(admin_exit_code(rejection(Code::NotFound).into()), 1);
    let unavailable_exit_code = |code| admin_exit_code(AdminError::Unavailable(rejection(code)));
    assert_eq!(
        (
            unavailable_exit_code(Code::Unavailable),
            unavailable_exit_code(Code::Overloaded)
        ),
        (69, 4)
    );
    let timed_out = |connection_state: Option<&ConnectionState>| {
        Failure::timed_out("late", connection_state).exit()
    };
    assert_eq!(timed_out(None), Exit::TimedOut);
    assert_eq!(
        timed_out(Some(&ConnectionState::Rejected(rejection(
            Code::Overloaded
        )))),
        Exit::TimedOut
    );
    assert_eq!(
        timed_out(Some(&ConnectionState::Rejected(rejection(
            Code::Unavailable
        )))),
        Exit::Unavailable
    );
    assert_eq!(
        timed_out(Some(&ConnectionState::Disconnected(String::new()))),
        Exit::Unavailable
    );
    assert_eq!(
        (Exit::Done.code(), Exit::TimedOut.code(), Exit::Usage.code()),
        (0, 4, 64)
    );
}

#[test]
fn errors_are_single_line() {
    let failure = Failure::usage("first\n  second\n");
    assert_eq!(failure.to_string(), "first second");
    for (line, expected_text) in [
        ("roost send --as billing", "not provided: --to <PHONE>"),
        (
            "roost send --as billing --to news --untli read x",
            "'--until'",
        ),
        (
            "roost account add billing --device .x",
            "must not start with a dot",
        ),
    ] {
        let error = Cli::try_parse_from(line.split(' ')).expect_err(line);
        let failure = Failure::usage(crate::format_usage_error(&error)).to_string();
        assert!(failure.contains(expected_text), "{failure}");
        assert!(failure.ends_with("; see --help"), "{failure}");
        assert!(!failure.contains("Usage:"), "{failure}");
    }
}

fn parse(line: &str) -> Value {
    serde_json::from_str(line).expect("the line should be valid JSON")
}

#[test]
fn formats_send_result_as_json() {
    let result = SendOutput::unknown("a", "bob", TIMED_OUT, true);
    let expected = json!({
        "id": "a", "to": "bob", "status": "unknown", "seq": null, "code": "TIMED_OUT",
        "retryable": true,
    });
    assert_eq!(parse(&result.to_line(true)), expected);
    assert_eq!(result.to_line(false), "a unknown (TIMED_OUT, try again)");
}

fn delivery(kind: Kind, body: &'static [u8]) -> Delivery {
    Delivery {
        incarnation: 1,
        seq: 7,
        envelope: Envelope {
            id: "a".to_owned(),
            from: "bob".to_owned(),
            device: 2,
            kind: kind as i32,
            body: Bytes::from_static(body),
            sent_at_ms: 5,
            accepted_ms: 6,
            message_ref: Some(
                roost_client::Cursor {
                    incarnation: 1,
                    seq: 900,
                }
                .into(),
            ),
            ..Envelope::default()
        },
    }
}

#[test]
fn formats_entry_as_json() {
    let line = |kind, body| {
        parse(&message_output::format_delivery(
            &delivery(kind, body),
            true,
        ))
    };
    let expected = json!({
        "seq": 7, "id": "a", "from": "bob", "device": 2, "kind": "text", "body": "hé",
        "sent_at_ms": 5, "accepted_ms": 6, "message_ref": 900,
    });
    assert_eq!(line(Kind::Text, "hé".as_bytes()), expected);
    let expected = json!({
        "seq": 7, "id": "a", "from": "bob", "device": 2, "kind": "data", "body_base64": "/w==",
        "sent_at_ms": 5, "accepted_ms": 6, "message_ref": 900,
    });
    assert_eq!(line(Kind::Data, b"\xff"), expected);
    assert_eq!(line(Kind::Text, b"\xff")["body"], "\u{fffd}");
}

/// A message sent by another of the user's devices must not look like an incoming message.
#[test]
fn sent_copy_shows_recipient() {
    let mut copy = delivery(Kind::Text, b"hi");
    copy.envelope.to = "carol".to_owned();
    assert_eq!(
        message_output::format_delivery(&copy, false),
        "900 bob/2 -> carol: hi"
    );
    assert_eq!(
        parse(&message_output::format_delivery(&copy, true))["to"],
        "carol"
    );
}

/// A message body must not be able to forge another line or control the terminal.
#[test]
fn entry_text_is_sanitized() {
    let line =
        message_output::format_delivery(&delivery(Kind::Text, b"a\n8 carol/1: b\x1b[2J"), false);
    assert!(!line.contains('\n') && !line.contains('\x1b'), "{line}");
}

#[test]
fn formats_receipt_as_json() {
    let receipt = Receipt {
        revision: 9,
        peer: "bob".to_owned(),
        status: Status::Expired,
        incarnation: 1,
        up_to_seq: 0,
        ranges: vec![(2, 3)],
        lost: Vec::new(),
    };
    let expected = json!({
        "receipt": "expired", "peer": "bob", "incarnation": 1, "up_to_seq": 0, "exactly": [[2, 3]],
        "lost": [],
    });
    assert_eq!(
        parse(&message_output::format_receipt(&receipt, true)),
        expected
    );
    let cursor = Cursor {
        incarnation: 1,
        seq: 4,
    };
    assert_eq!(
        message_output::format_range("expired", 4, cursor),
        "expired: 4"
    );
}

#[test]
fn formats_node_table() {
    let node = |id: &str, state: NodeState| admin::Node {
        id: id.to_owned(),
        name: format!("node-{id}"),
        ready: true,
        state: state.into(),
        ..admin::Node::default()
    };
    let leaving = admin::Node {
        zone: "cellar".to_owned(),
        ready: false,
        blocked_reason: "no capacity".to_owned(),
        wait_reasons: "node-1 is not responding".to_owned(),
        ..node("2", NodeState::Leaving)
    };
    let replica = |node: &str| admin::Replica {
        node: node.to_owned(),
        ..admin::Replica::default()
    };
    let status = admin::StatusResponse {
        nodes: vec![node("1", NodeState::Serving), leaving],
        shards: vec![admin::Shard {
            leader: "2".to_owned(),
            replicas: vec![replica("2")],
            ..admin::Shard::default()
        }],
        moves: vec![roost_proto::storage::Move {
            node: "1".to_owned(),
            ..roost_proto::storage::Move::default()
        }],
        ..admin::StatusResponse::default()
    };
    let expected = "\
NAME    STATE               ZONE    REPLICAS  LEADERS  INCOMING
node-1  serving             -       0         0        1
node-2  leaving, not ready  cellar  1         1        0
node-2 cannot leave: no capacity
node-2 has not left yet: node-1 is not responding
";
    assert_eq!(node_admin::format_table(&status), expected);
}

#[test]
fn formats_status_as_json() {
    let status = admin::StatusResponse {
        cluster_id: "c".to_owned(),
        epoch: 3,
        nodes: vec![admin::Node {
            id: "n1".to_owned(),
            name: "node-1".to_owned(),
            address: "h:1".to_owned(),
            ready: true,
            feature_level_min: 1,
            feature_level_max: 2,
            ..admin::Node::default()
        }],
        shards: vec![admin::Shard {
            id: 0,
            leader: String::new(),
            term: 4,
            time_ahead_ms: 3_599_400,
            replicas: vec![admin::Replica {
                node: "n1".to_owned(),
                role: "follower".to_owned(),
                lag_entries: 5,
                replica: 1,
                snapshot_bytes: None,
            }],
        }],
        queues: None,
        warnings: vec!["a warning".to_owned()],
        moves: vec![roost_proto::storage::Move {
            shard: 0,
            node: "n1".to_owned(),
            reason: "its node is leaving".to_owned(),
            ..roost_proto::storage::Move::default()
        }],
        moves_paused: true,
        recoveries: vec![roost_proto::storage::Recovery {
            shard: u32::MAX,
            replica: 1,
            node: "node-1".to_owned(),
            at_ms: 1_000,
        }],
        active_level: 1,
        backup_ms: 2_000,
        verdict: admin::Verdict::Degraded.into(),
        problems: vec![problem("node-2 is not responding")],
        ..admin::StatusResponse::default()
    };
    let expected = json!({
        "cluster_id": "c",
        "epoch": 3,
        "nodes": [{
            "id": "n1", "name": "node-1", "address": "h:1", "ready": true,
            "version": { "feature_level_min": 1, "feature_level": 2 },
        }],
        "shards": [{
            "id": 0, "leader": null, "term": 4, "time_ahead_ms": 3_599_400,
            "replicas": [{ "node": "n1", "role": "follower", "lag_entries": 5 }],
        }],
        "queues": { "entries": 0, "bytes": 0, "oldest_ms": 0 },
        "moves": [{ "shard": 0, "node": "n1", "reason": "its node is leaving" }],
        "moves_paused": true,
        "target_shards": 0,
        "active_level": 1,
        "backup_ms": 2_000,
        "verdict": "degraded",
        "healthy": false,
        "problems": [{
            "code": "node_unreachable", "verdict": "degraded", "nodes": [], "shards": [],
            "message": "node-2 is not responding",
            "runbook": "docs/operate/runbook.md#roostnodedown",
        }],
        "files": { "missing_copies": 0, "lost": 0 },
        "recoveries": [{ "shard": u32::MAX, "node": "node-1", "at_ms": 1_000 }],
    });
    assert_eq!(crate::admin::status::to_json(&status), expected);
    let text = crate::admin::status::to_text(&status);
    assert!(text.contains("term 4 time 59m 59s ahead |"), "{text}");
    let expected_text = "\
shard 0 is adding a replica on node-1: its node is leaving
moves are paused; see `roost shard resume-moves`
shard meta lost quorum and was recovered from node-1 at 1970-01-01T00:00:01Z
";
    assert!(text.contains(expected_text), "{text}");
    let expected_end = "\
problem node_unreachable: node-2 is not responding
  see docs/operate/runbook.md#roostnodedown
DEGRADED: node_unreachable
";
    assert!(text.ends_with(expected_end), "{text}");
}

fn problem(message: &str) -> admin::Problem {
    roost_base::problems::Code::NodeUnreachable.problem(message.to_owned())
}

/// Node names default to the hostname, and several nodes may share a host.
#[test]
fn status_disambiguates_nodes_with_same_name() {
    let node = |id: &str, name: &str| admin::Node {
        id: id.to_owned(),
        name: name.to_owned(),
        address: format!("{id}:7400"),
        ..admin::Node::default()
    };
    let replica = |node: &str| admin::Replica {
        node: node.to_owned(),
        role: "follower".to_owned(),
        ..admin::Replica::default()
    };
    let status = admin::StatusResponse {
        nodes: vec![node("a", "host"), node("b", "host"), node("c", "other")],
        shards: vec![admin::Shard {
            leader: "b".to_owned(),
            replicas: vec![replica("a"), replica("c")],
            ..admin::Shard::default()
        }],
        ..admin::StatusResponse::default()
    };
    let text = crate::admin::status::to_text(&status);
    let shard = "shard 0 leader b:7400 term 0 | a:7400 follower | other follower\n";
    assert!(text.contains(shard), "{text}");
}

/// The view shows rates, leaders and problems within 80 columns. The test renders two snapshots,
/// taken 2 s apart, of a cluster with one serving node and one unresponsive node.
#[test]
fn top_shows_rates_and_problems() {
    let node = |id: &str, load| admin::Node {
        id: id.to_owned(),
        name: format!("node-{id}"),
        load,
        ..admin::Node::default()
    };
    let load = |accepted, syncs| admin::Load {
        accepted,
        syncs,
        sync_seconds: syncs as f64 * 0.002,
        disk_free_ratio: 0.42,
        ..admin::Load::default()
    };
    let shard = |id, leader: &str| admin::Shard {
        id,
        leader: leader.to_owned(),
        ..admin::Shard::default()
    };
    let snapshot = |load| admin::StatusResponse {
        nodes: vec![node("1", Some(load)), node("2", None)],
        shards: vec![shard(0, "1"), shard(1, "")],
        problems: vec![problem("node-2 is down")],
        warnings: vec!["a long warning ".repeat(10)],
        ..admin::StatusResponse::default()
    };
    let view = top::render(
        &snapshot(load(100, 10)),
        &snapshot(load(700, 20)),
        Duration::from_secs(2),
    );
    assert!(
        view.lines().all(|line| line.chars().count() <= 80),
        "{view}"
    );
    for expected in [
        "2 shards, 1 without a leader",
        "accepted 300/s",
        "node-2 is down",
        "... see `roost status`",
        "not responding",
    ] {
        assert!(
            view.contains(expected),
            "{expected} is missing from:\n{view}"
        );
    }
    let node_row = view.lines().find(|line| line.starts_with("node-1"));
    let columns: Vec<&str> = node_row.unwrap_or_default().split_whitespace().collect();
    assert_eq!(
        columns,
        ["node-1", "NO", "1", "0", "300", "0", "2.0", "42%"]
    );
}

#[test]
fn status_marks_incomplete_queue_totals() {
    for (leader, is_incomplete) in [("node-1", false), ("", true)] {
        let status = admin::StatusResponse {
            shards: vec![admin::Shard {
                leader: leader.to_owned(),
                ..admin::Shard::default()
            }],
            ..admin::StatusResponse::default()
        };
        let text = crate::admin::status::to_text(&status);
        assert_eq!(text.contains("excluding shards"), is_incomplete, "{text}");
    }
}
