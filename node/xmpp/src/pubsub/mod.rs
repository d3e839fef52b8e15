//! What users publish for the clients of others (XEP-0163, a part of XEP-0060), such as the keys of OMEMO. Rooms that a user has
//! joined (XEP-0402) are published for the own clients only.

mod events;
mod options;
mod profile;

pub(super) use events::{event, event_of, interests, newest, news};
use roost_base::types::UserId;
use roost_messaging::accounts::pubsub::Item;
use roost_messaging::accounts::{Accounts, Identity};
use roost_proto::accounts::{ChangeGroupRequest, Profile};
use roost_proto::peer::{PublishedItem, ReadPublished};
use roost_proto::storage::{Access, TopicOptions};
use roost_state::shard::{TOPIC_DEFAULT, TOPIC_PRIVATE};
use uuid::Uuid;

use self::options::{form as options_form, wanted};
use crate::context::{Failure, Xmpp, accounts, failure, user};
use crate::xml::Element;
use crate::{messages, muc, ns, xml};

/// Topics of this server itself begin like this. Clients do not see them.
const OWN_PREFIX: &str = "roost:";

/// The topic of private elements.
const PRIVATE: &str = "roost:private";

/// A question about what somebody publishes.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum TopicQuestion {
    Publish {
        topic: String,
        item: Option<Element>,
        /// The options that the client expects the topic to have.
        options: Option<Element>,
    },
    /// Delete this item of a topic, or without an item the topic.
    Retract(String, Option<String>),
    Items {
        /// The address of the publisher.
        of: String,
        topic: String,
        ids: Vec<String>,
        items_max: u32,
    },
    /// The topics of the publisher with this address.
    Topics(String),
    Options(String),
    SetOptions(String, Element),
    /// The user's private element with the name of this one (XEP-0049).
    Private(Element),
    SetPrivate(Element),
}

/// Reads a question to the publisher `of`. `None` if it is not supported.
pub(super) fn read(question: &Element, is_own: bool, of: &str) -> Option<TopicQuestion> {
    let verb = question.children().next()?;
    let topic = verb.attribute("node").unwrap_or_default().to_owned();
    let id = |item: &Element| item.attribute("id").unwrap_or_default().to_owned();
    if topic.is_empty() || topic.starts_with(OWN_PREFIX) {
        return None;
    }
    if verb.name() == "items" {
        let items_max = verb.attribute("max_items");
        return Some(TopicQuestion::Items {
            of: of.to_owned(),
            topic,
            ids: verb.children().map(id).collect(),
            items_max: items_max.and_then(|max| max.parse().ok()).unwrap_or(0),
        });
    }
    let form = |name| {
        let options = question.child(ns::PUBSUB, name)?;
        options.child(ns::FORMS, "x").cloned()
    };
    let asked = match (verb.namespace(), verb.name()) {
        (ns::PUBSUB, "publish") => TopicQuestion::Publish {
            topic,
            item: Some(verb.child(ns::PUBSUB, "item")?.clone()),
            options: form("publish-options"),
        },
        (ns::PUBSUB, "create") => TopicQuestion::Publish {
            topic,
            item: None,
            options: form("configure"),
        },
        (ns::PUBSUB, "retract") => {
            let item = verb.child(ns::PUBSUB, "item")?.attribute("id")?;
            TopicQuestion::Retract(topic, Some(item.to_owned()))
        }
        (ns::PUBSUB_OWNER, "delete") => TopicQuestion::Retract(topic, None),
        (ns::PUBSUB_OWNER, "configure") => match verb.child(ns::FORMS, "x") {
            Some(form) => TopicQuestion::SetOptions(topic, form.clone()),
            None => TopicQuestion::Options(topic),
        },
        _ => return None,
    };
    is_own.then_some(asked)
}

