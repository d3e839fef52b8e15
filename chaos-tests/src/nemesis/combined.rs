//! Runs several faults concurrently, chosen using the run's seed.
//!
//! No two faults target the same node. Together they take down at most a minority of each shard's
//! replicas, so the majority keeps serving. Each fault is verified while the earlier ones are still
//! active.

use rand::RngExt as _;

use super::{Fault, FaultContext, FaultFuture};

/// A fault that can be combined with others.
#[derive(Clone, Copy, Debug)]
pub struct CombinableFault {
    /// The fault's name on the command line.
    pub name: &'static str,
    /// Number of nodes that the fault makes unavailable.
    pub nodes_down: u16,
    /// The resource that the fault needs exclusively. Faults that need the same resource are never
    /// combined.
    pub resource: Resource,
    /// Creates the fault.
    pub build: fn() -> Box<dyn Fault>,
}

/// A resource that only one fault at a time can use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Resource {
    /// Only the nodes that the fault targets.
    Nodes,
    /// The single disk that may be corrupted.
    Disk,
    /// The network links.
    Links,
    /// The cgroup that limits memory.
    Memory,
}

/// Runs `count` faults concurrently.
pub struct ConcurrentFaults {
    count: usize,
    candidates: &'static [CombinableFault],
    faults: Vec<(&'static str, Box<dyn Fault>)>,
    evidence: Vec<String>,
}

impl ConcurrentFaults {
    /// Creates a combination of `count` faults chosen from `candidates`.
    #[must_use]
    pub fn new(count: usize, candidates: &'static [CombinableFault]) -> Self {
        Self {
            count,
            candidates,
            faults: Vec::new(),
            evidence: Vec::new(),
        }
    }

    fn choose(&mut self, ctx: &mut FaultContext) -> Vec<CombinableFault> {
        let minority = ctx.minority_size();
        let mut chosen_faults: Vec<CombinableFault> = Vec::new();
        while chosen_faults.len() < self.count {
            let is_compatible = |candidate: &&CombinableFault| {
                let nodes_down: u16 = chosen_faults.iter().map(|other| other.nodes_down).sum();
                nodes_down + candidate.nodes_down <= minority
                    && chosen_faults.iter().all(|other| {
                        other.name != candidate.name
                            && (candidate.resource == Resource::Nodes
                                || candidate.resource != other.resource)
                    })
            };
            let eligible_faults: Vec<&CombinableFault> =
                self.candidates.iter().filter(is_compatible).collect();
            let Some(last) = eligible_faults.len().checked_sub(1) else {
                break;
            };
            chosen_faults.push(*eligible_faults[ctx.rng.random_range(0..=last)]);
        }
        // Inject disk corruption first, before another fault can target its node.
        chosen_faults.sort_by_key(|candidate| candidate.resource != Resource::Disk);
        chosen_faults
    }
}

impl std::fmt::Debug for ConcurrentFaults {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let names = self.faults.iter().map(|(name, _)| name);
        f.debug_list().entries(names).finish()
    }
}

impl Fault for ConcurrentFaults {
    fn description(&self) -> String {
        format!("{} concurrent faults", self.count)
    }

    fn inject<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a> {
        Box::pin(async move {
            for candidate in self.choose(ctx) {
                let mut fault = (candidate.build)();
                let injection = async {
                    fault.inject(ctx).await?;
                    fault.verify(ctx).await
                };
                let result = injection.await;
                ctx.faulted_nodes.extend(fault.targets());
                self.faults.push((candidate.name, fault));
                let evidence = result.map_err(|error| error.context(candidate.name))?;
                self.evidence
                    .push(format!("{}: {evidence}", candidate.name));
            }
            anyhow::ensure!(
                self.faults.len() == self.count,
                "not enough compatible faults"
            );
            Ok(())
        })
    }

    fn verify<'a>(&'a mut self, _ctx: &'a mut FaultContext) -> FaultFuture<'a, String> {
        Box::pin(async move { Ok(self.evidence.join("; ")) })
    }

    fn advance<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a, bool> {
        Box::pin(async move {
            let mut is_done = true;
            for (name, fault) in &mut self.faults {
                let result = fault.advance(ctx).await;
                is_done &= result.map_err(|error| error.context(*name))?;
            }
            Ok(is_done)
        })
    }

    fn heal<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a> {
        Box::pin(async move {
            // Heal every fault, even if healing one of them fails.
            let mut heal_result = Ok(());
            while let Some((name, mut fault)) = self.faults.pop() {
                let result = fault.heal(ctx).await;
                heal_result = heal_result.and(result.map_err(|error| error.context(name)));
            }
            ctx.faulted_nodes.clear();
            heal_result
        })
    }
}
