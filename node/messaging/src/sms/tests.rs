#![allow(clippy::unwrap_used)]

use std::fs;
use std::sync::Arc;

use axum::body::to_bytes;
use axum::extract::Request;
use axum::http::request::Parts;
use reqwest::StatusCode;
use roost_base::config::{Sms, SmsProvider};
use roost_cluster::testing::{MockPeers, NOON_MS, SHARD, outcome_response, router};
use roost_dev_cluster::SmsSink;
use roost_proto::storage::{Job, JobId, command};
use roost_state::shard::PIN_TTL_MS;
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio::sync::mpsc;

use super::*;
use crate::jobs::Worker;

const PHONE: &str = "+4915100000001";
/// The shard's time. The node's wall clock shows noon, so it is an hour ahead.
const NOW_MS: u64 = NOON_MS - 3_600_000;

fn test_sms() -> SmsMessage {
    SmsMessage {
        to: PHONE.to_owned(),
        body: "12345 is your PIN".to_owned(),
        id: "0a".to_owned(),
    }
}

/// Returns settings whose secret is in a file, and the directory that contains it.
fn settings(provider: SmsProvider, url: &str) -> (TempDir, Sms) {
    let directory = tempfile::tempdir().unwrap();
    let secret_file = directory.path().join("secret");
    fs::write(&secret_file, "secret\n").unwrap();
    let settings = Sms {
        provider,
        url: url.to_owned(),
        account: "AC1".to_owned(),
        sender: "+15005550006".to_owned(),
        secret_file,
        ..Sms::default()
    };
    (directory, settings)
}

fn provider(settings: &Sms) -> Provider {
    Provider::load(settings).unwrap().unwrap()
}

/// Starts a server that responds to every request with the same status and passes the request to
/// the test.
async fn start_server(status: StatusCode) -> (String, mpsc::Receiver<(Parts, String)>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let (sender, requests) = mpsc::channel(16);
    let service = axum::Router::new().fallback(move |request: Request| {
        let sender = sender.clone();
        async move {
            let (head, body) = request.into_parts();
            let body = to_bytes(body, 1 << 16).await.unwrap();
            let body = String::from_utf8(body.to_vec()).unwrap();
            sender.send((head, body)).await.unwrap();
            let location = [("location", "/elsewhere")];
            let response_body =
                format!("{{\"code\": 21211, \"message\": \"{PHONE} is not valid\"}}");
            (status, location, response_body)
        }
    });
    tokio::spawn(async move { axum::serve(listener, service).await });
    (url, requests)
}

#[tokio::test]
async fn sends_form_to_twilio() {
    let (url, mut requests) = start_server(StatusCode::CREATED).await;
    let (_directory, mut settings) = settings(SmsProvider::Twilio, &url);
    provider(&settings)
        .send(&test_sms(), NOON_MS)
        .await
        .unwrap();
    let (head, body) = requests.recv().await.unwrap();
    assert_eq!(head.method, "POST");
    assert_eq!(head.uri, "/2010-04-01/Accounts/AC1/Messages.json");
    // Base64 of "AC1:secret".
    assert_eq!(head.headers["authorization"], "Basic QUMxOnNlY3JldA==");
    assert_eq!(
        body,
        "To=%2B4915100000001&From=%2B15005550006&Body=12345+is+your+PIN"
    );
    settings.sender = format!("MG{}", "0".repeat(32));
    provider(&settings)
        .send(&test_sms(), NOON_MS)
        .await
        .unwrap();
    let (_, body) = requests.recv().await.unwrap();
    assert!(body.contains("&MessagingServiceSid=MG0"), "{body}");
}

#[tokio::test]
async fn retries_only_transient_errors() {
    for (status, is_retryable) in [
        (StatusCode::TOO_MANY_REQUESTS, true),
        (StatusCode::INTERNAL_SERVER_ERROR, true),
        (StatusCode::SERVICE_UNAVAILABLE, true),
        (StatusCode::BAD_REQUEST, false),
        (StatusCode::UNAUTHORIZED, false),
        (StatusCode::TEMPORARY_REDIRECT, false),
    ] {
        let (url, mut requests) = start_server(status).await;
        let (_directory, settings) = settings(SmsProvider::Webhook, &url);
        let error = provider(&settings).send(&test_sms(), NOON_MS).await;
        let error = error.expect_err("the SMS should be rejected");
        assert_eq!(error.is_retryable(), is_retryable, "{status}");
        let message = error.to_string();
        assert!(
            message.contains("21211") && !message.contains(PHONE),
            "the error should contain the code but not the phone number: {message}"
        );
        requests.recv().await.unwrap();
        assert!(
            requests.try_recv().is_err(),
            "redirects must not be followed"
        );
    }
}

