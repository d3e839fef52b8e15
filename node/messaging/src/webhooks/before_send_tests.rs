#![allow(clippy::unwrap_used)]

use axum::body::Bytes;
use axum::http::StatusCode;
use futures::future::join_all;
use hyper::server::conn::http1;
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use roost_proto::v1::{Cursor, Kind, Reference};
use serde_json::Value;
use tokio::net::TcpListener;
use tokio::sync::{mpsc, oneshot};

use super::*;

/// A request's messages, and the way to respond with a status and a body.
type Call = (Vec<Value>, oneshot::Sender<(u16, String)>);

const ALLOW: &str = r#"{"results": [{"allow": true}]}"#;

async fn start(on_failure: HookFailure, timeout_ms: u64) -> (BeforeSendHook, mpsc::Receiver<Call>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let secret = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&secret, "secret").unwrap();
    let settings = BeforeSend {
        url: format!("http://{}", listener.local_addr().unwrap()),
        secret_file: secret.path().to_owned(),
        timeout_ms,
        on_failure,
    };
    let (sender, calls) = mpsc::channel(CALLS_MAX);
    let service = axum::Router::new().fallback(async move |body: Bytes| {
        let mut request: Value = serde_json::from_slice(&body).unwrap();
        let messages = serde_json::from_value(request["messages"].take()).unwrap();
        let (respond, response) = oneshot::channel();
        sender.send((messages, respond)).await.unwrap();
        let (status, body) = response.await.unwrap_or((500, String::new()));
        (StatusCode::from_u16(status).unwrap(), body)
    });
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let service = TowerToHyperService::new(service.clone());
            tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service));
        }
    });
    (BeforeSendHook::load(&settings).unwrap().unwrap(), calls)
}

fn text(text: &'static str) -> SendItem {
    SendItem {
        id: text.to_owned(),
        kind: Kind::Text.into(),
        body: text.into(),
        ..SendItem::default()
    }
}

/// Returns the code and reason of each item's rejection.
async fn check(hook: &BeforeSendHook, from: &str, items: Vec<SendItem>) -> Vec<(Code, String)> {
    let mut batch = Send {
        from: from.to_owned(),
        to: "user.bob".to_owned(),
        items,
        ..Send::default()
    };
    hook.check(&mut batch, || 1_000).await;
    let verdict = |item: SendItem| {
        assert!(item.rejection.is_none() || item.body.is_empty());
        let error = item.rejection.unwrap_or_default();
        (error.code(), error.message)
    };
    batch.items.into_iter().map(verdict).collect()
}

#[tokio::test]
async fn each_verdict_applies_to_its_message() {
    let (hook, mut calls) = start(HookFailure::Wait, 60_000).await;
    let related = |relation: Relation, body| SendItem {
        relates_to: Some(Box::new(Reference {
            relation: relation.into(),
            author: "user.ann".to_owned(),
            message_ref: Some(Cursor {
                incarnation: 1,
                seq: 7,
            }),
        })),
        ..text(body)
    };
    let query = SendItem {
        status_of: Some(Box::default()),
        ..text("query")
    };
    let deletion = related(Relation::Deletion, "");
    let items = vec![
        query,
        text("good"),
        deletion,
        related(Relation::Edit, "bad"),
        text(""),
    ];
    let respond = async {
        let (messages, respond) = calls.recv().await.unwrap();
        let seen = messages
            .iter()
            .map(|it| json!([it["from"], it["chat"], it["kind"], it["text"]]));
        let expected = [("text", "good"), ("edit", "bad"), ("text", "")];
        assert!(seen.eq(expected.map(|(kind, text)| json!(["user:ann", "user:bob", kind, text]))));
        let long = json!({"allow": false, "reason": "\u{20ac}".repeat(99)});
        let results = json!({"results": [{"allow": true}, long, {"allow": false}]});
        respond.send((200, results.to_string())).unwrap();
    };
    let (verdicts, ()) = tokio::join!(check(&hook, "user.ann", items), respond);
    assert!(verdicts[..3].iter().all(|it| it.0 == Code::Unspecified));
    assert_eq!(verdicts[3], (Code::PolicyViolation, "\u{20ac}".repeat(85)));
    assert_eq!(
        verdicts[4],
        (
            Code::PolicyViolation,
            "this message is not allowed".to_owned()
        )
    );
}

#[tokio::test]
async fn anything_but_one_verdict_per_message_is_a_failure() {
    let two = r#"{"results": [{"allow": false}, {"allow": false}]}"#;
    let responses = [
        (500, ALLOW),
        (302, ALLOW),
        (200, ""),
        (200, "{}"),
        (200, two),
        (200, r#"{"results": [{}]}"#),
    ];
    for (on_failure, expected) in [
        (HookFailure::Wait, Code::Unavailable),
        (HookFailure::Pass, Code::Unspecified),
    ] {
        let (hook, mut calls) = start(on_failure, 60_000).await;
        for (status, body) in responses {
            let respond = async {
                calls
                    .recv()
                    .await
                    .unwrap()
                    .1
                    .send((status, body.to_owned()))
            };
            let (verdicts, _) = tokio::join!(check(&hook, "user.ann", vec![text("a")]), respond);
            assert_eq!(verdicts[0].0, expected, "{status} {body}");
        }
        let (silent_hook, _calls) = start(on_failure, 10).await;
        assert_eq!(
            check(&silent_hook, "user.ann", vec![text("a")]).await[0].0,
            expected
        );
    }
}

#[tokio::test]
async fn one_users_slow_calls_are_bounded_and_delay_nobody_else() {
    let (hook, mut calls) = start(HookFailure::Wait, 60_000).await;
    let flood = (0..2 * USER_CALLS_MAX).map(|_| check(&hook, "user.eve", vec![text("slow")]));
    let others = async {
        let mut held = Vec::new();
        while held.len() < USER_CALLS_MAX {
            held.push(calls.recv().await.unwrap());
        }
        let respond = async {
            let (messages, respond) = calls.recv().await.unwrap();
            assert_eq!(messages[0]["from"], "user:ann");
            respond.send((200, ALLOW.to_owned())).unwrap();
        };
        tokio::join!(check(&hook, "user.ann", vec![text("a")]), respond).0
    };
    tokio::select! {
        verdicts = others => assert_eq!(verdicts[0].0, Code::Unspecified),
        _ = join_all(flood) => panic!("the slow calls have no response"),
    }
}