/// Carries a question out, and returns the content of the answer.
pub(super) async fn answer(
    xmpp: &Xmpp,
    by: &Identity,
    asked: TopicQuestion,
) -> Result<Option<Element>, Failure> {
    let accounts = accounts(xmpp)?;
    match asked {
        TopicQuestion::Publish {
            topic,
            item,
            options,
        } => publish(accounts, by, topic, item, options).await.map(Some),
        TopicQuestion::Retract(topic, Some(room)) if topic == ns::BOOKMARKS => {
            // Removing the bookmark of a group means leaving the group.
            let group = user(xmpp, &room)?;
            let leaves = ChangeGroupRequest {
                remove: vec![by.user.to_string()],
                ..ChangeGroupRequest::default()
            };
            match muc::apply(xmpp, by, &group, leaves).await {
                Ok(()) | Err(("item-not-found", _)) => {}
                Err(failed) => return Err(failed),
            }
            match retract(accounts, by, topic, Some(room)).await {
                Ok(()) | Err(("item-not-found", _)) => Ok(None),
                Err(failed) => Err(failed),
            }
        }
        TopicQuestion::Retract(topic, item) => {
            retract(accounts, by, topic, item).await?;
            Ok(None)
        }
        TopicQuestion::Options(topic) => {
            let known = options_of(accounts, by, &topic).await?;
            let form = options_form(known.ok_or_else(|| no_topic(&topic))?);
            let configure = Element::new(ns::PUBSUB_OWNER, "configure").with("node", topic);
            let configured = Element::new(ns::PUBSUB_OWNER, "pubsub");
            Ok(Some(configured.holding(configure.holding(form))))
        }
        TopicQuestion::SetOptions(topic, form) => {
            set_options(accounts, by, topic, &form).await?;
            Ok(None)
        }
        TopicQuestion::Private(wanted) if wanted.is(OLD_BOOKMARKS, "storage") => {
            let known = private(accounts, by, wanted).await?;
            old_bookmarks(xmpp, by, known).await.map(Some)
        }
        TopicQuestion::Private(wanted) => private(accounts, by, wanted).await.map(Some),
        TopicQuestion::SetPrivate(content) => {
            let PublishedItem { id, payload } = item(private_id(&content), &content);
            let topic = PRIVATE.to_owned();
            let item = Item { topic, id, payload };
            let set = accounts.publish(by, item, Some(TOPIC_PRIVATE)).await;
            set.map(|()| None).map_err(failure)
        }
        TopicQuestion::Items {
            of,
            topic,
            ids,
            items_max,
        } => {
            let of = user(xmpp, &of)?;
            let items = if of == by.user && topic == ns::BOOKMARKS {
                bookmarks(xmpp, by, &ids).await?
            } else {
                items(accounts, by, &of, &topic, ids, items_max).await?
            };
            let items = items.into_iter().map(|item| item_element(ns::PUBSUB, item));
            let items = Element::new(ns::PUBSUB, "items")
                .with("node", topic)
                .holding_all(items);
            Ok(Some(Element::new(ns::PUBSUB, "pubsub").holding(items)))
        }
        TopicQuestion::Topics(address) => {
            let of = user(xmpp, &address)?;
            topics(accounts, by, &of, &address).await.map(Some)
        }
    }
}

async fn topics(
    accounts: &Accounts,
    by: &Identity,
    of: &UserId,
    address: &str,
) -> Result<Element, Failure> {
    let all = accounts.published(by, of, ReadPublished::default()).await;
    let names = all.map_err(failure)?.topics.into_iter();
    let names = names.map(|topic| topic.name);
    let items = names
        .filter(|name| !name.starts_with(OWN_PREFIX))
        .map(|name| {
            Element::new(ns::DISCO_ITEMS, "item")
                .with("jid", address)
                .with("node", name)
        });
    Ok(Element::new(ns::DISCO_ITEMS, "query").holding_all(items))
}

/// The bookmarks that the user has published, and those of all other groups.
async fn bookmarks(
    xmpp: &Xmpp,
    by: &Identity,
    ids: &[String],
) -> Result<Vec<PublishedItem>, Failure> {
    let accounts = accounts(xmpp)?;
    let published = items(accounts, by, &by.user, ns::BOOKMARKS, Vec::new(), 0).await;
    let mut known = match published {
        Err(("item-not-found", _)) => Vec::new(),
        published => published?,
    };
    for (room, name) in muc::of_user(xmpp, by).await? {
        if !known.iter().any(|item| item.id == room) {
            known.push(muc::bookmark(room, &name, by.user.as_str()));
        }
    }
    known.retain(|item| ids.is_empty() || ids.contains(&item.id));
    Ok(known)
}

