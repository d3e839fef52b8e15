//! Nicknames and avatars. XMPP clients see them as topics (XEP-0172 and 0084), but they are stored
//! in the user's profile, so that native clients and vCards show the same data.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use roost_base::ids::UserId;
use roost_messaging::accounts::pubsub::PROFILE_TOPIC;
use roost_messaging::accounts::{Accounts, Identity};
use roost_proto::accounts::Profile;
use roost_proto::peer::{ProfileSummary, PublishedItem, ReadPublishedItems};
use roost_proto::storage::{Access, TopicOptions};

use super::{published_item, topic_not_found};
use crate::context::{Failure, to_failure};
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

pub(super) async fn load_own_profile(
    accounts: &Accounts,
    caller: &Identity,
) -> Result<Profile, Failure> {
    let profile = accounts.get_profile(caller, caller.user.as_str()).await;
    profile.map_err(to_failure)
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
    let mut profile = load_own_profile(accounts, caller).await?;
    if let Some(options) = options {
        profile.contacts_only = options.access() != Access::Public;
    }
    match payload.namespace() {
        NICK => profile.name = payload.text(),
        AVATAR_DATA => {
            let text: String = payload.text().split_whitespace().collect();
            let to_error = |_| ("bad-request", "the avatar is not valid base64".to_owned());
            profile.avatar = STANDARD.decode(text).map_err(to_error)?.into();
            // Contacts are notified of the avatar once the client publishes its metadata.
            profile.avatar_type = String::new();
            let result = accounts.store_profile(caller, profile).await;
            return result.map_err(to_failure);
        }
        _ => match payload.child(AVATAR_METADATA, "info") {
            Some(info) => {
                let summary = load_summary(accounts, caller, &caller.user).await?;
                if summary.avatar_id != id {
                    let reason = "the avatar data must be published before its metadata";
                    return Err(("item-not-found", reason.to_owned()));
                }
                let kind = info.attribute("type").unwrap_or("image/png");
                profile.avatar_type = kind.to_owned();
            }
            None => {
                profile = Profile {
                    avatar: Bytes::new(),
                    avatar_type: String::new(),
                    ..profile
                }
            }
        },
    }
    accounts
        .set_profile(caller, profile)
        .await
        .map_err(to_failure)
}

/// Removes the nickname or the avatar.
pub(super) async fn retract(
    accounts: &Accounts,
    caller: &Identity,
    topic: &str,
) -> Result<(), Failure> {
    let mut profile = load_own_profile(accounts, caller).await?;
    match topic {
        NICK => profile.name.clear(),
        _ => (profile.avatar, profile.avatar_type) = Default::default(),
    }
    accounts
        .set_profile(caller, profile)
        .await
        .map_err(to_failure)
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
