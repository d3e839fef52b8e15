//! Personal eventing (XEP-0163, a subset of XEP-0060): items that users publish for other users'
//! clients, such as OMEMO keys. A user's room bookmarks (XEP-0402) are visible only to their own
//! clients.

mod events;
mod options;
mod profile;

pub(super) use events::{
    event_message, items_event, latest_item_events, parse_interests, translate_event,
};
use roost_base::ids::UserId;
use roost_messaging::accounts::pubsub::Item;
use roost_messaging::accounts::{Accounts, Identity};
use roost_proto::accounts::{ChangeGroupRequest, UpdateProfileRequest};
use roost_proto::peer::{PublishedItem, ReadPublishedItems};
use roost_proto::storage::{Access, TopicOptions};
use roost_state::shard::{TOPIC_DEFAULT, TOPIC_PRIVATE};
use uuid::Uuid;

use self::options::{form as options_form, parse_options};
use crate::context::{Failure, Xmpp, accounts, fail, resolve_user, to_failure};
use crate::xml::Element;
use crate::{message_translation, muc, ns, xml};

/// Prefix of the server's internal topics, which are hidden from clients.
const INTERNAL_PREFIX: &str = "roost:";

/// Topic for private XML storage.
const PRIVATE_TOPIC: &str = "roost:private";

/// An IQ request for a user's published items.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum PubsubRequest {
    Publish {
        topic: String,
        item: Option<Element>,
        /// The options that the client expects the topic to have.
        options: Option<Element>,
    },
    /// Deletes an item from a topic, or the whole topic if no item is given.
    Retract(String, Option<String>),
    Items {
        /// The publisher's JID.
        publisher: String,
        topic: String,
        ids: Vec<String>,
        items_max: u32,
    },
    /// Lists the topics of the publisher with this JID.
    Topics(String),
    Options(String),
    SetOptions(String, Element),
    /// Gets the user's private XML element that has the same name as the given element (XEP-0049).
    Private(Element),
    SetPrivate(Element),
}

/// Parses a request to `publisher`. Returns `None` if it is not supported.
pub(super) fn parse(
    payload: &Element,
    kind: &str,
    is_own: bool,
    publisher: &str,
) -> Option<PubsubRequest> {
    let action = payload.children().next()?;
    let topic = action.attribute("node").unwrap_or_default().to_owned();
    let id = |item: &Element| item.attribute("id").unwrap_or_default().to_owned();
    if topic.is_empty() || topic.starts_with(INTERNAL_PREFIX) {
        return None;
    }
    if kind == "get" && action.is(ns::PUBSUB, "items") {
        let items_max = action.attribute("max_items");
        return Some(PubsubRequest::Items {
            publisher: publisher.to_owned(),
            topic,
            ids: action.children().map(id).collect(),
            items_max: items_max.and_then(|max| max.parse().ok()).unwrap_or(0),
        });
    }
    let form = |name| {
        let options = payload.child(ns::PUBSUB, name)?;
        options.child(ns::FORMS, "x").cloned()
    };
    // Batch processing (XEP-0060, section 12.11) is not supported.
    let item = action
        .only_child()
        .filter(|item| item.is(ns::PUBSUB, "item"));
    let request = match (kind, action.namespace(), action.name()) {
        ("set", ns::PUBSUB, "publish") => PubsubRequest::Publish {
            topic,
            item: Some(item.filter(|item| item.children().count() <= 1)?.clone()),
            options: form("publish-options"),
        },
        ("set", ns::PUBSUB, "create") => PubsubRequest::Publish {
            topic,
            item: None,
            options: form("configure"),
        },
        ("set", ns::PUBSUB, "retract") => {
            PubsubRequest::Retract(topic, Some(item.map(id).filter(|id| !id.is_empty())?))
        }
        ("set", ns::PUBSUB_OWNER, "delete") => PubsubRequest::Retract(topic, None),
        ("get", ns::PUBSUB_OWNER, "configure") => PubsubRequest::Options(topic),
        ("set", ns::PUBSUB_OWNER, "configure") => {
            PubsubRequest::SetOptions(topic, action.child(ns::FORMS, "x")?.clone())
        }
        _ => return None,
    };
    is_own.then_some(request)
}

