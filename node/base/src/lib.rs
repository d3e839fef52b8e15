//! Base crate of the server: identifiers, settings, metrics, logging, authentication and rate
//! limits. Does not depend on any other server crate.

pub mod admission_policy;
pub mod app_id_mapping;
pub mod audit_log;
pub mod auth;
pub mod config;
pub mod failpoints;
pub mod failure_detector;
pub mod ids;
pub mod logging;
pub mod metrics;
pub mod problems;
pub mod rate_limiters;
pub mod stderr;
pub mod versions;
