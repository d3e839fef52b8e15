#![allow(clippy::unwrap_used)]

use roost_base::auth::{Hash, PasswordKeys};
use roost_base::config::SmsProvider;
use roost_cluster::testing::{MockPeers, SHARD, outcome_response, proposed_command, router};
use roost_proto::accounts::{
    AddPasswordDeviceRequest, LinkDeviceRequest, RequestPinRequest, SetRegistrationLockRequest,
    VerifyPinRequest,
};
use roost_proto::peer::{
    AuthenticateResponse, Request, Response, ShardRequest, ShardResponse, request, response,
};
use roost_proto::storage::Done;

use super::*;

const ANN: &str = "+4915100000001";

/// Returns the account service of a cluster that has SMS enabled and whose shards apply every
/// command.
fn accounts(peers: &Arc<MockPeers>) -> Accounts {
    Accounts {
        sms: Sms {
            provider: SmsProvider::Webhook,
            ..Sms::default()
        },
        ..Accounts::new(Limiter::new(router(peers), &Default::default()))
    }
}

fn accepting_shard() -> Arc<MockPeers> {
    Arc::new(MockPeers::new(|_, request| {
        match proposed_command(request)? {
            command::Command::Register(_) | command::Command::AddDevice(_) => {
                outcome_response(outcome::Outcome::Device(DeviceOutcome {
                    device: 1,
                    incarnation: 1,
                    is_pin_verified: false,
                    is_encrypted: false,
                }))
            }
            command::Command::RequestPin(_) => {
                outcome_response(outcome::Outcome::Pin(Default::default()))
            }
            _ => outcome_response(outcome::Outcome::Done(Done { more: false })),
        }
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

/// The shard can verify a PIN and recognize a repeated attempt, but receives neither the PIN nor
/// the secret.
#[tokio::test(start_paused = true)]
async fn shard_never_sees_pin_or_secret() {
    let peers = accepting_shard();
    let accounts = accounts(&peers);
    let connection = Connection::default();
    let secret = bytes::Bytes::from_static(&[5; 32]);
    let request = RequestPinRequest {
        phone: "0151 0000 0001".to_owned(),
        secret: secret.clone(),
        country: "DE".to_owned(),
    };
    let response = accounts.request_pin(&connection, request).await.unwrap();
    assert_eq!(response.user, ANN);
    assert_eq!(response.development_pin, "");
    for pin in ["00000", " 00000 ", "00001"] {
        let request = VerifyPinRequest {
            user: ANN.to_owned(),
            secret: secret.clone(),
            pin: pin.to_owned(),
            device_name: "phone".to_owned(),
            key: vec![7; 32].into(),
            ..VerifyPinRequest::default()
        };
        accounts.verify_pin(&connection, request).await.unwrap();
    }

    let commands = peers.proposed_commands();
    let [
        command::Command::ReserveSms(_),
        command::Command::RequestPin(request),
        attempts @ ..,
    ] = &commands[..]
    else {
        panic!("{commands:?}");
    };
    assert_eq!(
        request.request_secret_hash,
        Hash::of(&secret).as_bytes()[..]
    );
    let attempts = attempts.iter().map(|command| match command {
        command::Command::Register(register) => {
            assert_eq!(register.request_secret_hash, request.request_secret_hash);
            (register.pin_hash.clone(), register.attempt_hash)
        }
        other => panic!("{other:?}"),
    });
    let attempts: Vec<(bytes::Bytes, u64)> = attempts.collect();
    assert_eq!(attempts[0], attempts[1]);
    assert_eq!(attempts[0].0, accounts.secret().code_hash(ANN, "00000")[..]);
    assert!(attempts[1].0 != attempts[2].0 && attempts[1].1 != attempts[2].1);
}

#[tokio::test(start_paused = true)]
async fn sign_up_is_limited_to_allowed_countries() {
    let peers = accepting_shard();
    let mut accounts = accounts(&peers);
    accounts.sms.countries = vec!["43".to_owned()];
    let request_pin = async |accounts: &Accounts, phone: &str| {
        let connection = Connection::default();
        let request = RequestPinRequest {
            phone: phone.to_owned(),
            secret: vec![5; 32].into(),
            country: String::new(),
        };
        let response = accounts.request_pin(&connection, request);
        response.await.map_err(|error| error.code()).err()
    };
    assert_eq!(
        request_pin(&accounts, ANN).await,
        Some(Code::SignUpDisabled)
    );
    assert_eq!(request_pin(&accounts, "billing").await, Some(Code::Invalid));
    assert_eq!(request_pin(&accounts, "+43 664 1234567").await, None);
    accounts.sms = Sms::default();
    assert_eq!(
        request_pin(&accounts, "+43 664 1234567").await,
        Some(Code::SignUpDisabled)
    );
    assert_eq!(
        peers.proposed_commands().len(),
        2,
        "only the allowed request should propose commands"
    );
}

/// The command that links the new device contains the same code hash that the existing device
/// stored, regardless of how the user types the code.
#[tokio::test(start_paused = true)]
async fn link_code_ignores_case_and_separators() {
    let peers = accepting_shard();
    let accounts = accounts(&peers);
    let code = accounts.create_link_code(&ann()).await.unwrap().code;
    let typed_code = format!("{} {}-{}", &code[..4], &code[4..8], &code[8..]).to_lowercase();
    let request = LinkDeviceRequest {
        user: ANN.replace("+49", "0"),
        country: "DE".to_owned(),
        code: typed_code,
        device_name: "laptop".to_owned(),
        key: vec![7; 32].into(),
        server_key: bytes::Bytes::new(),
        record: Default::default(),
    };
    let connection = Connection::default();
    accounts.link_device(&connection, request).await.unwrap();
    match &peers.proposed_commands()[..] {
        [
            command::Command::CreateLinkCode(link),
            command::Command::AddDevice(device),
        ] => assert_eq!(link.code_hash, device.link_hash),
        other => panic!("{other:?}"),
    }
}

/// A client can log in with the generated password.
#[tokio::test(start_paused = true)]
async fn generated_password_matches_stored_keys() {
    let peers = accepting_shard();
    let request = AddPasswordDeviceRequest {
        device_name: "xmpp".to_owned(),
    };
    let response = accounts(&peers).add_password_device(&ann(), request).await;
    let keys = PasswordKeys::derive(ANN, &response.unwrap().password);
    let [command::Command::AddDevice(device)] = &peers.proposed_commands()[..] else {
        panic!("{:?}", peers.proposed_commands());
    };
    assert!(device.has_password && device.by_device == 1);
    let stored_hash = Some(&*device.key_hash);
    assert!(roost_base::auth::is_valid_device_key(
        &keys.client,
        stored_hash
    ));
    assert_eq!(device.server_key, keys.server[..]);
}

const VALID_KEY: &[u8] = &[1; 32];
const INVALID_KEY: &[u8] = &[2; 32];

/// Returns a mock shard that accepts only `key`, which belongs to a device that logs in with a
/// password.
fn shard_with_key(key: &'static [u8]) -> Arc<MockPeers> {
    Arc::new(MockPeers::new(move |_, request: &Request| {
        let Some(request::Request::Shard(ShardRequest {
            request: Some(shard_request::Request::Authenticate(login)),
            ..
        })) = &request.request
        else {
            return None;
        };
        let code = if login.has_too_many_failed_logins {
            Code::TooManyRequests
        } else {
            Code::Unauthenticated
        };
        let wrong_key_error = || client_errors::permanent(code, "wrong key");
        let authenticated = AuthenticateResponse {
            error: (login.key != key).then(wrong_key_error),
            has_password: true,
            ..AuthenticateResponse::default()
        };
        Some(Response {
            response: Some(response::Response::Shard(ShardResponse {
                response: Some(shard_response::Response::AuthenticateResponse(
                    authenticated,
                )),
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
async fn password_device_cannot_manage_account() {
    let accounts = accounts(&shard_with_key(VALID_KEY));
    let connection = Connection::default();
    let login = accounts.log_in(&connection, credential(VALID_KEY)).await;
    assert!(login.unwrap().0.has_password);
    let management_login = accounts.log_in_for_management(&connection, credential(VALID_KEY));
    assert_eq!(management_login.await.unwrap_err().code(), Code::Forbidden);
}

/// Users who share an address can log in any number of times, while an attacker who guesses keys
/// from that address is rate limited.
#[tokio::test(start_paused = true)]
async fn only_failed_logins_count_against_address() {
    let accounts = accounts(&shard_with_key(VALID_KEY));
    let carrier_nat = ClientNetwork::from_address("192.0.2.1".parse().unwrap(), &accounts.secret());
    let log_in = async |key| {
        let login = accounts
            .log_in_from(carrier_nat, credential(key), false)
            .await;
        login.err().map(|error| error.code())
    };
    for _ in 0..1_000 {
        assert_eq!(log_in(VALID_KEY).await, None);
    }
    let mut failures = 0;
    while log_in(INVALID_KEY).await == Some(Code::Unauthenticated) {
        failures += 1;
    }
    assert!((100..1_000).contains(&failures), "{failures}");
    assert_eq!(log_in(INVALID_KEY).await, Some(Code::TooManyRequests));
    assert_eq!(
        log_in(VALID_KEY).await,
        None,
        "other users behind the address should still be able to log in"
    );
}

#[test]
fn lock_code_matches_in_any_unicode_normalization_form() {
    let hash = |code| lock_hash(&ClusterSecret::new(b"secret"), ANN, code);
    assert_eq!(hash("caf\u{e9} 123"), hash("cafe\u{301} 123"));
    assert_ne!(hash("caf\u{e9} 123"), hash("cafe 123"));
}

#[tokio::test(start_paused = true)]
async fn lock_code_length_is_measured_after_normalization() {
    let accounts = accounts(&accepting_shard());
    let set_lock = async |length| {
        let request = SetRegistrationLockRequest {
            lock: "e\u{301}".repeat(length),
            current: String::new(),
        };
        let result = accounts.set_registration_lock(&ann(), request).await;
        result.map_err(|error| error.code())
    };
    assert_eq!(set_lock(5).await, Err(Code::Invalid));
    assert_eq!(set_lock(64).await, Ok(()));
}
