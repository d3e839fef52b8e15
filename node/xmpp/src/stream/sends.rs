//! Handles the client's outgoing messages and their receipts.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::join;
use roost_base::ids::UserId;
use roost_client::{Code, SendHandle, SendOptions, SendResult, ServerError, Status};
use roost_proto::v1::{Envelope, Relation};
use roost_state::shard::{MESSAGE_IDS_TOPIC, PENDING_RECEIPTS_TOPIC};

use super::{Outcome, Stream, close_reason};
use crate::addressing::{self, MessageRequest};
use crate::message_translation::{Outgoing, ParsedMessage};
use crate::receipt_tracker::{SentMessage, StatusUpdate};
use crate::stream_error::CloseReason;
use crate::transport::Transport;
use crate::xml::Element;
use crate::{context, http_upload, message_translation, ns, replies_and_edits};

/// Time to live of a voice or video call invitation. Callers rarely wait longer, and the callee's
/// app would ring no matter how late the invitation arrived.
const CALL_TTL: Duration = Duration::from_secs(2 * 60);

impl Stream {
    pub(super) async fn handle_message(
        &mut self,
        transport: &mut impl Transport,
        stanza: &Element,
    ) -> Result<(), CloseReason> {
        let to = match addressing::parse_message(&self.xmpp, &self.identity.user, stanza) {
            Ok(MessageRequest::Send(to)) => to,
            Ok(MessageRequest::Invite(group, users)) => {
                self.invite(stanza, group, users);
                return Ok(());
            }
            Err(failure) => {
                self.reject(transport, stanza, failure);
                return Ok(());
            }
        };
        let is_group = UserId::is_group(to.as_str());
        match self.parse_message(transport, stanza, &to).await? {
            ParsedMessage::Message(message) if is_group => {
                return self.send_to_group(stanza, &to, message).await;
            }
            ParsedMessage::Message(message) => return self.send_to_user(&to, message).await,
            ParsedMessage::Displayed(id) => {
                if !self.inbox.message_ids.is_note_loaded() {
                    // The marker may refer to a message from a previous stream.
                    self.drain_pending(transport).await?;
                }
                if let Some(position) = self.inbox.find_message_to_mark_read(to.as_str(), &id) {
                    self.receipts.mark_read(position);
                }
            }
            ParsedMessage::Typing(typing) if !is_group => {
                let result = self.client.set_typing(to.as_str(), typing).await;
                result.map_err(|error| close_reason(&error))?;
            }
            ParsedMessage::Typing(_) | ParsedMessage::Ignored => {}
            ParsedMessage::Unsupported => {
                let reason = "the message has no content that the server forwards".to_owned();
                self.reject(transport, stanza, ("feature-not-implemented", reason));
                return Ok(());
            }
        }
        self.track_stanza(async { Outcome::Done });
        Ok(())
    }

    /// Parses a message to a user or group, resolving the earlier message that it refers to and the
    /// file that it links to.
    async fn parse_message(
        &mut self,
        transport: &mut impl Transport,
        stanza: &Element,
        to: &UserId,
    ) -> Result<ParsedMessage, CloseReason> {
        let relation_target = replies_and_edits::parse_relation(stanza);
        let resolve = |stream: &Self| {
            let (relation, id) = relation_target?;
            let chat = (to.as_str(), stream.identity.user.as_str());
            stream
                .inbox
                .message_ids
                .resolve_reference(chat, relation, id)
        };
        if relation_target.is_some() && resolve(self).is_none() {
            // The earlier message may still be in flight. Its message ref arrives with the
            // cluster's response.
            self.drain_pending(transport).await?;
        }
        Ok(match message_translation::parse(stanza, resolve(self)) {
            ParsedMessage::Message(message) => ParsedMessage::Message(
                http_upload::attach_file(&self.xmpp, &self.identity, to, stanza, message).await,
            ),
            other => other,
        })
    }

    async fn send_to_user(&mut self, to: &UserId, outgoing: Outgoing) -> Result<(), CloseReason> {
        let message = SentMessage {
            to: to.to_string(),
            stanza_id: outgoing.stanza_id.clone(),
            wants_receipt: outgoing.wants_receipt,
            wants_marker: outgoing.wants_marker,
            is_revision: (outgoing.relates_to.as_ref())
                .is_some_and(|target| target.relation() != Relation::Reply),
        };
        let (envelope, response) = self.submit(to, outgoing).await?;
        self.track_stanza(async move { Outcome::Sent(envelope, message, response.await) });
        Ok(())
    }

