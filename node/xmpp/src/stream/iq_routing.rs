//! Routes the client's iq stanzas to the server or to other users' clients.

use std::sync::Arc;

use roost_base::ids::UserId;
use roost_messaging::accounts::ephemeral;
use roost_proto::v1::{XmppIq, ephemeral_event};
use tokio::time::Instant;

use super::groupchat::not_in_room;
use super::{Outcome, Stream};
use crate::context::{Failure, resolve_user};
use crate::iq::{ClusterRequest, IqAction, IqTarget};
use crate::roster_blocklist_vcard::RosterRequest;
use crate::transport::Transport;
use crate::xml::Element;
use crate::{element_allowlist, forwarded_iqs, iq, message_translation, ns, pubsub};

/// Maximum size of an iq request or response forwarded to another client. A call offer takes a few
/// thousand bytes.
const FORWARDED_IQ_BYTES_MAX: usize = 16 * 1024;

/// Id of the server's request for the client's capabilities.
const CAPABILITIES_ID: &str = "roost-capabilities";

impl Stream {
    pub(super) fn handle_iq(&mut self, transport: &mut impl Transport, iq: Element) {
        let is_request = matches!(iq.attribute("type"), Some("get" | "set"));
        let is_response = matches!(iq.attribute("type"), Some("result" | "error"));
        let device = iq.attribute("to").and_then(|to| self.parse_device_jid(to));
        if is_response {
            if let Some((user, device)) = device {
                return self.forward_iq(iq, false, user, device);
            }
            let id = iq.attribute("id").unwrap_or_default();
            if !self.handle_pong(id) && id == CAPABILITIES_ID {
                self.handle_capabilities(&iq);
            }
            return self.track_stanza(async { Outcome::Done });
        }
        let Some(payload) = iq.only_child().filter(|_| is_request) else {
            let reason = "an iq request must have the type get or set, and one child".to_owned();
            return self.reject(transport, &iq, ("bad-request", reason));
        };
        if let Some((user, device)) = device {
            return self.forward_iq(iq, true, user, device);
        }
        let content = match self.route_iq(&iq, payload) {
            Ok(IqAction::Respond(content)) => content,
            Ok(IqAction::SetCarbons(enabled)) => {
                self.inbox.wants_carbons = enabled;
                None
            }
            Ok(IqAction::Cluster(request)) => return self.query_cluster(iq, request),
            Err(failure) => return self.reject(transport, &iq, failure),
        };
        let response = message_translation::iq_result(&iq, &self.inbox.full_jid, content);
        if payload.is(ns::PING, "ping") {
            self.send_pong(transport, response)
        } else {
            self.send_stanza(transport, response)
        }
        self.track_stanza(async { Outcome::Done });
    }

    /// Decides how to handle a request that is not addressed to another device.
    fn route_iq(&self, iq: &Element, payload: &Element) -> Result<IqAction, Failure> {
        let kind = iq.attribute("type").unwrap_or_default();
        let own_jid = &*self.inbox.bare_jid;
        let service_domains = [self.xmpp.muc_domain(), self.xmpp.upload_domain()];
        let [muc_domain, upload_domain] = &service_domains;
        let unsupported = || {
            (
                "service-unavailable",
                "this request is not supported".to_owned(),
            )
        };
        let target = match iq.attribute("to").unwrap_or(own_jid) {
            to if to == own_jid || to == self.inbox.full_jid => IqTarget::OwnAccount,
            to if to == self.xmpp.domain() => IqTarget::Server(&service_domains),
            to if to == upload_domain => {
                IqTarget::UploadService(self.xmpp.services.context.settings().media.file_bytes_max)
            }
            to if to == muc_domain => IqTarget::MucService,
            to => {
                let id = resolve_user(&self.xmpp, to)?;
                let occupant = || {
                    self.xmpp
                        .occupant_jid(id.as_str(), self.identity.user.as_str())
                };
                match (UserId::is_group(id.as_str()), to.contains('/')) {
                    (false, false) => IqTarget::OtherAccount(to),
                    (true, false) => IqTarget::Room(to),
                    (true, true) if !self.is_in_room(&id) => return Err(not_in_room()),
                    // A self-ping (XEP-0410).
                    (true, true) if payload.is(ns::PING, "ping") && to == occupant() => {
                        return Ok(IqAction::Respond(None));
                    }
                    (_, true) => return Err(unsupported()),
                }
            }
        };
        iq::parse(payload, kind, target, own_jid).ok_or_else(unsupported)
    }

