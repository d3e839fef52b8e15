//! State shared by all of a node's streams: the domain's addresses, access to the node's services,
//! and errors for clients.

use std::sync::Arc;

use roost_base::ids::{GROUP_PREFIX, UserId};
use roost_messaging::accounts::Accounts;
use roost_messaging::service_handle::ServiceHandle;
use roost_proto::v1::{Code, Error};
use uuid::Uuid;

use crate::ns;
use crate::xml::Element;

/// The XMPP service of one node.
pub(crate) struct Xmpp {
    pub(crate) services: Arc<ServiceHandle>,
}

/// A stanza error condition and its descriptive text.
pub(crate) type Failure = (&'static str, String);

/// Prefix that is prepended to the users' domain to form the MUC domain.
const MUC_DOMAIN_PREFIX: &str = "groups.";

/// Normalizes a JID for comparison: lowercases the localpart and the domain, and strips a trailing
/// dot from the domain (RFC 7622, sections 3.2 and 3.3). The resource is left unchanged.
pub(crate) fn normalize_jid(address: &str) -> String {
    let end = address.find('/').unwrap_or(address.len());
    let (bare, resource) = address.split_at(end);
    bare.trim_end_matches('.').to_lowercase() + resource
}

impl Xmpp {
    /// Returns the domain of the users' JIDs.
    pub(crate) fn domain(&self) -> &str {
        &self.services.context.config.xmpp.domain
    }

    /// Returns the maximum stanza size in bytes: twice the largest message, to allow for markup and
    /// escaping.
    pub(crate) fn stanza_bytes_max(&self) -> usize {
        const OVERHEAD_BYTES: usize = 16 * 1024;
        let body = self.services.context.config.queue.body_bytes_max as usize;
        2 * body + OVERHEAD_BYTES
    }

    /// Returns the bare JID of a user or a group.
    pub(crate) fn bare_jid(&self, user: &str) -> String {
        match user.strip_prefix(GROUP_PREFIX) {
            Some(name) => format!("{name}@{}", self.muc_domain()),
            None => format!("{user}@{}", self.domain()),
        }
    }

    /// Returns the MUC domain, which hosts the groups.
    pub(crate) fn muc_domain(&self) -> String {
        format!("{MUC_DOMAIN_PREFIX}{}", self.domain())
    }

    /// Returns the domain of the upload service.
    pub(crate) fn upload_domain(&self) -> String {
        format!("upload.{}", self.domain())
    }

    /// Returns the occupant JID of a group member.
    pub(crate) fn occupant_jid(&self, group: &str, user: &str) -> String {
        format!("{}/{}", self.bare_jid(group), nickname(user))
    }

    /// Returns the full JID of a user's device.
    pub(crate) fn full_jid(&self, user: &str, device: u32) -> String {
        format!("{}/{device}", self.bare_jid(user))
    }

    /// Resolves a JID to a user or group, or returns the error condition for the client (RFC 6120,
    /// section 8.3.3).
    pub(crate) fn parse_jid(&self, address: &str) -> Result<UserId, &'static str> {
        let address = normalize_jid(address);
        let bare = address.split_once('/').map_or(&*address, |(bare, _)| bare);
        match bare.split_once('@') {
            Some((user, domain)) if domain == self.domain() && !UserId::is_group(user) => {
                UserId::parse(user).map_err(|_| "item-not-found")
            }
            Some((name, domain))
                if domain.strip_prefix(MUC_DOMAIN_PREFIX) == Some(self.domain()) =>
            {
                UserId::parse(&format!("{GROUP_PREFIX}{name}")).map_err(|_| "item-not-found")
            }
            None if bare == self.domain() => Err("service-unavailable"),
            _ => Err("remote-server-not-found"),
        }
    }

    /// Returns the server's stream header.
    pub(crate) fn stream_header(&self) -> Element {
        Element::new(ns::STREAMS, "stream")
            .with("from", self.domain())
            .with("id", Uuid::new_v4().to_string())
            .with("version", "1.0")
    }
}

/// Returns an error with a stanza error condition (RFC 6120, section 8.3.3) and its text.
pub(crate) fn fail<T>(condition: &'static str, reason: impl Into<String>) -> Result<T, Failure> {
    Err((condition, reason.into()))
}

/// Resolves the bare JID of a user. Rooms, occupants and devices are rejected.
pub(crate) fn resolve_account(xmpp: &Xmpp, address: &str) -> Result<UserId, Failure> {
    let user = resolve_user(xmpp, address)?;
    if UserId::is_group(user.as_str()) || address.contains('/') {
        return fail("not-acceptable", "the address must be a user's bare JID");
    }
    Ok(user)
}

pub(crate) fn resolve_user(xmpp: &Xmpp, address: &str) -> Result<UserId, Failure> {
    let user = xmpp.parse_jid(address);
    user.map_err(|condition| (condition, address.to_owned()))
}

pub(crate) fn accounts(xmpp: &Xmpp) -> Result<&Accounts, Failure> {
    let reason = "the node is waiting for its cluster";
    let not_ready = |_| ("internal-server-error", reason.to_owned());
    Ok(&xmpp.services.sessions().map_err(not_ready)?.accounts)
}

pub(crate) fn to_failure(error: Error) -> Failure {
    let condition = match error.code() {
        Code::NotFound => "item-not-found",
        Code::Invalid => "bad-request",
        Code::Forbidden => "forbidden",
        _ if error.retryable => "resource-constraint",
        _ => "not-allowed",
    };
    (condition, error.message)
}

/// Returns a member's nickname: the phone number without its plus sign, because Converse.js cannot
/// handle a plus sign in a nickname.
pub(crate) fn nickname(user: &str) -> &str {
    user.strip_prefix('+').unwrap_or(user)
}

/// Returns the member with this nickname.
pub(crate) fn member_from_nickname(nickname: &str) -> Option<UserId> {
    let phone = UserId::parse(&format!("+{nickname}"));
    phone.or_else(|_| UserId::parse(nickname)).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_case_insensitive() {
        for (input, address) in [
            ("Ann@Localhost", "ann@localhost"),
            (
                "+4915100000001@LOCALHOST./Phone",
                "+4915100000001@localhost/Phone",
            ),
            ("Localhost", "localhost"),
        ] {
            assert_eq!(normalize_jid(input), address);
        }
    }
}