/// Handles a request and returns the response payload.
pub(super) async fn handle(
    xmpp: &Xmpp,
    caller: &Identity,
    request: PubsubRequest,
) -> Result<Option<Element>, Failure> {
    let accounts = accounts(xmpp)?;
    match request {
        PubsubRequest::Publish {
            topic,
            item,
            options,
        } => publish(accounts, caller, topic, item, options)
            .await
            .map(Some),
        PubsubRequest::Retract(topic, Some(room)) if topic == ns::BOOKMARKS => {
            // Removing a group's bookmark makes the user leave the group.
            if let Ok(group) = xmpp.parse_jid(&room) {
                let change = ChangeGroupRequest {
                    remove: vec![caller.user.to_string()],
                    ..ChangeGroupRequest::default()
                };
                match muc::change_group(xmpp, caller, &group, change).await {
                    Ok(()) | Err(("item-not-found", _)) => {}
                    Err(error) => return Err(error),
                }
            }
            match retract(accounts, caller, topic, Some(room)).await {
                Ok(()) | Err(("item-not-found", _)) => Ok(None),
                Err(error) => Err(error),
            }
        }
        PubsubRequest::Retract(topic, item) => {
            retract(accounts, caller, topic, item).await?;
            Ok(None)
        }
        PubsubRequest::Options(topic) => {
            let existing = load_options(accounts, caller, &topic).await?;
            let form = options_form(existing.ok_or_else(|| topic_not_found(&topic))?);
            let configure = Element::new(ns::PUBSUB_OWNER, "configure").with("node", topic);
            let response = Element::new(ns::PUBSUB_OWNER, "pubsub");
            Ok(Some(response.with_child(configure.with_child(form))))
        }
        PubsubRequest::SetOptions(topic, form) => {
            set_options(accounts, caller, topic, &form).await?;
            Ok(None)
        }
        PubsubRequest::Private(element) => {
            let ids = vec![private_id(&element)];
            // If nothing is stored, the response has the empty element (XEP-0049, section 2).
            let stored = load_own_element(accounts, caller, PRIVATE_TOPIC, ids).await?;
            let mut element = stored.unwrap_or(element);
            if element.is(LEGACY_BOOKMARKS, "storage") {
                element = add_legacy_bookmarks(xmpp, caller, element).await?;
            }
            Ok(Some(Element::new(ns::PRIVATE, "query").with_child(element)))
        }
        PubsubRequest::SetPrivate(content) => {
            let PublishedItem { id, payload } = published_item(private_id(&content), &content);
            let topic = PRIVATE_TOPIC.to_owned();
            let item = Item { topic, id, payload };
            let result = accounts.publish(caller, item, Some(TOPIC_PRIVATE)).await;
            result.map(|()| None).map_err(to_failure)
        }
        PubsubRequest::Items {
            publisher,
            topic,
            ids,
            items_max,
        } => {
            let publisher = resolve_user(xmpp, &publisher)?;
            let items = if publisher == caller.user && topic == ns::BOOKMARKS {
                load_bookmarks(xmpp, caller, &ids).await?
            } else if publisher == caller.user && topic == LEGACY_BOOKMARKS {
                let stored = load_own_element(accounts, caller, &topic, ids).await?;
                let storage = stored.unwrap_or_else(|| Element::new(LEGACY_BOOKMARKS, "storage"));
                let storage = add_legacy_bookmarks(xmpp, caller, storage).await?;
                vec![published_item("current".to_owned(), &storage)]
            } else {
                load_items(accounts, caller, &publisher, &topic, ids, items_max).await?
            };
            let items = items.into_iter().map(|item| item_element(ns::PUBSUB, item));
            let items = Element::new(ns::PUBSUB, "items")
                .with("node", topic)
                .with_children(items);
            Ok(Some(Element::new(ns::PUBSUB, "pubsub").with_child(items)))
        }
        PubsubRequest::Topics(address) => {
            let publisher = resolve_user(xmpp, &address)?;
            list_topics(accounts, caller, &publisher, &address)
                .await
                .map(Some)
        }
    }
}

