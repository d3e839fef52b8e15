//! Questions that clients ask the server (RFC 6120, section 8.2.3).

use roost_messaging::accounts::Identity;

use crate::context::{Failure, Xmpp, user};
use crate::muc::RoomQuestion;
use crate::pubsub::TopicQuestion;
use crate::roster::PeopleQuestion;
use crate::xml::Element;
use crate::{http_upload, muc, ns, pubsub, roster};

/// What the server supports, for XEP-0030.
const FEATURES: [&str; 9] = [
    ns::BLOCKING,
    ns::CARBONS,
    ns::CARD,
    ns::DISCO_INFO,
    ns::DISCO_ITEMS,
    ns::IDS,
    ns::LAST_SEEN,
    ns::PING,
    ns::RECEIPTS,
];

/// What an account supports besides: the parts of XEP-0060 that personal events need.
const PUBSUB_FEATURES: [&str; 13] = [
    "access-open",
    "access-presence",
    "access-whitelist",
    "auto-create",
    "auto-subscribe",
    "config-node-max",
    "delete-items",
    "filtered-notifications",
    "last-published",
    "multi-items",
    "persistent-items",
    "publish-options",
    "retrieve-items",
];

/// Whom a question is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Asks<'a> {
    /// The server itself, whose services have these domains.
    Server(&'a [String]),
    /// The upload service, which takes files of up to this many bytes.
    Uploads(u64),
    /// The service that holds the groups.
    Rooms,
    /// The group with this address.
    Room(&'a str),
    /// The user's own account.
    Account,
    /// The account of the user with this address.
    Other(&'a str),
}

/// What a question does or asks for.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Question {
    /// Answer with this content.
    Answer(Option<Element>),
    /// Turn copies of the user's own messages on or off (XEP-0280).
    Carbons(bool),
    /// Ask the cluster.
    Cluster(ClusterQuestion),
}

/// A question that the cluster answers.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ClusterQuestion {
    People(PeopleQuestion),
    /// What the user or others publish.
    Topic(TopicQuestion),
    /// A question to the room with this address.
    Room(String, RoomQuestion),
    /// The rooms of the user.
    Rooms,
    /// A place for a file (XEP-0363).
    Slot(Element),
}

