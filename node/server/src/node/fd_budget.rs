//! Divides the process's limit of open files, so that clients' connections never use up the files that the store, the
//! links and the probes need.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Used when the process has no limit: the usual value of `fs.nr_open`.
const UNLIMITED: usize = 1 << 20;

/// Table files that the store keeps open.
const STORE: usize = 512;
/// Links from other nodes, and the same number to other nodes: three for each node.
const LINKS: usize = 2048;
/// Connections of health probes and metrics collectors, and as many of administrators.
const PROBES: usize = 64;
/// Log files, files that the store is writing, and files of the runtime.
const OTHERS: usize = 128;

/// Connections without a session: clients that are logging in, or are told that there is no room.
const WITHOUT_SESSION: usize = 1024;

/// The number of files for each purpose.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Descriptors {
    pub(crate) store: usize,
    /// Connections of other nodes.
    pub(crate) peers: usize,
    /// Connections to the port for health and metrics, and as many to the port for administrators.
    pub(crate) probes: usize,
    pub(crate) clients: usize,
}

impl Descriptors {
    /// Raises the process's limit of open files to the allowed maximum, and divides it. The default limit is often 1,024.
    pub(crate) fn claim(sessions_max: usize) -> Self {
        let most = getrlimit(Resource::Nofile).maximum;
        let limit = Rlimit {
            current: most,
            maximum: most,
        };
        if let Err(error) = setrlimit(Resource::Nofile, limit) {
            tracing::warn!(%error, "cannot raise the limit of open files");
        }
        let limit = getrlimit(Resource::Nofile).current;
        let all = limit.and_then(|limit| usize::try_from(limit).ok());
        let shares = Self::share(all.unwrap_or(UNLIMITED), sessions_max);
        if shares.clients < sessions_max {
            let connections_max = shares.clients;
            tracing::info!(
                connections_max,
                sessions_max,
                "the limit of open files is too low for session.sessions_max"
            );
        }
        shares
    }

    /// Clients get at least half of all shares.
    fn share(all: usize, sessions_max: usize) -> Self {
        let store = STORE.min(all / 4);
        let links = LINKS.min(all / 16);
        let probes = PROBES.min(all / 32);
        let others = OTHERS.min(all / 16);
        let reserve = store + 2 * links + 2 * probes + others;
        Self {
            store,
            peers: links,
            probes,
            clients: (all - reserve).min(sessions_max.saturating_add(WITHOUT_SESSION)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Goal: at every limit the shares fit, and clients have at least half.
    #[test]
    fn the_shares_fit_whatever_the_limit() {
        for all in [64, 300, 1024, 4096, 20_000, UNLIMITED] {
            let shares = Descriptors::share(all, usize::MAX);
            let known = shares.store + 2 * shares.peers + 2 * shares.probes + shares.clients;
            assert!(known < all, "{all}: {shares:?}");
            assert!(shares.clients >= all / 2, "{all}: {shares:?}");
        }
        assert_eq!(Descriptors::share(UNLIMITED, 100_000).clients, 101_024);
    }
}
