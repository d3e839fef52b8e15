#![allow(clippy::unwrap_used)]

use roost_base::auth::{Hash, PasswordKeys};
use roost_base::config::SmsProvider;
use roost_cluster::testing::{SHARD, Script, answered, command_of, router};
use roost_proto::accounts::{
    AddPasswordDeviceRequest, LinkDeviceRequest, RequestPinRequest, VerifyPinRequest,
};
use roost_proto::peer::{
    Authenticated, Request, Response, ShardRequest, ShardResponse, request, response,
};
use roost_proto::storage::Done;

use super::*;

const ANN: &str = "+4915100000001";

/// Accounts of a cluster with text messages, whose shards carry out every command.
fn accounts(script: &Arc<Script>) -> Accounts {
    Accounts {
        sms: Sms {
            provider: SmsProvider::Webhook,
            ..Sms::default()
        },
        ..Accounts::new(Limiter::new(router(script), &Default::default()))
    }
}

fn willing() -> Arc<Script> {
    Arc::new(Script::new(|_, request| match command_of(request)? {
        command::Command::Register(_) | command::Command::AddDevice(_) => {
            answered(outcome::Outcome::Device(DeviceOutcome {
                device: 1,
                incarnation: 1,
                is_pin_verified: false,
            }))
        }
        _ => answered(outcome::Outcome::Done(Done { more: false })),
    }))
}

fn ann() -> Identity {
    Identity {
        user: UserId::parse(ANN).unwrap(),
        device: 1,
        shard: SHARD,
        has_password: false,
    }
}

/// Goal: the shard can compare a PIN, and recognises a repeated try, but gets neither the PIN nor the secret.
#[tokio::test(start_paused = true)]
async fn the_shard_gets_no_pin() {
    let script = willing();
    let accounts = accounts(&script);
    let connection = Connection::default();
    let secret = bytes::Bytes::from_static(&[5; 32]);
    let request = RequestPinRequest {
        phone: "0151 0000 0001".to_owned(),
        secret: secret.clone(),
        country: "DE".to_owned(),
    };
    let requested = accounts.request_pin(&connection, request).await.unwrap();
    assert_eq!(requested.user, ANN);
    for entered in ["00000", " 00000 ", "00001"] {
        let request = VerifyPinRequest {
            user: ANN.to_owned(),
            secret: secret.clone(),
            pin: entered.to_owned(),
            device_name: "phone".to_owned(),
            key: vec![7; 32].into(),
            ..VerifyPinRequest::default()
        };
        accounts.verify_pin(&connection, request).await.unwrap();
    }

    let proposed = script.proposed();
    let [
        command::Command::ReserveSms(_),
        command::Command::RequestPin(request),
        tries @ ..,
    ] = &proposed[..]
    else {
        panic!("{proposed:?}");
    };
    assert_eq!(request.request, Hash::of(&secret).as_bytes()[..]);
    let tries = tries.iter().map(|command| match command {
        command::Command::Register(register) => {
            assert_eq!(register.request, request.request);
            (register.pin_hash.clone(), register.attempt)
        }
        other => panic!("{other:?}"),
    });
    let tries: Vec<(bytes::Bytes, u64)> = tries.collect();
    assert_eq!(tries[0], tries[1]);
    assert_eq!(tries[0].0, accounts.secret().code_hash(ANN, "00000")[..]);
    assert!(tries[1].0 != tries[2].0 && tries[1].1 != tries[2].1);
}

#[tokio::test(start_paused = true)]
async fn only_some_countries_sign_up() {
    let script = willing();
    let mut accounts = accounts(&script);
    accounts.sms.countries = vec!["43".to_owned()];
    let ask = async |accounts: &Accounts, phone: &str| {
        let connection = Connection::default();
        let request = RequestPinRequest {
            phone: phone.to_owned(),
            secret: vec![5; 32].into(),
            country: String::new(),
        };
        let requested = accounts.request_pin(&connection, request);
        requested.await.map_err(|error| error.code()).err()
    };
    assert_eq!(ask(&accounts, ANN).await, Some(Code::SignUpDisabled));
    assert_eq!(ask(&accounts, "billing").await, Some(Code::Invalid));
    assert_eq!(ask(&accounts, "+43 664 1234567").await, None);
    accounts.sms = Sms::default();
    assert_eq!(
        ask(&accounts, "+43 664 1234567").await,
        Some(Code::SignUpDisabled)
    );
    assert_eq!(script.proposed().len(), 2, "one text, for one request");
}

