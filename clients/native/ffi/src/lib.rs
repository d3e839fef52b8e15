//! Bindings of `roost-sdk`: UniFFI for Kotlin, Swift and Python, and a C interface for C#.
//!
//! The build script in `generator/` derives both from the SDK's source. Both catch panics and raise
//! them as exceptions.

mod c_api;

use std::collections::HashMap;

use roost_sdk::{Error as RoostError, *};

uniffi::setup_scaffolding!();

type Result<T, E = RoostError> = std::result::Result<T, E>;

/// One device's chats and its session with the cluster. Releasing it closes both.
#[derive(uniffi::Object)]
pub struct Roost(roost_sdk::Roost);

/// A stream of events.
#[derive(uniffi::Object)]
pub struct EventStream(roost_sdk::EventStream);

#[uniffi::export]
impl Roost {
    /// Opens the store, and connects in the background if it has an account.
    #[uniffi::constructor]
    pub async fn open(options: Options) -> Result<Self> {
        roost_sdk::Roost::open(options).await.map(Self)
    }

    /// Subscribes to events. Most apps use `events` or `observe` instead.
    pub fn subscribe(&self) -> EventStream {
        EventStream(self.0.subscribe())
    }
}

#[uniffi::export]
impl EventStream {
    /// Waits for the next event. Returns nothing after `cancel`, or once the client is closed.
    pub async fn next(&self) -> Option<Event> {
        self.0.next().await
    }

    /// Ends the subscription.
    pub fn cancel(&self) {
        self.0.cancel();
    }
}

include!(concat!(env!("OUT_DIR"), "/uniffi_api.rs"));
