//! Profiles, contacts, presence and reports.

use std::collections::HashMap;

use prost::Message as _;
use ring::digest;
use roost_api::accounts as wire;
use roost_api::v1::{self, EphemeralEvent, ephemeral_event};

use super::{Roost, call_once};
use crate::context::{Login, call};
use crate::text::{is_address, is_group};
use crate::workers::presence;
use crate::{Avatar, ChatPatch, Error, Event, Message, Profile, ProfilePatch, Result};

/// The server's limit on the number of phone numbers per lookup.
const PHONES_MAX: usize = 1_000;
/// The contact group whose members the user's other devices must not approve automatically.
const PRESENCE_HIDDEN: &str = "Presence hidden";
/// These add up to less than the server's limit, so that no message is too large to report.
const REPORT_TEXT_CHARS_MAX: usize = 8_000;
const REPORT_THUMBNAIL_BYTES_MAX: usize = 30_000;

impl Roost {
    /// Returns what this device knows about a user or group. An outdated profile is fetched in the
    /// background, and a `Changed` event follows.
    pub async fn get_cached_profile(&self, id: String) -> Result<Profile> {
        self.read(move |tx| tx.profile_view(tx.profile(&id)?)).await
    }

    /// Fetches a profile again in the background. Profiles are otherwise cached for an hour.
    pub fn refresh_profile(&self, id: String) {
        self.context.database.refresh_profile(id);
    }

    /// Changes the user's own profile.
    ///
    /// # Errors
    /// `Invalid` if the avatar is too large or not a still image; `Server` with `INVALID` if the
    /// name is too long.
    pub async fn set_profile(&self, patch: ProfilePatch) -> Result<()> {
        patch.avatar.iter().try_for_each(Avatar::validate)?;
        let request = wire::UpdateProfileRequest {
            name: patch.name.clone(),
            avatar: patch.avatar.clone().map(Into::into),
            contacts_only: patch.contacts_only,
            is_unlisted: patch.is_unlisted,
        };
        self.with_login(async move |login| {
            call!(login.rpc, update_profile, request)?;
            // This invalidates a fetch in progress.
            login.database.refresh_profile(login.me.user);
            let store = login.database.transact(move |tx| {
                if let Some(Avatar { bytes, .. }) = &patch.avatar {
                    tx.store_avatar(&tx.me.user, &avatar_id(bytes), bytes)?;
                }
                tx.update_profile(&tx.me.user, |profile| {
                    profile.name = patch.name.unwrap_or_else(|| profile.name.clone());
                    profile.contacts_only = patch.contacts_only.unwrap_or(profile.contacts_only);
                    profile.is_unlisted = patch.is_unlisted.unwrap_or(profile.is_unlisted);
                })
            });
            store.await
        })
        .await
    }

    /// Returns the users in the contact list, and those that this user has chatted with.
    pub async fn get_contacts(&self) -> Result<Vec<Profile>> {
        self.profiles_with("is_contact").await
    }

    /// Returns the users that this user has blocked.
    pub async fn get_blocked(&self) -> Result<Vec<Profile>> {
        self.profiles_with("is_blocked").await
    }

    /// Returns the user id for each of the numbers that has an account. `country` is an ISO 3166-1
    /// alpha-2 code for numbers without a country code, and defaults to the user's own.
    ///
    /// # Errors
    /// `Server` with `TOO_MANY_REQUESTS` if the user's lookup budget is exhausted;
    /// `IncompleteLookup`, with the partial result, if any error occurs after the first 1,000
    /// numbers.
    ///
    /// # Examples
    /// ```
    #[doc = include_str!("../../doc-examples/contacts.rs")]
    /// ```
    pub async fn find_contacts(
        &self,
        phones: Vec<String>,
        country: Option<String>,
    ) -> Result<HashMap<String, String>> {
        self.with_login(async move |login| {
            let mut users = HashMap::new();
            for (index, batch) in phones.chunks(PHONES_MAX).enumerate() {
                let request = wire::FindContactsRequest {
                    phones: batch.to_vec(),
                    country: country.clone().unwrap_or_default(),
                };
                let found = match call!(login.rpc, find_contacts, request) {
                    Err(Error::Server {
                        reason,
                        retry_after_ms,
                        ..
                    }) if index > 0 => {
                        return Err(Error::IncompleteLookup {
                            reason,
                            found: users,
                            remaining: phones[index * PHONES_MAX..].to_vec(),
                            retry_after_ms,
                        });
                    }
                    result => result?.contacts,
                };
                users.extend(
                    found
                        .into_iter()
                        .map(|contact| (contact.phone, contact.user)),
                );
            }
            Ok(users)
        })
        .await
    }

