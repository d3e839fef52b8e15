//! Divides the process's limit of open files, so that clients' connections never use up the files that the store, the
//! links and the probes need.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Used when the process has no limit: the usual value of `fs.nr_open`.
const FALLBACK_LIMIT: usize = 1 << 20;

/// Table files that the store keeps open.
const STORE_FDS: usize = 512;
/// Links from other nodes, and the same number to other nodes: three for each node.
const LINK_FDS: usize = 2048;
/// Connections of health probes and metrics collectors, and as many of administrators.
const PROBE_FDS: usize = 64;
/// Log files, files that the store is writing, and files of the runtime.
const OTHER_FDS: usize = 128;

/// Connections without a session: clients that are logging in, or are told that there is no room.
const SESSIONLESS_FDS: usize = 1024;

/// The number of files for each purpose.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FdBudget {
    pub(crate) store: usize,
    /// Connections of other nodes.
    pub(crate) peers: usize,
    /// Connections to the port for health and metrics, and as many to the port for administrators.
    pub(crate) probes: usize,
    pub(crate) clients: usize,
}

impl FdBudget {
    /// Raises the process's limit of open files to the allowed maximum, and divides it. The default limit is often 1,024.
    pub(crate) fn allocate(sessions_max: usize) -> Self {
        let hard_limit = getrlimit(Resource::Nofile).maximum;
        let limit = Rlimit {
            current: hard_limit,
            maximum: hard_limit,
        };
        if let Err(error) = setrlimit(Resource::Nofile, limit) {
            tracing::warn!(%error, "cannot raise the limit of open files");
        }
        let limit = getrlimit(Resource::Nofile).current;
        let total = limit.and_then(|limit| usize::try_from(limit).ok());
        let budget = Self::split(total.unwrap_or(FALLBACK_LIMIT), sessions_max);
        if budget.clients < sessions_max {
            let connections_max = budget.clients;
            tracing::info!(
                connections_max,
                sessions_max,
                "the limit of open files is too low for session.sessions_max"
            );
        }
        budget
    }

    /// Clients get at least half of all shares.
    fn split(total: usize, sessions_max: usize) -> Self {
        let store = STORE_FDS.min(total / 4);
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

#[cfg(test)]
mod tests {
    use super::*;

    /// Goal: at every limit the shares fit, and clients have at least half.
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
