//! Base crate of the server: identifiers, settings, metrics, logging, authentication and rate
//! limits. Depends on no other server crate.

pub mod admission;
pub mod app_ids;
pub mod audit_log;
pub mod auth;
pub mod config;
pub mod failpoints;
pub mod failure_detector;
pub mod limits;
pub mod metrics;
pub mod stderr;
pub mod telemetry;
pub mod types;
pub mod versions;
