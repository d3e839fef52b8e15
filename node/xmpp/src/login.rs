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

use crate::context::{Xmpp, normal};
use crate::ns;
use crate::scram::First;
use crate::stream_error::End;
use crate::transport::Wire;
use crate::xml::{Element, Item};

/// Passwords that a client may try on one stream.
const TRIES_MAX: usize = 3;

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
type Failure = (&'static str, &'static str);

/// Logs a device in with its password, and offers what may follow: a resource, or a stream to resume. `first` is the client's answer
/// to the features, if they were offered already.
pub(crate) async fn log_in(
    xmpp: &Xmpp,
    wire: &mut impl Wire,
    connection: &Connection,
    first: Option<Element>,
) -> Result<Login, End> {
    if first.is_none() {
        begin(xmpp, wire, [mechanisms()]).await?;
    }
    let starting = |_| End::error("system-shutdown", "the node waits for its cluster");
    let accounts = &xmpp.gate.sessions().map_err(starting)?.accounts;
    let login = authenticate(xmpp, wire, accounts, connection, first).await?;
    wire.restart(xmpp.stanza_bytes_max());
    let optional = Element::new(ns::SESSION, "optional");
    let features = [
        Element::new(ns::BIND, "bind"),
        // Older clients ask for a session (RFC 3921, section 3). It has no meaning any more.
        Element::new(ns::SESSION, "session").holding(optional),
        Element::new(ns::ACKS, "sm"),
        Element::new(ns::ROSTER_VERSIONS, "ver"),
        Element::new(ns::CLIENT_STATE, "csi"),
    ];
    begin(xmpp, wire, features).await?;
    Ok(login)
}

/// The ways to log in, the best one first.
pub(crate) fn mechanisms() -> Element {
    let names = [SCRAM, PLAIN];
    let names = names.map(|name| Element::new(ns::SASL, "mechanism").saying(name));
    Element::new(ns::SASL, "mechanisms").holding_all(names)
}

/// Answers the header of a stream, and offers features.
pub(crate) async fn begin(
    xmpp: &Xmpp,
    wire: &mut impl Wire,
    features: impl IntoIterator<Item = Element>,
) -> Result<(), End> {
    let header = wire.next(true).await;
    // An error stands in a stream, too.
    wire.begin(xmpp.header());
    let Item::Header(header) = header? else {
        return Err(End::error("not-well-formed", "the stream has no header"));
    };
    if !header.is(ns::STREAMS, "stream") && !header.is(ns::FRAMING, "open") {
        return Err(End::error(
            "invalid-namespace",
            "this is not a stream of XMPP",
        ));
    }
    if header
        .attribute("to")
        .is_some_and(|to| normal(to) != xmpp.domain())
    {
        let why = format!("this server serves the domain {}", xmpp.domain());
        return Err(End::error("host-unknown", why));
    }
    wire.put(&Element::new(ns::STREAMS, "features").holding_all(features));
    Ok(())
}

pub(crate) async fn element(wire: &mut impl Wire) -> Result<Element, End> {
    match wire.next(true).await? {
        Item::Element(element) => Ok(element),
        Item::End => Err(End::Closed),
        Item::Header(_) => Err(End::error("not-well-formed", "a header within a stream")),
        Item::TooLarge(_) => Err(End::error("policy-violation", "log in first")),
    }
}

/// Checks passwords until one is right.
async fn authenticate(
    xmpp: &Xmpp,
    wire: &mut impl Wire,
    accounts: &Accounts,
    connection: &Connection,
    mut first: Option<Element>,
) -> Result<Login, End> {
    for _ in 0..TRIES_MAX {
        let auth = match first.take() {
            Some(auth) => auth,
            None => element(wire).await?,
        };
        if !auth.is(ns::SASL, "auth") {
            return Err(End::error("not-authorized", "log in first"));
        }
        let tried = match auth.attribute("mechanism") {
            Some(PLAIN) => plain(xmpp, wire, &auth).await?,
            Some(SCRAM) => scram(xmpp, wire, accounts, connection, &auth).await?,
            _ => Err((
                "invalid-mechanism",
                "this server offers SCRAM-SHA-256 and PLAIN",
            )),
        };
        let (credential, response) = match tried {
            Ok(proved) => proved,
            Err((condition, text)) => {
                fail(wire, condition, text);
                continue;
            }
        };
        let key = credential.key.clone();
        match accounts.log_in(connection, credential).await {
            Ok((identity, known)) => {
                let success = Element::new(ns::SASL, "success");
                wire.put(&if response.is_empty() {
                    success
                } else {
                    success.saying(STANDARD.encode(response))
                });
                let cursor = Cursor::from(known.cursor.unwrap_or_default());
                return Ok(Login {
                    identity,
                    key,
                    cursor,
                    newest: Cursor {
                        seq: known.newest_seq,
                        ..cursor
                    },
                });
            }
            Err(error) => fail(wire, condition(&error), &error.message),
        }
    }
    Err(End::error("policy-violation", "too many failed logins"))
}

/// A credential, and the text that proves to the client that the server knows its password.
type Proved = Result<(Credential, String), Failure>;

