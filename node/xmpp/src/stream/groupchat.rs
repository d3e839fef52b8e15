//! Handles group messages and the client's presence in rooms (XEP-0045).

use std::sync::Arc;

use roost_base::ids::UserId;
use roost_client::{Kind, SendResult};
use roost_proto::accounts::ChangeGroupRequest;
use roost_proto::v1::{Envelope, Reference, Relation};
use tokio::time::Instant;
use uuid::Uuid;

use super::sends::rejection_condition;
use super::{Outcome, Stream};
use crate::context::Failure;
use crate::group_sequencer::RoomState;
use crate::message_translation::Outgoing;
use crate::stream_error::CloseReason;
use crate::transport::Transport;
use crate::xml::Element;
use crate::{message_translation, muc, replies_and_edits};

impl Stream {
    /// Parses a moderator's retraction request (XEP-0425) into the group and the deletion to send.
    /// Returns `None` for any other iq.
    pub(super) fn parse_moderation(&self, iq: &Element) -> Option<(UserId, Outgoing)> {
        let id = replies_and_edits::moderation_target(iq)?;
        let group = self.parse_room_jid(iq.attribute("to")?)?;
        let chat = (group.as_str(), self.identity.user.as_str());
        let reference = self
            .inbox
            .message_ids
            .resolve_reference(chat, Relation::Deletion, id)?;
        let deletion = Outgoing {
            id: Uuid::new_v4().to_string(),
            kind: Kind::Text,
            // Leave the author empty so that apps receive the deletion as coming from the room,
            // even if their streams no longer have a record of the message.
            relates_to: Some(Reference {
                author: String::new(),
                ..reference
            }),
            ..Outgoing::default()
        };
        Some((group, deletion))
    }

    /// Sends `outgoing`, the message parsed from the client's `stanza`, to a group.
    pub(super) async fn send_to_group(
        &mut self,
        stanza: &Element,
        group: &UserId,
        outgoing: Outgoing,
    ) -> Result<(), CloseReason> {
        let (envelope, response) = self.submit(group, outgoing).await?;
        self.inbox.groups.record_send(group.as_str());
        let mut stanza = stanza.clone();
        stanza.retain(|_| false);
        self.track_stanza(async move { Outcome::SentToGroup(envelope, stanza, response.await) });
        Ok(())
    }

    /// Handles the group's response to a message, and returns the stanzas to send to the client
    /// immediately.
    pub(super) fn handle_group_response(
        &mut self,
        mut envelope: Envelope,
        stanza: &Element,
        response: &SendResult,
    ) -> Vec<Element> {
        let inbox = &mut self.inbox;
        let group = envelope.to.clone();
        if let Some(rejection) = &response.error {
            inbox.groups.record_response(&group, None, Instant::now());
            let condition = rejection_condition(rejection);
            let reason = Some(&*rejection.message);
            return vec![message_translation::stanza_error(
                stanza,
                &inbox.full_jid,
                condition,
                reason,
            )];
        }
        let message_ref = response.message_ref.unwrap_or_default();
        let id = stanza.attribute("id").unwrap_or_default();
        inbox.message_ids.record(&group, &envelope, message_ref, id);
        envelope.message_ref = Some(message_ref.into());
        inbox
            .groups
            .record_response(&group, Some(envelope), Instant::now());
        match stanza.name() {
            "iq" => vec![message_translation::iq_result(
                stanza,
                &inbox.full_jid,
                None,
            )],
            _ => Vec::new(),
        }
    }

    /// Adds the invited users to the group.
    pub(super) fn invite(&mut self, stanza: &Element, group: UserId, users: Vec<String>) {
        let xmpp = Arc::clone(&self.xmpp);
        let caller = self.identity.clone();
        let stanza = stanza.clone();
        let full_jid = self.inbox.full_jid.clone();
        let change = ChangeGroupRequest {
            add: users,
            ..ChangeGroupRequest::default()
        };
        self.track_stanza(async move {
            match muc::change_group(&xmpp, &caller, &group, change).await {
                Ok(()) => Outcome::Done,
                Err(failure) => Outcome::error(&stanza, &full_jid, failure),
            }
        });
    }

    /// Joins a room.
    pub(super) fn join_room(&mut self, stanza: Element) {
        let xmpp = Arc::clone(&self.xmpp);
        let caller = self.identity.clone();
        let full_jid = self.inbox.full_jid.clone();
        self.track_stanza(async move {
            match muc::join(&xmpp, &caller, &stanza, &full_jid).await {
                Ok((group, newest_seq, stanzas)) => Outcome::Joined(group, newest_seq, stanzas),
                Err(failure) => Outcome::error(&stanza, &full_jid, failure),
            }
        });
    }

    /// Handles a change of nickname or status in a room. Neither is supported, but apps send their
    /// status unprompted and take an error for a lost room, so that is answered with the unchanged
    /// presence.
    pub(super) async fn update_room_presence(
        &mut self,
        transport: &mut impl Transport,
        stanza: Element,
        group: UserId,
    ) -> Result<(), CloseReason> {
        if !self.is_in_room(&group) {
            // The join may still be pending.
            self.drain_pending(transport).await?;
        }
        let occupant = self
            .xmpp
            .occupant_jid(group.as_str(), self.identity.user.as_str());
        if !self.is_in_room(&group) {
            self.reject(transport, &stanza, not_in_room());
        } else if stanza.attribute("to") != Some(&occupant) {
            let reason = muc::FIXED_NICKNAME.to_owned();
            self.reject(transport, &stanza, ("not-acceptable", reason));
        } else {
            let xmpp = Arc::clone(&self.xmpp);
            let caller = self.identity.clone();
            let full_jid = self.inbox.full_jid.clone();
            self.cluster_requests += 1;
            self.track_stanza(async move {
                let presence = muc::own_presence(&xmpp, &caller, &group, &full_jid).await;
                Outcome::ClusterResponse(presence.unwrap_or_else(|(condition, reason)| {
                    vec![message_translation::stanza_error(
                        &stanza,
                        &full_jid,
                        condition,
                        Some(&reason),
                    )]
                }))
            });
        }
        Ok(())
    }

    /// Leaves a room. The user remains a member of the group.
    pub(super) fn leave_room(&mut self, transport: &mut impl Transport, group: &UserId) {
        self.inbox.groups.leave(group.as_str());
        let user = self.identity.user.as_str();
        let full_jid = &self.inbox.full_jid;
        let presence = muc::leave_presence(
            &self.xmpp,
            group.as_str(),
            user,
            full_jid,
            &[muc::SELF_PRESENCE],
        );
        self.send_stanza(transport, presence);
        self.track_stanza(async { Outcome::Done });
    }

    /// Whether the client is in the group's room. Clients check this with a self-ping (XEP-0410).
    pub(super) fn is_in_room(&self, group: &UserId) -> bool {
        self.inbox.groups.room_state(group.as_str()) == Some(RoomState::Joined)
    }
}

/// Returns the error for a request that only an occupant may send (XEP-0410, section 3.2).
pub(super) fn not_in_room() -> Failure {
    ("not-acceptable", "you are not in this room".to_owned())
}
