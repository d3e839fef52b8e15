//! Stream negotiation: features, SASL (PLAIN from RFC 4616, and SCRAM) and resource binding (RFC
//! 6120, sections 4, 6 and 7).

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

/// Maximum number of password attempts per stream.
const LOGIN_ATTEMPTS_MAX: usize = 3;

const PLAIN: &str = "PLAIN";
const SCRAM: &str = "SCRAM-SHA-256";

/// An authenticated device.
pub(crate) struct Login {
    pub(crate) identity: Identity,
    /// The device's key, for its session.
    pub(crate) key: Bytes,
    /// The cursor that the device has already acknowledged.
    pub(crate) cursor: Cursor,
    /// The cursor of the last entry in the user's queue.
    pub(crate) newest_cursor: Cursor,
}

/// The SASL condition of a failed login, and its text.
type SaslFailure = (&'static str, &'static str);

/// Authenticates a device by password, and then offers resource binding and stream resumption. If
/// the stream features have already been offered, `first_element` is the client's response to them.
pub(crate) async fn log_in(
    xmpp: &Xmpp,
    transport: &mut impl Transport,
    connection: &Connection,
    first_element: Option<Element>,
) -> Result<Login, CloseReason> {
    if first_element.is_none() {
        offer_features(xmpp, transport, [mechanisms()]).await?;
    }
    let not_ready =
        |_| CloseReason::error("system-shutdown", "the node is waiting for its cluster");
    let accounts = &xmpp.services.sessions().map_err(not_ready)?.accounts;
    let login = authenticate(xmpp, transport, accounts, connection, first_element).await?;
    transport.restart(xmpp.stanza_bytes_max());
    let optional = Element::new(ns::SESSION, "optional");
    let features = [
        Element::new(ns::BIND, "bind"),
        // Older clients request session establishment (RFC 3921, section 3), which is now a no-op.
        Element::new(ns::SESSION, "session").with_child(optional),
        Element::new(ns::STREAM_MANAGEMENT, "sm"),
        Element::new(ns::ROSTER_VERSIONS, "ver"),
        Element::new(ns::CLIENT_STATE, "csi"),
    ];
    offer_features(xmpp, transport, features).await?;
    Ok(login)
}

/// Returns the SASL mechanisms in order of preference.
pub(crate) fn mechanisms() -> Element {
    let names = [SCRAM, PLAIN];
    let names = names.map(|name| Element::new(ns::SASL, "mechanism").with_text(name));
    Element::new(ns::SASL, "mechanisms").with_children(names)
}

/// Responds to a stream header and offers features.
pub(crate) async fn offer_features(
    xmpp: &Xmpp,
    transport: &mut impl Transport,
    features: impl IntoIterator<Item = Element>,
) -> Result<(), CloseReason> {
    let header = transport.next(true).await;
    // Write the header first, because even an error must be sent inside a stream.
    transport.write_header(xmpp.stream_header());
    let Item::Header(header) = header? else {
        return Err(CloseReason::error(
            "not-well-formed",
            "missing stream header",
        ));
    };
    if !header.is(ns::STREAMS, "stream") && !header.is(ns::FRAMING, "open") {
        return Err(CloseReason::error(
            "invalid-namespace",
            "not an XMPP stream",
        ));
    }
    if header
        .attribute("to")
        .is_some_and(|to| normalize_jid(to) != xmpp.domain())
    {
        let reason = format!("unknown host; this server's domain is {}", xmpp.domain());
        return Err(CloseReason::error("host-unknown", reason));
    }
    transport.write_element(&Element::new(ns::STREAMS, "features").with_children(features));
    Ok(())
}

pub(crate) async fn next_element(transport: &mut impl Transport) -> Result<Element, CloseReason> {
    match transport.next(true).await? {
        Item::Element(element) => Ok(element),
        Item::End => Err(CloseReason::Closed),
        Item::Header(_) => Err(CloseReason::error(
            "not-well-formed",
            "unexpected stream header",
        )),
        Item::TooLarge(_) => Err(CloseReason::error(
            "policy-violation",
            "the element is too large for an unauthenticated stream",
        )),
    }
}