async fn plain(xmpp: &Xmpp, wire: &mut impl Wire, auth: &Element) -> Result<Proved, End> {
    let text = match decoded(auth) {
        // The client waits for the server's turn (RFC 6120, section 6.4.2).
        Some(text) if text.is_empty() => ask(wire, "").await?,
        text => text,
    };
    let credential = text.and_then(|text| credential(&text, xmpp.domain()));
    let wrong = ("malformed-request", "the text is no user and password");
    Ok(credential.map(|known| (known, String::new())).ok_or(wrong))
}

async fn scram(
    xmpp: &Xmpp,
    wire: &mut impl Wire,
    accounts: &Accounts,
    connection: &Connection,
    auth: &Element,
) -> Result<Proved, End> {
    let wrong = ("malformed-request", "the text is no message of SCRAM");
    let Some(first) = decoded(auth).and_then(|text| First::read(&text)) else {
        return Ok(Err(wrong));
    };
    let user = user_of(&first.user, xmpp.domain());
    let challenge = first.challenge(&user, &Uuid::new_v4().simple().to_string());
    let Some(last) = ask(wire, &challenge.text).await? else {
        return Ok(Err(wrong));
    };
    let devices = accounts.devices_with_password(connection, &user).await;
    let devices = match devices {
        Ok(devices) => devices,
        Err(error) => return Ok(Err((condition(&error), "the cluster does not answer"))),
    };
    let (device, key, response) = match challenge.check(&last, &devices) {
        Some(proof) => (proof.device, proof.key, proof.answer),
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
async fn ask(wire: &mut impl Wire, challenge: &str) -> Result<Option<String>, End> {
    wire.put(&Element::new(ns::SASL, "challenge").saying(STANDARD.encode(challenge)));
    let response = element(wire).await?;
    let is_response = response.is(ns::SASL, "response");
    Ok(is_response.then(|| decoded(&response)).flatten())
}

/// The text of a step, which is sent in base64; "=" stands for an empty one.
fn decoded(step: &Element) -> Option<String> {
    let text = step.text();
    let text = match text.trim() {
        "=" => "",
        text => text,
    };
    String::from_utf8(STANDARD.decode(text).ok()?).ok()
}

/// Reads `[identity] NUL user NUL password`.
fn credential(text: &str, domain: &str) -> Option<Credential> {
    let [_, user, password] = text.split('\0').collect::<Vec<_>>().try_into().ok()?;
    let user = user_of(user, domain);
    Some(Credential {
        device: 0,
        key: Bytes::copy_from_slice(&PasswordKeys::of(&user, password).client),
        user,
    })
}

/// The user may be given with the domain.
fn user_of(name: &str, domain: &str) -> String {
    let name = normal(name);
    match name.split_once('@') {
        Some((user, given)) if given == domain => user.to_owned(),
        _ => name,
    }
}

fn fail(wire: &mut impl Wire, condition: &'static str, text: &str) {
    let condition = Element::new(ns::SASL, condition);
    let text = Element::new(ns::SASL, "text").saying(text);
    wire.put(
        &Element::new(ns::SASL, "failure")
            .holding(condition)
            .holding(text),
    );
}

/// The condition of a failed login (RFC 6120, section 6.5).
fn condition(error: &v1::Error) -> &'static str {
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
    wire: &mut impl Wire,
    identity: &Identity,
    asked: &Element,
) -> Result<(), End> {
    if asked.child(ns::BIND, "bind").is_none() {
        return Err(End::error("not-authorized", "bind a resource first"));
    }
    let address = xmpp.device_address(identity.user.as_str(), identity.device);
    let address = Element::new(ns::BIND, "jid").saying(address);
    let bound = Element::new(ns::BIND, "bind").holding(address);
    let response = Element::new(ns::CLIENT, "iq")
        .with("type", "result")
        .with("id", asked.attribute("id").unwrap_or_default());
    wire.put(&response.holding(bound));
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn a_plain_login_names_a_user_and_a_password() {
        const USER: &str = "+4915112345678";
        for text in [
            format!("\0{USER}\0secret"),
            format!("me\0{USER}@localhost\0secret"),
        ] {
            let credential = credential(&text, "localhost").unwrap();
            assert_eq!((&*credential.user, credential.device), (USER, 0));
            assert_eq!(credential.key, PasswordKeys::of(USER, "secret").client[..]);
        }
        let elsewhere = credential("\0ann@elsewhere\0secret", "localhost");
        assert_eq!(elsewhere.unwrap().user, "ann@elsewhere");
        for wrong in ["", "ann", "ann\0secret", "\0ann\0sec\0ret"] {
            assert!(credential(wrong, "localhost").is_none(), "{wrong:?}");
        }
    }

    #[test]
    fn steps_are_in_base64() {
        let step = |text: &str| decoded(&Element::new(ns::SASL, "auth").saying(text));
        assert_eq!(step("YWJj").as_deref(), Some("abc"));
        assert_eq!(step("=").as_deref(), Some(""));
        assert_eq!(step("").as_deref(), Some(""));
        assert_eq!(step("no base64!"), None);
    }
}
