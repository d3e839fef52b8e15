//! Handles requests for the roster (RFC 6121, section 2), the blocklist (XEP-0191), and names and
//! avatars (XEP-0054). All of a user's clients see the same data.

use prost::Message as _;
use roost_messaging::accounts::{Accounts, Identity};
use roost_proto::accounts::{
    Avatar, SetBlockedRequest, SetContactRequest, SubscribeRequest, UpdateProfileRequest,
};
use roost_proto::v1::{Contact, ContactNotice, Subscription};
use uuid::Uuid;
use xxhash_rust::xxh3::xxh3_64;

use crate::context::{Failure, Xmpp, accounts, fail, resolve_account, resolve_user, to_failure};
use crate::vcard::{parse_vcard, to_vcard};
use crate::xml::Element;
use crate::{ns, pubsub};

/// An IQ request for contacts or profiles.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum RosterRequest {
    /// Gets the roster, unless the client already has this version.
    Contacts(Option<String>),
    /// Updates or removes the roster item in this query.
    SetContact(Element),
    Blocklist,
    /// Blocks or unblocks the users with these JIDs. An empty list unblocks everyone.
    SetBlocked(Vec<String>, bool),
    /// Gets the name and avatar of the user with this JID.
    Profile(String),
    /// Sets the user's own name and avatar.
    SetProfile(Element),
    /// Gets the last-seen time of the user with this JID (XEP-0012).
    LastSeen(String),
}

/// Parses a request. `own_jid` is the requester's JID.
pub(crate) fn parse(payload: &Element, kind: &str, own_jid: &str) -> Option<RosterRequest> {
    Some(match (kind, payload.namespace(), payload.name()) {
        ("get", ns::ROSTER, "query") => {
            RosterRequest::Contacts(payload.attribute("ver").map(str::to_owned))
        }
        ("set", ns::ROSTER, "query") => RosterRequest::SetContact(payload.clone()),
        ("get", ns::BLOCKING, "blocklist") => RosterRequest::Blocklist,
        ("set", ns::BLOCKING, "block") => RosterRequest::SetBlocked(item_jids(payload), true),
        ("set", ns::BLOCKING, "unblock") => RosterRequest::SetBlocked(item_jids(payload), false),
        ("get", ns::VCARD, "vCard") => RosterRequest::Profile(own_jid.to_owned()),
        ("set", ns::VCARD, "vCard") => RosterRequest::SetProfile(payload.clone()),
        _ => return None,
    })
}

/// Returns the JIDs of the items in a request.
fn item_jids(payload: &Element) -> Vec<String> {
    let jid = |item: &Element| item.attribute("jid").unwrap_or_default().to_owned();
    payload.children().map(jid).collect()
}

