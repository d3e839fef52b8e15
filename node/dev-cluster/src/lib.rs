//! A cluster of real Roost node processes on one host.
//!
//! [`Config`] describes the cluster and specifies the `roost` binary, [`Cluster`] starts and stops
//! it, and [`Node`] is one process, which can be started, signaled, killed, and restarted with the
//! same data.
//!
//! This crate writes each node's config as text, and interacts with a node only through signals,
//! its log file and its HTTP port. It never links against the node's code or reads its data. It
//! does not leave processes behind: dropping a [`Cluster`] kills its nodes, and if this process
//! dies for any reason, including `kill -9`, each node reads EOF on its standard input and exits
//! (`exit_with_stdin`).
//!
//! [`SmsSink`] receives the SMS messages that the nodes send. [`Certificate`] generates a
//! certificate for [`Config::tls`].
//!
//! Nodes are numbered from 1. With the default base port 7400, node 2 serves clients on 7402, peers
//! on 7502, HTTP (health, metrics) on 7602, the admin API on 7652, browsers on 7702, and XMPP
//! on 7802.

mod certificate;
mod cluster;
mod config;
mod error;
mod fake_sms_and_push;
mod http;
mod log_files;
mod node;
mod ports;
#[cfg(test)]
mod tests;

pub use certificate::Certificate;
pub use cluster::Cluster;
pub use config::{Config, Overrides};
pub use error::Error;
pub use fake_sms_and_push::{PushNotification, SinkEvent, SmsMessage, SmsSink};
pub use http::{HttpResponse, get};
pub use node::Node;
pub use ports::{NODES_MAX, PortReservation, free_base_port, reserve_ports};
