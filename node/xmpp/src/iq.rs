//! IQ requests from clients to the server (RFC 6120, section 8.2.3).

use roost_messaging::accounts::Identity;

use crate::context::{Failure, Xmpp, resolve_user};
use crate::muc::RoomRequest;
use crate::pubsub::PubsubRequest;
use crate::roster_blocklist_vcard::RosterRequest;
use crate::xml::Element;
use crate::{http_upload, muc, ns, pubsub, roster_blocklist_vcard};

/// Features that the server advertises (XEP-0030).
const FEATURES: [&str; 9] = [
    ns::BLOCKING,
    ns::CARBONS,
    ns::VCARD,
    ns::DISCO_INFO,
    ns::DISCO_ITEMS,
    ns::STANZA_IDS,
    ns::LAST_ACTIVITY,
    ns::PING,
    ns::RECEIPTS,
];

/// Additional features of an account: the parts of XEP-0060 that personal eventing needs.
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

/// The entity that an IQ is addressed to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum IqTarget<'a> {
    /// The server itself, with the domains of its services.
    Server(&'a [String]),
    /// The upload service, with its maximum file size in bytes.
    UploadService(u64),
    /// The MUC service, which hosts the groups.
    MucService,
    /// The group with this JID.
    Room(&'a str),
    /// The user's own account.
    OwnAccount,
    /// The account of another user, who has this JID.
    OtherAccount(&'a str),
}

/// The action that an IQ requires.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum IqAction {
    /// Respond with this payload.
    Respond(Option<Element>),
    /// Enable or disable message carbons (XEP-0280).
    SetCarbons(bool),
    /// Send a request to the cluster.
    Cluster(ClusterRequest),
}

/// A request that the cluster handles.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ClusterRequest {
    Roster(RosterRequest),
    /// A request for items that the user or others have published.
    Pubsub(PubsubRequest),
    /// A request to the room with this JID.
    Room(String, RoomRequest),
    /// A request for the list of the user's rooms.
    ListRooms,
    /// A request for an upload slot (XEP-0363).
    UploadSlot(Element),
}

/// Parses an IQ's payload. Returns `None` if the server does not support it.
pub(crate) fn parse(
    payload: &Element,
    kind: &str,
    target: IqTarget<'_>,
    own_jid: &str,
) -> Option<IqAction> {
    let namespace = payload.namespace();
    let name = payload.name();
    match target {
        IqTarget::Room(address) => {
            let request = muc::parse(payload, kind)?;
            let request = ClusterRequest::Room(address.to_owned(), request);
            return Some(IqAction::Cluster(request));
        }
        IqTarget::MucService => {
            return match (kind, namespace) {
                ("get", ns::DISCO_INFO) => Some(IqAction::Respond(Some(muc::service_info()))),
                ("get", ns::DISCO_ITEMS) => Some(IqAction::Cluster(ClusterRequest::ListRooms)),
                _ => None,
            };
        }
        IqTarget::UploadService(bytes_max) => {
            return match (kind, namespace) {
                ("get", ns::DISCO_INFO) => Some(IqAction::Respond(Some(
                    http_upload::service_info(bytes_max),
                ))),
                ("get", ns::UPLOAD) => Some(IqAction::Cluster(ClusterRequest::UploadSlot(
                    payload.clone(),
                ))),
                _ => None,
            };
        }
        IqTarget::Server(_) | IqTarget::OwnAccount | IqTarget::OtherAccount(_) => {}
    }
    let publisher = match target {
        IqTarget::OtherAccount(address) => address,
        _ => own_jid,
    };
    if [ns::PUBSUB, ns::PUBSUB_OWNER].contains(&namespace) {
        return pubsub::parse(payload, target == IqTarget::OwnAccount, publisher)
            .map(pubsub_action);
    }
    if let IqTarget::OtherAccount(address) = target {
        let address = address.to_owned();
        return match (kind, namespace, name) {
            ("get", ns::VCARD, "vCard") => Some(roster_action(RosterRequest::Profile(address))),
            ("get", ns::LAST_ACTIVITY, "query") => {
                Some(roster_action(RosterRequest::LastSeen(address)))
            }
            // The response is the same for every JID, so it does not reveal whether the account
            // exists.
            ("get", ns::DISCO_INFO, "query") if payload.attribute("node").is_none() => {
                Some(IqAction::Respond(Some(disco_info(target))))
            }
            ("get", ns::DISCO_ITEMS, "query") => {
                Some(pubsub_action(PubsubRequest::Topics(address)))
            }
            _ => None,
        };
    }
    Some(match (kind, namespace, name) {
        ("get", ns::PING, "ping") | ("set", ns::SESSION, "session") => IqAction::Respond(None),
        ("get", ns::DISCO_INFO, "query") if payload.attribute("node").is_none() => {
            IqAction::Respond(Some(disco_info(target)))
        }
        ("get", ns::DISCO_ITEMS, "query") if target == IqTarget::OwnAccount => {
            pubsub_action(PubsubRequest::Topics(own_jid.to_owned()))
        }
        ("get", ns::DISCO_ITEMS, "query") => {
            let services = match target {
                IqTarget::Server(domains) => domains,
                _ => &[],
            };
            let item =
                |domain: &String| Element::new(ns::DISCO_ITEMS, "item").with("jid", &**domain);
            let service_items = services.iter().map(item);
            let items = Element::new(ns::DISCO_ITEMS, "query");
            IqAction::Respond(Some(items.with_children(service_items)))
        }
        ("get", ns::UPLOAD, "request") if target != IqTarget::OwnAccount => {
            IqAction::Cluster(ClusterRequest::UploadSlot(payload.clone()))
        }
        ("set", ns::CARBONS, "enable") => IqAction::SetCarbons(true),
        ("set", ns::CARBONS, "disable") => IqAction::SetCarbons(false),
        ("get", ns::PRIVATE, "query") => {
            pubsub_action(PubsubRequest::Private(payload.children().next()?.clone()))
        }
        ("set", ns::PRIVATE, "query") => pubsub_action(PubsubRequest::SetPrivate(
            payload.children().next()?.clone(),
        )),
        _ => roster_action(roster_blocklist_vcard::parse(payload, kind, own_jid)?),
    })
}

