//! What clients ask about people: the contact list (RFC 6121, section 2), blocked users (XEP-0191), names and pictures (XEP-0054).
//! All clients of a user see the same.

use prost::Message as _;
use roost_messaging::accounts::{Accounts, Identity};
use roost_proto::accounts::{Profile, SetBlockedRequest, SetContactRequest, SubscribeRequest};
use roost_proto::v1::{Contact, ContactNotice, Subscription};
use uuid::Uuid;
use xxhash_rust::xxh3::xxh3_64;

use crate::context::{Failure, Xmpp, accounts, failure, user};
use crate::vcard::{card, profile};
use crate::xml::Element;
use crate::{ns, pubsub};

/// A question about people.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum PeopleQuestion {
    /// The contact list, unless the client has this version of it.
    Contacts(Option<String>),
    /// Change or remove this item of the contact list.
    SetContact(Element),
    Blocked,
    /// Block or unblock the users with these addresses. None: unblock all.
    SetBlocked(Vec<String>, bool),
    /// The name and picture of the user with this address.
    Profile(String),
    /// Set the user's own name and picture.
    SetProfile(Element),
    /// When the user with this address was last seen (XEP-0012).
    LastSeen(String),
}

/// Reads a question about people. `own` is the address of the user who asks.
pub(crate) fn read(question: &Element, kind: &str, own: &str) -> Option<PeopleQuestion> {
    Some(match (kind, question.namespace(), question.name()) {
        ("get", ns::ROSTER, "query") => {
            PeopleQuestion::Contacts(question.attribute("ver").map(str::to_owned))
        }
        ("set", ns::ROSTER, "query") => {
            PeopleQuestion::SetContact(question.child(ns::ROSTER, "item")?.clone())
        }
        ("get", ns::BLOCKING, "blocklist") => PeopleQuestion::Blocked,
        ("set", ns::BLOCKING, "block") => PeopleQuestion::SetBlocked(addresses(question), true),
        ("set", ns::BLOCKING, "unblock") => PeopleQuestion::SetBlocked(addresses(question), false),
        ("get", ns::CARD, "vCard") => PeopleQuestion::Profile(own.to_owned()),
        ("set", ns::CARD, "vCard") => PeopleQuestion::SetProfile(question.clone()),
        _ => return None,
    })
}

/// The addresses of the items in a question.
fn addresses(question: &Element) -> Vec<String> {
    let items = question.children().filter_map(|item| item.attribute("jid"));
    items.map(str::to_owned).collect()
}

/// Carries a question out, and returns the content of the answer.
pub(crate) async fn answer(
    xmpp: &Xmpp,
    by: &Identity,
    asked: PeopleQuestion,
) -> Result<Option<Element>, Failure> {
    let accounts = accounts(xmpp)?;
    match asked {
        PeopleQuestion::Contacts(known) => {
            let contacts = accounts.list_contacts(by).await.map_err(failure)?.contacts;
            return Ok(contact_list(xmpp, &contacts, known.as_deref()));
        }
        PeopleQuestion::SetContact(item) => {
            let contact = contact(xmpp, &item)?;
            accounts.set_contact(by, contact).await.map_err(failure)?;
        }
        PeopleQuestion::Blocked => {
            let blocked = accounts.list_blocked(by).await.map_err(failure)?.users;
            let items = blocked
                .iter()
                .map(|user| Element::new(ns::BLOCKING, "item").with("jid", xmpp.address(user)));
            let list = Element::new(ns::BLOCKING, "blocklist").holding_all(items);
            return Ok(Some(list));
        }
        PeopleQuestion::SetBlocked(addresses, blocked) => {
            block(xmpp, accounts, by, &addresses, blocked).await?;
        }
        PeopleQuestion::Profile(address) => {
            let user = user(xmpp, &address)?;
            let profile = accounts.get_profile(by, user.as_str()).await;
            let profile = profile.map_err(failure)?;
            return Ok(Some(card(&profile)));
        }
        PeopleQuestion::SetProfile(card) => {
            // A vCard does not say who may see the profile.
            let known = accounts.get_profile(by, by.user.as_str()).await;
            let known = known.map_err(failure)?;
            let profile = Profile {
                contacts_only: known.contacts_only,
                is_unlisted: known.is_unlisted,
                ..profile(&card)?
            };
            accounts.set_profile(by, profile).await.map_err(failure)?;
        }
        PeopleQuestion::LastSeen(address) => {
            let seen_ms = pubsub::seen_ms(xmpp, by, &address).await?;
            if seen_ms == 0 {
                let why = "this person does not show it, or has never left";
                return Err(("forbidden", why.to_owned()));
            }
            let ago_ms = (xmpp.gate.context.wall)().saturating_sub(seen_ms);
            let last = Element::new(ns::LAST_SEEN, "query");
            return Ok(Some(last.with("seconds", (ago_ms / 1000).to_string())));
        }
    }
    Ok(None)
}