/// The namespace of bookmarks in the older format (XEP-0048).
const OLD_BOOKMARKS: &str = "storage:bookmarks";

/// The same rooms in the older format.
async fn old_bookmarks(xmpp: &Xmpp, by: &Identity, known: Element) -> Result<Element, Failure> {
    let stored = known.children().next().cloned();
    let Some(mut storage) = stored else {
        return Ok(known);
    };
    for (room, name) in muc::of_user(xmpp, by).await? {
        let is_known = |it: &Element| it.attribute("jid") == Some(&*room);
        if !storage.children().any(is_known) {
            let conference = Element::new(OLD_BOOKMARKS, "conference")
                .with("jid", room)
                .with("name", name)
                .with("autojoin", "true");
            storage = storage.holding(conference);
        }
    }
    Ok(Element::new(ns::PRIVATE, "query").holding(storage))
}

/// The user's private element with the name of `wanted`, which is empty if nothing is stored (XEP-0049, section 2).
async fn private(accounts: &Accounts, by: &Identity, wanted: Element) -> Result<Element, Failure> {
    let ids = vec![private_id(&wanted)];
    let known = match items(accounts, by, &by.user, PRIVATE, ids, 1).await {
        Ok(known) => known.into_iter().next(),
        Err(("item-not-found", _)) => None,
        Err(failed) => return Err(failed),
    };
    let known = known.and_then(|item| xml::parse(&item.payload, usize::MAX).ok());
    Ok(Element::new(ns::PRIVATE, "query").holding(known.unwrap_or(wanted)))
}

async fn retract(
    accounts: &Accounts,
    by: &Identity,
    topic: String,
    item: Option<String>,
) -> Result<(), Failure> {
    if profile::has_topic(&topic) {
        return profile::retract(accounts, by, &topic).await;
    }
    let item = item.unwrap_or_default();
    accounts.retract(by, topic, item).await.map_err(failure)
}

async fn set_options(
    accounts: &Accounts,
    by: &Identity,
    topic: String,
    form: &Element,
) -> Result<(), Failure> {
    let known = options_of(accounts, by, &topic).await?;
    let wanted = wanted(form, known.ok_or_else(|| no_topic(&topic))?)?;
    if profile::has_topic(&topic) {
        let profile = Profile {
            contacts_only: wanted.access() != Access::Public,
            ..profile::own(accounts, by).await?
        };
        return accounts.set_profile(by, profile).await.map_err(failure);
    }
    let item = Item {
        topic,
        ..Item::default()
    };
    let set = accounts.publish(by, item, Some(wanted)).await;
    set.map_err(failure)
}

async fn publish(
    accounts: &Accounts,
    by: &Identity,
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
    let named = id
        .clone()
        .map(|id| Element::new(ns::PUBSUB, "item").with("id", id));
    let response = Element::new(ns::PUBSUB, "pubsub").holding(response.holding_all(named));
    if profile::has_topic(&topic) {
        let options = options
            .map(|form| wanted(&form, TOPIC_DEFAULT))
            .transpose()?;
        if let Some(payload) = payload {
            profile::publish(accounts, by, payload, &id.unwrap_or_default(), options).await?;
        }
        return Ok(response);
    }
    let options = match options {
        Some(form) => {
            let known = options_of(accounts, by, &topic).await?;
            let wanted = wanted(&form, known.unwrap_or(TOPIC_DEFAULT))?;
            if known.is_some_and(|known| known != wanted) {
                let why = "the topic has other options";
                return Err((messages::PRECONDITION, why.to_owned()));
            }
            Some(wanted)
        }
        None => None,
    };
    let item = Item {
        topic,
        id: id.unwrap_or_default(),
        payload: payload.map(Element::to_xml).unwrap_or_default(),
    };
    accounts.publish(by, item, options).await.map_err(failure)?;
    Ok(response)
}

/// The items of a topic that the caller may read.
async fn items(
    accounts: &Accounts,
    by: &Identity,
    of: &UserId,
    topic: &str,
    ids: Vec<String>,
    items_max: u32,
) -> Result<Vec<PublishedItem>, Failure> {
    if profile::has_topic(topic) {
        return profile::items(accounts, by, of, topic, &ids).await;
    }
    let wanted = ReadPublished {
        topics: vec![topic.to_owned()],
        items: ids,
        items_max,
        ..ReadPublished::default()
    };
    let published = accounts.published(by, of, wanted).await.map_err(failure)?;
    let found = published.topics.into_iter().next();
    found
        .map(|topic| topic.items)
        .ok_or_else(|| no_topic(topic))
}