/// Handles a request and returns the response payload.
pub(crate) async fn handle(
    xmpp: &Xmpp,
    caller: &Identity,
    request: RosterRequest,
) -> Result<Option<Element>, Failure> {
    let accounts = accounts(xmpp)?;
    match request {
        RosterRequest::Contacts(existing) => {
            let contacts = accounts
                .list_contacts(caller)
                .await
                .map_err(to_failure)?
                .contacts;
            return Ok(roster_result(xmpp, &contacts, existing.as_deref()));
        }
        RosterRequest::SetContact(query) => {
            let contact = parse_contact(xmpp, &query)?;
            accounts
                .set_contact(caller, contact)
                .await
                .map_err(to_failure)?;
        }
        RosterRequest::Blocklist => {
            let blocked = accounts
                .list_blocked(caller)
                .await
                .map_err(to_failure)?
                .users;
            let items = blocked
                .iter()
                .map(|user| Element::new(ns::BLOCKING, "item").with("jid", xmpp.bare_jid(user)));
            let list = Element::new(ns::BLOCKING, "blocklist").with_children(items);
            return Ok(Some(list));
        }
        RosterRequest::SetBlocked(addresses, blocked) => {
            set_blocked(xmpp, accounts, caller, &addresses, blocked).await?;
        }
        RosterRequest::Profile(address) => {
            let user = resolve_user(xmpp, &address)?;
            let profile = accounts.get_profile(caller, user.as_str()).await;
            let profile = profile.map_err(to_failure)?;
            return Ok(Some(to_vcard(&profile)));
        }
        RosterRequest::SetProfile(vcard) => {
            let profile = parse_vcard(&vcard)?;
            let update = UpdateProfileRequest {
                name: Some(profile.name),
                avatar: Some(Avatar {
                    avatar: profile.avatar,
                    avatar_type: profile.avatar_type,
                }),
                ..UpdateProfileRequest::default()
            };
            accounts
                .update_profile(caller, update)
                .await
                .map_err(to_failure)?;
        }
        RosterRequest::LastSeen(address) => {
            let last_seen_ms = pubsub::last_seen_ms(xmpp, caller, &address).await?;
            if last_seen_ms == 0 {
                let reason = "this user hides their last-seen time or has never gone offline";
                return Err(("forbidden", reason.to_owned()));
            }
            let ago_ms = (xmpp.services.context.wall_clock)().saturating_sub(last_seen_ms);
            let last = Element::new(ns::LAST_ACTIVITY, "query");
            return Ok(Some(last.with("seconds", (ago_ms / 1000).to_string())));
        }
    }
    Ok(None)
}

/// Changes a presence subscription to or from the user with this JID (RFC 6121, section 3).
pub(crate) async fn subscribe(
    xmpp: &Xmpp,
    caller: &Identity,
    address: &str,
    action: Subscription,
) -> Result<(), Failure> {
    let accounts = accounts(xmpp)?;
    let request = SubscribeRequest {
        user: resolve_user(xmpp, address)?.to_string(),
        action: action.into(),
    };
    accounts
        .subscribe(caller, request)
        .await
        .map_err(to_failure)
}

/// Returns the subscription requests that the user has not approved or denied yet. Each client
/// receives them when it comes online (RFC 6121, section 3.1.3).
pub(crate) async fn pending_subscription_requests(xmpp: &Xmpp, caller: &Identity) -> Vec<Element> {
    let contacts = match accounts(xmpp) {
        Ok(accounts) => accounts.list_contacts(caller).await,
        Err(_) => return Vec::new(),
    };
    let contacts = contacts.unwrap_or_default().contacts.into_iter();
    let pending_contacts = contacts.filter(|contact| contact.is_pending_in);
    pending_contacts
        .map(|contact| {
            let from = xmpp.bare_jid(&contact.user);
            subscription_presence(
                Subscription::Subscribe,
                from,
                xmpp.bare_jid(caller.user.as_str()),
            )
        })
        .collect()
}

/// Builds the stanzas for a changed roster item: the roster push (RFC 6121, section 2.1.6) and the
/// other user's subscription action.
pub(crate) fn change_stanzas(
    xmpp: &Xmpp,
    notice: ContactNotice,
    own_jid: &str,
    full_jid: &str,
) -> Vec<Element> {
    let action = notice.action();
    let contact = notice.contact.unwrap_or_default();
    let address = xmpp.bare_jid(&contact.user);
    let item = if contact.is_listed {
        Some(roster_item(xmpp, &contact))
    } else {
        // If the notice has an action, it is a request from a stranger rather than a removal from
        // the roster.
        (action == Subscription::Unspecified).then(|| {
            Element::new(ns::ROSTER, "item")
                .with("jid", &*address)
                .with("subscription", "remove")
        })
    };
    let roster_push = item.map(|item| {
        Element::new(ns::CLIENT, "iq")
            .with("type", "set")
            .with("id", Uuid::new_v4().to_string())
            .with("to", full_jid)
            .with_child(Element::new(ns::ROSTER, "query").with_child(item))
    });
    let subscription = (action != Subscription::Unspecified)
        .then(|| subscription_presence(action, &*address, own_jid));
    let unavailable = (action == Subscription::Unsubscribed).then(|| {
        Element::new(ns::CLIENT, "presence")
            .with("type", "unavailable")
            .with("from", &*address)
            .with("to", own_jid)
    });
    [unavailable, subscription, roster_push]
        .into_iter()
        .flatten()
        .collect()
}