/// Asks for the presence of the user with this address, or decides whether that user sees the own one (RFC 6121, section 3).
pub(crate) async fn subscribe(
    xmpp: &Xmpp,
    by: &Identity,
    address: &str,
    step: Subscription,
) -> Result<(), Failure> {
    let accounts = accounts(xmpp)?;
    let request = SubscribeRequest {
        user: user(xmpp, address)?.to_string(),
        action: step.into(),
    };
    accounts.subscribe(by, request).await.map_err(failure)
}

/// The questions that the user has not answered yet. Each client gets them when it comes (RFC 6121, section 3.1.3).
pub(crate) async fn open_questions(xmpp: &Xmpp, by: &Identity) -> Vec<Element> {
    let contacts = match accounts(xmpp) {
        Ok(accounts) => accounts.list_contacts(by).await,
        Err(_) => return Vec::new(),
    };
    let contacts = contacts.unwrap_or_default().contacts.into_iter();
    let asking = contacts.filter(|contact| contact.is_pending_in);
    asking
        .map(|contact| {
            let from = xmpp.address(&contact.user);
            told(
                Subscription::Subscribe,
                from,
                xmpp.address(by.user.as_str()),
            )
        })
        .collect()
}

/// What a client is told when an entry of the contact list has changed: the new entry (RFC 6121, section 2.1.6), and what the
/// other person has said.
pub(crate) fn changed(xmpp: &Xmpp, notice: ContactNotice, own: &str, full: &str) -> Vec<Element> {
    let (step, contact) = (notice.action(), notice.contact.unwrap_or_default());
    let address = xmpp.address(&contact.user);
    let item = if contact.is_listed {
        Some(item(xmpp, &contact))
    } else {
        // Otherwise a stranger has asked.
        (step == Subscription::Unspecified).then(|| {
            Element::new(ns::ROSTER, "item")
                .with("jid", &*address)
                .with("subscription", "remove")
        })
    };
    let entry = item.map(|item| {
        Element::new(ns::CLIENT, "iq")
            .with("type", "set")
            .with("id", Uuid::new_v4().to_string())
            .with("to", full)
            .holding(Element::new(ns::ROSTER, "query").holding(item))
    });
    let said = (step != Subscription::Unspecified).then(|| told(step, &*address, own));
    let gone = (step == Subscription::Unsubscribed).then(|| {
        Element::new(ns::CLIENT, "presence")
            .with("type", "unavailable")
            .with("from", &*address)
            .with("to", own)
    });
    [gone, said, entry].into_iter().flatten().collect()
}

fn told(step: Subscription, from: impl Into<String>, to: impl Into<String>) -> Element {
    let kind = match step {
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

/// The contact list as an answer. `None` if the client has it (RFC 6121, section 2.6).
fn contact_list(xmpp: &Xmpp, contacts: &[Contact], known: Option<&str>) -> Option<Element> {
    let listed = || contacts.iter().filter(|contact| contact.is_listed);
    let rows: Vec<u8> = listed()
        .flat_map(Contact::encode_length_delimited_to_vec)
        .collect();
    let version = format!("{:016x}", xxh3_64(&rows));
    let items = listed().map(|contact| item(xmpp, contact));
    (known != Some(&*version)).then(|| {
        Element::new(ns::ROSTER, "query")
            .with("ver", version)
            .holding_all(items)
    })
}

fn item(xmpp: &Xmpp, contact: &Contact) -> Element {
    let subscription = match (contact.is_subscribed, contact.is_subscriber) {
        (true, true) => "both",
        (true, false) => "to",
        (false, true) => "from",
        (false, false) => "none",
    };
    let mut item = Element::new(ns::ROSTER, "item")
        .with("jid", xmpp.address(&contact.user))
        .with("subscription", subscription);
    if !contact.name.is_empty() {
        item = item.with("name", &*contact.name);
    }
    if contact.is_pending_out {
        item = item.with("ask", "subscribe");
    }
    let groups = contact.groups.iter();
    item.holding_all(groups.map(|group| Element::new(ns::ROSTER, "group").saying(&**group)))
}

fn contact(xmpp: &Xmpp, item: &Element) -> Result<SetContactRequest, Failure> {
    let groups = item
        .children()
        .filter(|child| child.is(ns::ROSTER, "group"));
    Ok(SetContactRequest {
        user: user(xmpp, item.attribute("jid").unwrap_or_default())?.to_string(),
        name: item.attribute("name").unwrap_or_default().to_owned(),
        groups: groups.map(Element::text).collect(),
        removed: item.attribute("subscription") == Some("remove"),
    })
}

async fn block(
    xmpp: &Xmpp,
    accounts: &Accounts,
    by: &Identity,
    addresses: &[String],
    blocked: bool,
) -> Result<(), Failure> {
    let users = addresses.iter();
    let users = users.map(|address| user(xmpp, address).map(|user| user.to_string()));
    let mut users = users.collect::<Result<Vec<_>, _>>()?;
    match (users.is_empty(), blocked) {
        (true, true) => return Err(("bad-request", "no address is given".to_owned())),
        (true, false) => users = accounts.list_blocked(by).await.map_err(failure)?.users,
        (false, _) => {}
    }
    for user in users {
        let request = SetBlockedRequest { user, blocked };
        accounts.set_blocked(by, request).await.map_err(failure)?;
    }
    Ok(())
}