async fn list_topics(
    accounts: &Accounts,
    caller: &Identity,
    publisher: &UserId,
    address: &str,
) -> Result<Element, Failure> {
    let result = accounts
        .read_published(caller, publisher, ReadPublishedItems::default())
        .await;
    let names = result.map_err(to_failure)?.topics.into_iter();
    let names = names.map(|topic| topic.name);
    let items = names
        .filter(|name| !name.starts_with(INTERNAL_PREFIX))
        .map(|name| {
            Element::new(ns::DISCO_ITEMS, "item")
                .with("jid", address)
                .with("node", name)
        });
    Ok(Element::new(ns::DISCO_ITEMS, "query").with_children(items))
}

/// Returns the user's published bookmarks, plus a generated bookmark for each of their groups that
/// does not have one.
async fn load_bookmarks(
    xmpp: &Xmpp,
    caller: &Identity,
    ids: &[String],
) -> Result<Vec<PublishedItem>, Failure> {
    let accounts = accounts(xmpp)?;
    let published = load_items(accounts, caller, &caller.user, ns::BOOKMARKS, Vec::new(), 0).await;
    let mut bookmarks = match published {
        Err(("item-not-found", _)) => Vec::new(),
        published => published?,
    };
    for (room, name) in muc::user_rooms(xmpp, caller).await? {
        if !bookmarks.iter().any(|item| item.id == room) {
            bookmarks.push(muc::bookmark(room, &name, caller.user.as_str()));
        }
    }
    bookmarks.retain(|item| ids.is_empty() || ids.contains(&item.id));
    Ok(bookmarks)
}

/// Namespace of legacy bookmarks (XEP-0048).
const LEGACY_BOOKMARKS: &str = "storage:bookmarks";

/// Adds the user's rooms to their stored legacy bookmarks.
async fn add_legacy_bookmarks(
    xmpp: &Xmpp,
    caller: &Identity,
    mut storage: Element,
) -> Result<Element, Failure> {
    for (room, name) in muc::user_rooms(xmpp, caller).await? {
        let is_listed = |element: &Element| element.attribute("jid") == Some(&*room);
        if !storage.children().any(is_listed) {
            let conference = Element::new(LEGACY_BOOKMARKS, "conference")
                .with("jid", room)
                .with("name", name)
                .with("autojoin", "true");
            storage = storage.with_child(conference);
        }
    }
    Ok(storage)
}

/// Returns the payload of the user's latest item in `topic` that has one of these ids, or any id if
/// the list is empty.
async fn load_own_element(
    accounts: &Accounts,
    caller: &Identity,
    topic: &str,
    ids: Vec<String>,
) -> Result<Option<Element>, Failure> {
    let existing = match load_items(accounts, caller, &caller.user, topic, ids, 1).await {
        Ok(existing) => existing.into_iter().next(),
        Err(("item-not-found", _)) => None,
        Err(error) => return Err(error),
    };
    Ok(existing.and_then(|item| xml::parse(&item.payload, usize::MAX).ok()))
}

async fn retract(
    accounts: &Accounts,
    caller: &Identity,
    topic: String,
    item: Option<String>,
) -> Result<(), Failure> {
    if profile::is_profile_topic(&topic) {
        return profile::retract(accounts, caller, &topic).await;
    }
    let item = item.unwrap_or_default();
    accounts
        .retract(caller, topic, item)
        .await
        .map_err(to_failure)
}

