#![allow(clippy::unwrap_used)]

use std::fs;
use std::path::PathBuf;

use axum::body::{Body, to_bytes};
use axum::extract::Request;
use axum::http::Response as HttpResponse;
use axum::http::request::Parts;
use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use hyper::server::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::service::TowerToHyperService;
use ring::rand::SystemRandom;
use ring::signature::{self as ring_signature, EcdsaKeyPair, UnparsedPublicKey};
use roost_cluster::testing::{MockPeers, NOON_MS, SHARD, outcome_response, router};
use roost_proto::storage::{Job, JobId};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio::sync::mpsc;

use super::jwt::SigningKey;
use super::*;
use crate::jobs::Worker;

/// Generated for this test with `openssl genpkey -algorithm RSA`.
const RSA_KEY: &str = include_str!("test_key.pem");

/// A mock server for all push services. It responds with a scripted status and body, and passes
/// every request to the test.
struct MockPushServer {
    url: String,
    requests: mpsc::Receiver<(Parts, String)>,
}

impl MockPushServer {
    async fn start(is_http2: bool, response: fn(&str) -> (u16, Value)) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let (sender, requests) = mpsc::channel(64);
        let service = axum::Router::new().fallback(move |request: Request| {
            let sender = sender.clone();
            async move {
                let (head, body) = request.into_parts();
                let body = to_bytes(body, 1 << 16).await.unwrap();
                let (status, json) = response(head.uri.path());
                let body = String::from_utf8(body.to_vec()).unwrap();
                sender.send((head, body)).await.unwrap();
                let response = HttpResponse::builder().status(status);
                response.body(Body::from(json.to_string())).unwrap()
            }
        });
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let stream = TokioIo::new(stream);
                let service = service.clone();
                let service = TowerToHyperService::new(service);
                tokio::spawn(async move {
                    if is_http2 {
                        let server = http2::Builder::new(TokioExecutor::new());
                        drop(server.serve_connection(stream, service).await);
                    } else {
                        drop(
                            http1::Builder::new()
                                .serve_connection(stream, service)
                                .await,
                        );
                    }
                });
            }
        });
        Self { url, requests }
    }

    /// Returns the next request's path, a header lookup function, and its body.
    async fn next_request(&mut self) -> (String, impl Fn(&str) -> String + use<>, String) {
        let (head, body) = self.requests.recv().await.unwrap();
        let path = head.uri.path().to_owned();
        let header = move |name: &str| head.headers[name].to_str().unwrap().to_owned();
        (path, header, body)
    }
}

/// Writes a new P-256 key to a file. Returns the path and the public key.
fn generate_ec_key(directory: &TempDir) -> (PathBuf, Vec<u8>) {
    let algorithm = &ring_signature::ECDSA_P256_SHA256_FIXED_SIGNING;
    let random = SystemRandom::new();
    let key = EcdsaKeyPair::generate_pkcs8(algorithm, &random).unwrap();
    let pem = format!(
        "-----BEGIN PRIVATE KEY-----\n{}\n-----END PRIVATE KEY-----\n",
        STANDARD.encode(key.as_ref())
    );
    let path = directory.path().join("key.pem");
    fs::write(&path, pem).unwrap();
    let public_key = SigningKey::read_ec("push.test", &path);
    (path, public_key.unwrap().public_key().to_vec())
}

/// Verifies a token's signature and returns its header and claims.
fn verify_jwt(
    token: &str,
    algorithm: &'static dyn ring::signature::VerificationAlgorithm,
    key: &[u8],
) -> (Value, Value) {
    let (signing_input, signature) = token.rsplit_once('.').unwrap();
    let signature = URL_SAFE_NO_PAD.decode(signature).unwrap();
    let key = UnparsedPublicKey::new(algorithm, key);
    key.verify(signing_input.as_bytes(), &signature).unwrap();
    let (header, claims) = signing_input.split_once('.').unwrap();
    let json = |part| serde_json::from_slice(&URL_SAFE_NO_PAD.decode(part).unwrap()).unwrap();
    (json(header), json(claims))
}

fn target(service: PushService, token: &str) -> PushTarget {
    PushTarget {
        device: 2,
        service: service.into(),
        token: token.to_owned(),
    }
}

async fn deliver(settings: &Push, target: &PushTarget, urgent: bool) -> Result<(), Error> {
    let notification = Notification {
        user: "+4915100000001",
        target,
        kind: if urgent {
            PushKind::Call
        } else {
            PushKind::Alert
        },
        now_ms: NOON_MS,
        ttl: Duration::from_secs(60),
    };
    PushClients::load(settings)
        .unwrap()
        .deliver(&notification)
        .await
}

