//! Generates rows from the outboxes of other shards.

use prost::Message as _;
use roost_base::auth::ClusterSecret;
use roost_base::ids::ShardId;
use roost_proto::storage::outbox_item::Content;
use roost_proto::storage::*;
use roost_proto::v1::{
    self, Envelope, GroupNotice, Notice, Receipt, Status, UndeliveredNotice, notice,
};

use super::{CONTENTS, DAY_MS, Generator};

impl Generator<'_> {
    pub(super) fn inbound(&mut self) -> Inbound {
        let items = 0..=self.byte() % 3;
        Inbound {
            source: self
                .choose(&[ShardId(3).receipt_outbox(), ShardId(3).copy_outbox()])
                .0,
            items: items.map(|_| self.inbound_item()).collect(),
            shards: 1,
        }
    }

    pub(super) fn inbound_item(&mut self) -> InboundItem {
        self.inbound_number += 1;
        let to = self.account();
        let (content, to) = match self.choose(&CONTENTS) {
            Content::Receipt(_) => (Content::Receipt(self.receipt()), to),
            Content::Copy(_) => (Content::Copy(self.message_copy(&to)), to),
            Content::Subscription(_) => (Content::Subscription(self.subscription()), to),
            Content::GroupMessage(_) => (Content::GroupMessage(self.group_message()), to),
            Content::GroupReceipt(_) => (Content::GroupReceipt(self.group_receipt()), self.group()),
            Content::GroupResponse(_) => {
                (Content::GroupResponse(self.group_response()), self.group())
            }
            Content::Undelivered(_) => (Content::Undelivered(self.undelivered()), to),
            Content::ContactCheck(_) => (Content::ContactCheck(self.contact_check()), to),
            Content::MemberLeft(_) => (Content::MemberLeft(self.member_left()), to),
            Content::ErasedPeer(_) => (Content::ErasedPeer(self.erased_peer()), to),
            Content::WithdrawnSender(_) => {
                let sender = ClusterSecret::default().user_hash(&self.account());
                (Content::WithdrawnSender(sender.0.to_vec().into()), to)
            }
            Content::RecoveredShard(_) => (Content::RecoveredShard(self.usually(0) as u32), to),
        };
        InboundItem {
            // Occasionally repeat the previous row number.
            number: self.inbound_number - u64::from(self.rarely()),
            item: Some(OutboxItem {
                to,
                content: Some(content),
                sender_device: self.rarely_with(Self::device),
            }),
        }
    }

    fn member_left(&mut self) -> v1::MemberLeft {
        v1::MemberLeft {
            group: self.group(),
            user: self.account(),
            by: self.account(),
            added_at: self.cursor(),
        }
    }

    fn erased_peer(&mut self) -> ErasedPeer {
        let set = self.set_peer();
        ErasedPeer {
            user: set.peer,
            incarnation: set.peer_incarnation,
        }
    }

    pub(super) fn receipt(&mut self) -> Receipt {
        let is_exact = self.rarely();
        Receipt {
            revision: 0,
            peer: self.user_or_group(),
            status: self
                .choose(&[Status::Delivered, Status::Read, Status::Expired])
                .into(),
            incarnation: self.usually(1),
            up_to_seq: if is_exact {
                0
            } else {
                self.number_below(self.message_count + 8)
            },
            ranges: if is_exact {
                vec![self.range()]
            } else {
                Vec::new()
            },
            lost: self.rarely_with(|generator| vec![generator.range()]),
        }
    }

    pub(super) fn message_copy(&mut self, from: &str) -> MessageCopy {
        let to = self.user_or_group();
        MessageCopy {
            envelope: Some(self.envelope(from, &to, "")),
            expires_ms: self.now_ms + DAY_MS,
        }
    }

    pub(super) fn subscription(&mut self) -> SubscriptionChange {
        SubscriptionChange {
            from: self.account(),
            action: i32::from(self.byte() % 5),
        }
    }

    pub(super) fn contact_check(&mut self) -> v1::Contact {
        v1::Contact {
            user: self.account(),
            is_subscribed: self.flag(),
            is_subscriber: self.flag(),
            is_pending_out: self.flag(),
            is_pending_in: self.flag(),
            ..v1::Contact::default()
        }
    }

    /// Generates a group message or a change notice. Without change notices, no user would ever
    /// join a group.
    pub(super) fn group_message(&mut self) -> GroupMessage {
        let from = self.account();
        let group = self.group();
        let to = vec![self.member()];
        let mut envelope = self.envelope(&from, "", &group);
        if self.flag() {
            let mut users = vec![to[0].user.clone()];
            let removed = self.rarely().then(|| std::mem::take(&mut users));
            let change = GroupNotice {
                has_new_name: self.rarely(),
                has_new_posting_rule: self.rarely(),
                mute_ends_ms: None,
                group,
                name: self.name(),
                by: std::mem::take(&mut envelope.from),
                added: users,
                removed: removed.unwrap_or_default(),
                roles: Vec::new(),
                only_admins_post: false,
                has_new_avatar: false,
            };
            let notice = Notice {
                notice: Some(notice::Notice::GroupChanged(change)),
            };
            envelope.kind = v1::Kind::Notice.into();
            envelope.body = notice.encode_to_vec().into();
        }
        GroupMessage {
            envelope: Some(envelope),
            to,
            expires_ms: self.now_ms + DAY_MS,
            membership: i32::from(self.byte() % 4),
        }
    }

    pub(super) fn group_response(&mut self) -> GroupResponse {
        GroupResponse {
            incarnation: 1,
            message_ref: self.number_below(self.message_count + 8),
            joined: vec![self.member()],
            non_members: vec![self.member()],
        }
    }

    pub(super) fn group_receipt(&mut self) -> GroupReceipt {
        GroupReceipt {
            incarnation: 1,
            members: vec![self.member().member_number],
            delivered: vec![self.range()],
            read: self.flag().then(|| self.range()),
            dropped: self.rarely_with(|generator| vec![generator.range()]),
        }
    }

    pub(super) fn undelivered(&mut self) -> UndeliveredNotice {
        UndeliveredNotice {
            group: self.group(),
            id: self.name(),
            members: self.accounts(),
        }
    }

    pub(super) fn envelope(&mut self, from: &str, to: &str, group: &str) -> Envelope {
        Envelope {
            order: self.rarely_with(|it| it.number_below(9)),
            id: self.name(),
            from: from.to_owned(),
            device: self.device(),
            kind: self.choose(&[v1::Kind::Text, v1::Kind::Encrypted]).into(),
            wrapped_keys: self.rarely_with(Self::body),
            body: self.body(),
            sent_at_ms: self.now_ms,
            accepted_ms: self.now_ms,
            to: to.to_owned(),
            message_ref: self.cursor(),
            group: group.to_owned(),
            member: 0,
            urgent: self.rarely(),
            is_hidden: false,
            is_moderation: self.rarely(),
            owner_since_ms: 0,
            relates_to: self.rarely().then(|| Box::new(self.reference(from))),
            file_id: self.rarely_with(Self::name),
            is_redacted: false,
            relates_to_id: bytes::Bytes::new(),
        }
    }
}