/// When a user was last seen, in milliseconds since the Unix epoch; 0 if the caller may not know it.
pub(super) async fn seen_ms(xmpp: &Xmpp, by: &Identity, address: &str) -> Result<u64, Failure> {
    let accounts = accounts(xmpp)?;
    let of = user(xmpp, address)?;
    Ok(profile::summary(accounts, by, &of).await?.last_seen_ms)
}

fn private_id(content: &Element) -> String {
    format!("{} {}", content.namespace(), content.name())
}

fn item(id: String, payload: &Element) -> PublishedItem {
    let payload = payload.to_xml();
    PublishedItem { id, payload }
}

fn item_element(namespace: &'static str, item: PublishedItem) -> Element {
    let payload = xml::parse(&item.payload, usize::MAX).ok();
    Element::new(namespace, "item")
        .with("id", item.id)
        .holding_all(payload)
}

async fn options_of(
    accounts: &Accounts,
    by: &Identity,
    topic: &str,
) -> Result<Option<TopicOptions>, Failure> {
    if !profile::has_topic(topic) {
        return accounts.topic_options(by, topic).await.map_err(failure);
    }
    let access = if profile::own(accounts, by).await?.contacts_only {
        Access::Contacts
    } else {
        Access::Public
    };
    Ok(Some(TopicOptions {
        access: access.into(),
        ..TOPIC_DEFAULT
    }))
}

fn no_topic(topic: &str) -> Failure {
    ("item-not-found", format!("{topic} is not there"))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use roost_state::shard::ITEMS_MAX;

    use super::*;

    fn asked(kind: &str, content: &str) -> Option<TopicQuestion> {
        let text = format!("<pubsub xmlns='{kind}'>{content}</pubsub>");
        read(&xml::parse(&text, 10_000).unwrap(), true, "ann@a")
    }

    const OPTIONS: &str = "<publish-options><x xmlns='jabber:x:data' type='submit'>\
        <field var='FORM_TYPE' type='hidden'><value>http://jabber.org/protocol/pubsub#publish-options</value></field>\
        <field var='pubsub#access_model'><value>open</value></field>\
        <field var='pubsub#max_items'><value>max</value></field>\
        <field var='pubsub#send_last_published_item'><value>never</value></field></x></publish-options>";

    /// Goal: what OMEMO and bookmarks ask for is understood, and other clients read what was set.
    #[test]
    fn a_client_publishes_with_options() {
        let publish =
            format!("<publish node='keys'><item id='1'><a xmlns='x'/></item></publish>{OPTIONS}");
        let Some(TopicQuestion::Publish {
            topic,
            item,
            options,
        }) = asked(ns::PUBSUB, &publish)
        else {
            panic!("not understood");
        };
        assert_eq!(
            (&*topic, item.unwrap().attribute("id")),
            ("keys", Some("1"))
        );
        let options = wanted(&options.unwrap(), TOPIC_DEFAULT).unwrap();
        let expected = TopicOptions {
            access: Access::Public.into(),
            items_max: ITEMS_MAX,
            is_quiet: true,
        };
        assert_eq!(options, expected);
        assert_eq!(wanted(&options_form(options), TOPIC_DEFAULT), Ok(expected));
        let hidden = "<items node='roost:notes'/>";
        assert_eq!(asked(ns::PUBSUB, hidden), None);
    }

    #[test]
    fn only_the_owner_changes_topics() {
        let ask = |namespace, content: &str| {
            let text = format!("<pubsub xmlns='{namespace}'>{content}</pubsub>");
            read(&xml::parse(&text, 1000).unwrap(), false, "ann@a").is_some()
        };
        assert!(ask(ns::PUBSUB, "<items node='keys'/>"));
        assert!(!ask(ns::PUBSUB, "<publish node='keys'><item/></publish>"));
        assert!(!ask(ns::PUBSUB_OWNER, "<delete node='keys'/>"));
        assert!(!ask(ns::PUBSUB_OWNER, "<configure node='keys'/>"));
    }
}
