//! The chat SDK for native apps: `roost-client` plus a local SQLite store.
//!
//! An outgoing message is stored before it is sent, and incoming entries are stored with their
//! cursor before they are acknowledged. A process that is killed at any instant therefore loses
//! nothing and shows nothing twice. All reads come from the store.
//!
//! `store` holds the rules for messages and receipts, `session` connects the store to the cluster,
//! and [`Roost`] is the public handle. `docs/NATIVE_SDK.md` lists what is not implemented yet.
//!
//! # Examples
//! ```no_run
//! # async fn example(options: roost_sdk::Options, pin: String) -> Result<(), roost_sdk::Error> {
//! let roost = roost_sdk::Roost::open(options).await?;
//! if roost.user().await?.is_none() {
//!     let request = roost.request_pin("+4915100000001".into()).await?;
//!     roost.sign_up(request, pin, "phone".into(), String::new()).await?;
//! }
//! roost.send("+4915100000002".into(), "Hello".into()).await?;
//! # Ok(())
//! # }
//! ```

mod error;
mod roost;
mod session;
mod shared;
mod store;
mod types;

pub use error::Error;
pub use roost::{Roost, Subscription};
pub use types::{Chat, ConnectionState, DeliveryStatus, Message, Options, PinRequest};
