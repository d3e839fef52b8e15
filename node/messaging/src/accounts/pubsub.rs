//! Publish-subscribe: items, such as public keys, that users publish for other users' devices.

use std::sync::Arc;

use roost_base::ids::UserId;
use roost_proto::peer::{PublishedItems, ReadPublishedItems, shard_request, shard_response};
use roost_proto::storage::{Access, FanOut, Publish, Retract, TopicOptions, command};
use roost_proto::v1::{Error, PubsubEvent, ephemeral_event};
use roost_state::shard::{TOPIC_DEFAULT, TOPIC_PRIVATE};

use super::ephemeral::Audience;
use super::{Accounts, Identity, invalid, unexpected_response};

/// Topic of the event that announces a change to a user's name or avatar. This name is never used
/// for a stored topic.
pub const PROFILE_TOPIC: &str = "roost:profile";

/// Maximum length of a topic name or item id, in bytes.
const NAME_BYTES_MAX: usize = 512;
/// Maximum size of an item, in bytes.
const ITEM_BYTES_MAX: usize = 96 * 1024;

/// An item to publish.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Item {
    /// The name of the topic.
    pub topic: String,
    /// The item id. If empty, only the topic's options are set.
    pub id: String,
    /// The content of the item, opaque to the server.
    pub payload: String,
}

impl Accounts {
    /// Publishes or replaces an item. `options` replaces the topic's options; `None` leaves them
    /// unchanged.
    ///
    /// # Errors
    /// `INVALID`, `QUEUE_FULL` if the user's published items exceed their quota, or a rejection by
    /// the shard.
    pub async fn publish(
        &self,
        actor: &Identity,
        item: Item,
        options: Option<TopicOptions>,
    ) -> Result<(), Error> {
        validate_name(&item.topic)?;
        validate_name(&item.id)?;
        if item.payload.len() > ITEM_BYTES_MAX {
            return Err(invalid("an item must be at most 96 KiB"));
        }
        let effective_options = match options {
            Some(_) => options,
            None => self.topic_options(actor, &item.topic).await?,
        };
        let event = PubsubEvent {
            topic: item.topic.clone(),
            item: item.id.clone(),
            is_deleted: false,
        };
        let command = command::Command::Publish(Publish {
            user: actor.user.to_string(),
            by_device: actor.device,
            topic: item.topic,
            item: item.id,
            payload: item.payload,
            options,
        });
        self.propose_as(actor, command).await?;
        if !event.item.is_empty() {
            self.broadcast_pubsub_event(
                actor,
                event,
                effective_options.unwrap_or(TOPIC_DEFAULT).access(),
            );
        }
        Ok(())
    }

    /// Deletes an item, or the whole topic if `item` is empty.
    ///
    /// # Errors
    /// Fails if the shard rejects the command.
    pub async fn retract(
        &self,
        actor: &Identity,
        topic: String,
        item: String,
    ) -> Result<(), Error> {
        validate_name(&topic)?;
        validate_name(&item)?;
        let Some(options) = self.topic_options(actor, &topic).await? else {
            return Ok(());
        };
        let event = PubsubEvent {
            topic: topic.clone(),
            item: item.clone(),
            is_deleted: true,
        };
        let command = command::Command::Retract(Retract {
            user: actor.user.to_string(),
            by_device: actor.device,
            topic,
            item,
        });
        self.propose_as(actor, command).await?;
        self.broadcast_pubsub_event(actor, event, options.access());
        Ok(())
    }

    /// Returns the options of one of the user's own topics, or `None` if the topic does not exist.
    ///
    /// # Errors
    /// `UNAVAILABLE` if the shard does not respond.
    pub async fn topic_options(
        &self,
        actor: &Identity,
        topic: &str,
    ) -> Result<Option<TopicOptions>, Error> {
        let query = ReadPublishedItems {
            topics: vec![topic.to_owned()],
            // An empty id never matches an item, so only the options are returned.
            items: vec![String::new()],
            ..ReadPublishedItems::default()
        };
        let published = self.read_published(actor, &actor.user, query).await?;
        let mut topics = published.topics.into_iter();
        Ok(topics.next().and_then(|topic| topic.options))
    }