async fn set_options(
    accounts: &Accounts,
    caller: &Identity,
    topic: String,
    form: &Element,
) -> Result<(), Failure> {
    let existing = load_options(accounts, caller, &topic).await?;
    let requested_options = parse_options(form, existing.ok_or_else(|| topic_not_found(&topic))?)?;
    if profile::is_profile_topic(&topic) {
        let update = UpdateProfileRequest {
            contacts_only: Some(profile::is_contacts_only(requested_options)?),
            ..UpdateProfileRequest::default()
        };
        return accounts
            .update_profile(caller, update)
            .await
            .map_err(to_failure);
    }
    let item = Item {
        topic,
        ..Item::default()
    };
    let result = accounts
        .publish(caller, item, Some(requested_options))
        .await;
    result.map_err(to_failure)
}

async fn publish(
    accounts: &Accounts,
    caller: &Identity,
    topic: String,
    item: Option<Element>,
    options: Option<Element>,
) -> Result<Element, Failure> {
    let id = item.as_ref().map(|item| match item.attribute("id") {
        Some(id) if !id.is_empty() => id.to_owned(),
        _ => Uuid::new_v4().to_string(),
    });
    let payload = item.as_ref().and_then(|item| item.children().next());
    let response = Element::new(ns::PUBSUB, "publish").with("node", &*topic);
    let item_ack = id
        .clone()
        .map(|id| Element::new(ns::PUBSUB, "item").with("id", id));
    let response = Element::new(ns::PUBSUB, "pubsub").with_child(response.with_children(item_ack));
    if profile::is_profile_topic(&topic) {
        let options = options
            .map(|form| parse_options(&form, TOPIC_DEFAULT))
            .transpose()?;
        let Some(payload) = payload.filter(|payload| payload.namespace() == topic) else {
            return fail(
                "bad-request",
                "this topic requires an item in its own namespace",
            );
        };
        profile::publish(accounts, caller, payload, &id.unwrap_or_default(), options).await?;
        return Ok(response);
    }
    let options = match options {
        Some(form) => {
            let existing = load_options(accounts, caller, &topic).await?;
            let requested_options = parse_options(&form, existing.unwrap_or(TOPIC_DEFAULT))?;
            if existing.is_some_and(|existing| existing != requested_options) {
                let reason = "the topic exists with different options";
                return Err((message_translation::PRECONDITION_NOT_MET, reason.to_owned()));
            }
            Some(requested_options)
        }
        None => None,
    };
    let item = Item {
        topic,
        id: id.unwrap_or_default(),
        payload: payload.map(Element::to_xml).unwrap_or_default(),
    };
    accounts
        .publish(caller, item, options)
        .await
        .map_err(to_failure)?;
    Ok(response)
}

/// Returns the items of a topic that the caller may read.
async fn load_items(
    accounts: &Accounts,
    caller: &Identity,
    publisher: &UserId,
    topic: &str,
    ids: Vec<String>,
    items_max: u32,
) -> Result<Vec<PublishedItem>, Failure> {
    if profile::is_profile_topic(topic) {
        return profile::load_items(accounts, caller, publisher, topic, &ids).await;
    }
    let request = ReadPublishedItems {
        topics: vec![topic.to_owned()],
        items: ids,
        items_max,
        ..ReadPublishedItems::default()
    };
    let published = accounts
        .read_published(caller, publisher, request)
        .await
        .map_err(to_failure)?;
    let first_topic = published.topics.into_iter().next();
    first_topic
        .map(|topic| topic.items)
        .ok_or_else(|| topic_not_found(topic))
}

/// Returns a user's last-seen time in milliseconds since the Unix epoch, or 0 if it is hidden from
/// the caller.
pub(super) async fn last_seen_ms(
    xmpp: &Xmpp,
    caller: &Identity,
    address: &str,
) -> Result<u64, Failure> {
    let accounts = accounts(xmpp)?;
    let publisher = resolve_user(xmpp, address)?;
    Ok(profile::load_summary(accounts, caller, &publisher)
        .await?
        .last_seen_ms)
}

