//! Tests of keyrings that talk to a simulated server.

#![allow(clippy::unwrap_used)]

mod attacks;
mod losses;
mod network;
mod vectors;
