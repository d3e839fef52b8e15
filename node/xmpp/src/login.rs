//! The beginning of a stream: features, SASL (PLAIN of RFC 4616, and SCRAM), and the resource (RFC 6120, sections 4, 6 and 7).

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use roost_base::auth::PasswordKeys;
use roost_client::Cursor;
use roost_cluster::listener::Connection;
use roost_messaging::accounts::{Accounts, Credential, Identity};
use roost_proto::v1::{self, Code};
use uuid::Uuid;

use crate::context::{Xmpp, normalize_jid};
use crate::ns;
use crate::scram::ClientFirst;
use crate::stream_error::CloseReason;
use crate::transport::Transport;
use crate::xml::{Element, Item};

/// Passwords that a client may try on one stream.
const ATTEMPTS_MAX: usize = 3;

const PLAIN: &str = "PLAIN";
const SCRAM: &str = "SCRAM-SHA-256";

/// A device that has logged in.
pub(crate) struct Login {
    pub(crate) identity: Identity,
    /// The device's key, for its session.
    pub(crate) key: Bytes,
    /// What the device had acknowledged before.
    pub(crate) cursor: Cursor,
    /// The last entry in the user's queue.
    pub(crate) newest: Cursor,
}

/// The condition of a failed login, and its text.
type SaslFailure = (&'static str, &'static str);

/// Logs a device in with its password, and offers what may follow: a resource, or a stream to resume. `first` is the client's answer
/// to the features, if they were offered already.
pub(crate) async fn log_in(
    xmpp: &Xmpp,
    wire: &mut impl Transport,
    connection: &Connection,
    first: Option<Element>,
) -> Result<Login, CloseReason> {
    if first.is_none() {
        offer_features(xmpp, wire, [mechanisms()]).await?;
    }
    let not_ready = |_| CloseReason::error("system-shutdown", "the node waits for its cluster");
    let accounts = &xmpp.services.sessions().map_err(not_ready)?.accounts;
    let login = authenticate(xmpp, wire, accounts, connection, first).await?;
    wire.restart(xmpp.stanza_bytes_max());
    let optional = Element::new(ns::SESSION, "optional");
    let features = [
        Element::new(ns::BIND, "bind"),
        // Older clients ask for a session (RFC 3921, section 3). It has no meaning any more.
        Element::new(ns::SESSION, "session").with_child(optional),
        Element::new(ns::SM, "sm"),
        Element::new(ns::ROSTER_VERSIONS, "ver"),
        Element::new(ns::CLIENT_STATE, "csi"),
    ];
    offer_features(xmpp, wire, features).await?;
    Ok(login)
}

/// The ways to log in, the best one first.
pub(crate) fn mechanisms() -> Element {
    let names = [SCRAM, PLAIN];
    let names = names.map(|name| Element::new(ns::SASL, "mechanism").with_text(name));
    Element::new(ns::SASL, "mechanisms").with_children(names)
}

/// Answers the header of a stream, and offers features.
pub(crate) async fn offer_features(
    xmpp: &Xmpp,
    wire: &mut impl Transport,
    features: impl IntoIterator<Item = Element>,
) -> Result<(), CloseReason> {
    let header = wire.next(true).await;
    // An error stands in a stream, too.
    wire.write_header(xmpp.stream_header());
    let Item::Header(header) = header? else {
        return Err(CloseReason::error(
            "not-well-formed",
            "the stream has no header",
        ));
    };
    if !header.is(ns::STREAMS, "stream") && !header.is(ns::FRAMING, "open") {
        return Err(CloseReason::error(
            "invalid-namespace",
            "this is not a stream of XMPP",
        ));
    }
    if header
        .attribute("to")
        .is_some_and(|to| normalize_jid(to) != xmpp.domain())
    {
        let reason = format!("this server serves the domain {}", xmpp.domain());
        return Err(CloseReason::error("host-unknown", reason));
    }
    wire.write_element(&Element::new(ns::STREAMS, "features").with_children(features));
    Ok(())
}

