//! Chats and profiles.

use serde::{Deserialize, Serialize};

use super::{Encryption, Message, base64_bytes};

/// A conversation with a user or group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Chat {
    /// The id of the user or group, or `~roost` for the chat with account notices.
    pub id: String,
    /// The position in the chat list, and the cursor for paging. It ascends down the list.
    pub sort_key: String,
    /// Whether `get_chats` returns the chat.
    pub is_listed: bool,
    /// The cached profile of the user or group.
    pub profile: Profile,
    /// The newest message, with the first 1,000 characters of its text.
    pub last_message: Option<Message>,
    /// Time of the last activity, in milliseconds since the Unix epoch.
    pub timestamp_ms: i64,
    /// Number of unread messages.
    pub unread: u32,
    /// Text that the user has typed but not sent.
    pub draft: String,
    /// Whether the chat is listed first.
    pub is_pinned: bool,
    /// Whether the app should not alert the user.
    pub is_muted: bool,
    /// Whether the app should list the chat separately.
    pub is_archived: bool,
    /// Whether a stranger started the chat. Read receipts and automatic downloads are withheld
    /// until the user accepts it or writes to it.
    pub is_message_request: bool,
    /// Whether the user has written to the chat, on any device.
    pub has_sent_message: bool,
    /// The stranger who added the user to the group.
    pub added_by: Option<String>,
    /// Whether the user is no longer a member of the group.
    pub has_left: bool,
    /// Whether only admins may post in the group.
    pub only_admins_post: bool,
    /// Removed members whom a restore of the cluster may have brought back. While one of them is in
    /// the group, this user's messages are rejected with `FORBIDDEN`.
    pub excluded_members: Vec<String>,
    /// Whether new messages are encrypted end to end. Always show it.
    pub encryption: Encryption,
}

/// Changes to a chat. All but the draft reach the user's other devices. Unset fields stay as they
/// are.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChatPatch {
    /// Text that the user has typed but not sent.
    pub draft: Option<String>,
    /// Whether the chat is listed first.
    pub is_pinned: Option<bool>,
    /// Whether the app should not alert the user.
    pub is_muted: Option<bool>,
    /// Whether the app should list the chat separately.
    pub is_archived: Option<bool>,
    /// False accepts a message request.
    pub is_message_request: Option<bool>,
}

/// The cached profile and contact state of a user or group.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Profile {
    /// The id of the user or group.
    pub id: String,
    /// The name that they have chosen; may be empty.
    pub name: String,
    /// This user's own name for them; may be empty.
    pub contact_name: String,
    /// The name to show, which is never empty. If `is_name_ambiguous`, it starts with the address.
    pub display_name: String,
    /// An image of at most 1,024 x 1,024 pixels, or empty.
    #[serde(with = "base64_bytes")]
    pub avatar: Vec<u8>,
    /// Whether `name` must not be shown without the address, because it is a stranger's or could be
    /// mistaken for another.
    pub is_name_ambiguous: bool,
    /// Time at which one of their devices last went offline; 0 unless `is_subscribed`.
    pub last_seen_ms: i64,
    /// Time at which the profile was fetched; 0 if it is outdated.
    pub fetched_at_ms: i64,
    /// Whether this user has messaged them, accepted their request, or added them as a contact.
    pub is_contact: bool,
    /// Whether this user has blocked them.
    pub is_blocked: bool,
    /// Whether this user can see their presence.
    pub is_subscribed: bool,
    /// Whether they can see this user's presence.
    pub is_subscriber: bool,
    /// Whether this user's request to see their presence is pending.
    pub is_pending_out: bool,
    /// Whether their request to see this user's presence is pending.
    pub is_pending_in: bool,
    /// For the user's own profile: whether only contacts can see it.
    pub contacts_only: bool,
    /// For the user's own profile: whether it is hidden from `find_contacts`.
    pub is_unlisted: bool,
}

/// The result of `sync_notifications` and `take_notifications`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SyncResult {
    /// Whether nothing is left to receive, send or download.
    pub is_complete: bool,
    /// See `get_unread_count`.
    pub badge_count: u32,
    /// All notifications that should be visible, newest first. Remove any others.
    pub notifications: Vec<ChatNotification>,
}

/// The unread messages of a chat that is not muted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChatNotification {
    /// The id of the user or group, which also identifies the notification.
    pub chat: String,
    /// The chat's `display_name`. For a group that is a message request, it starts with the address
    /// of the stranger.
    pub title: String,
    /// Whether the chat is a group.
    pub is_group: bool,
    /// Whether a stranger started the chat.
    pub is_message_request: bool,
    /// Number of unread messages.
    pub unread: u32,
    /// Whether it has a message that no earlier call has returned. If not, update it silently.
    pub is_new: bool,
    /// The last 1 to 8 unread messages that were not dismissed, oldest first.
    pub messages: Vec<NotifiedMessage>,
}

/// A message in a notification.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NotifiedMessage {
    /// The author's `display_name`.
    pub author_name: String,
    /// The message, with the first 1,000 characters of its text. A file's caption may be empty.
    pub message: Message,
}
