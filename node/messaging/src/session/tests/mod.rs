#![allow(clippy::unwrap_used)]

use std::collections::BTreeMap;

use futures::StreamExt as _;
use roost_base::config::Config;
use roost_base::ids::{ReplicaId, UserId};
use roost_cluster::replica::clock::HealthReading;
use roost_cluster::testing::{MockPeers, SHARD, accept_all, first_send, node, replicas, router};
use roost_proto::peer::{AuthenticateResponse, Response, ShardResponse, response, shard_response};
use roost_proto::storage::{LocalReplica, ReplicaState};
use roost_proto::v1::client_frame::Frame as In;
use roost_proto::v1::{self, Hello, Ping, Send};

use super::*;

/// Returns the shared context for a session of this device.
pub(super) fn context(
    router: Arc<Router>,
    user: &str,
    device: u32,
    config: Config,
) -> Arc<SessionContext> {
    let settings = SessionSettings::new(&config, router.context.request_timeout);
    let limiter = Limiter::new(Arc::clone(&router), &config.session);
    Arc::new(SessionContext {
        origin: super::Origin::Client,
        hook: None,
        owner_since_ms: 0,
        shard_time: order::ShardTime::new(0),
        router,
        settings: Arc::new(settings),
        limiter,
        identity: Identity {
            user: UserId::parse(user).unwrap(),
            device,
            shard: SHARD,
            has_password: false,
        },
        has_other_devices: AtomicBool::new(false),
        is_lookup_budget_exhausted: AtomicBool::new(false),
        tasks: TaskTracker::new(),
    })
}

/// A client that sends an undecodable frame, either before or after `Hello`, gets an error. If it
/// were merely disconnected, it would reconnect and send the same frame again.
#[tokio::test]
async fn undecodable_frame_gets_goodbye() {
    let error = client_errors::permanent(Code::TooLarge, "9 MiB");
    let hello = ClientFrame {
        frame: Some(In::Hello(Hello {
            user: "alice".to_owned(),
            key: vec![7; 32].into(),
            ..Hello::default()
        })),
    };
    let peers = Arc::new(MockPeers::new(|_, _| Some(authenticated_response())));
    let sessions = Sessions::new(router(&peers), None);
    let undecodable = || Err(FrameReadError::Frame(error.clone()));
    for frames in [vec![undecodable()], vec![Ok(hello), undecodable()]] {
        let incoming = futures::stream::iter(frames).chain(futures::stream::pending());
        let responses = sessions.spawn(incoming, Connection::default());
        let responses: Vec<_> = responses.collect().await;
        match &responses.last().unwrap().frame {
            Some(Out::Goodbye(goodbye)) => assert_eq!(goodbye.error.as_ref(), Some(&error)),
            other => panic!("unexpected {other:?}"),
        }
    }
}

/// Messages over the user's rate limit are rejected with a retry delay, while other frames are
/// unaffected. The client sends the default burst of 10 MiB, followed by four more messages and a
/// ping.
#[tokio::test(start_paused = true)]
async fn rate_limited_messages_get_retry_delay() {
    const BURST: usize = 160;
    const TOTAL: usize = BURST + 4;
    let body = bytes::Bytes::from(vec![7; 64 << 10]);
    let send = |number| {
        In::Send(Send {
            body: body.clone(),
            ..first_send(number)
        })
    };
    let hello = In::Hello(Hello {
        user: "alice".to_owned(),
        key: vec![7; 32].into(),
        ..Hello::default()
    });
    let mut frames = vec![hello];
    frames.extend((0..TOTAL).map(send));
    frames.push(In::Ping(Ping { nonce: 1 }));
    let frames = frames
        .into_iter()
        .map(|frame| Ok::<_, FrameReadError>(ClientFrame { frame: Some(frame) }));
    let incoming = futures::stream::iter(frames).chain(futures::stream::pending());

    let peers = MockPeers::new(|_, request| accept_all(request)).with_attachments();
    let sessions = Sessions::new(router(&Arc::new(peers)), None);
    let responses = sessions.spawn(incoming, Connection::default());
    let responses: Vec<_> = responses.take(1 + TOTAL + 1).collect().await;
    let errors = responses.iter().filter_map(|frame| match &frame.frame {
        Some(Out::Send(response)) => Some(response.error.as_ref()),
        _ => None,
    });
    let (rejected, accepted): (Vec<_>, Vec<_>) = errors.partition(Option::is_some);
    assert_eq!((accepted.len(), rejected.len()), (BURST, TOTAL - BURST));
    let has_retry_delay = |error: &v1::Error| error.retryable && error.retry_after_ms > 0;
    assert!(rejected.into_iter().flatten().all(has_retry_delay));
}

/// A client that ignores retry delays is slowed down, but every frame still gets a response.
#[tokio::test(start_paused = true)]
async fn flood_of_rejected_frames_is_read_slowly() {
    const FRAMES: usize = 20_000;
    let hello = In::Hello(Hello {
        user: "alice".to_owned(),
        key: vec![7; 32].into(),
        ..Hello::default()
    });
    // The empty messages are invalid, so even those within the rate limit get a response at once.
    let frames =
        std::iter::once(hello).chain(std::iter::repeat_n(In::Send(Send::default()), FRAMES));
    let incoming = futures::stream::iter(frames).then(async |frame| {
        tokio::task::yield_now().await;
        Ok::<_, FrameReadError>(ClientFrame { frame: Some(frame) })
    });
    let incoming = Box::pin(incoming.chain(futures::stream::pending()));
    let peers = MockPeers::new(|_, request| accept_all(request)).with_attachments();
    let sessions = Sessions::new(router(&Arc::new(peers)), None);
    let start = tokio::time::Instant::now();
    let responses = sessions.spawn(incoming, Connection::default());
    assert_eq!(responses.take(1 + FRAMES).count().await, 1 + FRAMES);
    let elapsed = start.elapsed().as_secs();
    assert!((15..30).contains(&elapsed), "{elapsed} s");
}