pub(crate) async fn next_element(wire: &mut impl Transport) -> Result<Element, CloseReason> {
    match wire.next(true).await? {
        Item::Element(element) => Ok(element),
        Item::End => Err(CloseReason::Closed),
        Item::Header(_) => Err(CloseReason::error(
            "not-well-formed",
            "a header within a stream",
        )),
        Item::TooLarge(_) => Err(CloseReason::error("policy-violation", "log in first")),
    }
}

/// Checks passwords until one is right.
async fn authenticate(
    xmpp: &Xmpp,
    wire: &mut impl Transport,
    accounts: &Accounts,
    connection: &Connection,
    mut first: Option<Element>,
) -> Result<Login, CloseReason> {
    for _ in 0..ATTEMPTS_MAX {
        let auth = match first.take() {
            Some(auth) => auth,
            None => next_element(wire).await?,
        };
        if !auth.is(ns::SASL, "auth") {
            return Err(CloseReason::error("not-authorized", "log in first"));
        }
        let result = match auth.attribute("mechanism") {
            Some(PLAIN) => plain(xmpp, wire, &auth).await?,
            Some(SCRAM) => scram(xmpp, wire, accounts, connection, &auth).await?,
            _ => Err((
                "invalid-mechanism",
                "this server offers SCRAM-SHA-256 and PLAIN",
            )),
        };
        let (credential, response) = match result {
            Ok(proof) => proof,
            Err((condition, text)) => {
                send_failure(wire, condition, text);
                continue;
            }
        };
        let key = credential.key.clone();
        match accounts.log_in(connection, credential).await {
            Ok((identity, authenticated)) => {
                let success = Element::new(ns::SASL, "success");
                wire.write_element(&if response.is_empty() {
                    success
                } else {
                    success.with_text(STANDARD.encode(response))
                });
                let cursor = Cursor::from(authenticated.cursor.unwrap_or_default());
                return Ok(Login {
                    identity,
                    key,
                    cursor,
                    newest: Cursor {
                        seq: authenticated.newest_seq,
                        ..cursor
                    },
                });
            }
            Err(error) => send_failure(wire, sasl_condition(&error), &error.message),
        }
    }
    Err(CloseReason::error(
        "policy-violation",
        "too many failed logins",
    ))
}

/// A credential, and the text that proves to the client that the server knows its password.
type SaslResult = Result<(Credential, String), SaslFailure>;

async fn plain(
    xmpp: &Xmpp,
    wire: &mut impl Transport,
    auth: &Element,
) -> Result<SaslResult, CloseReason> {
    let text = match decode_step(auth) {
        // The client waits for the server's turn (RFC 6120, section 6.4.2).
        Some(text) if text.is_empty() => send_challenge(wire, "").await?,
        text => text,
    };
    let credential = text.and_then(|text| parse_plain(&text, xmpp.domain()));
    let malformed = ("malformed-request", "the text is no user and password");
    Ok(credential
        .map(|parsed| (parsed, String::new()))
        .ok_or(malformed))
}

async fn scram(
    xmpp: &Xmpp,
    wire: &mut impl Transport,
    accounts: &Accounts,
    connection: &Connection,
    auth: &Element,
) -> Result<SaslResult, CloseReason> {
    let malformed = ("malformed-request", "the text is no message of SCRAM");
    let Some(first) = decode_step(auth).and_then(|text| ClientFirst::parse(&text)) else {
        return Ok(Err(malformed));
    };
    let user = parse_user(&first.user, xmpp.domain());
    let challenge = first.challenge(&user, &Uuid::new_v4().simple().to_string());
    let Some(last) = send_challenge(wire, &challenge.text).await? else {
        return Ok(Err(malformed));
    };
    let devices = accounts.devices_with_password(connection, &user).await;
    let devices = match devices {
        Ok(devices) => devices,
        Err(error) => return Ok(Err((sasl_condition(&error), "the cluster does not answer"))),
    };
    let (device, key, response) = match challenge.verify(&last, &devices) {
        Some(proof) => (proof.device, proof.key, proof.server_final),
        // The login fails with this random key, and counts as one with a wrong key.
        None => (0, rand::random(), String::new()),
    };
    let credential = Credential {
        user,
        device,
        key: Bytes::copy_from_slice(&key),
    };
    Ok(Ok((credential, response)))
}

