//! Fuzz targets for data that clients send on an established connection.

use axum::body::Body;
use bytes::{BufMut as _, Bytes};
use prost::Message as _;
use roost_base::auth::{AdminToken, is_valid_admin_token};
use roost_base::ids::{UserId, validate_device_name, validate_message_id};
use roost_messaging::accounts::phone;
use roost_proto::codec::SmallBuffers;
use roost_proto::status::{decode_error, with_error};
use roost_proto::v1::client_frame::Frame;
use roost_proto::v1::{
    Ack, Attach, ClientFrame, Cursor, Error, Hello, Kind, Ping, ReadMark, ReceiptAck, Send,
    ServerFrame,
};
use roost_proto::{accounts, admin};
use tonic::codec::{Codec as _, Streaming};
use tonic::{Code, Status};

use crate::{assert_round_trip, block_on};

/// Maximum frame size. The node's limit is larger and would never be reached here.
const FRAME_BYTES_MAX: usize = 1024;
/// Size of the gRPC message header: the compression flag and the length.
const HEADER_BYTES: usize = 5;

pub(crate) fn frames(input: &[u8]) {
    let decoder = SmallBuffers::<ServerFrame, ClientFrame>::default().decoder();
    let body = Body::from(input.to_vec());
    let mut frames = Streaming::new_request(decoder, body, None, Some(FRAME_BYTES_MAX));
    let mut rest = input;
    block_on(async {
        while let Ok(Some(frame)) = frames.message().await {
            let (header, message) = rest.split_at(HEADER_BYTES);
            let length = u32::from_be_bytes([header[1], header[2], header[3], header[4]]) as usize;
            assert!(length <= FRAME_BYTES_MAX, "an oversized frame was accepted");
            let (message, next) = message.split_at(length);
            assert_eq!(ClientFrame::decode(message).as_ref(), Ok(&frame));
            assert_round_trip::<ClientFrame>(message);
            rest = next;
        }
    });
}

pub(crate) fn frames_seeds() -> Vec<Vec<u8>> {
    let cursor = Some(Cursor {
        incarnation: 1,
        seq: 3,
    });
    let hello = Hello {
        user: "+4915100000001".to_owned(),
        device: 1,
        key: Bytes::from_static(&[7; 32]),
        attach: Some(Attach {
            cursor,
            window_entries: 256,
            ..Attach::default()
        }),
        ..Hello::default()
    };
    let send = Send {
        after_order: 0,
        original_order: 0,
        content_hash: 0,
        file_id: String::new(),
        id: "m-1".to_owned(),
        to: "bob".to_owned(),
        producer_id: 7,
        position: 1,
        kind: Kind::Text.into(),
        body: Bytes::from_static(b"hello"),
        sent_at_ms: 1_700_000_000_000,
        ttl_ms: 1000,
        urgent: false,
        relates_to: None,
        status_of: None,
        last_removal: None,
        excluded: Vec::new(),
        is_hidden: false,
        keys_digest: None,
        wrapped_keys: Default::default(),
    };
    let read = ReadMark {
        is_private: false,
        from: "bob".to_owned(),
        up_to: cursor,
        message_ref: cursor,
    };
    let frames = [
        Frame::Hello(hello),
        Frame::Ping(Ping { nonce: u64::MAX }),
        Frame::Send(send),
        Frame::Ack(Ack {
            cursor,
            unreadable: Vec::new(),
        }),
        Frame::Read(read),
        Frame::ReceiptAck(ReceiptAck { revision: 4 }),
    ];
    let encoded_frames = frames.map(|frame| encode_frame(&ClientFrame { frame: Some(frame) }));
    let session = encoded_frames.concat();
    encoded_frames.into_iter().chain([session]).collect()
}

/// Encodes a message with its gRPC header.
fn encode_frame(message: &ClientFrame) -> Vec<u8> {
    let mut bytes = vec![0];
    bytes.put_u32(u32::try_from(message.encoded_len()).expect("seeds are short"));
    bytes.extend(message.encode_to_vec());
    bytes
}

pub(crate) fn requests(input: &[u8]) {
    assert_round_trip::<accounts::RequestPinRequest>(input);
    assert_round_trip::<accounts::VerifyPinRequest>(input);
    assert_round_trip::<accounts::LinkDeviceRequest>(input);
    assert_round_trip::<accounts::GetKeysRequest>(input);
    assert_round_trip::<accounts::RenameDeviceRequest>(input);
    assert_round_trip::<accounts::SetBlockedRequest>(input);
    assert_round_trip::<admin::AddDeviceRequest>(input);
    assert_round_trip::<admin::SuspendAccountRequest>(input);
}

pub(crate) fn requests_seeds() -> Vec<Vec<u8>> {
    // All of these requests start with string fields and have few other fields.
    let add_device = admin::AddDeviceRequest {
        user: "+4915100000001".to_owned(),
        name: "phone".to_owned(),
        ..Default::default()
    };
    let blocked = accounts::SetBlockedRequest {
        blocked: true,
        ..Default::default()
    };
    vec![add_device.encode_to_vec(), blocked.encode_to_vec()]
}

pub(crate) fn status(input: &[u8]) {
    let details = Bytes::copy_from_slice(input);
    let status = Status::with_details(Code::Unavailable, "a message", details);
    if let Some(error) = decode_error(&status) {
        let decoded = decode_error(&with_error(Code::Unavailable, &error));
        assert_eq!(decoded, Some(error));
    }
}

pub(crate) fn status_seeds() -> Vec<Vec<u8>> {
    let error = Error {
        code: roost_proto::v1::Code::Overloaded.into(),
        message: "too much".to_owned(),
        retryable: true,
        retry_after_ms: 50,
        expected_position: 3,
    };
    vec![with_error(Code::Unavailable, &error).details().to_vec()]
}

fn token() -> AdminToken {
    AdminToken::from_random([9; 32])
}

pub(crate) fn authorization(input: &[u8]) {
    let Ok(text) = std::str::from_utf8(input) else {
        return;
    };
    let (token, hash) = (token(), token().hash());
    if is_valid_admin_token(Some(text), hash.as_bytes()) {
        let last = text.split_whitespace().last();
        assert_eq!(
            last,
            Some(&*token.reveal()),
            "another token was accepted in place of the admin token"
        );
    }
    if let Ok(parsed) = AdminToken::parse(text) {
        assert_eq!(parsed.reveal(), text);
    }
}

pub(crate) fn authorization_seeds() -> Vec<Vec<u8>> {
    let token = token().reveal();
    let headers = [
        format!("Bearer {token}"),
        format!("bearer  {token} "),
        token,
    ];
    headers.map(String::into_bytes).to_vec()
}

pub(crate) fn names(input: &[u8]) {
    let Ok(text) = std::str::from_utf8(input) else {
        return;
    };
    if let Ok(user) = UserId::parse(text) {
        assert_eq!(user.as_str(), text);
        assert!(
            validate_message_id(text).is_ok(),
            "a valid user id should not contain NUL"
        );
    }
    assert!(validate_device_name(text).is_err() || !text.contains('/'));
    if let Some(user) = phone::parse(text, None) {
        assert_eq!(phone::parse(user.as_str(), None).as_ref(), Some(&user));
    }
}

pub(crate) fn names_seeds() -> Vec<Vec<u8>> {
    let names = [
        "+4915112345678",
        "+49 (151) 123-45678",
        "+1 202 555 0100 ext. 7",
        "tel:+12025550100;ext=7",
        "+598 (00000400000000",
        "billing.de_1-x",
    ];
    names.map(|name| name.as_bytes().to_vec()).to_vec()
}
