//! The client against a server whose frames are written by the test.

mod incoming;
mod messages;
mod server;
mod sessions;
mod situations;
mod ticking;