/// Runs SASL attempts until one succeeds.
async fn authenticate(
    xmpp: &Xmpp,
    transport: &mut impl Transport,
    accounts: &Accounts,
    connection: &Connection,
    mut first_element: Option<Element>,
) -> Result<Login, CloseReason> {
    for _ in 0..LOGIN_ATTEMPTS_MAX {
        let auth = match first_element.take() {
            Some(auth) => auth,
            None => next_element(transport).await?,
        };
        if !auth.is(ns::SASL, "auth") {
            return Err(CloseReason::error(
                "not-authorized",
                "authentication is required",
            ));
        }
        let result = match auth.attribute("mechanism") {
            Some(PLAIN) => authenticate_plain(xmpp, transport, &auth).await?,
            Some(SCRAM) => authenticate_scram(xmpp, transport, accounts, connection, &auth).await?,
            _ => Err((
                "invalid-mechanism",
                "unsupported mechanism; use SCRAM-SHA-256 or PLAIN",
            )),
        };
        let (credential, response) = match result {
            Ok(verified) => verified,
            Err((condition, text)) => {
                send_failure(transport, condition, text);
                continue;
            }
        };
        let key = credential.key.clone();
        match accounts.log_in(connection, credential).await {
            Ok((identity, authenticated)) => {
                let success = Element::new(ns::SASL, "success");
                transport.write_element(&if response.is_empty() {
                    success
                } else {
                    success.with_text(STANDARD.encode(response))
                });
                let cursor = Cursor::from(authenticated.cursor.unwrap_or_default());
                return Ok(Login {
                    identity,
                    key,
                    cursor,
                    newest_cursor: Cursor {
                        seq: authenticated.newest_seq,
                        ..cursor
                    },
                });
            }
            Err(error) => send_failure(transport, sasl_condition(&error), &error.message),
        }
    }
    Err(CloseReason::error(
        "policy-violation",
        "too many failed logins",
    ))
}

/// A credential, and the server's final message, which proves to the client that the server knows
/// its password.
type SaslResult = Result<(Credential, String), SaslFailure>;

async fn authenticate_plain(
    xmpp: &Xmpp,
    transport: &mut impl Transport,
    auth: &Element,
) -> Result<SaslResult, CloseReason> {
    let text = match decode_sasl_data(auth) {
        // The client is waiting for an empty challenge (RFC 6120, section 6.4.2).
        Some(text) if text.is_empty() => send_challenge(transport, "").await?,
        text => text,
    };
    let credential = text.and_then(|text| parse_plain(&text, xmpp.domain()));
    let malformed = ("malformed-request", "malformed PLAIN message");
    Ok(credential
        .map(|parsed| (parsed, String::new()))
        .ok_or(malformed))
}

async fn authenticate_scram(
    xmpp: &Xmpp,
    transport: &mut impl Transport,
    accounts: &Accounts,
    connection: &Connection,
    auth: &Element,
) -> Result<SaslResult, CloseReason> {
    let malformed = ("malformed-request", "malformed SCRAM message");
    let Some(client_first) = decode_sasl_data(auth).and_then(|text| ClientFirst::parse(&text))
    else {
        return Ok(Err(malformed));
    };
    let user = parse_user(&client_first.user, xmpp.domain());
    let challenge = client_first.challenge(&user, &Uuid::new_v4().simple().to_string());
    let Some(client_final) = send_challenge(transport, &challenge.text).await? else {
        return Ok(Err(malformed));
    };
    let devices = accounts.devices_with_password(connection, &user).await;
    let devices = match devices {
        Ok(devices) => devices,
        Err(error) => {
            return Ok(Err((
                sasl_condition(&error),
                "the cluster is not responding",
            )));
        }
    };
    let (device, key, response) = match challenge.verify(&client_final, &devices) {
        Some(proof) => (proof.device, proof.key, proof.server_final),
        // Continue with a random key, so that the login fails and counts as an attempt with a wrong
        // key.
        None => (0, rand::random(), String::new()),
    };
    let credential = Credential {
        user,
        device,
        key: Bytes::copy_from_slice(&key),
    };
    Ok(Ok((credential, response)))
}

