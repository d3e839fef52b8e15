//! The same loads for baseline systems, with identical connection counts, in-flight windows and
//! bodies.

mod idle;
mod pairs;
mod sends;
mod storm;

use std::rc::Rc;

use anyhow::{Result, bail};

use super::job::{Load, Start};
use super::recorder::Recorder;
use crate::wire::Protocol;

pub(super) async fn open(
    protocol: Protocol,
    servers: Vec<String>,
    load: Load,
    recorder: Rc<Recorder>,
) -> Result<Start> {
    match load {
        Load::Sends(sends) => sends::open(protocol, &servers, sends, recorder).await,
        Load::Pairs(pairs) => pairs::open(protocol, &servers, pairs, recorder).await,
        Load::Idle(users) => idle::open(protocol, &servers, users).await,
        Load::Storm(users, messages) => {
            Ok(storm::open(protocol, servers, users, messages, recorder))
        }
        Load::ReliablePairs(..) | Load::Flood(_) | Load::Groups(_) => {
            bail!("this load is only supported for Roost")
        }
    }
}