    /// Returns the user's published items that the caller may read.
    ///
    /// # Errors
    /// `UNAVAILABLE` if the user's shard does not respond.
    pub async fn read_published(
        &self,
        actor: &Identity,
        user: &UserId,
        query: ReadPublishedItems,
    ) -> Result<PublishedItems, Error> {
        let request = shard_request::Request::ReadPublishedItems(ReadPublishedItems {
            user: user.to_string(),
            requester: actor.user.to_string(),
            ..query
        });
        match self.query(actor.caller(), user, request).await? {
            shard_response::Response::PublishedItems(published) => Ok(published),
            shard_response::Response::NoAccount(_) => Ok(PublishedItems::default()),
            _ => Err(unexpected_response()),
        }
    }

    /// Stores a device's private note in one of the topics reserved for notes. Empty text deletes
    /// the note.
    ///
    /// # Errors
    /// `INVALID` if the note is too long, or a rejection by the shard.
    pub async fn set_device_note(
        &self,
        actor: &Identity,
        topic: &str,
        text: String,
    ) -> Result<(), Error> {
        let user = actor.user.to_string();
        let item = actor.device.to_string();
        let topic = topic.to_owned();
        let command = if text.is_empty() {
            command::Command::Retract(Retract {
                user,
                by_device: actor.device,
                topic,
                item,
            })
        } else {
            command::Command::Publish(Publish {
                user,
                by_device: actor.device,
                topic,
                item,
                payload: text,
                options: Some(TOPIC_PRIVATE),
            })
        };
        // The user is not charged, because the server decides when notes are written.
        self.propose_as(&actor.as_trusted(), command).await
    }

    /// Returns the device's private note, or an empty string if there is none.
    ///
    /// # Errors
    /// `UNAVAILABLE` if the shard does not respond.
    pub async fn get_device_note(&self, actor: &Identity, topic: &str) -> Result<String, Error> {
        let query = ReadPublishedItems {
            topics: vec![topic.to_owned()],
            items: vec![actor.device.to_string()],
            ..ReadPublishedItems::default()
        };
        let published = self.read_published(actor, &actor.user, query).await?;
        let mut items = published.topics.into_iter().flat_map(|topic| topic.items);
        Ok(items.next().map_or_else(String::new, |item| item.payload))
    }

    /// Sends the event in the background to the connected devices of all users who may read it.
    /// Events are dropped while the user is over their fan-out budget.
    pub(super) fn broadcast_pubsub_event(
        &self,
        actor: &Identity,
        event: PubsubEvent,
        access: Access,
    ) {
        let router = Arc::clone(&self.router);
        let actor = actor.clone();
        let limiter = Arc::clone(&self.limiter);
        let user = actor.user.clone();
        let shutdown = router.context.shutdown.clone();
        let broadcast = async move {
            let Some(audience) = Audience::load(&router, &actor).await else {
                return FanOut::default();
            };
            let audience = match access {
                Access::Owner | Access::Unspecified => audience.own_devices_only(),
                Access::Contacts | Access::Public => audience,
            };
            let event = ephemeral_event::Event::Pubsub(event);
            audience.broadcast(&router, &actor, &event, false).await
        };
        let broadcast = async move { drop(limiter.broadcast(&user, broadcast).await) };
        tokio::spawn(async move { shutdown.run_until_cancelled(broadcast).await });
    }
}

fn validate_name(name: &str) -> Result<(), Error> {
    if name.len() <= NAME_BYTES_MAX && !name.contains(char::is_control) {
        Ok(())
    } else {
        Err(invalid("invalid topic or item name"))
    }
}