/// Reads the content of a question. `None` if the server does not know it.
pub(crate) fn read(question: &Element, kind: &str, whom: Asks<'_>, own: &str) -> Option<Question> {
    let (namespace, name) = (question.namespace(), question.name());
    match whom {
        Asks::Room(address) => {
            let asked = muc::read(question, kind)?;
            let asked = ClusterQuestion::Room(address.to_owned(), asked);
            return Some(Question::Cluster(asked));
        }
        Asks::Rooms => {
            return match (kind, namespace) {
                ("get", ns::DISCO_INFO) => Some(Question::Answer(Some(muc::service()))),
                ("get", ns::DISCO_ITEMS) => Some(Question::Cluster(ClusterQuestion::Rooms)),
                _ => None,
            };
        }
        Asks::Uploads(bytes_max) => {
            return match (kind, namespace) {
                ("get", ns::DISCO_INFO) => {
                    Some(Question::Answer(Some(http_upload::service(bytes_max))))
                }
                ("get", ns::UPLOAD) => {
                    Some(Question::Cluster(ClusterQuestion::Slot(question.clone())))
                }
                _ => None,
            };
        }
        Asks::Server(_) | Asks::Account | Asks::Other(_) => {}
    }
    let publisher = match whom {
        Asks::Other(address) => address,
        _ => own,
    };
    if [ns::PUBSUB, ns::PUBSUB_OWNER].contains(&namespace) {
        return pubsub::read(question, whom == Asks::Account, publisher).map(of_topic);
    }
    if let Asks::Other(address) = whom {
        let address = address.to_owned();
        return match (kind, namespace, name) {
            ("get", ns::CARD, "vCard") => Some(of_people(PeopleQuestion::Profile(address))),
            ("get", ns::LAST_SEEN, "query") => Some(of_people(PeopleQuestion::LastSeen(address))),
            // Says nothing about whether there is such an account.
            ("get", ns::DISCO_INFO, "query") if question.attribute("node").is_none() => {
                Some(Question::Answer(Some(about(whom))))
            }
            ("get", ns::DISCO_ITEMS, "query") => Some(of_topic(TopicQuestion::Topics(address))),
            _ => None,
        };
    }
    Some(match (kind, namespace, name) {
        ("get", ns::PING, "ping") | ("set", ns::SESSION, "session") => Question::Answer(None),
        ("get", ns::DISCO_INFO, "query") if question.attribute("node").is_none() => {
            Question::Answer(Some(about(whom)))
        }
        ("get", ns::DISCO_ITEMS, "query") if whom == Asks::Account => {
            of_topic(TopicQuestion::Topics(own.to_owned()))
        }
        ("get", ns::DISCO_ITEMS, "query") => {
            let services = match whom {
                Asks::Server(domains) => domains,
                _ => &[],
            };
            let item =
                |domain: &String| Element::new(ns::DISCO_ITEMS, "item").with("jid", &**domain);
            let service = services.iter().map(item);
            let items = Element::new(ns::DISCO_ITEMS, "query");
            Question::Answer(Some(items.holding_all(service)))
        }
        ("get", ns::UPLOAD, "request") if whom != Asks::Account => {
            Question::Cluster(ClusterQuestion::Slot(question.clone()))
        }
        ("set", ns::CARBONS, "enable") => Question::Carbons(true),
        ("set", ns::CARBONS, "disable") => Question::Carbons(false),
        ("get", ns::PRIVATE, "query") => {
            of_topic(TopicQuestion::Private(question.children().next()?.clone()))
        }
        ("set", ns::PRIVATE, "query") => of_topic(TopicQuestion::SetPrivate(
            question.children().next()?.clone(),
        )),
        _ => of_people(roster::read(question, kind, own)?),
    })
}

fn of_people(question: PeopleQuestion) -> Question {
    Question::Cluster(ClusterQuestion::People(question))
}

fn of_topic(question: TopicQuestion) -> Question {
    Question::Cluster(ClusterQuestion::Topic(question))
}

/// Carries a question out, and returns the content of the answer.
pub(crate) async fn answer(
    xmpp: &Xmpp,
    by: &Identity,
    question: ClusterQuestion,
) -> Result<Option<Element>, Failure> {
    match question {
        ClusterQuestion::People(asked) => roster::answer(xmpp, by, asked).await,
        ClusterQuestion::Topic(asked) => pubsub::answer(xmpp, by, asked).await,
        ClusterQuestion::Room(address, asked) => {
            muc::answer(xmpp, by, &user(xmpp, &address)?, asked).await
        }
        ClusterQuestion::Rooms => muc::list(xmpp, by).await.map(Some),
        ClusterQuestion::Slot(request) => http_upload::slot(xmpp, by, &request).await.map(Some),
    }
}

fn about(whom: Asks<'_>) -> Element {
    let identity = |category, kind| {
        Element::new(ns::DISCO_INFO, "identity")
            .with("category", category)
            .with("type", kind)
    };
    let feature = |name: String| Element::new(ns::DISCO_INFO, "feature").with("var", name);
    let known = FEATURES.into_iter().map(|name| feature(name.to_owned()));
    let about = Element::new(ns::DISCO_INFO, "query");
    if let Asks::Server(_) = whom {
        let server = identity("server", "im").with("name", "Roost");
        return about.holding(server).holding_all(known);
    }
    let published = PUBSUB_FEATURES.into_iter();
    let published = published.map(|name| feature(format!("{}#{name}", ns::PUBSUB)));
    about
        .holding(identity("account", "registered"))
        .holding(identity("pubsub", "pep"))
        .holding_all(known)
        .holding(feature(ns::PUBSUB.to_owned()))
        // Clients of the older format see the same rooms.
        .holding(feature(format!("{}#compat", ns::BOOKMARKS)))
        .holding_all(published)
}