/// The server accepts the connection but never responds. The clock is paused, and auto-advances
/// once the call is only waiting for its timeout.
#[tokio::test(start_paused = true)]
async fn unresponsive_provider_times_out() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let (_directory, settings) = settings(SmsProvider::Webhook, &url);
    let error = provider(&settings).send(&test_sms(), NOON_MS).await;
    let error = error.expect_err("the request must time out");
    assert!(matches!(error, Error::NoResponse(_)) && error.is_retryable());
    assert!(!format!("{:#}", anyhow::Error::from(error)).contains(&url));
}

/// Returns a job whose PIN was requested `age_ms` ago and that has failed `failures` times.
fn job(age_ms: u64, failures: u32) -> ExternalJob {
    ExternalJob {
        shard: SHARD,
        dispatched_at: (NOW_MS, tokio::time::Instant::now()),
        id: JobId {
            due_ms: NOW_MS - age_ms,
            number: 1,
        },
        job: Job {
            failures,
            job: Some(job::Job::SendPin(SendPin {
                user: PHONE.to_owned(),
                request_secret_hash: bytes::Bytes::from_static(&[10; 32]),
                requested_ms: NOW_MS - age_ms,
            })),
        },
    }
}

/// Runs a worker on one job. Returns the job's retry time, or 0 if it is finished.
async fn run_job(provider: Option<Provider>, job: ExternalJob) -> u64 {
    let peers = Arc::new(MockPeers::new(|_, _| {
        outcome_response(roost_proto::storage::outcome::Outcome::Done(
            roost_proto::storage::Done::default(),
        ))
    }));
    let router = router(&peers);
    let worker = Worker::new(
        Arc::clone(&router),
        super::SmsHandler::new(router, provider),
    );
    let (sender, jobs) = mpsc::channel(1);
    sender.send(job.clone()).await.unwrap();
    drop(sender);
    worker.run(jobs).await;
    match &peers.proposed_commands()[..] {
        [command::Command::FinishJob(finish)] => {
            assert_eq!(finish.job, Some(job.id));
            finish.retry_at_ms
        }
        other => panic!("expected exactly one command: {other:?}"),
    }
}

#[tokio::test]
async fn delivers_pin_after_retry() {
    let directory = tempfile::tempdir().unwrap();
    let mut sink = SmsSink::start(directory.path()).await.unwrap();
    let settings = Sms {
        provider: SmsProvider::Webhook,
        url: sink.url().to_owned(),
        secret_file: sink.secret_file().to_owned(),
        ..Sms::default()
    };
    let provider = || Some(provider(&settings));
    sink.reject_next(503);
    let retry_at_ms = run_job(provider(), job(1_000, 0)).await;
    assert!((NOW_MS + RETRY_DELAY_MS..NOON_MS).contains(&retry_at_ms));
    assert_eq!(run_job(provider(), job(1_000, 1)).await, 0);
    let sms = sink.next().await;
    let pin = roost_base::auth::ClusterSecret::default().pin(PHONE, &[10; 32], NOW_MS - 1_000);
    assert_eq!(sms.to, PHONE);
    assert_eq!(
        sms.text,
        format!("{pin} is your PIN for Roost. Do not share it.")
    );
    assert_eq!(sms.pin(), pin);
    assert_eq!(sms.id.len(), 64);
}

#[tokio::test(start_paused = true)]
async fn backoff_grows_until_pin_expires() {
    let retry = async |age_ms, failures| run_job(None, job(age_ms, failures)).await;
    assert_eq!(retry(0, 0).await, NOW_MS + 5_000);
    assert_eq!(retry(0, 3).await, NOW_MS + 40_000);
    assert_eq!(retry(PIN_TTL_MS - 40_001, 3).await, NOW_MS + 40_000);
    assert_eq!(retry(PIN_TTL_MS - 40_000, 3).await, 0, "abandoned");
    assert_eq!(retry(PIN_TTL_MS, 0).await, 0, "expired");
}