fn subscription_presence(
    action: Subscription,
    from: impl Into<String>,
    to: impl Into<String>,
) -> Element {
    let kind = match action {
        Subscription::Subscribed => "subscribed",
        Subscription::Unsubscribe => "unsubscribe",
        Subscription::Unsubscribed => "unsubscribed",
        Subscription::Subscribe | Subscription::Unspecified => "subscribe",
    };
    Element::new(ns::CLIENT, "presence")
        .with("type", kind)
        .with("from", from)
        .with("to", to)
}

/// Builds the roster result, or returns `None` if the client's version is current (RFC 6121,
/// section 2.6).
fn roster_result(
    xmpp: &Xmpp,
    contacts: &[Contact],
    client_version: Option<&str>,
) -> Option<Element> {
    let listed_contacts = || contacts.iter().filter(|contact| contact.is_listed);
    let rows: Vec<u8> = listed_contacts()
        .flat_map(Contact::encode_length_delimited_to_vec)
        .collect();
    let version = format!("{:016x}", xxh3_64(&rows));
    let items = listed_contacts().map(|contact| roster_item(xmpp, contact));
    (client_version != Some(&*version)).then(|| {
        Element::new(ns::ROSTER, "query")
            .with("ver", version)
            .with_children(items)
    })
}

fn roster_item(xmpp: &Xmpp, contact: &Contact) -> Element {
    let subscription = match (contact.is_subscribed, contact.is_subscriber) {
        (true, true) => "both",
        (true, false) => "to",
        (false, true) => "from",
        (false, false) => "none",
    };
    let mut item = Element::new(ns::ROSTER, "item")
        .with("jid", xmpp.bare_jid(&contact.user))
        .with("subscription", subscription);
    if !contact.name.is_empty() {
        item = item.with("name", &*contact.name);
    }
    if contact.is_pending_out {
        item = item.with("ask", "subscribe");
    }
    let groups = contact.groups.iter();
    item.with_children(groups.map(|group| Element::new(ns::ROSTER, "group").with_text(&**group)))
}

fn parse_contact(xmpp: &Xmpp, query: &Element) -> Result<SetContactRequest, Failure> {
    let Some(item) = query.only_child() else {
        return fail("bad-request", "a roster set must have exactly one item");
    };
    let groups = item
        .children()
        .filter(|child| child.is(ns::ROSTER, "group"));
    Ok(SetContactRequest {
        user: resolve_account(xmpp, item.attribute("jid").unwrap_or_default())?.to_string(),
        name: item.attribute("name").unwrap_or_default().to_owned(),
        groups: groups.map(Element::text).collect(),
        removed: item.attribute("subscription") == Some("remove"),
    })
}

async fn set_blocked(
    xmpp: &Xmpp,
    accounts: &Accounts,
    caller: &Identity,
    addresses: &[String],
    blocked: bool,
) -> Result<(), Failure> {
    // Blocking a room has no effect, but a native client may have put one on the list.
    let resolve = if blocked {
        resolve_account
    } else {
        resolve_user
    };
    let users = addresses.iter();
    let users = users.map(|address| resolve(xmpp, address).map(|user| user.to_string()));
    let mut users = users.collect::<Result<Vec<_>, _>>()?;
    match (users.is_empty(), blocked) {
        (true, true) => {
            return Err((
                "bad-request",
                "the request must contain at least one JID".to_owned(),
            ));
        }
        (true, false) => {
            users = accounts
                .list_blocked(caller)
                .await
                .map_err(to_failure)?
                .users
        }
        (false, _) => {}
    }
    for user in users {
        let request = SetBlockedRequest { user, blocked };
        accounts
            .set_blocked(caller, request)
            .await
            .map_err(to_failure)?;
    }
    Ok(())
}
