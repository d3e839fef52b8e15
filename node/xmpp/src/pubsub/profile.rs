//! Nicknames and avatars. XMPP clients see them as topics (XEP-0172 and 0084), but they are stored
//! in the user's profile, so that native clients and vCards show the same data.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use roost_base::ids::UserId;
use roost_messaging::accounts::pubsub::PROFILE_TOPIC;
use roost_messaging::accounts::{Accounts, Identity};
use roost_proto::accounts::{Avatar, UpdateProfileRequest};
use roost_proto::peer::{ProfileSummary, PublishedItem, ReadPublishedItems};
use roost_proto::storage::{Access, TopicOptions};

use super::{published_item, topic_not_found};
use crate::context::{Failure, fail, to_failure};
use crate::xml::Element;

const NICK: &str = "http://jabber.org/protocol/nick";
const AVATAR_DATA: &str = "urn:xmpp:avatar:data";
const AVATAR_METADATA: &str = "urn:xmpp:avatar:metadata";

/// Topics whose subscribers are notified when a profile changes.
pub(super) const NOTIFY_TOPICS: [&str; 2] = [NICK, AVATAR_METADATA];

/// Whether a topic is backed by the user's profile.
pub(super) fn is_profile_topic(topic: &str) -> bool {
    [NICK, AVATAR_DATA, AVATAR_METADATA].contains(&topic)
}

/// Converts a topic's access model to the profile's visibility.
pub(super) fn is_contacts_only(options: TopicOptions) -> Result<bool, Failure> {
    match options.access() {
        Access::Public => Ok(false),
        Access::Contacts => Ok(true),
        Access::Owner | Access::Unspecified => {
            fail("not-acceptable", "a profile is always visible to contacts")
        }
    }
}

/// Stores a nickname, an avatar or avatar metadata in the user's profile. `options` control its
/// visibility.
pub(super) async fn publish(
    accounts: &Accounts,
    caller: &Identity,
    payload: &Element,
    id: &str,
    options: Option<TopicOptions>,
) -> Result<(), Failure> {
    let mut update = UpdateProfileRequest {
        contacts_only: options.map(is_contacts_only).transpose()?,
        ..UpdateProfileRequest::default()
    };
    match (payload.namespace(), payload.child(AVATAR_METADATA, "info")) {
        (NICK, _) => update.name = Some(payload.text()),
        (AVATAR_DATA, _) => {
            let text: String = payload.text().split_whitespace().collect();
            let to_error = |_| ("bad-request", "the avatar is not valid base64".to_owned());
            // Contacts are notified of the avatar once the client publishes its metadata.
            update.avatar = Some(Avatar {
                avatar: STANDARD.decode(text).map_err(to_error)?.into(),
                avatar_type: String::new(),
            });
            let result = accounts.store_profile(caller, update).await;
            return result.map_err(to_failure);
        }
        (_, Some(info)) => {
            let profile = accounts.get_profile(caller, caller.user.as_str()).await;
            let profile = profile.map_err(to_failure)?;
            if profile.avatar_id != id {
                let reason = "the avatar data must be published before its metadata";
                return Err(("item-not-found", reason.to_owned()));
            }
            update.avatar = Some(Avatar {
                avatar: profile.avatar,
                avatar_type: info.attribute("type").unwrap_or("image/png").to_owned(),
            });
        }
        (_, None) => update.avatar = Some(Avatar::default()),
    }
    let result = accounts.update_profile(caller, update).await;
    result.map_err(to_failure)
}

/// Removes the nickname or the avatar.
pub(super) async fn retract(
    accounts: &Accounts,
    caller: &Identity,
    topic: &str,
) -> Result<(), Failure> {
    let update = UpdateProfileRequest {
        name: (topic == NICK).then(String::new),
        avatar: (topic != NICK).then(Avatar::default),
        ..UpdateProfileRequest::default()
    };
    let result = accounts.update_profile(caller, update).await;
    result.map_err(to_failure)
}

/// Returns the topic's item if the caller may see it. `ids` are the requested item ids; an empty
/// list matches any id.
pub(super) async fn load_items(
    accounts: &Accounts,
    caller: &Identity,
    user: &UserId,
    topic: &str,
    ids: &[String],
) -> Result<Vec<PublishedItem>, Failure> {
    let summary = load_summary(accounts, caller, user).await?;
    if topic != AVATAR_DATA {
        let profile_item = topic_item(topic, &summary);
        return profile_item
            .map(|item| vec![item])
            .ok_or_else(|| topic_not_found(topic));
    }
    let profile = accounts.get_profile(caller, user.as_str());
    let avatar = profile.await.map_err(to_failure)?.avatar;
    let id = summary.avatar_id;
    if avatar.is_empty() || !ids.is_empty() && !ids.contains(&id) {
        return Err(topic_not_found(topic));
    }
    let data = Element::new(AVATAR_DATA, "data").with_text(STANDARD.encode(avatar));
    Ok(vec![published_item(id, &data)])
}

pub(super) async fn load_summary(
    accounts: &Accounts,
    caller: &Identity,
    user: &UserId,
) -> Result<ProfileSummary, Failure> {
    let published = accounts
        .read_published(caller, user, summary_request())
        .await;
    Ok(published.map_err(to_failure)?.profile.unwrap_or_default())
}

/// Builds a request that reads only the profile summary.
pub(super) fn summary_request() -> ReadPublishedItems {
    ReadPublishedItems {
        // An empty list would request the names of all topics.
        topics: vec![PROFILE_TOPIC.to_owned()],
        with_profile: true,
        ..ReadPublishedItems::default()
    }
}

/// Returns the part of a profile that belongs to `topic`, as an item.
pub(super) fn topic_item(topic: &str, profile: &ProfileSummary) -> Option<PublishedItem> {
    match topic {
        NICK if !profile.name.is_empty() => {
            let nick = Element::new(NICK, "nick").with_text(&*profile.name);
            Some(published_item("current".to_owned(), &nick))
        }
        AVATAR_METADATA if !profile.avatar_type.is_empty() => {
            let info = Element::new(AVATAR_METADATA, "info")
                .with("id", &*profile.avatar_id)
                .with("bytes", profile.avatar_bytes.to_string())
                .with("type", &*profile.avatar_type);
            let info = Element::new(AVATAR_METADATA, "metadata").with_child(info);
            Some(published_item(profile.avatar_id.clone(), &info))
        }
        _ => None,
    }
}
