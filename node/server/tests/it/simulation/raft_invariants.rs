//! Monitors the Raft state that replicas report during a run, and records transitions that must
//! never occur.

use std::collections::{BTreeMap, BTreeSet};

use roost_base::ids::ReplicaId;
use roost_cluster::raft::{Role, State};

/// Samples the state of every replica.
#[derive(Default)]
pub(super) struct Observer {
    leader_terms: BTreeSet<(ReplicaId, u64)>,
    candidate_terms: BTreeSet<(ReplicaId, u64)>,
    terms: BTreeMap<ReplicaId, u64>,
    generations: BTreeMap<ReplicaId, u32>,
    stores: BTreeMap<ReplicaId, u64>,
    pub(super) snapshot_installs: u64,
    /// Replicas whose term decreased, which means that they forgot a vote.
    pub(super) term_regressions: BTreeSet<ReplicaId>,
    /// Replicas that reappeared on a different store.
    pub(super) reused_ids: BTreeSet<ReplicaId>,
}

impl Observer {
    pub(super) fn observe(&mut self, replica: ReplicaId, store_id: u64, state: &State) {
        if *self.stores.entry(replica).or_insert(store_id) != store_id {
            self.reused_ids.insert(replica);
        }
        match state.role {
            Role::Leader => drop(self.leader_terms.insert((replica, state.term))),
            Role::Candidate => drop(self.candidate_terms.insert((replica, state.term))),
            _ => {}
        }
        let term = self.terms.entry(replica).or_default();
        // A group that is being opened has not read its vote yet.
        if state.term > 0 && state.term < *term {
            self.term_regressions.insert(replica);
        }
        *term = (*term).max(state.term);
        let previous = self.generations.insert(replica, state.generation);
        self.snapshot_installs += u64::from(state.generation.saturating_sub(previous.unwrap_or(0)));
    }

    /// Returns the number of leaders elected.
    pub(super) fn elections(&self) -> u64 {
        self.leader_terms.len() as u64
    }

    /// Returns the number of elections that a candidate did not win.
    pub(super) fn lost_elections(&self) -> u64 {
        self.candidate_terms.difference(&self.leader_terms).count() as u64
    }
}
