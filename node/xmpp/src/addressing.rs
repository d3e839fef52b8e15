//! Classifies a client's messages and presence stanzas by what they ask for. Neither has a response
//! on success, so a stanza that matches no variant must fail here instead of being dropped.

use roost_base::ids::UserId;
use roost_proto::v1::Subscription;

use crate::context::{Failure, Xmpp, fail, member_from_nickname, resolve_account, resolve_user};
use crate::ns;
use crate::xml::Element;

/// The purpose of a message stanza.
pub(crate) enum MessageRequest {
    /// Sends the content to this user or group.
    Send(UserId),
    /// Adds these users to this group (XEP-0045, section 7.8.2, and XEP-0249).
    Invite(UserId, Vec<String>),
}

/// The purpose of a presence stanza.
pub(crate) enum PresenceRequest {
    /// Tells the user's contacts whether the device is online (RFC 6121, section 4).
    Broadcast { is_online: bool },
    /// Changes a subscription (RFC 6121, section 3).
    Subscribe(Subscription),
    /// Joins a room (XEP-0045, section 7.2).
    Join,
    /// Changes the client's nickname or status in this group's room (sections 7.6 and 7.7).
    Update(UserId),
    /// Leaves this group's room (section 7.14).
    Leave(UserId),
}

/// Classifies a message from `own_user`.
pub(crate) fn parse_message(
    xmpp: &Xmpp,
    own_user: &UserId,
    stanza: &Element,
) -> Result<MessageRequest, Failure> {
    let own_jid = xmpp.bare_jid(own_user.as_str());
    let address = stanza.attribute("to").unwrap_or(&own_jid);
    let to = resolve_user(xmpp, address)?;
    let resource = address.split_once('/').map(|(_, resource)| resource);
    let has_child = |name| stanza.child(ns::CLIENT, name).is_some();
    let is_groupchat = stanza.attribute("type") == Some("groupchat");
    match (UserId::is_group(to.as_str()), resource, is_groupchat) {
        (false, _, false) => match stanza.child(ns::DIRECT_INVITATIONS, "x") {
            Some(invitation) => {
                let group = resolve_user(xmpp, invitation.attribute("jid").unwrap_or_default())?;
                Ok(MessageRequest::Invite(group, vec![to.to_string()]))
            }
            None => Ok(MessageRequest::Send(to)),
        },
        (false, _, true) => fail("service-unavailable", "this address is not a room"),
        (true, None, true) if has_child("subject") && !has_child("body") => {
            fail("feature-not-implemented", "rooms have no subject")
        }
        (true, None, true) => Ok(MessageRequest::Send(to)),
        (true, None, false) => Ok(MessageRequest::Invite(to, parse_invitees(xmpp, stanza)?)),
        // A private message (XEP-0045, section 7.5) is delivered as a direct message.
        (true, Some(nickname), false) => match member_from_nickname(nickname) {
            Some(user) if !UserId::is_group(user.as_str()) => Ok(MessageRequest::Send(user)),
            _ => fail("item-not-found", "no member has this nickname"),
        },
        (true, Some(_), true) => fail("bad-request", "a private message must have the type chat"),
    }
}

/// Classifies a presence stanza.
pub(crate) fn parse_presence(xmpp: &Xmpp, stanza: &Element) -> Result<PresenceRequest, Failure> {
    use PresenceRequest::{Broadcast, Join, Leave, Subscribe, Update};

    let to = stanza.attribute("to").map(|to| resolve_user(xmpp, to));
    let to = to
        .transpose()?
        .map(|to| (UserId::is_group(to.as_str()), to));
    Ok(match (to, stanza.attribute("type")) {
        (None, None) => Broadcast { is_online: true },
        (None, Some("unavailable")) => Broadcast { is_online: false },
        (Some((true, _)), None) if stanza.child(ns::MUC, "x").is_some() => Join,
        (Some((true, group)), None) => Update(group),
        (Some((true, group)), Some("unavailable")) => Leave(group),
        (Some((false, _)), Some("subscribe")) => Subscribe(Subscription::Subscribe),
        (Some((false, _)), Some("subscribed")) => Subscribe(Subscription::Subscribed),
        (Some((false, _)), Some("unsubscribe")) => Subscribe(Subscription::Unsubscribe),
        (Some((false, _)), Some("unsubscribed")) => Subscribe(Subscription::Unsubscribed),
        (Some((false, _)), None | Some("unavailable" | "probe")) => {
            return fail(
                "feature-not-implemented",
                "directed presence is not supported",
            );
        }
        _ => return fail("bad-request", "this type of presence is not valid here"),
    })
}

/// Returns the users that a message to a room invites. Rooms accept no other such message, for
/// example a declined invitation or a request for voice.
fn parse_invitees(xmpp: &Xmpp, stanza: &Element) -> Result<Vec<String>, Failure> {
    let elements = stanza.child(ns::MUC_USER, "x").into_iter();
    let invites = elements.flat_map(Element::children);
    let invites = invites.filter(|element| element.is(ns::MUC_USER, "invite"));
    let invitees = invites.map(|invite| {
        let address = invite.attribute("to").unwrap_or_default();
        let bare_jid = address.split_once('/').map_or(address, |(bare, _)| bare);
        resolve_account(xmpp, bare_jid).map(|user| user.to_string())
    });
    let invitees = invitees.collect::<Result<Vec<_>, _>>()?;
    if invitees.is_empty() {
        let reason = "a room accepts only group chat messages and invitations";
        return fail("feature-not-implemented", reason);
    }
    Ok(invitees)
}
