//! Generates user shard commands.

use bytes::Bytes;
use roost_base::auth::ClusterSecret;
use roost_base::ids::ShardId;
use roost_base::ids::UserRef;
use roost_proto::accounts::{Avatar, UpdateProfileRequest};
use roost_proto::storage::change_media::Step;
use roost_proto::storage::*;
use roost_proto::v1::{ChatState, Code, Flag, GroupMember, Reference, Report};

use super::{DAY_MS, Generator, HOUR_MS, MEDIA_STEPS, PHONE};
use crate::time::first_ref;

impl Generator<'_> {
    pub(super) fn send(&mut self) -> Send {
        let from = self.account();
        let device = self.device();
        let to = self.user_or_group();
        let items = 0..=self.byte() % 3;
        Send {
            items: items.map(|_| self.send_item(&from, device, &to)).collect(),
            from,
            device,
            to,
            has_other_devices: self.flag(),
            hides_account_existence: self.rarely(),
            origin: self.rarely_with(|_| 1) + self.rarely_with(|_| 1),
        }
    }

    pub(super) fn send_item(&mut self, from: &str, device: u32, to: &str) -> SendItem {
        let producer_id = 1 + u64::from(self.rarely());
        let key = (from.to_owned(), device, to.to_owned(), producer_id);
        let next = self.positions.get(&key).map_or(1, |last| last + 1);
        let position = self.usually(next);
        if position == next {
            self.positions.insert(key, next);
        }
        self.message_count += 1;
        let now = self.now_ms;
        let number = self.message_count - u64::from(self.rarely());
        let is_encrypted = UserRef::new(to).is_encrypted_group() != self.rarely();
        let keys = super::USERS.iter().filter(|_| is_encrypted);
        SendItem {
            id: format!("m{number}"),
            producer_id,
            position,
            kind: match is_encrypted {
                true => roost_proto::v1::Kind::Encrypted.into(),
                false => 1 + i32::from(self.byte() % 5),
            },
            wrapped_keys: keys.map(|user| ((*user).to_owned(), self.body())).collect(),
            keys_digest: self.rarely_with(|it| Some(it.choose(&[0, it.user_row.keys_digest]))),
            body: self.body(),
            file_id: self.rarely_with(Self::name),
            sent_at_ms: self.usually(now),
            ttl_ms: self.choose(&[HOUR_MS, DAY_MS, 30 * DAY_MS]),
            rejection: self.rarely_with(|it| {
                let code = it.choose(&[Code::PolicyViolation, Code::Unavailable]);
                Some(Box::new(roost_proto::v1::Error {
                    code: code.into(),
                    retryable: code == Code::Unavailable,
                    ..Default::default()
                }))
            }),
            urgent: self.rarely(),
            is_hidden: self.rarely(),
            owner_since_ms: if self.rarely() { self.now_ms } else { 0 },
            relates_to: self.rarely().then(|| Box::new(self.reference(from))),
            content_hash: self.number_below(3),
            status_of: self.rarely_with(Self::cursor).map(Box::new),
            last_removal: self.rarely().then(|| self.cursor()).flatten().map(Box::new),
            excluded: self.rarely_with(Self::accounts),
            after_order: self.rarely_with(|it| first_ref(now + it.number_below(1_000))),
            original_order: self
                .rarely_with(|it| first_ref(now.saturating_sub(it.number_below(1_000)))),
            restore_count: 1,
        }
    }

    pub(super) fn reference(&mut self, author: &str) -> Reference {
        Reference {
            relation: i32::from(self.byte() % 5),
            author: if self.rarely() {
                self.account()
            } else {
                author.to_owned()
            },
            message_ref: self.cursor(),
        }
    }

    pub(super) fn ack(&mut self) -> Ack {
        let read = self.read();
        Ack {
            user: read.user.clone(),
            device: read.device,
            cursor: self.own_cursor(self.user_row.queue.next_seq.saturating_sub(1)),
            read: self.flag().then(|| read.into()),
            unreadable: self.sometimes_with(|it| vec![it.range()]),
        }
    }

    pub(super) fn read(&mut self) -> MarkRead {
        let user = self.account();
        let device = self.device();
        let acked_seqs = self
            .user_row
            .devices
            .iter()
            .map(|device_row| device_row.cursor_seq);
        let up_to = self.own_cursor(acked_seqs.min().unwrap_or(0));
        MarkRead {
            user,
            device,
            from: if self.rarely() {
                String::new()
            } else {
                self.user_or_group()
            },
            is_private: self.rarely(),
            up_to,
            message_ref: self.cursor(),
            has_other_devices: self.flag(),
        }
    }

    pub(super) fn cleanup(&mut self) -> Cleanup {
        Cleanup {
            outbox_trims: self.sometimes_with(|it| vec![it.outbox_trim()]),
            receipt_acks: vec![self.receipt_ack()],
        }
    }

    fn receipt_ack(&mut self) -> ReceiptAck {
        ReceiptAck {
            user: self.account(),
            device: self.device(),
            revision: self.number_below(self.user_row.receipts.next_revision + 1),
        }
    }

    pub(super) fn add_device(&mut self) -> AddDevice {
        AddDevice {
            user: self.account(),
            name: self.name(),
            key_hash: vec![7; 32].into(),
            link_hash: self.optional_hash(),
            by_device: self.by_device(),
            has_password: self.rarely(),
            server_key: self.optional_hash(),
            record: self.record(),
        }
    }

    pub(super) fn remove_device(&mut self) -> RemoveDevice {
        RemoveDevice {
            device: self.by_device(),
            user: self.account(),
            name: self.name(),
            by_device: self.by_device(),
            wipe: self.flag(),
            key_hash: self.rarely_with(|it| vec![it.choose(&[7, 8]); 32].into()),
        }
    }

    pub(super) fn remove_account(&mut self) -> RemoveAccount {
        RemoveAccount {
            user: self.account(),
            by_device: self.by_device(),
            current_lock_hash: self.optional_hash(),
        }
    }

    pub(super) fn outbox_trim(&mut self) -> OutboxTrim {
        let destination = ShardId(0);
        OutboxTrim {
            destination: self
                .choose(&[destination.receipt_outbox(), destination.copy_outbox()])
                .0,
            number: self.number_below(self.message_count + 8),
        }
    }

    pub(super) fn request_pin(&mut self) -> RequestPin {
        let request = Bytes::from(vec![self.pin_requests.len() as u8; 32]);
        self.pin_requests.push((request.clone(), self.now_ms));
        RequestPin {
            user: PHONE.to_owned(),
            request_secret_hash: request,
            network: self.number_below(4),
            call_id: self.number_below(4),
        }
    }

    pub(super) fn register(&mut self) -> Register {
        let (request, requested_ms) = self.pin_requests.last().cloned().unwrap_or_default();
        let secret = ClusterSecret::default();
        let pin = secret.pin(PHONE, &request, self.usually(requested_ms));
        Register {
            user: PHONE.to_owned(),
            request_secret_hash: request,
            attempt_hash: self.number_below(9),
            pin_hash: secret.code_hash(PHONE, &pin).to_vec().into(),
            lock_hash: self.optional_hash(),
            name: self.name(),
            key_hash: vec![8 + self.pin_requests.len() as u8 % 64; 32].into(),
            server_key: self.optional_hash(),
            record: self.record(),
        }
    }

    pub(super) fn create_link(&mut self) -> CreateLinkCode {
        CreateLinkCode {
            user: self.account(),
            by_device: self.by_device(),
            code_hash: self.hash(),
        }
    }

    pub(super) fn rename_device(&mut self) -> RenameDevice {
        RenameDevice {
            user: self.account(),
            name: self.name(),
            new_name: self.name(),
            by_device: self.by_device(),
        }
    }

    pub(super) fn touch_device(&mut self) -> TouchDevice {
        TouchDevice {
            user: self.account(),
            device: self.device(),
            went_offline: self.flag(),
            push_job: self.jobs().pop(),
        }
    }

    pub(super) fn set_blocked(&mut self) -> SetBlocked {
        SetBlocked {
            user: self.account(),
            by_device: self.by_device(),
            peer: self.account(),
            blocked: self.flag(),
        }
    }

    pub(super) fn set_lock(&mut self) -> SetRegistrationLock {
        SetRegistrationLock {
            user: self.account(),
            by_device: self.by_device(),
            lock_hash: self.optional_hash(),
            current_lock_hash: self.optional_hash(),
        }
    }

    pub(super) fn finish_job(&mut self) -> FinishJob {
        let jobs = self.jobs();
        let now = self.now_ms;
        FinishJob {
            job: (!jobs.is_empty()).then(|| self.choose(&jobs)),
            retry_at_ms: self.choose(&[0, now + 1, now + DAY_MS]),
            token_is_invalid: self.rarely(),
        }
    }

    pub(super) fn merge_chat_states(&mut self) -> MergeChatStates {
        let user = self.account();
        let by_device = self.by_device();
        let mut flag = || {
            self.flag().then(|| Flag {
                is_set: self.flag(),
                changed_ms: self.number_below(4),
            })
        };
        let state = ChatState {
            muted: flag(),
            accepted: flag(),
            deleted: flag(),
            chat: self.user_or_group(),
            cleared_entries: self.cursor(),
            ..ChatState::default()
        };
        MergeChatStates {
            user,
            by_device,
            chats: vec![state],
        }
    }

    pub(super) fn set_contact(&mut self) -> SetContact {
        SetContact {
            user: self.account(),
            by_device: self.by_device(),
            peer: self.account(),
            name: self.name(),
            groups: vec![self.name()],
            removed: self.rarely(),
        }
    }

    pub(super) fn subscribe(&mut self) -> Subscribe {
        Subscribe {
            user: self.account(),
            by_device: self.by_device(),
            peer: self.account(),
            action: i32::from(self.byte() % 5),
        }
    }

    pub(super) fn set_profile(&mut self) -> SetProfile {
        SetProfile {
            user: self.account(),
            by_device: self.by_device(),
            update: self.flag().then(|| UpdateProfileRequest {
                name: self.flag().then(|| self.name()),
                avatar: self.flag().then(|| Avatar {
                    avatar: self.body(),
                    avatar_type: self.name(),
                }),
                contacts_only: self.flag().then(|| self.flag()),
                is_unlisted: self.flag().then(|| self.flag()),
            }),
        }
    }

    pub(super) fn publish(&mut self) -> Publish {
        Publish {
            user: self.account(),
            by_device: self.by_device(),
            topic: self.name(),
            item: self.item_name(),
            payload: "x".repeat(usize::from(self.byte())),
            options: self.flag().then(|| TopicOptions {
                access: i32::from(self.byte() % 5),
                items_max: u32::from(self.byte() % 4),
                skips_last_item_on_connect: self.flag(),
            }),
        }
    }

    pub(super) fn retract(&mut self) -> Retract {
        Retract {
            user: self.account(),
            by_device: self.by_device(),
            topic: self.name(),
            item: self.item_name(),
        }
    }

    pub(super) fn change_group(&mut self) -> ChangeGroup {
        ChangeGroup {
            group: self.group(),
            requester: self.account(),
            action: Some(match self.byte() % 16 {
                0 | 1 => change_group::Action::Create(self.group_edit()),
                2 => change_group::Action::Invite(self.hash()),
                3 => change_group::Action::Join(self.hash()),
                4..=7 => change_group::Action::EditAsService(self.group_edit()),
                8..=10 => change_group::Action::Moderate(self.moderation()),
                _ => change_group::Action::Edit(self.group_edit()),
            }),
        }
    }

    fn moderation(&mut self) -> Moderation {
        let action = match self.byte() % 8 {
            0 => moderation::Action::DeleteGroup(true),
            1 | 2 => moderation::Action::DeleteMessage(self.number_below(8)),
            3 => moderation::Action::DeleteReported(ReportedMessage {
                author: self.account(),
                seq: self.number_below(8),
            }),
            _ => moderation::Action::Restrict(Restriction {
                list: i32::from(self.byte() % 4),
                user: self.account(),
                is_listed: self.flag(),
                mute_ends_ms: self.now_ms + self.number_below(4) * HOUR_MS,
            }),
        };
        Moderation {
            action: Some(action),
        }
    }

    pub(super) fn set_peer(&mut self) -> SetPeer {
        SetPeer {
            user: self.account(),
            peer: self.choose(&["user.carol", "user.dave", PHONE]).to_owned(),
            peer_incarnation: self.number_below(3),
        }
    }

    pub(super) fn submit_report(&mut self) -> SubmitReport {
        let report = Report {
            id: self.name(),
            reporter: self.account(),
            user: self.account(),
            reason: self.name(),
            message: None,
        };
        SubmitReport {
            service: self.account(),
            report: Some(report),
        }
    }

    fn group_edit(&mut self) -> GroupEdit {
        GroupEdit {
            name: self.name(),
            add: self.accounts(),
            remove: self.sometimes_with(Self::accounts),
            roles: self.sometimes_with(|generator| {
                vec![GroupMember {
                    user: generator.account(),
                    role: i32::from(generator.byte() % 4),
                    is_invited: false,
                }]
            }),
            only_admins_post: self.rarely().then(|| self.flag()),
            avatar: self.rarely().then(|| Avatar {
                avatar: self.body(),
                avatar_type: self.name(),
            }),
        }
    }

    pub(super) fn add_app_user(&mut self) -> AddAppUser {
        AddAppUser {
            user: self.account(),
            name: self.name(),
            removes_avatar: self.rarely(),
            device: self.flag().then(|| TokenDevice {
                name: self.name(),
                key_hash: self.hash(),
                token_hash: self.hash(),
                record: self.record(),
                issued_ms: self.usually(self.now_ms),
                expires_ms: self.now_ms + self.number_below(4) * HOUR_MS / 12,
            }),
        }
    }

    pub(super) fn change_service(&mut self) -> ChangeService {
        let change = match self.byte() % 3 {
            0 => service_change::Change::Grant(ServiceToken {
                name: self.name(),
                hash: self.hash(),
                scopes: vec![i32::from(self.byte() % 5)],
            }),
            1 => service_change::Change::Revoke(self.name()),
            _ => service_change::Change::Webhook(Webhook {
                url: self.name(),
                salt: self.number_below(2),
                wants_events: self.flag(),
            }),
        };
        ChangeService {
            user: self.account(),
            key_hash: vec![9; 32].into(),
            change: Some(ServiceChange {
                change: Some(change),
            }),
        }
    }

    pub(super) fn set_push(&mut self) -> SetPushTarget {
        SetPushTarget {
            user: self.account(),
            by_device: self.device(),
            service: i32::from(self.byte() % 5),
            token: self.name(),
        }
    }

    pub(super) fn change_media(&mut self) -> ChangeMedia {
        ChangeMedia {
            user: self.account(),
            by_device: self.by_device(),
            id: self.name(),
            step: Some(match self.choose(&MEDIA_STEPS) {
                Step::Begin(_) => Step::Begin(self.media()),
                Step::Complete(_) => Step::Complete(self.hash()),
                Step::Delete(_) => Step::Delete(true),
                Step::Share(_) => Step::Share(self.user_or_group()),
                Step::Release(_) => Step::Release(self.device_name()),
                Step::MarkInBucket(_) => Step::MarkInBucket(self.optional_hash()),
                Step::KeepAsHistory(_) => Step::KeepAsHistory(true),
                Step::SetLost(_) => Step::SetLost(self.flag()),
            }),
        }
    }

    pub(super) fn media(&mut self) -> Media {
        Media {
            is_history: self.flag(),
            size: u64::from(self.byte()) * 1000,
            r#type: "image/jpeg".to_owned(),
            digest: self.optional_hash(),
            reader: if self.flag() {
                self.user_or_group()
            } else {
                String::new()
            },
            is_complete: false,
            expires_ms: 0,
            ttl_ms: self.choose(&[HOUR_MS, DAY_MS]),
            ..Media::default()
        }
    }
}
