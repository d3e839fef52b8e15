//! Names and pictures. For clients they are topics (XEP-0172 and 0084), but they are kept in the user's profile, so that native
//! clients and vCards show the same.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use roost_base::types::UserId;
use roost_messaging::accounts::pubsub::PROFILE;
use roost_messaging::accounts::{Accounts, Identity};
use roost_proto::accounts::Profile;
use roost_proto::peer::{ProfileSummary, PublishedItem, ReadPublished};
use roost_proto::storage::{Access, TopicOptions};

use super::{item, no_topic};
use crate::context::{Failure, failure};
use crate::xml::Element;

const NICK: &str = "http://jabber.org/protocol/nick";
const PICTURE: &str = "urn:xmpp:avatar:data";
const PICTURE_INFO: &str = "urn:xmpp:avatar:metadata";

/// The topics whose clients are told when a profile changes.
pub(super) const NEWS: [&str; 2] = [NICK, PICTURE_INFO];

/// Whether the items of a topic are parts of the user's profile.
pub(super) fn has_topic(topic: &str) -> bool {
    [NICK, PICTURE, PICTURE_INFO].contains(&topic)
}

pub(super) async fn own(accounts: &Accounts, by: &Identity) -> Result<Profile, Failure> {
    let profile = accounts.get_profile(by, by.user.as_str()).await;
    profile.map_err(failure)
}

/// Takes a name, a picture, or what the client says about the picture, into the user's profile. `options` say who may see it.
pub(super) async fn publish(
    accounts: &Accounts,
    by: &Identity,
    payload: &Element,
    id: &str,
    options: Option<TopicOptions>,
) -> Result<(), Failure> {
    let mut profile = own(accounts, by).await?;
    if let Some(options) = options {
        profile.contacts_only = options.access() != Access::Public;
    }
    match payload.namespace() {
        NICK => profile.name = payload.text(),
        PICTURE => {
            let text: String = payload.text().split_whitespace().collect();
            let wrong = |_| ("bad-request", "the picture is no base64".to_owned());
            profile.avatar = STANDARD.decode(text).map_err(wrong)?.into();
            // Contacts are told of the picture when the client says what it is.
            profile.avatar_type = String::new();
            let stored = accounts.store_profile(by, profile).await;
            return stored.map_err(failure);
        }
        _ => match payload.child(PICTURE_INFO, "info") {
            Some(info) => {
                let summary = summary(accounts, by, &by.user).await?;
                if summary.avatar_id != id {
                    let why = "publish the picture first";
                    return Err(("item-not-found", why.to_owned()));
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
    accounts.set_profile(by, profile).await.map_err(failure)
}

/// Removes the name or the picture.
pub(super) async fn retract(
    accounts: &Accounts,
    by: &Identity,
    topic: &str,
) -> Result<(), Failure> {
    let mut profile = own(accounts, by).await?;
    match topic {
        NICK => profile.name.clear(),
        _ => (profile.avatar, profile.avatar_type) = Default::default(),
    }
    accounts.set_profile(by, profile).await.map_err(failure)
}

/// The item of this topic, if the caller may see it. `ids` are the wanted ids; empty for any.
pub(super) async fn items(
    accounts: &Accounts,
    by: &Identity,
    of: &UserId,
    topic: &str,
    ids: &[String],
) -> Result<Vec<PublishedItem>, Failure> {
    let summary = summary(accounts, by, of).await?;
    if topic != PICTURE {
        let shown = shown(topic, &summary);
        return shown.map(|item| vec![item]).ok_or_else(|| no_topic(topic));
    }
    let profile = accounts.get_profile(by, of.as_str());
    let picture = profile.await.map_err(failure)?.avatar;
    let id = summary.avatar_id;
    if picture.is_empty() || !ids.is_empty() && !ids.contains(&id) {
        return Err(no_topic(topic));
    }
    let data = Element::new(PICTURE, "data").saying(STANDARD.encode(picture));
    Ok(vec![item(id, &data)])
}

pub(super) async fn summary(
    accounts: &Accounts,
    by: &Identity,
    of: &UserId,
) -> Result<ProfileSummary, Failure> {
    let published = accounts.published(by, of, request()).await;
    Ok(published.map_err(failure)?.profile.unwrap_or_default())
}

/// Asks for nothing but the summary of a profile.
pub(super) fn request() -> ReadPublished {
    ReadPublished {
        // Without a name it would ask for the names of all.
        topics: vec![PROFILE.to_owned()],
        with_profile: true,
        ..ReadPublished::default()
    }
}

/// What of a profile belongs to this topic.
pub(super) fn shown(topic: &str, profile: &ProfileSummary) -> Option<PublishedItem> {
    match topic {
        NICK if !profile.name.is_empty() => {
            let nick = Element::new(NICK, "nick").saying(&*profile.name);
            Some(item("current".to_owned(), &nick))
        }
        PICTURE_INFO if !profile.avatar_type.is_empty() => {
            let info = Element::new(PICTURE_INFO, "info")
                .with("id", &*profile.avatar_id)
                .with("bytes", profile.avatar_bytes.to_string())
                .with("type", &*profile.avatar_type);
            let info = Element::new(PICTURE_INFO, "metadata").holding(info);
            Some(item(profile.avatar_id.clone(), &info))
        }
        _ => None,
    }
}
