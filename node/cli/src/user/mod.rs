//! Commands that act as a user's device, such as `send`, `listen` and `group`.

pub(crate) mod block;
pub(crate) mod chat;
pub(crate) mod contact;
pub(crate) mod device;
pub(crate) mod group;
pub(crate) mod listen;
pub(crate) mod message_output;
pub(crate) mod register;
pub(crate) mod registration_lock;
pub(crate) mod saved_files;
pub(crate) mod send;
pub(crate) mod stdin;
pub(crate) mod unregister;
