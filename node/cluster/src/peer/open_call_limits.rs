//! Limits the open calls on one link, at both the caller and the callee.
//!
//! [`LinkLimits::open_calls_max`](super::LinkLimits) caps all calls. One eighth is reserved for
//! node-to-node calls, mainly Raft entries; client requests cannot use it. Of the rest, requests to
//! a single shard may not use more calls than are still free for other shards. Unresponsive shards
//! therefore cannot use up all of a link's calls, no matter how many of them there are.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use roost_proto::peer::Request;
use roost_proto::peer::request::Request as RequestKind;

/// Call quota of one link.
#[derive(Debug)]
pub(super) struct Credits {
    max: usize,
    requests_max: usize,
    usage: Mutex<Usage>,
}

#[derive(Debug, Default)]
struct Usage {
    calls: usize,
    /// Number of open calls that are shard requests.
    requests: usize,
    /// Number of open requests per shard. Shards without open requests are omitted.
    shards: BTreeMap<u32, usize>,
}

/// Permit for one open call, released on drop.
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

    /// Returns a permit for this request, or `None` at the limit.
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