fn private_id(content: &Element) -> String {
    format!("{} {}", content.namespace(), content.name())
}

fn published_item(id: String, payload: &Element) -> PublishedItem {
    let payload = payload.to_xml();
    PublishedItem { id, payload }
}

fn item_element(namespace: &'static str, item: PublishedItem) -> Element {
    let payload = xml::parse(&item.payload, usize::MAX).ok();
    Element::new(namespace, "item")
        .with("id", item.id)
        .with_children(payload)
}

async fn load_options(
    accounts: &Accounts,
    caller: &Identity,
    topic: &str,
) -> Result<Option<TopicOptions>, Failure> {
    if !profile::is_profile_topic(topic) {
        return accounts
            .topic_options(caller, topic)
            .await
            .map_err(to_failure);
    }
    let profile = accounts.get_profile(caller, caller.user.as_str()).await;
    let access = if profile.map_err(to_failure)?.contacts_only {
        Access::Contacts
    } else {
        Access::Public
    };
    Ok(Some(TopicOptions {
        access: access.into(),
        ..TOPIC_DEFAULT
    }))
}

fn topic_not_found(topic: &str) -> Failure {
    ("item-not-found", format!("{topic} does not exist"))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use roost_state::shard::ITEMS_MAX;

    use super::*;

    fn parse_request(kind: &str, content: &str) -> Option<PubsubRequest> {
        let text = format!("<pubsub xmlns='{kind}'>{content}</pubsub>");
        parse(&xml::parse(&text, 10_000).unwrap(), "set", true, "ann@a")
    }

    const OPTIONS: &str = "<publish-options><x xmlns='jabber:x:data' type='submit'><field \
         var='FORM_TYPE' type='hidden'>\
         <value>http://jabber.org/protocol/pubsub#publish-options</value></field><field \
         var='pubsub#access_model'><value>open</value></field><field \
         var='pubsub#max_items'><value>max</value></field><field \
         var='pubsub#send_last_published_item'><value>never</value></field></x></publish-options>";

    /// The publish options that OMEMO and bookmarks use are parsed, and round-trip through the
    /// configuration form.
    #[test]
    fn parses_publish_with_options() {
        let publish =
            format!("<publish node='keys'><item id='1'><a xmlns='x'/></item></publish>{OPTIONS}");
        let Some(PubsubRequest::Publish {
            topic,
            item,
            options,
        }) = parse_request(ns::PUBSUB, &publish)
        else {
            panic!("expected a publish request");
        };
        assert_eq!(
            (&*topic, item.unwrap().attribute("id")),
            ("keys", Some("1"))
        );
        let options = parse_options(&options.unwrap(), TOPIC_DEFAULT).unwrap();
        let expected = TopicOptions {
            access: Access::Public.into(),
            items_max: ITEMS_MAX,
            skips_last_item_on_connect: true,
        };
        assert_eq!(options, expected);
        assert_eq!(
            parse_options(&options_form(options), TOPIC_DEFAULT),
            Ok(expected)
        );
        let internal_request = "<create node='roost:notes'/>";
        assert_eq!(parse_request(ns::PUBSUB, internal_request), None);
    }

    #[test]
    fn only_owner_can_modify_topics() {
        let is_accepted = |namespace, content: &str| {
            let text = format!("<pubsub xmlns='{namespace}'>{content}</pubsub>");
            let payload = xml::parse(&text, 1000).unwrap();
            ["get", "set"]
                .iter()
                .any(|kind| parse(&payload, kind, false, "ann@a").is_some())
        };
        assert!(is_accepted(ns::PUBSUB, "<items node='keys'/>"));
        assert!(!is_accepted(
            ns::PUBSUB,
            "<publish node='keys'><item/></publish>"
        ));
        assert!(!is_accepted(ns::PUBSUB_OWNER, "<delete node='keys'/>"));
        assert!(!is_accepted(ns::PUBSUB_OWNER, "<configure node='keys'/>"));
    }
}