fn roster_action(request: RosterRequest) -> IqAction {
    IqAction::Cluster(ClusterRequest::Roster(request))
}

fn pubsub_action(request: PubsubRequest) -> IqAction {
    IqAction::Cluster(ClusterRequest::Pubsub(request))
}

/// Executes a request and returns the payload of the response.
pub(crate) async fn handle(
    xmpp: &Xmpp,
    identity: &Identity,
    cluster_request: ClusterRequest,
) -> Result<Option<Element>, Failure> {
    match cluster_request {
        ClusterRequest::Roster(inner) => {
            roster_blocklist_vcard::handle(xmpp, identity, inner).await
        }
        ClusterRequest::Pubsub(inner) => pubsub::handle(xmpp, identity, inner).await,
        ClusterRequest::Room(address, inner) => {
            muc::handle(xmpp, identity, &resolve_user(xmpp, &address)?, inner).await
        }
        ClusterRequest::ListRooms => muc::list_rooms(xmpp, identity).await.map(Some),
        ClusterRequest::UploadSlot(request) => http_upload::create_slot(xmpp, identity, &request)
            .await
            .map(Some),
    }
}

fn disco_info(target: IqTarget<'_>) -> Element {
    let identity = |category, kind| {
        Element::new(ns::DISCO_INFO, "identity")
            .with("category", category)
            .with("type", kind)
    };
    let feature = |name: String| Element::new(ns::DISCO_INFO, "feature").with("var", name);
    let features = FEATURES.into_iter().map(|name| feature(name.to_owned()));
    let query = Element::new(ns::DISCO_INFO, "query");
    if let IqTarget::Server(_) = target {
        let server = identity("server", "im").with("name", "Roost");
        return query.with_child(server).with_children(features);
    }
    let pubsub_features = PUBSUB_FEATURES.into_iter();
    let pubsub_features = pubsub_features.map(|name| feature(format!("{}#{name}", ns::PUBSUB)));
    query
        .with_child(identity("account", "registered"))
        .with_child(identity("pubsub", "pep"))
        .with_children(features)
        .with_child(feature(ns::PUBSUB.to_owned()))
        // Clients that use an older bookmark format see the same rooms (XEP-0402, section 5.3).
        // Gajim follows bookmark events only if both features are advertised.
        .with_child(feature(format!("{}#compat", ns::BOOKMARKS)))
        .with_child(feature(format!("{}#compat-pep", ns::BOOKMARKS)))
        .with_children(pubsub_features)
}
