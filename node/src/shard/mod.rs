//! The replicated state machine of a user shard: queues, devices, chains, receipts, outbox.
//!
//! This state machine is pure: the same log gives the same bytes on every replica. It uses no clock, randomness,
//! network or tasks. The proposer writes the time and the limits into each batch.
//!
//! `machine` dispatches each command to a module, which works on a [`Txn`]. A command that is refused as a whole changes
//! nothing. Each command does a bounded amount of work. If work is left, the answer says `more`, a row records the rest
//! (`Trim`, or a due `Expiry`), and the next command of the same kind continues.
//!
//! A module uses only modules above it in the list below, and a test checks this.

// Layer 1: the state, and what the commands of one batch share.

// Hints for the leader.
mod effects;
// Outcomes of commands.
mod refusal;
// Rows whose keys differ only by a number.
mod numbered;
// Decoded rows, kept between batches.
mod known;
// The state as commands see it.
pub mod txn;
// What the commands of one batch share: rows, time, limits, effects.
mod step;

// Layer 2: rows, and what is counted about them.

// Numbers that a recovery has skipped.
mod lost;
// Work that is left for later commands.
mod schedule;
// Jobs with a due time.
mod timetable;
// Which devices need a wake-up.
mod asleep;
// Where the texts of waiting messages are.
mod texts;
// The job of a service's webhook, and the ids of its recent messages.
mod webhooks;
// The entries of a queue, and the senders' shares of it.
mod entries;
// How many ids each sender device has used.
mod uses;
// The answers of these ids.
mod ids;
// The order of messages.
mod chains;
// Receipts, copies of messages and questions for users of other shards.
mod outbox;
// How many text messages the cluster may send.
mod budget;
// Receipts that a user gets.
mod receipts;
// What remains of an erased account.
mod erasure;

// Layer 3: what senders must be told.

// Which messages are read.
mod read_marks;
// Which messages are delivered or expired.
mod delivered;
// Which members of a group have a message.
pub mod group_ticks;

// Layer 4: commands.

// Acknowledges entries, and deletes what no device needs.
mod queue;
// Makes room in a queue for a message.
mod room;
// Tells a user's devices about changes of the account.
mod notices;
// Registration lock, link codes, blocked users, suspension.
mod account;
// How many phone numbers a user may learn about.
mod lookups;
// Contact lists, and what other people see of a user.
mod contacts;
// What a user publishes for the devices of others.
mod published;
// The files that users send.
mod media;
// Removes the text of messages that were edited or deleted.
mod withdrawals;
// The groups that a user belongs to.
mod memberships;
// The way of a message from a group to all its members.
mod fan_out;
// The members of a group and their roles, in memory.
mod roster;
// Groups: their names and members, and who may change them.
mod groups;
// Accepts messages.
mod senders;
// Deletes expired entries.
mod expiry;
// Creates and removes accounts.
mod users;
// Plans wake-ups for devices that are away.
mod wakes;
// Adds and removes devices.
mod devices;
// The users of an app, and their tokens.
mod app_users;
// The tokens and the webhook of a service.
mod services;
// Requests for PINs, and the registration of a phone number.
mod sign_up;
// Compares facts that two shards hold, after a recovery or a restore.
mod reconcile;
// Does jobs of the timetable.
mod jobs;
// Tells a user's other devices what one of them has sent and read.
mod copies;
// Takes the outbox rows of other shards.
mod inbound;
// Deletes old ids and the rows of silent senders.
mod sweep;
// Lets numbers continue ahead after a recovery.
mod renumber;
// Reads the rows that a batch will need.
mod prefetch;
// Applies batches.
mod machine;

// Reads of the state by the layers above.
pub mod read;

#[cfg(test)]
mod tests;

pub use account::LINK_VALID_MS;
pub use app_users::{TOKEN_LIFE_MAX_MS, check_expiry};
pub use asleep::need;
pub use effects::{Effects, SenderFill, UserFill};
pub use groups::NAMES_MAX;
pub use known::KnownRows;
pub use lookups::{lookup_hash, lookup_wait_ms, too_many_lookups};
pub use lost::{AHEAD, DROPPED_SEQ, Leap, SKIPPED_MAX, is_foreign};
pub use machine::{BatchOutcome, Machine, UserShard};
pub use published::{DEVICE_NAMES, DEVICE_NOTES, ITEMS_MAX, TOPIC_DEFAULT, TOPIC_PRIVATE};
pub(crate) use refusal::{done, refused};
pub use roster::shown_member;
pub use step::clients_behind_ms;
pub(crate) use step::level_after;
pub use timetable::{PIN_VALID_MS, expires_ms, is_external};
pub use txn::Txn;
pub use wakes::TOKEN_BYTES_MAX;
pub use webhooks::message_id;