    /// Adds a user to the contact list under a name of at most 128 bytes, which only this user's
    /// devices see. Also accepts their message request.
    pub async fn set_contact_name(&self, user: String, name: String) -> Result<()> {
        self.with_login(async |login| {
            update_contact(&login, &user, |contact| contact.name.clone_from(&name)).await?;
            let result = login.database.transact(move |tx| {
                tx.update_profile(&user, |profile| profile.contact_name = name)?;
                tx.patch_chat(
                    &user,
                    ChatPatch {
                        is_message_request: Some(false),
                        ..ChatPatch::default()
                    },
                )
            });
            result.await
        })
        .await
    }

    /// Removes a user from the contact list on all devices, which also ends the sharing of
    /// presence. The chat stays. Writing to the user makes them a contact again.
    pub async fn remove_contact(&self, user: String) -> Result<()> {
        let request = wire::SetContactRequest {
            user: user.clone(),
            removed: true,
            ..wire::SetContactRequest::default()
        };
        self.with_login(async |login| {
            call!(login.rpc, set_contact, request)?;
            let result = login.database.transact(move |tx| {
                tx.update_profile(&user, |profile| profile.contact_name.clear())?;
                let mut chat = tx.chat_row(&user)?;
                let accepted = tx.flag_after(chat.state.accepted, false);
                tx.set_accepted(&mut chat, accepted)?;
                tx.put_chat(&chat)
            });
            result.await
        })
        .await
    }

    /// Blocks or unblocks a user. A blocked user cannot message this user or see their presence.
    pub async fn set_blocked(&self, user: String, is_blocked: bool) -> Result<()> {
        let request = wire::SetBlockedRequest {
            user: user.clone(),
            blocked: is_blocked,
        };
        self.with_login(async move |login| {
            call!(login.rpc, set_blocked, request.clone())?;
            login
                .database
                .transact(move |tx| {
                    tx.update_profile(&request.user, |profile| profile.is_blocked = is_blocked)
                })
                .await
        })
        .await?;
        if !is_blocked {
            return self.request_presence(user).await;
        }
        self.context
            .online_devices
            .lock()
            .retain(|(id, _)| *id != user);
        // An online presence that was sent during the call could otherwise arrive last.
        drop(self.context.ephemeral.send(presence(user.clone(), false)));
        self.context.database.emit(Event::Presence {
            user,
            is_online: false,
        });
        Ok(())
    }

    /// Reports a user, or one of their messages, to the moderators. They get the message's text,
    /// file name and thumbnail. `reason` has at most 1,024 bytes. Repeating the call after an error
    /// does not file a second report.
    ///
    /// # Errors
    /// `Server` with `FORBIDDEN` unless the account's `can_report` is set, or `TOO_MANY_REQUESTS`;
    /// `Invalid` if `user` is not the message's author.
    pub async fn report(
        &self,
        user: String,
        reason: String,
        message: Option<Message>,
    ) -> Result<()> {
        if message
            .as_ref()
            .is_some_and(|message| message.author != user)
        {
            return Err(Error::invalid("the message has another author"));
        }
        let message = message.map(reported_message);
        let request = v1::Report {
            user,
            reason,
            message,
            ..v1::Report::default()
        };
        self.with_login(async |login| {
            let arguments = request.encode_to_vec();
            let rpc = &login.rpc;
            let report = |id| async move { call!(rpc, report, v1::Report { id, ..request }) };
            call_once(&login, &arguments, report).await.map(drop)
        })
        .await
    }

    /// Sends a best-effort typing notification to a user or group.
    pub async fn send_typing(&self, chat: String, is_typing: bool) -> Result<()> {
        let event = Some(ephemeral_event::Event::Typing(is_typing));
        self.send_ephemeral(EphemeralEvent {
            to: chat,
            event,
            ..EphemeralEvent::default()
        })
        .await
    }

    /// Sets whether the user is active on this device, and notifies the subscribed contacts.
    pub fn set_presence(&self, is_present: bool) {
        self.context.is_present.send_replace(is_present);
    }

    /// Whether a user is online. Always false if their presence is not visible to this user.
    pub fn is_online(&self, user: String) -> bool {
        self.context.is_online(&user)
    }

