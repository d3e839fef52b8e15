//! Limits the open calls of one link, at the caller and at the called node.
//!
//! [`LinkLimits::open_calls_max`](super::LinkLimits) bounds all calls. One eighth is reserved for calls between the nodes
//! themselves, above all Raft entries; clients' requests cannot use it. Of the rest, requests to one shard may use at most as
//! many calls as they leave free for other shards. So shards that do not answer never use up all calls, however many such shards
//! there are.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use roost_proto::peer::Request;
use roost_proto::peer::request::Request as Asked;

/// The calls of one link.
#[derive(Debug)]
pub(super) struct Credits {
    max: usize,
    requests_max: usize,
    open: Mutex<Usage>,
}

#[derive(Debug, Default)]
struct Usage {
    calls: usize,
    /// How many of the calls are requests to shards.
    requests: usize,
    /// Open requests of each shard that has any.
    shards: BTreeMap<u32, usize>,
}

/// Permission for one open call, given back on drop.
#[derive(Debug)]
pub(super) struct Permit {
    credits: Arc<Credits>,
    shard: Option<u32>,
}

impl Credits {
    pub(super) fn new(max: usize) -> Arc<Self> {
        Arc::new(Self {
            max,
            requests_max: max - max / 8,
            open: Mutex::default(),
        })
    }

    /// Returns a permit for this request, or `None` at the bound.
    pub(super) fn take(self: &Arc<Self>, request: &Request) -> Option<Permit> {
        let shard = match &request.request {
            Some(Asked::Shard(request)) => Some(request.shard),
            Some(Asked::Attach(request)) => Some(request.shard),
            _ => None,
        };
        let mut open = self.open.lock();
        if open.calls >= self.max {
            return None;
        }
        if let Some(shard) = shard {
            let own = open.shards.get(&shard).copied().unwrap_or(0);
            if own >= self.requests_max - open.requests {
                return None;
            }
            open.shards.insert(shard, own + 1);
            open.requests += 1;
        }
        open.calls += 1;
        Some(Permit {
            credits: Arc::clone(self),
            shard,
        })
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut open = self.credits.open.lock();
        open.calls -= 1;
        let Some(shard) = self.shard else {
            return;
        };
        open.requests -= 1;
        if let Some(own) = open.shards.get_mut(&shard) {
            *own -= 1;
            if *own == 0 {
                open.shards.remove(&shard);
            }
        }
    }
}
