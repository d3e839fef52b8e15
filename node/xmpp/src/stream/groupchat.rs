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
use crate::group_sequencer::RoomState;
use crate::message_translation::{Outgoing, ParsedMessage};
use crate::stream_error::CloseReason;
use crate::transport::Transport;
use crate::xml::Element;
use crate::{context, message_translation, muc, ns, replies_and_edits};

impl Stream {
    /// Handles a message addressed to the room itself.
    pub(super) async fn handle_groupchat(
        &mut self,
        transport: &mut impl Transport,
        stanza: &Element,
        group: &UserId,
    ) -> Result<(), CloseReason> {
        let has_body = stanza.child(ns::CLIENT, "body").is_some();
        if let Some(subject) = stanza.child(ns::CLIENT, "subject").filter(|_| !has_body) {
            let change = ChangeGroupRequest {
                name: subject.text(),
                ..ChangeGroupRequest::default()
            };
            self.change_room(stanza, group, change);
            return Ok(());
        }
        match self.parse_message(transport, stanza, group).await? {
            ParsedMessage::Message(outgoing) => {
                return self.send_to_group(stanza, group, outgoing).await;
            }
            ParsedMessage::Displayed(id) => {
                if let Some(position) = self.inbox.find_message_to_mark_read(group.as_str(), &id) {
                    self.receipts.mark_read(position);
                }
            }
            ParsedMessage::Typing(_) | ParsedMessage::Ignored => {}
        }
        self.track_stanza(async { Outcome::Done });
        Ok(())
    }

    /// Handles an invitation (XEP-0045, section 7.8.2) or a private message to a member, which is
    /// delivered as a direct message.
    pub(super) async fn handle_invite_or_private(
        &mut self,
        transport: &mut impl Transport,
        stanza: &Element,
        group: &UserId,
    ) -> Result<(), CloseReason> {
        let muc_user = stanza.child(ns::MUC_USER, "x");
        if let Some(invitee) = muc_user.and_then(|muc_user| muc_user.child(ns::MUC_USER, "invite"))
        {
            match self
                .xmpp
                .parse_jid(invitee.attribute("to").unwrap_or_default())
            {
                Ok(invitee) => {
                    let change = ChangeGroupRequest {
                        add: vec![invitee.to_string()],
                        ..ChangeGroupRequest::default()
                    };
                    self.change_room(stanza, group, change);
                }
                Err(condition) => self.reject(transport, stanza, condition),
            }
            return Ok(());
        }
        let member = stanza.attribute("to").and_then(|to| to.split_once('/'));
        let member = member.and_then(|(_, nickname)| context::member_from_nickname(nickname));
        if let Some(member) = member
            && let ParsedMessage::Message(outgoing) =
                self.parse_message(transport, stanza, &member).await?
        {
            return self.send_to_user(&member, outgoing).await;
        }
        self.reject(transport, stanza, "bad-request");
        Ok(())
    }

    fn reject(
        &mut self,
        transport: &mut impl Transport,
        stanza: &Element,
        condition: &'static str,
    ) {
        let error =
            message_translation::stanza_error(stanza, &self.inbox.full_jid, condition, None);
        self.send_stanza(transport, error);
        self.track_stanza(async { Outcome::Done });
    }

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

    fn change_room(&mut self, stanza: &Element, group: &UserId, change: ChangeGroupRequest) {
        let xmpp = Arc::clone(&self.xmpp);
        let caller = self.identity.clone();
        let stanza = stanza.clone();
        let group = group.clone();
        let full_jid = self.inbox.full_jid.clone();
        self.track_stanza(async move {
            match muc::change_group(&xmpp, &caller, &group, change).await {
                Ok(()) => Outcome::Done,
                Err(failure) => Outcome::error(&stanza, &full_jid, failure),
            }
        });
    }

    /// Joins a room. Presence updates in a room that the client has already joined are ignored.
    pub(super) fn join_room(&mut self, stanza: Element) {
        if stanza.child(ns::MUC, "x").is_none() {
            return self.track_stanza(async { Outcome::Done });
        }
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