    /// Sends this user's presence to `user` and asks for theirs, which arrives as an event.
    pub async fn request_presence(&self, user: String) -> Result<()> {
        let is_present = *self.context.is_present.borrow();
        self.send_ephemeral(presence(user, is_present)).await
    }

    /// Asks a user for permission to see their presence. They see `is_pending_in`, and answer with
    /// `set_presence_shared`.
    pub async fn subscribe_to_presence(&self, user: String) -> Result<()> {
        let request = wire::SubscribeRequest {
            user,
            action: v1::Subscription::Subscribe.into(),
        };
        self.with_login(async |login| call!(login.rpc, subscribe, request).map(drop))
            .await
    }

    /// Grants or revokes another user's permission to see this user's presence, on all devices.
    pub async fn set_presence_shared(&self, user: String, is_shared: bool) -> Result<()> {
        let action = if is_shared {
            v1::Subscription::Subscribed
        } else {
            self.send_ephemeral(presence(user.clone(), false)).await?;
            v1::Subscription::Unsubscribed
        };
        let request = wire::SubscribeRequest {
            user: user.clone(),
            action: action.into(),
        };
        let id = user.clone();
        let is_accepted = move |tx: &crate::store::Transaction<'_>| {
            Ok(tx.chat_row(&id)?.state.accepted.is_some_and(|it| it.is_set))
        };
        let is_accepted = self.read(is_accepted).await?;
        self.with_login(async move |login| {
            call!(login.rpc, subscribe, request)?;
            // An entry in the contact list would give a stranger the rights of a contact.
            if !is_shared && !is_accepted {
                let contacts =
                    call!(login.rpc, list_contacts, wire::ListContactsRequest {})?.contacts;
                if !contacts.iter().any(|it| it.user == user && it.is_listed) {
                    return Ok(());
                }
            }
            update_contact(&login, &user, |contact| {
                contact.groups.retain(|group| group != PRESENCE_HIDDEN);
                contact
                    .groups
                    .extend((!is_shared).then(|| PRESENCE_HIDDEN.to_owned()));
            })
            .await
        })
        .await
    }

    async fn profiles_with(&self, flag: &'static str) -> Result<Vec<Profile>> {
        self.read(|tx| {
            tx.profiles_with(flag)?
                .into_iter()
                .map(|profile| tx.profile_view(profile))
                .collect()
        })
        .await
    }

    /// Sends an event, unless there is no session or the user has blocked its recipient.
    async fn send_ephemeral(&self, event: EphemeralEvent) -> Result<()> {
        let to = event.to.clone();
        if is_address(&to) && !self.read(move |tx| tx.profile(&to)).await?.is_blocked {
            drop(self.context.ephemeral.send(event));
        }
        Ok(())
    }
}

async fn update_contact(
    login: &Login,
    user: &str,
    change: impl FnOnce(&mut wire::SetContactRequest),
) -> Result<()> {
    let contacts = call!(login.rpc, list_contacts, wire::ListContactsRequest {})?.contacts;
    let v1::Contact { name, groups, .. } = contacts
        .into_iter()
        .find(|contact| contact.user == user)
        .unwrap_or_default();
    let mut request = wire::SetContactRequest {
        user: user.to_owned(),
        name,
        groups,
        removed: false,
    };
    change(&mut request);
    call!(login.rpc, set_contact, request).map(drop)
}

/// See `Profile.avatar_id`.
fn avatar_id(bytes: &[u8]) -> String {
    if bytes.is_empty() {
        return String::new();
    }
    hex::encode(digest::digest(&digest::SHA1_FOR_LEGACY_USE_ONLY, bytes))
}

impl From<Avatar> for wire::Avatar {
    fn from(avatar: Avatar) -> Self {
        Self {
            avatar: avatar.bytes.into(),
            avatar_type: avatar.mime_type,
        }
    }
}

fn reported_message(message: Message) -> v1::ReportedMessage {
    let file = message.file().cloned().unwrap_or_default();
    let thumbnail = Some(file.thumbnail).filter(|bytes| bytes.len() <= REPORT_THUMBNAIL_BYTES_MAX);
    v1::ReportedMessage {
        group: Some(message.chat)
            .filter(|chat| is_group(chat))
            .unwrap_or_default(),
        seq: message.message_ref.unwrap_or_default().seq as u64,
        text: message.text.chars().take(REPORT_TEXT_CHARS_MAX).collect(),
        file_name: file.name,
        thumbnail: thumbnail.unwrap_or_default().into(),
    }
}
