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
use roost_proto::peer::request::Request as RequestKind;

/// The calls of one link.
#[derive(Debug)]
pub(super) struct Credits {
    max: usize,
    requests_max: usize,
    usage: Mutex<Usage>,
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
            usage: Mutex::default(),
        })
    }

    /// Returns a permit for this request, or `None` at the bound.
    pub(super) fn try_acquire(self: &Arc<Self>, request: &Request) -> Option<Permit> {
        let shard = match &request.request {
            Some(RequestKind::Shard(request)) => Some(request.shard),
            Some(RequestKind::Attach(request)) => Some(request.shard),
            _ => None,
        };
        let mut usage = self.usage.lock();
        if usage.calls >= self.max {
            return None;
        }
        if let Some(shard) = shard {
            let shard_requests = usage.shards.get(&shard).copied().unwrap_or(0);
            if shard_requests >= self.requests_max - usage.requests {
                return None;
            }
            usage.shards.insert(shard, shard_requests + 1);
            usage.requests += 1;
        }
        usage.calls += 1;
        Some(Permit {
            credits: Arc::clone(self),
            shard,
        })
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut usage = self.credits.usage.lock();
        usage.calls -= 1;
        let Some(shard) = self.shard else {
            return;
        };
        usage.requests -= 1;
        if let Some(shard_requests) = usage.shards.get_mut(&shard) {
            *shard_requests -= 1;
            if *shard_requests == 0 {
                usage.shards.remove(&shard);
            }
        }
    }
}
