//! IQ requests from clients to the server (RFC 6120, section 8.2.3).

use roost_messaging::accounts::Identity;

use crate::context::{Failure, Xmpp, resolve_user, to_failure};
use crate::muc::RoomRequest;
use crate::pubsub::PubsubRequest;
use crate::roster_blocklist_vcard::RosterRequest;
use crate::xml::Element;
use crate::{external_services, http_upload, muc, ns, pubsub, roster_blocklist_vcard};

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
    /// A request for the STUN and TURN servers (XEP-0215).
    CallServers(Element),
}

/// Parses an IQ's payload. Returns `None` if the server does not support it.
pub(crate) fn parse(
    payload: &Element,
    kind: &str,
    target: IqTarget<'_>,
    own_jid: &str,
) -> Option<IqAction> {
    use IqTarget::{MucService, OtherAccount, OwnAccount, Room, Server, UploadService};

    let respond = |content| IqAction::Respond(Some(content));
    // No entity has discovery nodes, and no other request has this attribute.
    if payload.attribute("node").is_some() {
        return None;
    }
    Some(match (target, kind, payload.namespace(), payload.name()) {
        (Room(address), ..) => IqAction::Cluster(ClusterRequest::Room(
            address.to_owned(),
            muc::parse(payload, kind)?,
        )),
        (MucService, "get", ns::DISCO_INFO, "query") => respond(muc::service_info()),
        (MucService, "get", ns::DISCO_ITEMS, "query") => {
            IqAction::Cluster(ClusterRequest::ListRooms)
        }
        (UploadService(bytes_max), "get", ns::DISCO_INFO, "query") => {
            respond(http_upload::service_info(bytes_max))
        }
        (UploadService(_) | Server(_), "get", ns::UPLOAD, "request") => {
            IqAction::Cluster(ClusterRequest::UploadSlot(payload.clone()))
        }
        (MucService | UploadService(_), ..) => return None,
        // The response is the same for every JID, so it does not reveal whether the account exists.
        (_, "get", ns::DISCO_INFO, "query") => respond(disco_info(target)),
        (Server(domains), "get", ns::DISCO_ITEMS, "query") => {
            let item = |domain| Element::new(ns::DISCO_ITEMS, "item").with("jid", domain);
            respond(Element::new(ns::DISCO_ITEMS, "query").with_children(domains.iter().map(item)))
        }
        (Server(_) | OwnAccount, "get", ns::EXTERNAL_SERVICES, "services" | "credentials") => {
            IqAction::Cluster(ClusterRequest::CallServers(payload.clone()))
        }
        (OtherAccount(address), "get", ns::DISCO_ITEMS, "query") => {
            pubsub_action(PubsubRequest::Topics(address.to_owned()))
        }
        (OtherAccount(address), _, ns::PUBSUB, "pubsub") => {
            pubsub_action(pubsub::parse(payload, kind, false, address)?)
        }
        (OtherAccount(address), "get", ns::VCARD, "vCard") => {
            roster_action(RosterRequest::Profile(address.to_owned()))
        }
        (OtherAccount(address), "get", ns::LAST_ACTIVITY, "query") => {
            roster_action(RosterRequest::LastSeen(address.to_owned()))
        }
        (OtherAccount(_), ..) | (Server(_), _, ns::VCARD, _) => return None,
        (OwnAccount, "get", ns::DISCO_ITEMS, "query") => {
            pubsub_action(PubsubRequest::Topics(own_jid.to_owned()))
        }
        (OwnAccount, _, ns::PUBSUB | ns::PUBSUB_OWNER, "pubsub") => {
            pubsub_action(pubsub::parse(payload, kind, true, own_jid)?)
        }
        // Some clients address the remaining requests for their account to the server.
        (_, "get", ns::PING, "ping") | (_, "set", ns::SESSION, "session") => {
            IqAction::Respond(None)
        }
        (_, "set", ns::CARBONS, "enable") => IqAction::SetCarbons(true),
        (_, "set", ns::CARBONS, "disable") => IqAction::SetCarbons(false),
        (_, "get", ns::PRIVATE, "query") => {
            pubsub_action(PubsubRequest::Private(payload.only_child()?.clone()))
        }
        (_, "set", ns::PRIVATE, "query") => {
            pubsub_action(PubsubRequest::SetPrivate(payload.only_child()?.clone()))
        }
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
        ClusterRequest::CallServers(request) => {
            let servers = xmpp.services.call_servers(identity).await;
            let response = external_services::response(&request, &servers.map_err(to_failure)?);
            let missing = || ("item-not-found", "no such server".to_owned());
            response.map(Some).ok_or_else(missing)
        }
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
        let external_services = feature(ns::EXTERNAL_SERVICES.to_owned());
        return (query.with_child(server).with_children(features)).with_child(external_services);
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
