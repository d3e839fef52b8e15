//! The server attacks Bob, who chats with Ann. Each attempt is rejected or shown to him.

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use prost::Message as _;
use ring::digest::{SHA256, digest};
use roost_proto::v1::{self, Envelope, Kind, Reference, Relation, RestoreInfo};
use roost_test_harness::test_cluster::{Setup, poll_until};

use super::proxy::Proxy;
use super::{Fixture, User, new_record};
use crate::STEP_TIMEOUT;
use crate::sdk_devices::{Revision, Sdk};

/// A chat in which Bob has written "hi".
struct Attack {
    ann: User,
    bob: User,
    proxy: Proxy,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn native_sdk_withstands_a_hostile_server() -> Result<()> {
    run(Sdk::Native).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn typescript_sdk_withstands_a_hostile_server() -> Result<()> {
    run(Sdk::TypeScript).await
}

async fn run(sdk: Sdk) -> Result<()> {
    let mut fixture = Fixture::start(Setup::nodes(1).shards(1)).await?;
    let mut start = async || {
        let mut ann = fixture.user(Sdk::Native).await?;
        let (mut bob, proxy) = fixture.user_behind_proxy(sdk).await?;
        bob.send(&ann.id, "hi", "delivered").await?;
        ann.expect(&bob.id, &["hi"]).await?;
        anyhow::Ok(Attack { ann, bob, proxy })
    };
    let results = [
        ("swap bodies", start().await?.swap_bodies().await),
        ("replay", start().await?.replay().await),
        ("redirect", start().await?.redirect().await),
        ("inject plaintext", start().await?.inject_plaintext().await),
        ("swap keys", start().await?.swap_keys().await),
        ("add a device", start().await?.add_device().await),
        ("downgrade", start().await?.downgrade().await),
        ("fake a restore", start().await?.fake_restore().await),
        ("move a resent edit", start().await?.move_edit().await),
        ("forge a quote", start().await?.forge_quote().await),
        ("erase a warning", start().await?.erase_warning().await),
        ("hide a member", start().await?.hide_member().await),
    ];
    let failures = results
        .into_iter()
        .filter_map(|(name, result)| Some(format!("{name}: {:#}", result.err()?)));
    let failures: Vec<_> = failures.collect();
    ensure!(failures.is_empty(), "{failures:#?}");
    fixture.cluster.finish().await
}

impl Attack {
    /// Lets `change` edit each of Ann's next messages, given all the earlier ones.
    fn on_message(
        &self,
        mut change: impl FnMut(&[Envelope], &mut Option<Envelope>) + Send + 'static,
    ) {
        let mut earlier = Vec::new();
        self.proxy.state().on_message = Some(Box::new(move |envelope| {
            let original = envelope.clone();
            change(&earlier, envelope);
            earlier.extend(original);
        }));
    }

    /// Lists a device of the attacker for Ann, and makes Bob fetch it. Returns its address.
    async fn list_device(&mut self, keeps_others: bool) -> Result<Vec<u8>> {
        let record = Bytes::from(new_record());
        let address = digest(&SHA256, &record[1..65]).as_ref()[..8].to_vec();
        self.proxy.state().on_keys = Some(Box::new(move |keys| {
            for user in keys.users.values_mut() {
                user.records.retain(|_| keeps_others);
                user.records.push(record.clone());
            }
        }));
        self.bob.device.safety_number(&self.ann.id).await?;
        Ok(address)
    }

    /// Returns, for each attempt to send a message, whether it had a key for this address.
    fn keys_for(&self, id: &str, address: &[u8]) -> Vec<bool> {
        let has_key = |keys: &Bytes| keys.windows(address.len()).any(|it| it == address);
        let state = self.proxy.state();
        let sends = state
            .sends
            .iter()
            .filter(|it| it.id == id && it.status_of.is_none());
        sends
            .map(|it| it.wrapped_keys.values().any(has_key))
            .collect()
    }

    /// Queues a text, and checks that Bob holds it back because the chat is in this state.
    async fn expect_pause(&mut self, state: &str) -> Result<()> {
        let Self { ann, bob, proxy } = self;
        bob.device.send(&ann.id, "secret", None).await?;
        // A device sends its outbox at the start of a session, before it acknowledges anything.
        bob.restart().await?;
        ann.send(&bob.id, "ping", "delivered").await?;
        ann.send(&bob.id, "pong", "delivered").await?;
        let id = bob.find(&ann.id, "secret", |_| true).await?.shown.id;
        ensure!(
            !proxy.state().sends.iter().any(|it| it.id == id),
            "Bob has sent it"
        );
        ensure!(bob.device.encryption(&ann.id).await? == state);
        Ok(())
    }

    async fn swap_bodies(mut self) -> Result<()> {
        self.on_message(|earlier, envelope| match (earlier, envelope.as_mut()) {
            ([], _) => *envelope = None,
            ([first], Some(it)) => it.body = first.body.clone(),
            ([first, _], Some(it)) => {
                (it.body, it.wrapped_keys) = (first.body.clone(), first.wrapped_keys.clone());
            }
            _ => {}
        });
        let Self { ann, bob, .. } = &mut self;
        for text in ["yes", "no", "never", "end"] {
            ann.device.send(&bob.id, text, None).await?;
        }
        bob.expect(
            &ann.id,
            &["hi", "<undecryptable>", "<undecryptable>", "end"],
        )
        .await?;
        ann.find(&bob.id, "never", |it| it.status == "expired")
            .await
            .map(drop)
    }

    async fn replay(mut self) -> Result<()> {
        self.on_message(|earlier, envelope| match (earlier, envelope.as_mut()) {
            ([first], Some(it)) => *it = first.clone(),
            ([first, _], Some(it)) => {
                *it = Envelope {
                    id: it.id.clone(),
                    message_ref: it.message_ref,
                    order: it.order,
                    ..first.clone()
                };
            }
            _ => {}
        });
        let Self { ann, bob, .. } = &mut self;
        for text in ["pay 10", "a", "b", "end"] {
            ann.device.send(&bob.id, text, None).await?;
        }
        bob.expect(&ann.id, &["hi", "pay 10", "<undecryptable>", "end"])
            .await
    }

    async fn redirect(mut self) -> Result<()> {
        self.on_message(|earlier, envelope| {
            if let Some(reference) = envelope.as_mut().and_then(|it| it.relates_to.as_mut()) {
                reference.message_ref = earlier[0].message_ref;
            }
        });
        let Self { ann, bob, .. } = &mut self;
        ann.send(&bob.id, "price: 10", "delivered").await?;
        let id = ann.send(&bob.id, "floor: 2", "delivered").await?.shown.id;
        for revision in [Revision::Edit("3".into()), Revision::Reaction("👍".into())] {
            ann.device.revise(&bob.id, &id, revision).await?;
        }
        ann.device.send(&bob.id, "agreed", Some(&id)).await?;
        bob.expect(&ann.id, &["hi", "price: 10", "floor: 2", "agreed"])
            .await?;
        ensure!(
            bob.find(&ann.id, "price: 10", |_| true)
                .await?
                .shown
                .reactions
                .is_empty()
        );
        ensure!(!bob.find(&ann.id, "agreed", |_| true).await?.has_quote);
        Ok(())
    }

    async fn inject_plaintext(mut self) -> Result<()> {
        self.on_message(|earlier, envelope| {
            let (relation, body) = match earlier.len() {
                1 => (None, "forged"),
                2 => (Some(Relation::Edit), "forged edit"),
                3 => (Some(Relation::Reaction), "👍"),
                _ => return,
            };
            let it = envelope.get_or_insert_default();
            it.set_kind(Kind::Text);
            it.body = body.into();
            it.relates_to = relation.map(|relation| {
                Box::new(Reference {
                    relation: relation.into(),
                    author: it.from.clone(),
                    message_ref: earlier[0].message_ref,
                })
            });
        });
        let Self { ann, bob, .. } = &mut self;
        for text in ["real", "a", "b", "c", "end"] {
            ann.device.send(&bob.id, text, None).await?;
        }
        bob.expect(&ann.id, &["hi", "real", "plain forged", "end"])
            .await?;
        ensure!(
            bob.find(&ann.id, "real", |_| true)
                .await?
                .shown
                .reactions
                .is_empty()
        );
        ensure!(bob.device.encryption(&ann.id).await? == "on");
        Ok(())
    }

    async fn swap_keys(mut self) -> Result<()> {
        self.list_device(false).await?;
        let Self { ann, bob, .. } = &mut self;
        let shown = bob.device.messages(&ann.id, 10).await?;
        ensure!(
            shown.iter().any(|it| it.details == "newDevice"),
            "no announcement"
        );
        let digits = ann.device.safety_number(&bob.id).await?;
        ensure!(
            !bob.device.verify(&ann.id, digits).await?,
            "the numbers match"
        );
        Ok(())
    }

    async fn add_device(mut self) -> Result<()> {
        let digits = self.ann.device.safety_number(&self.bob.id).await?;
        ensure!(self.bob.device.verify(&self.ann.id, digits).await?);
        let address = self.list_device(true).await?;
        self.expect_pause("newKey").await?;
        let Self { ann, bob, .. } = &mut self;
        let id = bob.find(&ann.id, "hi", |_| true).await?.shown.id;
        bob.device.revise(&ann.id, &id, Revision::Deletion).await?;
        ann.find(&bob.id, "", |it| it.shown.kind == "deleted")
            .await?;
        bob.device.approve(&ann.id).await?;
        let sent = bob
            .find(&ann.id, "secret", |it| it.status == "delivered")
            .await?;
        bob.expect(
            &ann.id,
            &["<deleted>", "<newDevice>", "ping", "pong", "secret"],
        )
        .await?;
        ensure!(self.keys_for(&sent.shown.id, &address) == [true]);
        Ok(())
    }

    async fn downgrade(mut self) -> Result<()> {
        self.proxy.state().on_keys = Some(Box::new(|keys| {
            keys.digest = 0;
            keys.users
                .values_mut()
                .for_each(|user| *user = Default::default());
        }));
        self.bob.device.safety_number(&self.ann.id).await?;
        self.expect_pause("downgraded").await?;
        ensure!(
            self.proxy
                .state()
                .sends
                .iter()
                .all(|it| it.kind() != Kind::Text)
        );
        Ok(())
    }

    /// Claims a restore, and waits until Bob has resent a message that the server had accepted.
    async fn restore(&mut self) -> Result<()> {
        let id = self.proxy.state().sends.len() as u64;
        self.proxy.state().on_welcome = Some(Box::new(move |welcome| {
            welcome.restores.push(RestoreInfo {
                backup_ms: 1,
                restored_ms: welcome.server_time_ms,
                id,
            });
        }));
        self.proxy.cut();
        poll_until(STEP_TIMEOUT, "the resend", async || {
            Ok((self.proxy.state().sends.len() as u64 > id).then_some(()))
        })
        .await?;
        let text = format!("new {id}");
        self.bob
            .send(&self.ann.id, &text, "delivered")
            .await
            .map(drop)
    }

    async fn fake_restore(mut self) -> Result<()> {
        let old = self.bob.find(&self.ann.id, "hi", |_| true).await?.shown.id;
        let address = self.list_device(true).await?;
        self.restore().await?;
        let new = self.bob.send(&self.ann.id, "new", "delivered").await?;
        let attempts = self.keys_for(&old, &address);
        ensure!(
            attempts.len() > 1 && !attempts.contains(&true),
            "{attempts:?}"
        );
        ensure!(self.keys_for(&new.shown.id, &address).contains(&true));
        Ok(())
    }

    /// A resent edit has the current text of its target, so the server gives an old message the
    /// target's ref.
    async fn move_edit(mut self) -> Result<()> {
        let (Self { ann, bob, proxy }, secret) = (&mut self, "secret ".repeat(200) + ".");
        let old = bob.send(&ann.id, &secret, "delivered").await?.shown.id;
        let typo = bob.send(&ann.id, "typo", "delivered").await?.shown.id;
        bob.device
            .revise(&ann.id, &typo, Revision::Edit("fixed".into()))
            .await?;
        bob.send(&ann.id, "done", "delivered").await?;
        let target = proxy
            .state()
            .sends
            .iter()
            .find_map(|it| it.relates_to.clone());
        let target = target.context("the edit was not sent")?.message_ref;
        proxy.state().on_response = Some(Box::new(move |response| {
            if let Some(it) = &mut response.message_ref {
                it.seq += u64::from(response.id == typo);
            }
            response.message_ref = target
                .filter(|_| response.id == old)
                .or(response.message_ref);
        }));
        self.restore().await?;
        self.restore().await?;
        let has_secret = |it: &v1::Send| it.relates_to.is_some() && it.body.len() > secret.len();
        ensure!(!self.proxy.state().sends.iter().any(has_secret));
        Ok(())
    }

    async fn forge_quote(mut self) -> Result<()> {
        self.on_message(|earlier, envelope| {
            if let ([], Some(it)) = (earlier, envelope) {
                it.set_kind(Kind::Text);
                it.body = "pay?".into();
            }
        });
        let Self { ann, bob, .. } = &mut self;
        let id = ann.send(&bob.id, "lunch?", "delivered").await?.shown.id;
        ann.device.send(&bob.id, "yes", Some(&id)).await?;
        ensure!(!bob.find(&ann.id, "yes", |_| true).await?.has_quote);
        Ok(())
    }

    /// The server claims that another device has cleared the chat.
    async fn erase_warning(mut self) -> Result<()> {
        self.list_device(true).await?;
        let chat = self.ann.id.clone();
        self.on_message(move |_, envelope| {
            let it = envelope.get_or_insert_default();
            let state = v1::ChatState {
                chat: chat.clone(),
                deleted: Some(v1::Flag {
                    is_set: false,
                    changed_ms: it.sent_at_ms,
                }),
                cleared_entries: it.message_ref,
                cleared_sent_ms: it.sent_at_ms,
                ..v1::ChatState::default()
            };
            let notice = v1::notice::Notice::ChatsChanged(v1::ChatStates { chats: vec![state] });
            it.set_kind(Kind::Notice);
            it.body = v1::Notice {
                notice: Some(notice),
            }
            .encode_to_vec()
            .into();
        });
        let Self { ann, bob, .. } = &mut self;
        ann.device.send(&bob.id, "x", None).await?;
        let shown = poll_until(STEP_TIMEOUT, "the clearing", async || {
            let shown = bob.device.messages(&ann.id, 10).await?;
            Ok(shown.iter().all(|it| it.text.is_empty()).then_some(shown))
        });
        ensure!(shown.await?.iter().any(|it| it.details == "newDevice"));
        Ok(())
    }

    /// The server creates an unencrypted group, and lists a member only among the keys.
    async fn hide_member(mut self) -> Result<()> {
        let Self { ann, bob, proxy } = &mut self;
        let mut is_creation = true;
        proxy.state().on_group = Some(Box::new(move |group| {
            if std::mem::take(&mut is_creation) {
                group.group = group.group.replace("e2e.", "");
            }
        }));
        proxy.state().on_keys = Some(Box::new(|keys| keys.members.push("mallory".into())));
        let group = bob.device.create_group(&[&ann.id]).await?;
        ensure!(bob.device.encryption(&group).await? == "on");
        bob.send(&group, "hi", "delivered").await?;
        let shown = bob.device.messages(&group, 10).await?;
        ensure!(
            shown.iter().any(|it| it.details == "newMember"),
            "no announcement"
        );
        Ok(())
    }
}