#[tokio::test]
async fn web_push_sends_signed_request_without_body() {
    let directory = tempfile::tempdir().unwrap();
    let (web_key_file, public_key) = generate_ec_key(&directory);
    let mut server = MockPushServer::start(false, |path| match path {
        "/gone" => (404, Value::Null),
        _ => (201, Value::Null),
    })
    .await;
    let settings = Push {
        web_key_file,
        web_contact: "mailto:admin@example.com".to_owned(),
        web_hosts: vec!["127.0.0.1".to_owned()],
        ..Push::default()
    };
    let subscription = target(PushService::Web, &format!("{}/s/1", server.url));
    deliver(&settings, &subscription, true).await.unwrap();
    let (path, header, body) = server.next_request().await;
    assert_eq!((path.as_str(), body.as_str()), ("/s/1", ""));
    assert_eq!(
        (header("ttl"), header("urgency")),
        ("60".to_owned(), "high".to_owned())
    );
    let authorization = header("authorization");
    let token = authorization.strip_prefix("vapid t=").unwrap();
    let (token, key) = token.split_once(", k=").unwrap();
    assert_eq!(URL_SAFE_NO_PAD.decode(key).unwrap(), public_key);
    let (head, claims) = verify_jwt(token, &ring_signature::ECDSA_P256_SHA256_FIXED, &public_key);
    assert_eq!(head, json!({ "typ": "JWT", "alg": "ES256" }));
    assert_eq!(claims["aud"], server.url);
    assert_eq!(claims["exp"], NOON_MS / 1000 + 12 * 60 * 60);
    let expired_subscription = target(PushService::Web, &format!("{}/gone", server.url));
    let error = deliver(&settings, &expired_subscription, false)
        .await
        .unwrap_err();
    assert!(matches!(error, Error::InvalidToken), "{error}");
}

/// Clients choose the endpoint URL, so only browser vendors' push services are allowed.
#[test]
fn web_push_allows_only_listed_hosts() {
    let hosts = Push::default().web_hosts;
    for (token, is_allowed) in [
        ("https://fcm.googleapis.com/fcm/send/abc", true),
        (
            "https://updates.push.services.mozilla.com/wpush/v2/abc",
            true,
        ),
        ("http://fcm.googleapis.com/fcm/send/abc", false),
        ("https://evil.example/fcm.googleapis.com", false),
        ("https://evilpush.services.mozilla.com.example/", false),
        ("https://fcm.googleapis.com@127.0.0.1/", false),
        ("https://127.0.0.1:7650/", false),
        ("file:///etc/passwd", false),
        ("", false),
    ] {
        assert_eq!(
            web_push::allowed_endpoint(&hosts, token).is_some(),
            is_allowed,
            "{token}"
        );
    }
}

#[tokio::test]
async fn apns_sends_signed_request_over_http2() {
    let directory = tempfile::tempdir().unwrap();
    let (apns_key_file, public_key) = generate_ec_key(&directory);
    let mut server = MockPushServer::start(true, |path| match path {
        "/3/device/bad" => (400, json!({ "reason": "BadDeviceToken" })),
        "/3/device/0ff" => (400, json!({ "reason": "BadTopic" })),
        _ => (200, Value::Null),
    })
    .await;
    let settings = Push {
        apns_key_file,
        apns_key_id: "KEY".to_owned(),
        apns_team: "TEAM".to_owned(),
        apns_topic: "app.example".to_owned(),
        apns_url: server.url.clone(),
        ..Push::default()
    };
    deliver(&settings, &target(PushService::Apns, "0a"), false)
        .await
        .unwrap();
    let (path, header, body) = server.next_request().await;
    assert_eq!(path, "/3/device/0a");
    assert_eq!(header("apns-topic"), "app.example");
    assert_eq!(header("apns-expiration"), (NOON_MS / 1000 + 60).to_string());
    let body: Value = serde_json::from_str(&body).unwrap();
    assert_eq!(body["aps"]["alert"], json!({ "loc-key": "ROOST_MESSAGE" }));
    let authorization = header("authorization");
    let token = authorization.strip_prefix("bearer ").unwrap();
    let (head, claims) = verify_jwt(token, &ring_signature::ECDSA_P256_SHA256_FIXED, &public_key);
    assert_eq!(head["kid"], "KEY");
    assert_eq!(claims, json!({ "iss": "TEAM", "iat": NOON_MS / 1000 }));
    let deliver_to =
        async |token| deliver(&settings, &target(PushService::Apns, token), false).await;
    assert!(matches!(deliver_to("bad").await, Err(Error::InvalidToken)));
    let error = deliver_to("0ff").await.unwrap_err();
    assert!(matches!(error, Error::Rejected { .. }), "{error}");
}

