//! Cached profiles and contacts.

use std::collections::HashSet;

use roost_api::{accounts, app_ids, v1};

use super::Transaction;
use super::fetches::Kind;
use crate::body::safe_thumbnail;
use crate::text::{fold, is_deceptive_name, is_group, is_service_account, name_with_address};
use crate::{Profile, Result, SYSTEM_CHAT, clamp};

/// Maximum age of a cached profile. Contacts announce their changes, so it can be long.
const AGE_MAX_MS: u64 = 60 * 60_000;
/// Notices keep a group current, except those that a full queue has dropped.
const GROUP_AGE_MAX_MS: u64 = 24 * AGE_MAX_MS;
/// A new message makes its author's profile outdated if that is older than this.
const AUTHOR_AGE_MAX_MS: u64 = 60_000;

impl Transaction<'_> {
    /// Returns the stored profile, or an empty one. It lacks the fields that `profile_view` adds.
    pub(crate) fn profile(&self, id: &str) -> Result<Profile> {
        let profile = self
            .documents("SELECT data FROM profiles WHERE id = ?", [id])?
            .pop();
        Ok(profile.unwrap_or_else(|| Profile {
            id: id.to_owned(),
            ..Profile::default()
        }))
    }

    /// Returns the profiles in which the boolean field `flag` is set.
    pub(crate) fn profiles_with(&self, flag: &str) -> Result<Vec<Profile>> {
        self.documents(
            "SELECT data FROM profiles WHERE json_valid(data) AND data ->> ? ORDER BY id",
            [flag],
        )
    }

    /// Completes a profile for display, and schedules a fetch of what is outdated.
    pub(crate) fn profile_view(&self, profile: Profile) -> Result<Profile> {
        const SQL: &str = "SELECT bytes, stored_id != latest_id FROM avatars WHERE id = ?";
        let (avatar, is_outdated) = self.rows(SQL, [&profile.id])?.pop().unwrap_or_default();
        if is_outdated {
            self.want(Kind::Avatar, &profile.id)?;
        }
        self.named_profile(Profile { avatar, ..profile })
    }

    /// Like `profile_view`, without the avatar.
    pub(super) fn named_profile(&self, mut profile: Profile) -> Result<Profile> {
        let id = &profile.id;
        let age_max_ms = if is_group(id) {
            GROUP_AGE_MAX_MS
        } else {
            AGE_MAX_MS
        };
        if profile.fetched_at_ms == 0 || self.now_ms.abs_diff(profile.fetched_at_ms) > age_max_ms {
            self.want(Kind::of_name(id), id)?;
        }
        profile.is_name_ambiguous = self.is_name_ambiguous(&profile)?;
        profile.display_name = if id == SYSTEM_CHAT {
            "Roost".to_owned()
        } else if !profile.contact_name.is_empty() {
            profile.contact_name.clone()
        } else if profile.name.is_empty() {
            app_ids::address(id)
        } else if profile.is_name_ambiguous {
            name_with_address(id, &profile.name)
        } else {
            profile.name.clone()
        };
        Ok(profile)
    }

    pub(crate) fn update_profile(&self, id: &str, change: impl FnOnce(&mut Profile)) -> Result<()> {
        const NAMESAKES: &str = "SELECT id FROM profiles WHERE trusted_name IN (?, ?)";
        let old = self.profile(id)?;
        let mut new = old.clone();
        change(&mut new);
        if new == old {
            return Ok(());
        }
        self.mark_profile_changed(id);
        if is_group(id) && new.name != old.name {
            self.changes.borrow_mut().groups.insert(id.to_owned());
        }
        let (old_name, name) = (trusted_name(&old), trusted_name(&new));
        if name != old_name {
            for (namesake,) in self.rows::<(String,)>(NAMESAKES, (&old_name, &name))? {
                self.mark_profile_changed(&namesake);
            }
        }
        if new.is_contact && !old.is_contact {
            self.fetch_if_unknown(id)?;
        }
        self.execute(
            "REPLACE INTO profiles VALUES (?, ?, ?)",
            (id, name, serde_json::to_string(&new)?),
        )
    }

    /// Stores a user's profile from `GetProfiles`, which has no avatar.
    pub(crate) fn store_fetched_profile(&self, id: &str, fetched: accounts::Profile) -> Result<()> {
        self.update_profile(id, |profile| {
            profile.name = fetched.name;
            profile.last_seen_ms = clamp(fetched.last_seen_ms);
            (profile.contacts_only, profile.is_unlisted) =
                (fetched.contacts_only, fetched.is_unlisted);
        })?;
        self.mark_fetched(id, Some(&fetched.avatar_id))?;
        self.finish_fetch(Kind::Profile, id)
    }

    /// Stores a version of an avatar. One that is unsafe to decode is stored as empty, so that it
    /// is not downloaded again.
    pub(crate) fn store_avatar(&self, id: &str, avatar_id: &str, bytes: &[u8]) -> Result<()> {
        const SQL: &str = "REPLACE INTO avatars VALUES (?1, ?2, ?2, ?3)";
        self.execute(SQL, (id, avatar_id, safe_thumbnail(bytes)))?;
        self.mark_profile_changed(id);
        self.finish_fetch(Kind::Avatar, id)
    }

    /// Ends a fetch that the server will never answer, such as that of a group that the user has
    /// left. What is stored stays.
    pub(crate) fn abandon_fetch(&self, kind: Kind, id: &str) -> Result<()> {
        match kind {
            Kind::Group | Kind::Profile => self.mark_fetched(id, None)?,
            Kind::Avatar => {
                self.execute(
                    "UPDATE avatars SET latest_id = stored_id WHERE id = ?",
                    [id],
                )?;
            }
        }
        self.finish_fetch(kind, id)
    }

    /// Records that a user or group has been fetched, and which version their avatar has.
    pub(super) fn mark_fetched(&self, id: &str, avatar_id: Option<&str>) -> Result<()> {
        const SQL: &str = "INSERT INTO avatars VALUES (?1, ifnull(?2, ''), '', x'')
            ON CONFLICT DO UPDATE SET latest_id = ifnull(?2, latest_id)
            RETURNING latest_id != stored_id";
        const HAS_CHAT: &str = "SELECT 1 FROM chats WHERE id = ? AND sort_key NOTNULL";
        self.update_profile(id, |profile| profile.fetched_at_ms = self.now_ms)?;
        if self.value(SQL, (id, avatar_id))? != Some(true) {
            self.finish_fetch(Kind::Avatar, id)
        } else if avatar_id == Some("") {
            self.store_avatar(id, "", &[])
        } else if id == self.me.user
            || self.profile(id)?.is_contact
            || self.exists(HAS_CHAT, [id])?
        {
            self.enqueue_fetch(Kind::Avatar, id)
        } else {
            Ok(())
        }
    }

    /// Replaces the contact list and the block list with the server's.
    pub(crate) fn replace_contacts(
        &self,
        contacts: &[v1::Contact],
        blocked: &[String],
    ) -> Result<()> {
        let listed: HashSet<_> = contacts.iter().map(|contact| &contact.user).collect();
        for (id,) in self.rows::<(String,)>("SELECT id FROM profiles", [])? {
            self.update_profile(&id, |profile| {
                if !listed.contains(&id) {
                    set_subscriptions(profile, &v1::Contact::default());
                }
                profile.is_blocked &= blocked.contains(&id);
            })?;
        }
        contacts
            .iter()
            .try_for_each(|contact| self.store_contact(contact))?;
        blocked
            .iter()
            .try_for_each(|user| self.update_profile(user, |profile| profile.is_blocked = true))
    }

    pub(super) fn store_contact(&self, contact: &v1::Contact) -> Result<()> {
        self.update_profile(&contact.user, |profile| {
            profile.contact_name.clone_from(&contact.name);
            profile.is_contact |= contact.is_listed;
            set_subscriptions(profile, contact);
        })
    }

    pub(super) fn expire_author_profile(&self, id: &str) -> Result<()> {
        self.fetch_if_unknown(id)?;
        self.update_profile(id, |profile| {
            if self.now_ms.abs_diff(profile.fetched_at_ms) > AUTHOR_AGE_MAX_MS {
                profile.fetched_at_ms = 0;
            }
        })
    }

    /// Whether the user has not yet agreed to receive messages from `id`.
    pub(super) fn is_stranger(&self, id: &str) -> Result<bool> {
        let profile = self.profile(id)?;
        Ok(!(is_service_account(id)
            || self.chat_row(id)?.state.accepted.is_some()
            || profile.is_contact
            || profile.is_subscribed
            || profile.is_pending_out))
    }

    /// Whether a name can be shown only together with the address. Anyone can choose any name.
    fn is_name_ambiguous(&self, profile: &Profile) -> Result<bool> {
        const SQL: &str = "SELECT 1 FROM profiles WHERE trusted_name = ? AND id != ?";
        let Profile { id, name, .. } = profile;
        if name.is_empty()
            || !profile.contact_name.is_empty()
            || is_group(id)
            || is_service_account(id)
            || *id == self.me.user
        {
            return Ok(false);
        }
        Ok(!(profile.is_contact || profile.is_subscribed)
            || is_deceptive_name(name)
            || self.exists(SQL, (trusted_name(profile), id))?)
    }

    fn mark_profile_changed(&self, id: &str) {
        self.changes.borrow_mut().profiles.insert(id.to_owned());
        // Even an empty chat shows the profile.
        self.mark_changed(id);
    }
}

fn set_subscriptions(profile: &mut Profile, contact: &v1::Contact) {
    profile.is_subscribed = contact.is_subscribed;
    profile.is_subscriber = contact.is_subscriber;
    profile.is_pending_out = contact.is_pending_out;
    profile.is_pending_in = contact.is_pending_in;
}

/// Returns a user's name without case, spacing and punctuation. A stranger has none, so that they
/// cannot make a contact's name ambiguous.
fn trusted_name(profile: &Profile) -> Option<String> {
    if !(profile.is_contact || profile.is_subscribed || is_service_account(&profile.id)) {
        return None;
    }
    let mut names = [&profile.contact_name, &profile.name]
        .into_iter()
        .chain(is_service_account(&profile.id).then_some(&profile.id));
    let mut name = fold(names.find(|name| !name.is_empty())?);
    name.retain(char::is_alphanumeric);
    (!name.is_empty() && !is_group(&profile.id)).then_some(name)
}