/// Goal: the new device's command has the hash that the old device's command has left, however a person types the code.
#[tokio::test(start_paused = true)]
async fn a_code_may_be_typed_in_groups() {
    let script = willing();
    let accounts = accounts(&script);
    let code = accounts.create_link_code(&ann()).await.unwrap().code;
    let typed = format!("{} {}-{}", &code[..4], &code[4..8], &code[8..]).to_lowercase();
    let request = LinkDeviceRequest {
        user: ANN.replace("+49", "0"),
        country: "DE".to_owned(),
        code: typed,
        device_name: "laptop".to_owned(),
        key: vec![7; 32].into(),
        server_key: bytes::Bytes::new(),
    };
    let connection = Connection::default();
    accounts.link_device(&connection, request).await.unwrap();
    match &script.proposed()[..] {
        [
            command::Command::CreateLink(link),
            command::Command::AddDevice(device),
        ] => assert_eq!(link.code_hash, device.link_hash),
        other => panic!("{other:?}"),
    }
}

/// Goal: a client can log in with the password.
#[tokio::test(start_paused = true)]
async fn a_password_is_a_key() {
    let script = willing();
    let request = AddPasswordDeviceRequest {
        device_name: "xmpp".to_owned(),
    };
    let added = accounts(&script).add_password_device(&ann(), request).await;
    let keys = PasswordKeys::of(ANN, &added.unwrap().password);
    let [command::Command::AddDevice(device)] = &script.proposed()[..] else {
        panic!("{:?}", script.proposed());
    };
    assert!(device.has_password && device.by_device == 1);
    let stored = Some(&*device.key_hash);
    assert!(roost_base::auth::device_is_welcome(&keys.client, stored));
    assert_eq!(device.server_key, keys.server[..]);
}

const RIGHT: &[u8] = &[1; 32];
const WRONG: &[u8] = &[2; 32];

/// A shard that knows only this key, of a device with a password.
fn with_key(key: &'static [u8]) -> Arc<Script> {
    Arc::new(Script::new(move |_, request: &Request| {
        let Some(request::Request::Shard(ShardRequest {
            request: Some(shard_request::Request::Authenticate(login)),
            ..
        })) = &request.request
        else {
            return None;
        };
        let code = if login.is_suspect {
            Code::TooManyRequests
        } else {
            Code::Unauthenticated
        };
        let unknown = || client_errors::last(code, "wrong key");
        let known = Authenticated {
            error: (login.key != key).then(unknown),
            has_password: true,
            ..Authenticated::default()
        };
        Some(Response {
            response: Some(response::Response::Shard(ShardResponse {
                response: Some(shard_response::Response::Authenticated(known)),
            })),
        })
    }))
}

fn credential(key: &'static [u8]) -> Credential {
    Credential {
        user: ANN.to_owned(),
        device: 1,
        key: key.into(),
    }
}

#[tokio::test(start_paused = true)]
async fn a_device_with_a_password_manages_nothing() {
    let accounts = accounts(&with_key(RIGHT));
    let connection = Connection::default();
    let login = accounts.log_in(&connection, credential(RIGHT)).await;
    assert!(login.unwrap().0.has_password);
    let manager = accounts.log_in_manager(&connection, credential(RIGHT));
    assert_eq!(manager.await.unwrap_err().code(), Code::Forbidden);
}

/// Goal: people behind one address can log in as often as they like, and a stranger who tries keys is stopped.
#[tokio::test(start_paused = true)]
async fn only_failed_logins_cost_the_address() {
    let accounts = accounts(&with_key(RIGHT));
    let carrier = Origin::at("192.0.2.1".parse().unwrap(), &accounts.secret());
    let log_in = async |key| {
        let login = accounts.log_in_from(carrier, credential(key)).await;
        login.err().map(|error| error.code())
    };
    for _ in 0..1_000 {
        assert_eq!(log_in(RIGHT).await, None);
    }
    let mut failed = 0;
    while log_in(WRONG).await == Some(Code::Unauthenticated) {
        failed += 1;
    }
    assert!((100..1_000).contains(&failed), "{failed}");
    assert_eq!(log_in(WRONG).await, Some(Code::TooManyRequests));
    assert_eq!(log_in(RIGHT).await, None, "others behind the address");
}
