//! The same loads for baseline systems, with identical connection counts, in-flight windows and
//! bodies.

mod idle;
mod offline_sends;
mod online_pairs;
mod reconnect_storm;

use std::rc::Rc;

use anyhow::{Result, bail};

use super::job::{Load, StartFn};
use super::recorder::Recorder;
use crate::wire::Protocol;

pub(super) async fn open(
    protocol: Protocol,
    servers: Vec<String>,
    load: Load,
    recorder: Rc<Recorder>,
) -> Result<StartFn> {
    match load {
        Load::Sends(sends) => offline_sends::open(protocol, &servers, sends, recorder).await,
        Load::Pairs(pairs) => online_pairs::open(protocol, &servers, pairs, recorder).await,
        Load::Idle(users) => idle::open(protocol, &servers, users).await,
        Load::Storm(users, messages) => Ok(reconnect_storm::open(
            protocol, servers, users, messages, recorder,
        )),
        Load::IdleMultiplexed(_) | Load::ReliablePairs(..) | Load::Flood(_) | Load::Groups(_) => {
            bail!("this load is only supported for Roost")
        }
    }
}