#[tokio::test]
async fn fcm_fetches_access_token_before_sending() {
    let directory = tempfile::tempdir().unwrap();
    let fcm_account_file = directory.path().join("account.json");
    let mut server = MockPushServer::start(false, |path| match path {
        "/token" => (200, json!({ "access_token": "access", "expires_in": 3600 })),
        "/v1/projects/app/messages:send" => (200, Value::Null),
        _ => (
            404,
            json!({ "error": { "details": [{ "errorCode": "UNREGISTERED" }] } }),
        ),
    })
    .await;
    let write_account_file = |project| {
        let token_url = format!("{}/token", server.url);
        let write_account_file = json!({
            "project_id": project,
            "client_email": "roost@app.example",
            "private_key": RSA_KEY,
            "token_uri": token_url,
        });
        fs::write(&fcm_account_file, write_account_file.to_string()).unwrap();
    };
    write_account_file("app");
    let settings = Push {
        fcm_account_file: fcm_account_file.clone(),
        fcm_url: server.url.clone(),
        ..Push::default()
    };
    let phone = target(PushService::Fcm, "phone");
    deliver(&settings, &phone, true).await.unwrap();
    write_account_file("other");
    let result = deliver(&settings, &phone, true).await;
    assert!(matches!(result, Err(Error::InvalidToken)));
    let (path, _, body) = server.next_request().await;
    assert_eq!(path, "/token");
    let (_, assertion) = body.split_once("&assertion=").unwrap();
    let key = SigningKey::from_rsa_pem(RSA_KEY).unwrap();
    let algorithm = &ring_signature::RSA_PKCS1_2048_8192_SHA256;
    let (_, claims) = verify_jwt(assertion, algorithm, key.public_key());
    assert_eq!(claims["iss"], "roost@app.example");
    let (_, header, body) = server.next_request().await;
    assert_eq!(header("authorization"), "Bearer access");
    let body: Value = serde_json::from_str(&body).unwrap();
    assert_eq!(body["message"]["token"], "phone");
    assert_eq!(body["message"]["android"]["ttl"], "60s");
}

#[tokio::test]
async fn fcm_distinguishes_an_outage_from_a_rejected_key() {
    let directory = tempfile::tempdir().unwrap();
    let server =
        MockPushServer::start(false, |path| (path[1..].parse().unwrap(), Value::Null)).await;
    let settings = Push {
        fcm_account_file: directory.path().join("account.json"),
        fcm_url: server.url.clone(),
        ..Push::default()
    };
    for (status, reason) in [
        (400, "rejected"),
        (429, "unavailable"),
        (503, "unavailable"),
    ] {
        let account = json!({
            "project_id": "app",
            "client_email": "roost@app.example",
            "private_key": RSA_KEY,
            "token_uri": format!("{}/{status}", server.url),
        });
        fs::write(&settings.fcm_account_file, account.to_string()).unwrap();
        let phone = target(PushService::Fcm, "phone");
        let error = deliver(&settings, &phone, true).await.unwrap_err();
        assert!(error.to_string().ends_with(reason), "{status}: {error}");
    }
}

/// A failed attempt reschedules the job, so a webhook that is down receives the notification later
/// and is not flooded with calls in the meantime.
#[tokio::test(start_paused = true)]
async fn retries_later_when_service_is_down() {
    let directory = tempfile::tempdir().unwrap();
    let secret_file = directory.path().join("secret");
    fs::write(&secret_file, "secret").unwrap();
    let mut server = MockPushServer::start(false, |_| (503, Value::Null)).await;
    let settings = Push {
        webhook_url: server.url.clone(),
        webhook_secret_file: secret_file,
        ..Push::default()
    };
    let peers = Arc::new(MockPeers::new(|_, _| {
        outcome_response(roost_proto::storage::outcome::Outcome::Done(
            roost_proto::storage::Done::default(),
        ))
    }));
    let router = router(&peers);
    let services = Arc::new(PushClients::load(&settings).unwrap());
    let handler = PushHandler::new(Arc::clone(&router), services, PushService::Webhook);
    // The node's wall clock shows noon, so it is an hour ahead of the shard.
    let now_ms = NOON_MS - 3_600_000;
    let job = ExternalJob {
        dispatched_at: (now_ms, tokio::time::Instant::now()),
        shard: SHARD,
        id: JobId {
            due_ms: now_ms,
            number: 1,
        },
        job: Job {
            failures: 0,
            job: Some(job::Job::SendPush(SendPush {
                is_final: false,
                user: "+4915100000001".to_owned(),
                target: Some(target(PushService::Webhook, "phone")),
                kind: PushKind::Alert.into(),
                scheduled_ms: now_ms,
                expires_ms: now_ms + 86_400_000,
                resend_count: 0,
            })),
        },
    };
    let (sender, jobs) = mpsc::channel(1);
    sender.send(job.clone()).await.unwrap();
    drop(sender);
    Worker::new(router, handler).run(jobs).await;
    let commands = peers.proposed_commands();
    let [roost_proto::storage::command::Command::FinishJob(finish)] = &commands[..] else {
        panic!("expected exactly one command: {commands:?}");
    };
    assert!((now_ms..=job.now_ms()).contains(&(finish.retry_at_ms - FIRST_RETRY_MS)));
    let mut calls = 0;
    while let Ok((_, body)) = server.requests.try_recv() {
        let payload: Value = serde_json::from_str(&body).unwrap();
        assert_eq!(payload["token"], "phone");
        calls += 1;
    }
    assert_eq!(
        calls, 1,
        "the retry must wait in the shard's timers, not in the worker"
    );
}