/// Sends a challenge and returns the client's response, or `None` if the client sent something
/// else.
async fn send_challenge(
    transport: &mut impl Transport,
    challenge: &str,
) -> Result<Option<String>, CloseReason> {
    transport
        .write_element(&Element::new(ns::SASL, "challenge").with_text(STANDARD.encode(challenge)));
    let response = next_element(transport).await?;
    let is_response = response.is(ns::SASL, "response");
    Ok(is_response.then(|| decode_sasl_data(&response)).flatten())
}

/// Decodes the base64 data of a SASL element, where "=" stands for empty data.
fn decode_sasl_data(step: &Element) -> Option<String> {
    let text = step.text();
    let text = match text.trim() {
        "=" => "",
        text => text,
    };
    String::from_utf8(STANDARD.decode(text).ok()?).ok()
}

/// Parses `[identity] NUL user NUL password`.
fn parse_plain(text: &str, domain: &str) -> Option<Credential> {
    let [_, user, password] = text.split('\0').collect::<Vec<_>>().try_into().ok()?;
    let user = parse_user(user, domain);
    Some(Credential {
        device: 0,
        key: Bytes::copy_from_slice(&PasswordKeys::derive(&user, password).client),
        user,
    })
}

/// Extracts the user from a name that may include the domain.
fn parse_user(name: &str, domain: &str) -> String {
    let name = normalize_jid(name);
    match name.split_once('@') {
        Some((user, user_domain)) if user_domain == domain => user.to_owned(),
        _ => name,
    }
}

fn send_failure(transport: &mut impl Transport, condition: &'static str, text: &str) {
    let condition = Element::new(ns::SASL, condition);
    let text = Element::new(ns::SASL, "text").with_text(text);
    transport.write_element(
        &Element::new(ns::SASL, "failure")
            .with_child(condition)
            .with_child(text),
    );
}

/// Returns the SASL condition for a failed login (RFC 6120, section 6.5).
fn sasl_condition(error: &v1::Error) -> &'static str {
    match error.code() {
        Code::Suspended => "account-disabled",
        _ if error.retryable => "temporary-auth-failure",
        _ => "not-authorized",
    }
}

/// Binds a resource. The resource is always the device number, regardless of what the client
/// requested (RFC 6120, section 7.7.2), so that the device has the same JID after every login.
pub(crate) fn bind(
    xmpp: &Xmpp,
    transport: &mut impl Transport,
    identity: &Identity,
    request: &Element,
) -> Result<(), CloseReason> {
    if request.child(ns::BIND, "bind").is_none() {
        return Err(CloseReason::error(
            "not-authorized",
            "resource binding is required",
        ));
    }
    let address = xmpp.full_jid(identity.user.as_str(), identity.device);
    let address = Element::new(ns::BIND, "jid").with_text(address);
    let bind_result = Element::new(ns::BIND, "bind").with_child(address);
    let response = Element::new(ns::CLIENT, "iq")
        .with("type", "result")
        .with("id", request.attribute("id").unwrap_or_default());
    transport.write_element(&response.with_child(bind_result));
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
        let step = |text: &str| decode_sasl_data(&Element::new(ns::SASL, "auth").with_text(text));
        assert_eq!(step("YWJj").as_deref(), Some("abc"));
        assert_eq!(step("=").as_deref(), Some(""));
        assert_eq!(step("").as_deref(), Some(""));
        assert_eq!(step("no base64!"), None);
    }
}