/// Sends a challenge and returns the client's response. `None` if the client has sent something else.
async fn send_challenge(
    wire: &mut impl Transport,
    challenge: &str,
) -> Result<Option<String>, CloseReason> {
    wire.write_element(&Element::new(ns::SASL, "challenge").with_text(STANDARD.encode(challenge)));
    let response = next_element(wire).await?;
    let is_response = response.is(ns::SASL, "response");
    Ok(is_response.then(|| decode_step(&response)).flatten())
}

/// The text of a step, which is sent in base64; "=" stands for an empty one.
fn decode_step(step: &Element) -> Option<String> {
    let text = step.text();
    let text = match text.trim() {
        "=" => "",
        text => text,
    };
    String::from_utf8(STANDARD.decode(text).ok()?).ok()
}

/// Reads `[identity] NUL user NUL password`.
fn parse_plain(text: &str, domain: &str) -> Option<Credential> {
    let [_, user, password] = text.split('\0').collect::<Vec<_>>().try_into().ok()?;
    let user = parse_user(user, domain);
    Some(Credential {
        device: 0,
        key: Bytes::copy_from_slice(&PasswordKeys::derive(&user, password).client),
        user,
    })
}

/// The user may be given with the domain.
fn parse_user(name: &str, domain: &str) -> String {
    let name = normalize_jid(name);
    match name.split_once('@') {
        Some((user, user_domain)) if user_domain == domain => user.to_owned(),
        _ => name,
    }
}

fn send_failure(wire: &mut impl Transport, condition: &'static str, text: &str) {
    let condition = Element::new(ns::SASL, condition);
    let text = Element::new(ns::SASL, "text").with_text(text);
    wire.write_element(
        &Element::new(ns::SASL, "failure")
            .with_child(condition)
            .with_child(text),
    );
}

/// The condition of a failed login (RFC 6120, section 6.5).
fn sasl_condition(error: &v1::Error) -> &'static str {
    match error.code() {
        Code::Suspended => "account-disabled",
        _ if error.retryable => "temporary-auth-failure",
        _ => "not-authorized",
    }
}

/// Binds a resource. It is the device's number, whatever the client has wished (RFC 6120, section 7.7.2), so that others reach the
/// device at the same address after every login.
pub(crate) fn bind(
    xmpp: &Xmpp,
    wire: &mut impl Transport,
    identity: &Identity,
    request: &Element,
) -> Result<(), CloseReason> {
    if request.child(ns::BIND, "bind").is_none() {
        return Err(CloseReason::error(
            "not-authorized",
            "bind a resource first",
        ));
    }
    let address = xmpp.device_address(identity.user.as_str(), identity.device);
    let address = Element::new(ns::BIND, "jid").with_text(address);
    let bind_result = Element::new(ns::BIND, "bind").with_child(address);
    let response = Element::new(ns::CLIENT, "iq")
        .with("type", "result")
        .with("id", request.attribute("id").unwrap_or_default());
    wire.write_element(&response.with_child(bind_result));
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn parses_plain_user_and_password() {
        const USER: &str = "+4915112345678";
        for text in [
            format!("\0{USER}\0secret"),
            format!("me\0{USER}@localhost\0secret"),
        ] {
            let credential = parse_plain(&text, "localhost").unwrap();
            assert_eq!((&*credential.user, credential.device), (USER, 0));
            assert_eq!(
                credential.key,
                PasswordKeys::derive(USER, "secret").client[..]
            );
        }
        let foreign = parse_plain("\0ann@elsewhere\0secret", "localhost");
        assert_eq!(foreign.unwrap().user, "ann@elsewhere");
        for invalid in ["", "ann", "ann\0secret", "\0ann\0sec\0ret"] {
            assert!(parse_plain(invalid, "localhost").is_none(), "{invalid:?}");
        }
    }

    #[test]
    fn decodes_sasl_steps_from_base64() {
        let step = |text: &str| decode_step(&Element::new(ns::SASL, "auth").with_text(text));
        assert_eq!(step("YWJj").as_deref(), Some("abc"));
        assert_eq!(step("=").as_deref(), Some(""));
        assert_eq!(step("").as_deref(), Some(""));
        assert_eq!(step("no base64!"), None);
    }
}
