//! The chat SDK for native apps: a local SQLite store on top of `roost-client`'s transport.
//!
//! An outgoing message is stored before it is sent, and incoming entries are stored with their
//! cursor before they are acknowledged. A process that is killed at any instant therefore loses
//! nothing and shows nothing twice. All reads come from the store.
//!
//! | Module | Role |
//! |---|---|
//! | `api`, `types` | The public API. `roost-sdk-ffi` generates all bindings from these files. |
//! | `workers` | Background tasks, which do the network I/O for the work that the store lists. |
//! | `session` | The session protocol, as a function of the store and the server's frames. |
//! | `history` | Archives, and their transfer between devices. |
//! | `store` | The chat rules, which `proto/conformance.json` shares with the TypeScript SDK. |
//!
//! See `docs/build/native-sdk.md` for a guide.
//!
//! # Examples
//! ```no_run
//! # async fn example(options: roost_sdk::Options, pin: String) -> Result<(), roost_sdk::Error> {
//! let roost = roost_sdk::Roost::open(options).await?;
//! if roost.account().await?.is_none() {
//!     let request = roost.request_pin("+4915100000001".into(), None).await?;
//!     roost.sign_up(request, pin, "phone".into(), None).await?;
//! }
//! roost.send("+4915100000002".into(), "Hello".into(), None).await?;
//! # Ok(())
//! # }
//! ```
//!
//! Each area has a longer example, which also runs as a test against a real node:
//!
//! | Area | Example |
//! |---|---|
//! | Account and devices | [`Roost::sign_up`] |
//! | Chats and messages | [`Roost::send`] |
//! | Files | [`Roost::send_file`] |
//! | Contacts and presence | [`Roost::find_contacts`] |
//! | Groups | [`Roost::create_group`] |
//! | Encryption | [`Roost::get_encryption`] |
//! | History | [`Roost::request_history`] |
//! | Notifications | [`Roost::sync_notifications`] |

mod api;
mod body;
mod context;
mod crypto;
mod database;
mod history;
mod session;
mod store;
#[cfg(test)]
mod tests;
mod text;
mod types;
mod workers;

pub use api::{EventStream, Roost};
pub use types::*;

type Result<T, E = Error> = std::result::Result<T, E>;
