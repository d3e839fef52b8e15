//! The chaos suite: injects faults into a cluster under load, and checks what its clients observed.
//!
//! Start with [`roost_checker`], which expresses Roost's guarantees in code. A [`workload`] runs
//! the clients that record its input. [`hosts`] runs nodes whose links can be partitioned, a
//! [`nemesis`] injects faults and verifies that they took effect, and a [`runner`] ties everything
//! together (`cargo xtask chaos`). [`monitoring`] checks the alerts and dashboards against the
//! faults.

pub mod hosts;
pub mod monitoring;
pub mod nemesis;
pub mod runner;
pub mod workload;
