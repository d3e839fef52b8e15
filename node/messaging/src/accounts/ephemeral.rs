//! Signals to other people: what may be lost, such as that somebody is online, or has published something.
//!
//! A signal goes to the leader of the recipient's shard, which knows the recipient's sessions and whom the recipient wants to hear.

use std::time::Duration;

use futures::{StreamExt as _, stream};
use prost::Message as _;
use roost_base::types::UserId;
use roost_cluster::router::Router;
use roost_proto::peer::{
    EphemeralRequest, ReadAccount, ReadContacts, shard_request, shard_response,
};
use roost_proto::storage::FanOut;
use roost_proto::v1::{Contact, EphemeralEvent, Presence, ephemeral_event};

use super::Identity;

/// People who are told at the same time.
const TOLD_AT_ONCE: usize = 16;

/// Time limit for passing on one signal.
const LATE_AFTER: Duration = Duration::from_secs(2);

/// Whom a user's presence and news concern.
pub(crate) struct Audience {
    contacts: Vec<Contact>,
    blocked: Vec<String>,
    has_other_devices: bool,
    /// The device has a session that receives its queue.
    pub(crate) is_attached: bool,
}

impl Audience {
    /// `None` if the user's shard does not answer.
    pub(crate) async fn of(router: &Router, by: &Identity) -> Option<Self> {
        let within = router.context.request_timeout;
        let ask = |request| router.request(by.shard, request, within);
        let contacts = ask(shard_request::Request::ReadContacts(ReadContacts {
            user: by.user.to_string(),
            device: by.device,
        }));
        let account = ask(shard_request::Request::ReadAccount(ReadAccount {
            user: by.user.to_string(),
        }));
        match (contacts.await, account.await) {
            (
                Ok(shard_response::Response::Contacts(known)),
                Ok(shard_response::Response::Account(account)),
            ) => Some(Self {
                contacts: known.contacts,
                blocked: account.blocked,
                has_other_devices: account.devices.len() > 1,
                is_attached: known.is_attached,
            }),
            _ => None,
        }
    }

    /// Only the user's own devices.
    pub(crate) fn alone(self) -> Self {
        Self {
            contacts: Vec::new(),
            ..self
        }
    }

    /// Tells every contact that may see when the user is online, and the user's other devices. With `asks`, they answer with their
    /// own presence. Blocked contacts see the user offline, and get no news. Returns the number and size of the signals.
    pub(crate) async fn tell(
        self,
        router: &Router,
        by: &Identity,
        said: &ephemeral_event::Event,
        asks: bool,
    ) -> FanOut {
        // The device itself also hears of what it has published.
        let is_presence = matches!(said, ephemeral_event::Event::Presence(_));
        let own = (by.user.to_string(), Some(said.clone()), asks);
        let own = (self.has_other_devices || !is_presence).then_some(own);
        let signals = self.contacts.into_iter().filter_map(|contact| {
            let shown = match said {
                said if !self.blocked.contains(&contact.user) => Some(said.clone()),
                ephemeral_event::Event::Presence(_) => {
                    Some(ephemeral_event::Event::Presence(Presence::default()))
                }
                _ => None,
            };
            let (shown, asks) = (
                shown.filter(|_| contact.is_subscriber),
                asks && contact.is_subscribed,
            );
            let is_needed = shown.is_some() || asks;
            is_needed.then_some((contact.user, shown, asks))
        });
        let mut fan_out = FanOut::default();
        let requests = own.into_iter().chain(signals).map(|(to, said, asks)| {
            let request = request(by, to, said, asks);
            fan_out.entries += 1;
            fan_out.bytes += request.encoded_len() as u64;
            request
        });
        stream::iter(requests)
            .for_each_concurrent(TOLD_AT_ONCE, async |request| {
                send(router, request).await;
            })
            .await;
        fan_out
    }
}

/// Tells `to` that these devices of the user are offline.
pub(super) async fn appear_offline(router: &Router, by: &Identity, devices: Vec<u32>, to: &UserId) {
    let offline = async |device| {
        let by = Identity {
            device,
            ..by.clone()
        };
        let said = ephemeral_event::Event::Presence(Presence::default());
        send(router, request(&by, to.to_string(), Some(said), false)).await;
    };
    futures::future::join_all(devices.into_iter().map(offline)).await;
}

/// A signal of this device. With `asks`, the recipient answers with the own presence.
pub fn request(
    by: &Identity,
    to: String,
    signal: Option<ephemeral_event::Event>,
    asks: bool,
) -> EphemeralRequest {
    EphemeralRequest {
        event: Some(EphemeralEvent {
            to,
            from: by.user.to_string(),
            device: by.device,
            event: signal,
        }),
        wants_presence: asks,
    }
}

/// Sends a signal. Returns how many devices it was passed to.
pub async fn send(router: &Router, said: EphemeralRequest) -> u32 {
    let to = said.event.as_ref().map(|signal| UserId::parse(&signal.to));
    let Some(Ok(to)) = to else {
        return 0;
    };
    let request = shard_request::Request::Ephemeral(Box::new(said));
    match router
        .request(router.shard_of(&to), request, LATE_AFTER)
        .await
    {
        Ok(shard_response::Response::Ephemeral(passed)) => passed.devices,
        Ok(_) => 0,
        Err(error) => {
            tracing::debug!(%error, "a signal is lost");
            0
        }
    }
}
