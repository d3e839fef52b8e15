//! Tests for login rejections and the leader's timer task.

#![allow(clippy::unwrap_used)]

use roost_base::auth::{ClusterSecret, Hash};
use roost_base::ids::DeviceId;
use roost_proto::accounts::PushService;
use roost_proto::peer::Authenticate;
use roost_proto::storage::command::Command;
use roost_proto::storage::job::Job;
use roost_proto::storage::{
    Ack, FinishJob, PushKind, Register, RequestPin, SetContact, SetPushTarget, Suspend,
};

use super::*;
use crate::testing::{add, leader, messages, propose, replica_config};

const PHONE: &str = "+4915112345678";

async fn register(replica: &Replica, number: u8) {
    let request = bytes::Bytes::from(vec![number; 32]);
    let request_pin = RequestPin {
        call_id: 1,
        user: PHONE.to_owned(),
        request_secret_hash: request.clone(),
        network: number.into(),
    };
    replica
        .propose(Command::RequestPin(request_pin))
        .await
        .unwrap();
    let jobs = reader(&replica.view()).due_jobs(u64::MAX, None, 9).unwrap();
    let mut pins = jobs.iter().filter_map(|(_, job)| match &job.job {
        Some(Job::SendPin(pin)) => Some(pin),
        _ => None,
    });
    let pin_job = pins.find(|pin| pin.request_secret_hash == request).unwrap();
    let secret = ClusterSecret::default();
    let pin = secret.pin(PHONE, &request, pin_job.requested_ms);
    let register = Register {
        user: PHONE.to_owned(),
        request_secret_hash: request,
        pin_hash: secret.code_hash(PHONE, &pin).to_vec().into(),
        name: "phone".to_owned(),
        key_hash: Hash::of(&[number; 32]).as_bytes().to_vec().into(),
        ..Register::default()
    };
    replica.propose(Command::Register(register)).await.unwrap();
}

/// Returns the error code if the login is rejected.
async fn log_in(replica: &Replica, device: u32, key: u8) -> Option<Code> {
    let request = Authenticate {
        user: PHONE.to_owned(),
        device,
        key: vec![key; 32].into(),
        is_for_session: true,
        ..Authenticate::default()
    };
    let response = replica.authenticate(&request).await.unwrap();
    response.error.map(|error| error.code())
}

#[tokio::test(start_paused = true)]
async fn login_rejection_reason_requires_correct_key() {
    let group = leader().await;
    let replica = Replica::start(group.replica(), replica_config(&group));
    register(&replica, 1).await;
    assert_eq!(log_in(&replica, 1, 1).await, None);
    register(&replica, 2).await;
    let expected_code = Some(Code::RegisteredElsewhere);
    assert_eq!(log_in(&replica, 1, 1).await, expected_code);
    assert_eq!(log_in(&replica, 1, 2).await, Some(Code::Unauthenticated));
    assert_eq!(log_in(&replica, 2, 2).await, None);
    let suspend = Suspend {
        user: PHONE.to_owned(),
        suspended: true,
    };
    replica.propose(Command::Suspend(suspend)).await.unwrap();
    assert_eq!(log_in(&replica, 2, 2).await, Some(Code::Suspended));
    assert_eq!(log_in(&replica, 2, 1).await, Some(Code::Unauthenticated));
    let account = replica
        .read(|rows| authorized_queries::account(rows, &Default::default(), PHONE.into()))
        .await
        .unwrap();
    assert!(account.suspended && account.devices.len() == 1);
}

/// A job is dispatched to the worker once, and again only if it is not finished within a minute.
#[tokio::test(start_paused = true)]
async fn job_is_redispatched_only_after_timeout() {
    let group = leader().await;
    let (jobs, receivers) = JobQueues::new();
    let config = ReplicaConfig {
        external_jobs: jobs,
        ..replica_config(&group)
    };
    let replica = Replica::start(group.replica(), config);
    let mut receiver = receivers.sms;
    register(&replica, 1).await;
    let first = receiver.recv().await.unwrap();
    assert!(matches!(&first.job.job, Some(Job::SendPin(pin)) if pin.user == PHONE));
    tokio::time::sleep(std::time::Duration::from_secs(50)).await;
    assert!(receiver.try_recv().is_err());
    let second = receiver.recv().await.unwrap();
    assert_eq!((second.id, &second.job), (first.id, &first.job));
    let finish = FinishJob {
        job: Some(first.id),
        ..FinishJob::default()
    };
    replica.propose(Command::FinishJob(finish)).await.unwrap();
    tokio::time::sleep(std::time::Duration::from_secs(200)).await;
    assert!(receiver.try_recv().is_err());
}

