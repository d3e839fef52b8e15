//! Read access to contacts, profiles, topics and groups.

use roost_base::auth::ClusterSecret;
use roost_base::ids::UserRef;
use roost_proto::accounts::Profile;
use roost_proto::storage::{
    AccessList, ChargedLookups, GroupReceipts, GroupRow, ItemRow, MemberRow, MembershipRow, Number,
    TopicRow,
};
use roost_proto::v1::{ChatState, Contact};

use super::{Reader, decode_rows};
use crate::shard::accounts::peers;
use crate::shard::engine::numbered_rows;
use crate::storage::keys::{self, Key};
use crate::storage::{Column, Error, value};

impl Reader<'_> {
    /// Returns the users that a user has blocked, in order.
    ///
    /// # Errors
    /// Fails if the store fails or a row is corrupt.
    pub fn blocked(&self, user_id: UserRef<'_>) -> Result<Vec<String>, Error> {
        let rows = self
            .store
            .scan(Column::State, keys::blocks_of(self.prefix, user_id));
        let rows = decode_rows(rows, usize::MAX, |key, _, _| {
            Ok(match key {
                Key::Block(_, _, blocked) => Some(blocked.to_owned()),
                _ => None,
            })
        });
        Ok(rows?.into_iter().flatten().collect())
    }

    /// Returns up to `limit` users of an access list who sort after `after`, with their numbers.
    ///
    /// # Errors
    /// Fails if the store fails or a row is corrupt.
    pub fn access_list(
        &self,
        owner: UserRef<'_>,
        list: AccessList,
        after: &str,
        limit: usize,
    ) -> Result<Vec<(String, u64)>, Error> {
        let range = keys::access_list_of(self.prefix, owner, list, after);
        let rows = self.store.scan(Column::State, range);
        let users = decode_rows(rows, limit, |key, bytes, value| {
            let Number { number } = value::decode(key.kind_name(), bytes, value)?;
            Ok(match key {
                Key::Access(_, _, _, user) => Some((user.to_owned(), number)),
                _ => None,
            })
        });
        Ok(users?.into_iter().flatten().collect())
    }

    /// Whether `from` may contact `to` while app users are restricted.
    ///
    /// # Errors
    /// Fails if the store fails.
    pub fn may_contact(&self, from: UserRef<'_>, to: UserRef<'_>) -> Result<bool, Error> {
        Ok(!peers::needs_permission(from, to)
            || self.access(to, AccessList::Peers, from)?.is_some())
    }

    /// Returns the number that an access list stores for a user, if it has them.
    pub(super) fn access(
        &self,
        owner: UserRef<'_>,
        list: AccessList,
        user: UserRef<'_>,
    ) -> Result<Option<u64>, Error> {
        let key = Key::Access(self.prefix, owner, list, user);
        Ok(value::get(self.store, &key)?.map(|Number { number }| number))
    }

    /// Returns a user's contact list, in order.
    ///
    /// # Errors
    /// Fails if the store fails or a row is corrupt.
    pub fn contacts(&self, user_id: UserRef<'_>) -> Result<Vec<Contact>, Error> {
        let rows = self
            .store
            .scan(Column::State, keys::contacts_of(self.prefix, user_id));
        let rows = decode_rows(rows, usize::MAX, |key, bytes, value| {
            let contact: Contact = value::decode(key.kind_name(), bytes, value)?;
            Ok(match key {
                Key::Contact(_, _, user) => Some(Contact {
                    user: user.to_owned(),
                    ..contact
                }),
                _ => None,
            })
        });
        Ok(rows?.into_iter().flatten().collect())
    }

    /// Returns the states of a user's chats, in order.
    ///
    /// # Errors
    /// Fails if the store fails or a row is corrupt.
    pub fn chat_states(&self, user_id: UserRef<'_>) -> Result<Vec<ChatState>, Error> {
        let range = keys::chat_states_of(self.prefix, user_id);
        let rows = self.store.scan(Column::State, range);
        let rows = decode_rows(rows, usize::MAX, |key, bytes, value| {
            let state: ChatState = value::decode(key.kind_name(), bytes, value)?;
            Ok(match key {
                Key::ChatState(_, _, chat) => Some(ChatState {
                    chat: chat.to_owned(),
                    ..state
                }),
                _ => None,
            })
        });
        Ok(rows?.into_iter().flatten().collect())
    }

    /// Returns a user's contact entry for `other`, or `None` if `other` is blocked.
    ///
    /// # Errors
    /// Fails if the store fails or the row is corrupt.
    pub fn contact(
        &self,
        user_id: UserRef<'_>,
        other: UserRef<'_>,
    ) -> Result<Option<Contact>, Error> {
        let block = Key::Block(self.prefix, user_id, other);
        if self.store.get(Column::State, &block.bytes())?.is_some() {
            return Ok(None);
        }
        let key = Key::Contact(self.prefix, user_id, other);
        Ok(Some(value::get(self.store, &key)?.unwrap_or_default()))
    }

    /// Returns the hashes of the peers that a user has already been charged for looking up.
    ///
    /// # Errors
    /// Fails if the store fails or the row is corrupt.
    pub fn lookups(&self, user_id: UserRef<'_>) -> Result<Vec<u64>, Error> {
        let row: Option<ChargedLookups> =
            value::get(self.store, &Key::Lookups(self.prefix, user_id))?;
        Ok(row.unwrap_or_default().recipient_hashes)
    }

    /// Whether `peer` has messaged a user recently or has a presence subscription with them.
    ///
    /// # Errors
    /// Fails if the store fails or a row is corrupt.
    pub fn is_known_peer(
        &self,
        secret: &ClusterSecret,
        user_id: UserRef<'_>,
        peer: UserRef<'_>,
    ) -> Result<bool, Error> {
        let contact = self.contact(user_id, peer)?.unwrap_or_default();
        if contact.is_subscribed || contact.is_subscriber || contact.is_pending_in {
            return Ok(true);
        }
        let range = keys::senders_of(
            self.prefix,
            secret.user_hash(user_id.as_str()),
            secret.user_hash(peer.as_str()),
        );
        let first = self.store.scan(Column::State, range).next();
        Ok(first.transpose()?.is_some())
    }

    /// Returns a user's profile.
    ///
    /// # Errors
    /// Fails if the store fails or the row is corrupt.
    pub fn profile(&self, user_id: UserRef<'_>) -> Result<Profile, Error> {
        Ok(value::get(self.store, &Key::Profile(self.prefix, user_id))?.unwrap_or_default())
    }

    /// Returns one of a user's topics.
    ///
    /// # Errors
    /// Fails if the store fails or the row is corrupt.
    pub fn topic(&self, user_id: UserRef<'_>, topic: &str) -> Result<Option<TopicRow>, Error> {
        value::get(self.store, &Key::Topic(self.prefix, user_id, topic))
    }

    /// Returns the names of a user's topics, in order.
    ///
    /// # Errors
    /// Fails if the store fails or a row is corrupt.
    pub fn topics(&self, user_id: UserRef<'_>) -> Result<Vec<String>, Error> {
        let range = keys::topics_of(self.prefix, user_id);
        let rows = self.store.scan(Column::State, range);
        let names = decode_rows(rows, usize::MAX, |key, _, _| {
            Ok(match key {
                Key::Topic(_, _, topic) => Some(topic.to_owned()),
                _ => None,
            })
        });
        Ok(names?.into_iter().flatten().collect())
    }

    /// Returns a group's row, and its members with their member numbers. Both are empty if the
    /// group does not exist.
    ///
    /// # Errors
    /// Fails if the store fails or a row is corrupt.
    pub fn group(&self, user_id: UserRef<'_>) -> Result<(GroupRow, Vec<(u64, MemberRow)>), Error> {
        let prefix = self.prefix;
        let store = self.store;
        let row: GroupRow = value::get(store, &Key::Group(prefix, user_id))?.unwrap_or_default();
        let key = |number| Key::Member(prefix, user_id, number);
        let members = numbered_rows::rows(store, 0..u64::MAX, key).collect::<Result<_, _>>()?;
        Ok((row, members))
    }

    /// Returns the receipts of a group message, or `None` if they are no longer retained.
    ///
    /// # Errors
    /// Fails if the store fails or the row is corrupt.
    pub fn group_receipts(
        &self,
        user_id: UserRef<'_>,
        seq: u64,
    ) -> Result<Option<GroupReceipts>, Error> {
        value::get(self.store, &Key::GroupReceipts(self.prefix, user_id, seq))
    }

    /// Returns the address and membership row of each group that a user belongs to, in order.
    ///
    /// # Errors
    /// Fails if the store fails or a row is corrupt.
    pub fn memberships(&self, user_id: UserRef<'_>) -> Result<Vec<(String, MembershipRow)>, Error> {
        let range = keys::memberships_of(self.prefix, user_id);
        let rows = self.store.scan(Column::State, range);
        let groups = decode_rows(rows, usize::MAX, |key, bytes, value| {
            let row: MembershipRow = value::decode(key.kind_name(), bytes, value)?;
            Ok(match key {
                Key::Membership(_, _, group) => Some((group.to_owned(), row)),
                _ => None,
            })
        });
        Ok(groups?.into_iter().flatten().collect())
    }

    /// Returns a topic's items with their ids, oldest first.
    ///
    /// # Errors
    /// Fails if the store fails or a row is corrupt.
    pub fn items(
        &self,
        user_id: UserRef<'_>,
        topic: &str,
    ) -> Result<Vec<(String, ItemRow)>, Error> {
        let range = keys::items_of(self.prefix, user_id, topic);
        let rows = self.store.scan(Column::State, range);
        let items = decode_rows(rows, usize::MAX, |key, bytes, value| {
            let item: ItemRow = value::decode(key.kind_name(), bytes, value)?;
            Ok(match key {
                Key::Item(_, _, _, id) => Some((id.to_owned(), item)),
                _ => None,
            })
        });
        let mut items: Vec<_> = items?.into_iter().flatten().collect();
        items.sort_unstable_by_key(|(_, item)| item.number);
        Ok(items)
    }
}