    /// Handles a request that requires a response from the cluster.
    fn query_cluster(&mut self, iq: Element, request: ClusterRequest) {
        self.inbox.wants_block_pushes |=
            request == ClusterRequest::Roster(RosterRequest::Blocklist);
        let xmpp = Arc::clone(&self.xmpp);
        let caller = self.identity.clone();
        let full_jid = self.inbox.full_jid.clone();
        self.cluster_requests += 1;
        self.track_stanza(async move {
            let response = match iq::handle(&xmpp, &caller, request).await {
                Ok(content) => message_translation::iq_result(&iq, &full_jid, content),
                Err((condition, reason)) => {
                    message_translation::stanza_error(&iq, &full_jid, condition, Some(&reason))
                }
            };
            Outcome::ClusterResponse(vec![response])
        });
    }

    /// Returns the group that a room JID refers to.
    pub(super) fn parse_room_jid(&self, address: &str) -> Option<UserId> {
        let group = self.xmpp.parse_jid(address).ok();
        group.filter(|group| UserId::is_group(group.as_str()))
    }

    /// Returns the user and device that a full JID refers to, unless it is this stream's own
    /// device.
    fn parse_device_jid(&self, address: &str) -> Option<(UserId, u32)> {
        let (_, resource) = address.split_once('/')?;
        if address == self.inbox.full_jid {
            return None;
        }
        let user = self.xmpp.parse_jid(address).ok();
        let user = user.filter(|user| !UserId::is_group(user.as_str()))?;
        Some((user, resource.parse().ok()?))
    }

    /// Forwards an iq request or response to a device (RFC 6121, section 8.5.3).
    fn forward_iq(&mut self, iq: Element, is_request: bool, user: UserId, device: u32) {
        let request = forwarded_iqs::Request {
            device: self.xmpp.full_jid(user.as_str(), device),
            id: iq.attribute("id").unwrap_or_default().to_owned(),
        };
        if is_request {
            if self.forwarded_iqs.is_full() {
                let error = self.device_error(request, "resource-constraint");
                return self.track_stanza(async { Outcome::Respond(vec![error]) });
            }
            self.forwarded_iqs.push(request.clone(), Instant::now());
        }
        let xmpp = Arc::clone(&self.xmpp);
        let caller = self.identity.clone();
        self.track_stanza(async move {
            let stanza = iq.to_xml();
            let is_allowed = stanza.len() <= FORWARDED_IQ_BYTES_MAX
                && iq.children().all(element_allowlist::is_allowed_in_iq);
            let bytes = stanza.len();
            let event = ephemeral_event::Event::Iq(XmppIq {
                to_device: device,
                stanza,
                is_response: !is_request,
            });
            let device_count = match xmpp.services.sessions() {
                Ok(sessions) if is_allowed && sessions.admit_ephemeral_event(&caller, bytes) => {
                    let request = ephemeral::request(&caller, user.to_string(), Some(event), false);
                    ephemeral::send(&sessions.router, request).await
                }
                _ => 0,
            };
            if device_count == 0 && is_request {
                Outcome::NotForwarded(request)
            } else {
                Outcome::Done
            }
        });
    }

    /// Builds the error that the server returns in place of a device's response.
    pub(super) fn device_error(
        &self,
        request: forwarded_iqs::Request,
        condition: &'static str,
    ) -> Element {
        let iq = Element::new(ns::CLIENT, "iq")
            .with("id", request.id)
            .with("to", request.device);
        message_translation::stanza_error(&iq, &self.inbox.full_jid, condition, None)
    }

    /// Requests the client's capabilities if its presence shows that they have changed (XEP-0115).
    pub(super) fn request_capabilities(
        &mut self,
        transport: &mut impl Transport,
        presence: &Element,
    ) {
        let Some(caps) = presence.child(ns::CAPABILITIES, "c") else {
            return;
        };
        let attribute = |name| caps.attribute(name).unwrap_or_default();
        let node = format!("{}#{}", attribute("node"), attribute("ver"));
        if node == self.capabilities {
            return;
        }
        let disco_info = Element::new(ns::DISCO_INFO, "query").with("node", &*node);
        let request = Element::new(ns::CLIENT, "iq")
            .with("type", "get")
            .with("id", CAPABILITIES_ID)
            .with("from", &*self.inbox.bare_jid)
            .with("to", &*self.inbox.full_jid);
        self.capabilities = node;
        // Most clients do, and would show a needless invitation that arrived before their response.
        self.inbox.follows_bookmarks = true;
        self.send_stanza(transport, request.with_child(disco_info));
    }

    fn handle_capabilities(&mut self, response: &Element) {
        let disco_info = response.child(ns::DISCO_INFO, "query");
        let interests = disco_info.map(pubsub::parse_interests).unwrap_or_default();
        let is_first = self.interests.is_empty() && !interests.is_empty();
        self.inbox.follows_bookmarks = interests.iter().any(|topic| topic == ns::BOOKMARKS);
        self.interests = interests.into();
        if is_first {
            self.fetch_all_latest_items();
        }
    }
}
