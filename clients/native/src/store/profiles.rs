//! Cached profiles and contacts.

use roost_api::{accounts, v1};

use super::Transaction;
use crate::body::safe_thumbnail;
use crate::text::{fold, is_address, is_group, is_service_account};
use crate::{Profile, Result, clamp};

/// Maximum age of a cached profile. Contacts announce their changes, so it can be long.
const AGE_MAX_MS: u64 = 60 * 60_000;
/// A new message makes its author's profile outdated if that is older than this.
const AUTHOR_AGE_MAX_MS: u64 = 60_000;

impl Transaction<'_> {
    /// Returns the stored profile, or an empty one.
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

    /// Completes a profile for display, and schedules a fetch if it is outdated.
    pub(crate) fn profile_view(&self, mut profile: Profile) -> Result<Profile> {
        const SQL: &str = "SELECT 1 FROM profiles WHERE trusted_name = ? AND id != ?";
        if is_address(&profile.id) && self.now_ms.abs_diff(profile.fetched_at_ms) > AGE_MAX_MS {
            self.changes
                .borrow_mut()
                .stale_profiles
                .insert(profile.id.clone());
        }
        profile.is_name_ambiguous = self
            .value::<i64>(SQL, (folded_name(&profile), &profile.id))?
            .is_some();
        Ok(profile)
    }

    pub(crate) fn update_profile(&self, id: &str, change: impl FnOnce(&mut Profile)) -> Result<()> {
        let old = self.profile(id)?;
        let mut new = old.clone();
        change(&mut new);
        if new == old {
            return Ok(());
        }
        // A stranger must not be able to make a contact's name ambiguous.
        let is_trusted = new.is_contact || new.is_subscribed || is_service_account(id);
        let name = folded_name(&new).filter(|_| is_trusted);
        self.mark_changed(id);
        self.execute(
            "REPLACE INTO profiles VALUES (?, ?, ?)",
            (id, name, serde_json::to_string(&new)?),
        )
    }

    pub(crate) fn store_fetched_profile(&self, id: &str, fetched: accounts::Profile) -> Result<()> {
        self.update_profile(id, |profile| {
            // A group keeps its name after the user has left it.
            if !fetched.name.is_empty() || !is_group(id) {
                profile.name = fetched.name;
            }
            profile.avatar = safe_thumbnail(&fetched.avatar);
            profile.last_seen_ms = clamp(fetched.last_seen_ms);
            (profile.contacts_only, profile.is_unlisted) =
                (fetched.contacts_only, fetched.is_unlisted);
            profile.fetched_at_ms = self.now_ms;
        })
    }

    /// Replaces the contact list and the block list with the server's.
    pub(crate) fn replace_contacts(
        &self,
        contacts: &[v1::Contact],
        blocked: &[String],
    ) -> Result<()> {
        for (id,) in self.rows::<(String,)>("SELECT id FROM profiles", [])? {
            self.update_profile(&id, |profile| {
                set_subscriptions(profile, &v1::Contact::default());
                profile.is_blocked = false;
            })?;
        }
        contacts
            .iter()
            .try_for_each(|contact| self.store_contact(contact))?;
        blocked
            .iter()
            .try_for_each(|user| self.update_profile(user, |profile| profile.is_blocked = true))
    }

    /// Replaces the memberships with the server's.
    pub(crate) fn replace_groups(&self, groups: &[accounts::Group]) -> Result<()> {
        for mut chat in self.chat_rows()? {
            if is_group(&chat.id) && !groups.iter().any(|group| group.group == chat.id) {
                chat.has_left = Some(true);
                self.put_chat(&chat)?;
            }
        }
        groups.iter().try_for_each(|group| self.store_group(group))
    }

    /// Stores a group that the user belongs to, which this device may not have seen them join.
    pub(crate) fn store_group(&self, group: &accounts::Group) -> Result<()> {
        if !group.name.is_empty() {
            self.update_profile(&group.group, |profile| profile.name.clone_from(&group.name))?;
        }
        self.update_chat(&group.group, |chat| {
            // An acceptance does not extend to a later invitation.
            if chat.has_left.replace(false) == Some(true) {
                chat.is_message_request = None;
            }
            chat.is_listed = Some(true);
            *chat.is_message_request.get_or_insert(true) &= group.is_message_request;
        })
    }

    pub(super) fn store_contact(&self, contact: &v1::Contact) -> Result<()> {
        self.update_profile(&contact.user, |profile| {
            profile.contact_name.clone_from(&contact.name);
            profile.is_contact |= contact.is_listed;
            set_subscriptions(profile, contact);
        })
    }

    pub(super) fn expire_author_profile(&self, id: &str) -> Result<()> {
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
}

fn set_subscriptions(profile: &mut Profile, contact: &v1::Contact) {
    profile.is_subscribed = contact.is_subscribed;
    profile.is_subscriber = contact.is_subscriber;
    profile.is_pending_out = contact.is_pending_out;
    profile.is_pending_in = contact.is_pending_in;
}

/// Returns a user's displayed name without case, spacing and punctuation.
fn folded_name(profile: &Profile) -> Option<String> {
    let mut names = [&profile.contact_name, &profile.name]
        .into_iter()
        .chain(is_service_account(&profile.id).then_some(&profile.id));
    let mut name = fold(names.find(|name| !name.is_empty())?);
    name.retain(char::is_alphanumeric);
    (!name.is_empty() && !is_group(&profile.id)).then_some(name)
}