/// An offline device gets a push notification for a message, even from a leader that did not see
/// the message arrive.
#[tokio::test(start_paused = true)]
async fn offline_device_gets_push_notification() {
    let group = leader().await;
    let set_push = Command::SetPushTarget(SetPushTarget {
        user: "bob".to_owned(),
        by_device: 1,
        service: PushService::Webhook.into(),
        token: "phone".to_owned(),
    });
    propose(&group, vec![add("bob"), set_push, messages("bob", 1..=1)]).await;
    let (jobs, receivers) = JobQueues::new();
    let config = ReplicaConfig {
        external_jobs: jobs,
        ..replica_config(&group)
    };
    let replica = Replica::start(group.replica(), config);
    let mut receiver = receivers.push_webhook;
    tokio::time::sleep(std::time::Duration::from_secs(25)).await;
    assert!(
        receiver.try_recv().is_err(),
        "a push notification should not be sent while the client may still attach"
    );
    let push_job = receiver.recv().await.unwrap();
    assert!(matches!(&push_job.job.job, Some(Job::SendPush(wake)) if wake.user == "bob"));
    let finish = FinishJob {
        job: Some(push_job.id),
        ..FinishJob::default()
    };
    replica.propose(Command::FinishJob(finish)).await.unwrap();
    replica.propose(messages("bob", 2..=2)).await.unwrap();
    replica.apply_effects(Effects {
        push_candidates: vec![(UserId::parse("bob").unwrap(), DeviceId(1))],
        ..Effects::default()
    });
    tokio::time::sleep(std::time::Duration::from_secs(200)).await;
    assert!(
        receiver.try_recv().is_err(),
        "only one push notification should be sent"
    );
}

/// An attached device may have a dead connection, so it is woken for a call that it does not
/// acknowledge. That also holds if the call arrived under an earlier leader.
#[tokio::test(start_paused = true)]
async fn attached_device_is_woken_only_for_an_unacknowledged_call() {
    // Whether the message is urgent, is acknowledged, and precedes the leader; the push's deadline.
    for case @ (is_urgent, is_acked, is_earlier, deadline_s) in [
        (true, false, false, Some(4)),
        (true, false, true, Some(35)),
        (true, true, false, None),
        (false, false, false, None),
    ] {
        let Command::Send(mut send) = messages("bob", 1..=1) else {
            unreachable!()
        };
        send.items[0].urgent = is_urgent;
        let set_push = Command::SetPushTarget(SetPushTarget {
            user: "bob".to_owned(),
            by_device: 1,
            service: PushService::Webhook.into(),
            token: "phone".to_owned(),
        });
        let set_contact = Command::SetContact(SetContact {
            user: "bob".to_owned(),
            by_device: 1,
            peer: send.from.clone(),
            ..SetContact::default()
        });
        let group = leader().await;
        let mut commands = vec![add("bob"), set_push, set_contact];
        commands.extend(is_earlier.then(|| Command::Send(send.clone())));
        propose(&group, commands).await;
        let (external_jobs, mut receivers) = JobQueues::new();
        let config = ReplicaConfig {
            external_jobs,
            ..replica_config(&group)
        };
        let replica = Replica::start(group.replica(), config);
        let cursor = |seq| {
            Some(v1::Cursor {
                incarnation: 1,
                seq,
            })
        };
        let request = AttachRequest {
            user: "bob".to_owned(),
            device: 1,
            cursor: cursor(0),
            ..AttachRequest::default()
        };
        let (pushes, _session) = tokio::sync::mpsc::unbounded_channel();
        let (link, bob) = (LinkId(1), UserId::parse("bob").unwrap());
        tokio::time::sleep(std::time::Duration::from_secs(1)).await;
        (replica
            .attach(request, DeliveryTarget { link, pushes })
            .await)
            .unwrap();
        assert!(replica.delivery.is_attached(&bob, DeviceId(1)));
        if !is_earlier {
            replica.propose(Command::Send(send)).await.unwrap();
            replica.apply_effects(Effects {
                called_devices: vec![(bob.clone(), DeviceId(1))],
                ..Effects::default()
            });
        }
        if is_acked {
            tokio::time::sleep(std::time::Duration::from_millis(1_500)).await;
            let user = reader(&replica.view()).user(bob.to_ref()).unwrap().unwrap();
            let ack = Ack {
                user: "bob".to_owned(),
                device: 1,
                cursor: cursor(user.queue.last_seq()),
                ..Ack::default()
            };
            replica.propose(Command::Ack(ack)).await.unwrap();
        }
        let wait = std::time::Duration::from_secs(deadline_s.unwrap_or(200));
        let job = tokio::time::timeout(wait, receivers.push_webhook.recv()).await;
        let kind = job.ok().flatten().map(|job| match job.job.job {
            Some(Job::SendPush(push)) => push.kind(),
            other => panic!("{other:?}"),
        });
        assert_eq!(kind, deadline_s.map(|_| PushKind::Call), "{case:?}");
    }
}
