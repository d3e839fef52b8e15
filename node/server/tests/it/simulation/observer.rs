//! Watches what replicas report during a run, and notes reports that must never occur.

use std::collections::{BTreeMap, BTreeSet};

use roost_base::types::ReplicaId;
use roost_cluster::raft::{Role, State};

/// Looks at every replica repeatedly.
#[derive(Default)]
pub(super) struct Observer {
    leaderships: BTreeSet<(ReplicaId, u64)>,
    candidacies: BTreeSet<(ReplicaId, u64)>,
    terms: BTreeMap<ReplicaId, u64>,
    generations: BTreeMap<ReplicaId, u32>,
    stores: BTreeMap<ReplicaId, u64>,
    pub(super) snapshots: u64,
    /// Replicas whose term was higher before: they have lost a vote.
    pub(super) term_regressions: BTreeSet<ReplicaId>,
    /// Replicas that came back on another store.
    pub(super) reused_ids: BTreeSet<ReplicaId>,
}

impl Observer {
    pub(super) fn observe(&mut self, replica: ReplicaId, store_id: u64, state: &State) {
        if *self.stores.entry(replica).or_insert(store_id) != store_id {
            self.reused_ids.insert(replica);
        }
        match state.role {
            Role::Leader => drop(self.leaderships.insert((replica, state.term))),
            Role::Candidate => drop(self.candidacies.insert((replica, state.term))),
            _ => {}
        }
        let term = self.terms.entry(replica).or_default();
        // A group that is being opened has not read its vote yet.
        if state.term > 0 && state.term < *term {
            self.term_regressions.insert(replica);
        }
        *term = (*term).max(state.term);
        let previous = self.generations.insert(replica, state.generation);
        self.snapshots += u64::from(state.generation.saturating_sub(previous.unwrap_or(0)));
    }

    /// Number of leaders that were elected.
    pub(super) fn elections(&self) -> u64 {
        self.leaderships.len() as u64
    }

    /// Number of candidacies that were lost.
    pub(super) fn lost_elections(&self) -> u64 {
        self.candidacies.difference(&self.leaderships).count() as u64
    }
}