    /// Submits a message to the device's session. Returns the envelope as the user's other devices
    /// receive it, but without its message ref.
    pub(super) async fn submit(
        &mut self,
        to: &UserId,
        outgoing: Outgoing,
    ) -> Result<(Envelope, SendHandle), CloseReason> {
        let is_call = outgoing.is_call && !UserId::is_group(to.as_str());
        let options = SendOptions {
            urgent: is_call,
            ttl: is_call.then_some(CALL_TTL),
            relates_to: outgoing.relates_to.clone(),
            ..SendOptions::default().id(&*outgoing.id).kind(outgoing.kind)
        };
        let envelope = Envelope {
            id: outgoing.id,
            from: self.identity.user.to_string(),
            device: self.identity.device,
            kind: outgoing.kind.into(),
            body: outgoing.body.into(),
            sent_at_ms: (self.xmpp.services.context.wall_clock)(),
            to: to.to_string(),
            relates_to: outgoing.relates_to.map(Box::new),
            ..Envelope::default()
        };
        // This does not block for long, because `roost_client`'s limit on pending messages equals
        // the stream's limit on pending stanzas.
        let send_future = self
            .client
            .send(to.as_str(), envelope.body.clone(), options);
        let response = send_future.await.map_err(|error| close_reason(&error))?;
        Ok((envelope, response))
    }

    /// Handles the cluster's response to a direct message, and returns the stanzas for the client.
    pub(super) fn handle_send_response(
        &mut self,
        envelope: &Envelope,
        message: SentMessage,
        response: &SendResult,
    ) -> Vec<Element> {
        if let Some(rejection) = &response.error {
            return vec![self.message_error(
                &message,
                rejection_condition(rejection),
                &rejection.message,
            )];
        }
        let ids = &mut self.inbox.message_ids;
        let message_ref = response.message_ref.unwrap_or_default();
        ids.record(&message.to, envelope, message_ref, &message.stanza_id);
        self.receipts.track(message, response, false);
        Vec::new()
    }

    fn message_error(
        &self,
        message: &SentMessage,
        condition: &'static str,
        reason: &str,
    ) -> Element {
        let stanza = Element::new(ns::CLIENT, "message")
            .with("id", &*message.stanza_id)
            .with("to", self.xmpp.bare_jid(&message.to));
        message_translation::stanza_error(&stanza, &self.inbox.full_jid, condition, Some(reason))
    }

    pub(super) fn handle_status_update(
        &mut self,
        transport: &mut impl Transport,
        update: StatusUpdate,
    ) {
        let StatusUpdate {
            message,
            target_status,
            response,
            pending,
        } = update;
        if response.status == Status::Expired {
            // A stranger's revision is reported as expired even if it was delivered.
            if message.is_revision {
                return;
            }
            let reason = "the message expired before it was delivered";
            let error = self.message_error(&message, "remote-server-timeout", reason);
            return self.send_stanza(transport, error);
        }
        let previous_last_sent = self.unacked.last_sent();
        let from = self.xmpp.bare_jid(&message.to);
        let mut send_receipt = |element| {
            let addresses = (&*from, &*self.inbox.full_jid);
            let update = message_translation::receipt(element, &message.stanza_id, addresses);
            self.send_stanza(transport, update);
        };
        if target_status == Status::Delivered && message.wants_receipt {
            send_receipt((ns::RECEIPTS, "received"));
        }
        match response.status {
            Status::Read if message.wants_marker => send_receipt((ns::MARKERS, "displayed")),
            Status::Delivered => self.receipts.track(message, &response, true),
            _ => {}
        }
        if self.unacked.is_enabled() && self.unacked.last_sent() > previous_last_sent {
            self.receipts
                .retain_until_acked(self.unacked.last_sent(), pending);
        }
    }

    /// Saves the pending receipts and the latest message ids for the device's next stream.
    pub(crate) fn save_device_state(&mut self) -> impl Future<Output = ()> + Send + use<> {
        let receipts = self.receipts.take_note();
        let ids_note = self.inbox.message_ids.take_note();
        let receipts = self.save_note(PENDING_RECEIPTS_TOPIC, receipts);
        join(receipts, self.save_note(MESSAGE_IDS_TOPIC, ids_note)).map(drop)
    }

    /// Replaces the device's note under `topic`. Does nothing if `note` is `None`.
    pub(super) fn save_note(
        &self,
        topic: &'static str,
        note: Option<String>,
    ) -> impl Future<Output = ()> + Send + use<> {
        let xmpp = Arc::clone(&self.xmpp);
        let caller = self.identity.clone();
        async move {
            if let Some(note) = note
                && let Ok(accounts) = context::accounts(&xmpp)
                && let Err(error) = accounts.set_device_note(&caller, topic, note).await
            {
                tracing::debug!(topic, error = error.message, "failed to save a device note");
            }
        }
    }
}

/// Returns the error condition to report to the sender of a rejected message (RFC 6120, section
/// 8.3.3).
pub(super) fn rejection_condition(rejection: &ServerError) -> &'static str {
    match rejection.code {
        Code::NotFound => "item-not-found",
        Code::Forbidden => "forbidden",
        Code::PolicyViolation => "policy-violation",
        Code::QueueFull | Code::SenderQuota => "resource-constraint",
        Code::TooLarge | Code::Invalid => "not-acceptable",
        _ => "service-unavailable",
    }
}
