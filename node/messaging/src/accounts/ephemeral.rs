//! Best-effort events for other users, such as presence and pubsub notifications.
//!
//! An event is sent to the leader of the recipient's shard, which tracks the recipient's sessions
//! and checks whether the recipient accepts events from the sender.

use std::time::Duration;

use futures::{StreamExt as _, stream};
use prost::Message as _;
use roost_base::ids::UserId;
use roost_cluster::router::Router;
use roost_proto::peer::{
    EphemeralRequest, ReadAccount, ReadContacts, ReadGroup, shard_request, shard_response,
};
use roost_proto::storage::FanOut;
use roost_proto::v1::{Contact, EphemeralEvent, GroupTyping, Presence, ephemeral_event};

use super::Identity;

/// Number of recipients notified concurrently.
const FAN_OUT_CONCURRENCY: usize = 16;

/// Maximum size of a group whose members get typing notifications.
const TYPING_MEMBERS_MAX: usize = 64;

/// Timeout for forwarding one event.
const SEND_TIMEOUT: Duration = Duration::from_secs(2);

/// The recipients of a user's presence and pubsub events.
pub(crate) struct Audience {
    contacts: Vec<Contact>,
    blocked: Vec<String>,
    has_other_devices: bool,
    /// Whether the device has a session that is receiving messages from its queue.
    pub(crate) is_attached: bool,
}

impl Audience {
    /// Loads the audience. Returns `None` if the user's shard does not respond.
    pub(crate) async fn load(router: &Router, identity: &Identity) -> Option<Self> {
        let timeout = router.context.request_timeout;
        let query = |request| router.request(identity.shard, request, timeout);
        let contacts = query(shard_request::Request::ReadContacts(ReadContacts {
            user: identity.user.to_string(),
            device: identity.device,
        }));
        let account = query(shard_request::Request::ReadAccount(ReadAccount {
            user: identity.user.to_string(),
        }));
        match (contacts.await, account.await) {
            (
                Ok(shard_response::Response::Contacts(list)),
                Ok(shard_response::Response::Account(account)),
            ) => Some(Self {
                contacts: list.contacts,
                blocked: account.blocked,
                has_other_devices: account.devices.len() > 1,
                is_attached: list.is_attached,
            }),
            _ => None,
        }
    }

    /// Restricts the audience to the user's own devices.
    pub(crate) fn own_devices_only(self) -> Self {
        Self {
            contacts: Vec::new(),
            ..self
        }
    }

    /// Sends the event to every contact who may see the user's presence, and to the user's other
    /// devices. If `wants_presence` is set, the recipients respond with their own presence. Blocked
    /// contacts see the user as offline and do not receive pubsub events. Returns the number and
    /// total size of the events.
    pub(crate) async fn broadcast(
        self,
        router: &Router,
        identity: &Identity,
        event: &ephemeral_event::Event,
        wants_presence: bool,
    ) -> FanOut {
        // The publishing device also receives its own pubsub events.
        let is_presence = matches!(event, ephemeral_event::Event::Presence(_));
        let own_event = (
            identity.user.to_string(),
            Some(event.clone()),
            wants_presence,
        );
        let own_event = (self.has_other_devices || !is_presence).then_some(own_event);
        let contact_events = self.contacts.into_iter().filter_map(|contact| {
            let visible_event = match event {
                event if !self.blocked.contains(&contact.user) => Some(event.clone()),
                ephemeral_event::Event::Presence(_) => {
                    Some(ephemeral_event::Event::Presence(Presence::default()))
                }
                _ => None,
            };
            let visible_event = visible_event.filter(|_| contact.is_subscriber);
            let wants_presence = wants_presence && contact.is_subscribed;
            let is_needed = visible_event.is_some() || wants_presence;
            is_needed.then_some((contact.user, visible_event, wants_presence))
        });
        let mut fan_out = FanOut::default();
        let requests =
            own_event
                .into_iter()
                .chain(contact_events)
                .map(|(to, event, wants_presence)| {
                    let request = request(identity, to, event, wants_presence);
                    fan_out.entries += 1;
                    fan_out.bytes += request.encoded_len() as u64;
                    request
                });
        stream::iter(requests)
            .for_each_concurrent(FAN_OUT_CONCURRENCY, async |request| {
                send(router, request).await;
            })
            .await;
        fan_out
    }
}

/// Sends a typing notification to the other members of a group, if the user is a member. Returns
/// the cost, which counts the members even if the group is too large, because they were read.
pub(crate) async fn send_group_typing(
    router: &Router,
    identity: &Identity,
    group: &UserId,
    is_typing: bool,
) -> FanOut {
    let read = shard_request::Request::ReadGroup(ReadGroup {
        group: group.to_string(),
        requester: identity.user.to_string(),
        is_for_backend: false,
    });
    let members = match router
        .request(router.shard_of(group), read, SEND_TIMEOUT)
        .await
    {
        Ok(shard_response::Response::Group(group)) => group.members,
        _ => Vec::new(),
    };
    let fan_out = FanOut {
        entries: members.len().min(TYPING_MEMBERS_MAX) as u64,
        bytes: 0,
    };
    if members.len() <= TYPING_MEMBERS_MAX {
        let event = ephemeral_event::Event::GroupTyping(GroupTyping {
            group: group.to_string(),
            is_typing,
        });
        let others = members
            .into_iter()
            .filter(|member| member.user != identity.user.as_str());
        let requests =
            others.map(|member| request(identity, member.user, Some(event.clone()), false));
        futures::future::join_all(requests.map(|request| send(router, request))).await;
    }
    fan_out
}

/// Notifies `to` that the given devices of the user are offline.
pub(super) async fn appear_offline(
    router: &Router,
    identity: &Identity,
    devices: Vec<u32>,
    to: &UserId,
) {
    let send_offline = async |device| {
        let identity = Identity {
            device,
            ..identity.clone()
        };
        let event = ephemeral_event::Event::Presence(Presence::default());
        send(
            router,
            request(&identity, to.to_string(), Some(event), false),
        )
        .await;
    };
    futures::future::join_all(devices.into_iter().map(send_offline)).await;
}

/// Builds an ephemeral event from this device. If `wants_presence` is set, the recipient responds
/// with their own presence.
pub fn request(
    identity: &Identity,
    to: String,
    event: Option<ephemeral_event::Event>,
    wants_presence: bool,
) -> EphemeralRequest {
    EphemeralRequest {
        event: Some(EphemeralEvent {
            to,
            from: identity.user.to_string(),
            device: identity.device,
            event,
        }),
        wants_presence,
    }
}

/// Sends an ephemeral event. Returns the number of devices it was delivered to.
pub async fn send(router: &Router, ephemeral: EphemeralRequest) -> u32 {
    let to = ephemeral
        .event
        .as_ref()
        .map(|event| UserId::parse(&event.to));
    let Some(Ok(to)) = to else {
        return 0;
    };
    let request = shard_request::Request::Ephemeral(Box::new(ephemeral));
    match router
        .request(router.shard_of(&to), request, SEND_TIMEOUT)
        .await
    {
        Ok(shard_response::Response::Ephemeral(response)) => response.devices,
        Ok(_) => 0,
        Err(error) => {
            tracing::debug!(%error, "dropped an ephemeral event");
            0
        }
    }
}
