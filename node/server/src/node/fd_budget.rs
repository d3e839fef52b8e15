//! Splits the process's file descriptor limit, so that client connections never exhaust the
//! descriptors needed by the store, peer links and probes.

use roost_base::config::Config;
use roost_messaging::webhooks::before_send;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// The limit assumed if the process has none. This is the usual value of `fs.nr_open`.
const FALLBACK_LIMIT: usize = 1 << 20;

/// Minimum and maximum descriptors for the table files that the store keeps open. In between, the
/// store gets 1/32 of the limit. The maximum is enough for 2 TiB in files of 128 MiB.
const STORE_FDS: (usize, usize) = (512, 16_384);
/// Descriptors for inbound peer links, three per node. Outbound links get the same number.
const LINK_FDS: usize = 2048;
/// Descriptors for connections from health probes and metrics scrapers. Admin connections get the
/// same number.
const PROBE_FDS: usize = 64;
/// Descriptors for log files, files that the store is writing, and the runtime itself.
const OTHER_FDS: usize = 128;

/// Descriptors for connections without a session: clients that are logging in, or being rejected
/// because the node is full.
const SESSIONLESS_FDS: usize = 1024;

/// The number of file descriptors for each purpose.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FdBudget {
    pub(crate) store: usize,
    /// Connections from other nodes.
    pub(crate) peers: usize,
    /// Connections to the health and metrics port. The admin port gets the same number.
    pub(crate) probes: usize,
    pub(crate) clients: usize,
}

impl FdBudget {
    /// Raises the soft limit on open files, which often defaults to 1,024, to the hard limit, and
    /// divides it into shares.
    pub(crate) fn allocate(config: &Config) -> Self {
        let sessions_max = config.session.sessions_max;
        let hard_limit = getrlimit(Resource::Nofile).maximum;
        let limit = Rlimit {
            current: hard_limit,
            maximum: hard_limit,
        };
        if let Err(error) = setrlimit(Resource::Nofile, limit) {
            tracing::warn!(%error, "failed to raise the open file limit");
        }
        let limit = getrlimit(Resource::Nofile).current;
        let total = limit.and_then(|limit| usize::try_from(limit).ok());
        let total = total.unwrap_or(FALLBACK_LIMIT);
        let hook_calls = match config.before_send.url.as_str() {
            "" => 0,
            _ => before_send::CALLS_MAX.min(total / 8),
        };
        let budget = Self::split(total - hook_calls, sessions_max);
        if budget.clients < sessions_max {
            let connections_max = budget.clients;
            tracing::info!(
                connections_max,
                sessions_max,
                "the open file limit is too low for session.sessions_max"
            );
        }
        budget
    }

    /// Splits `total` descriptors, giving clients at least half.
    fn split(total: usize, sessions_max: usize) -> Self {
        let store = (total / 32).clamp(STORE_FDS.0, STORE_FDS.1).min(total / 4);
        let links = LINK_FDS.min(total / 16);
        let probes = PROBE_FDS.min(total / 32);
        let others = OTHER_FDS.min(total / 16);
        let reserve = store + 2 * links + 2 * probes + others;
        Self {
            store,
            peers: links,
            probes,
            clients: (total - reserve).min(sessions_max.saturating_add(SESSIONLESS_FDS)),
        }
    }
}

/// Returns an open file limit at which a node can serve `sessions_max` clients, each on its own
/// connection. The limit is not the lowest possible for a small node, which shrinks its reserves.
#[must_use]
pub fn recommended_open_files(sessions_max: usize) -> usize {
    let reserve = SESSIONLESS_FDS + 2 * LINK_FDS + 2 * PROBE_FDS + OTHER_FDS;
    let without_store = sessions_max.saturating_add(reserve);
    // 1/32 of the total is 1/31 of the rest.
    without_store.saturating_add((without_store / 31).clamp(STORE_FDS.0, STORE_FDS.1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recommended_limit_fits_all_sessions() {
        for sessions in (1..2_000_000).step_by(997) {
            let budget = FdBudget::split(recommended_open_files(sessions), sessions);
            assert_eq!(budget.clients, sessions + SESSIONLESS_FDS);
        }
    }

    /// At any limit, the shares fit and clients get at least half.
    #[test]
    fn budget_fits_any_limit() {
        for total in [64, 300, 1024, 4096, 20_000, FALLBACK_LIMIT] {
            let budget = FdBudget::split(total, usize::MAX);
            let allocated = budget.store + 2 * budget.peers + 2 * budget.probes + budget.clients;
            assert!(allocated < total, "{total}: {budget:?}");
            assert!(budget.clients >= total / 2, "{total}: {budget:?}");
        }
        assert_eq!(FdBudget::split(FALLBACK_LIMIT, 100_000).clients, 101_024);
    }
}