fn authenticated_response() -> Response {
    Response {
        response: Some(response::Response::Shard(ShardResponse {
            response: Some(shard_response::Response::AuthenticateResponse(
                AuthenticateResponse::default(),
            )),
        })),
    }
}

/// A node that is partitioned from the cluster redirects its clients and does not accept new ones.
/// The partition tests found that clients otherwise waited for leaders that only the other nodes
/// could reach. In this test the node hosts one of three replicas, and the other two never respond.
#[tokio::test(start_paused = true)]
async fn partitioned_node_redirects_all_clients() {
    let peers = Arc::new(MockPeers::new(|_, _| None));
    let replicas = replicas(&peers);
    let local = LocalReplica {
        shard: SHARD.0,
        replica: 1,
        state: ReplicaState::Active.into(),
        ..LocalReplica::default()
    };
    let members = (1..=3).map(|number| (ReplicaId(number.into()), node(number)));
    let members: BTreeMap<_, _> = members.collect();
    replicas.open(&local, Some(members)).await.unwrap();
    let sessions = Sessions::new(Arc::new(Router::new(Arc::clone(&replicas))), None);
    let connect = || {
        let idle_client = futures::stream::pending::<Result<ClientFrame, FrameReadError>>();
        sessions.spawn(idle_client, Connection::default())
    };
    let mut existing_session = connect();
    tokio::time::sleep(Duration::from_millis(850)).await;
    for _ in 0..10 {
        replicas.check_node();
    }
    assert!(
        futures::poll!(existing_session.next()).is_pending(),
        "clients should not be redirected while an election may still be in progress"
    );
    tokio::time::sleep(Duration::from_millis(150)).await;
    for _ in 0..10 {
        replicas.check_node();
    }
    for mut frames in [existing_session, connect()] {
        match frames.next().await.unwrap().frame {
            Some(Out::Goodbye(goodbye)) => {
                let error = goodbye.error.unwrap();
                assert_eq!((error.code(), error.retryable), (Code::Redirect, true));
            }
            other => panic!("unexpected {other:?}"),
        }
    }
}

/// Regression test: all nodes had the same default name, and a stopping node omitted every server
/// with its own name from the `Goodbye` frame. Its clients kept using the stopping node until they
/// timed out.
#[tokio::test]
async fn stopping_node_lists_other_nodes_with_same_name() {
    let sessions = Sessions::new(router(&Arc::new(MockPeers::new(|_, _| None))), None);
    let idle_client = futures::stream::pending::<Result<ClientFrame, FrameReadError>>();
    let mut frames = sessions.spawn(idle_client, Connection::default());
    sessions.drain(Duration::from_secs(1)).await;
    let Some(Out::Goodbye(mut goodbye)) = frames.next().await.unwrap().frame else {
        panic!("expected a Goodbye frame");
    };
    goodbye.servers.sort();
    assert_eq!(goodbye.servers, ["host-2:7400", "host-3:7400"]);
}

/// Regression test: after a rolling update, the node that restarted last had no sessions and
/// another had twice its share, until clients reconnected on their own. In this test the local node
/// has 200 clients, and the two other nodes have 20 and 10.
#[tokio::test(start_paused = true)]
async fn busiest_node_redirects_some_clients() {
    let peers = MockPeers::new(|_, request| accept_all(request)).with_attachments();
    let router = router(&Arc::new(peers));
    let sessions = Sessions::new(Arc::clone(&router), None);
    tokio::spawn(Arc::clone(&sessions).run_rebalancer());
    let connect = |number: u64| {
        let hello = In::Hello(Hello {
            user: format!("user-{number}"),
            key: vec![7; 32].into(),
            ..Hello::default()
        });
        let hello = Ok::<_, FrameReadError>(ClientFrame { frame: Some(hello) });
        let incoming = futures::stream::iter([hello]).chain(futures::stream::pending());
        sessions.spawn(incoming, Connection::default())
    };
    let clients: Vec<Frames> = (0..200).map(connect).collect();
    let mut goodbyes = futures::stream::select_all(clients).filter_map(|frame| {
        std::future::ready(match frame.frame {
            Some(Out::Goodbye(goodbye)) => Some(goodbye),
            _ => None,
        })
    });
    let mut redirect_count = 0;
    while redirect_count < 60 {
        for (other, count) in [(2, 20), (3, 10)] {
            let reading = HealthReading {
                sessions: Some(count),
                ..HealthReading::default()
            };
            router.replicas.peer_health.record(node(other), reading, 0);
        }
        let poll_timeout = Duration::from_millis(100);
        if let Ok(goodbye) = tokio::time::timeout(poll_timeout, goodbyes.next()).await {
            assert_eq!(goodbye.unwrap().servers, ["host-3:7400", "host-2:7400"]);
            redirect_count += 1;
        }
    }
}
