//! Several faults at the same time, drawn from the seed.
//!
//! No two faults strike the same node. Together they take at most a minority of every shard's replicas, so that a majority
//! goes on serving. Each fault is proved while the earlier ones last.

use rand::Rng as _;

use super::{Fault, Field, Step};

/// A fault that can be combined with others.
#[derive(Clone, Copy, Debug)]
pub struct Part {
    /// Its name on the command line.
    pub name: &'static str,
    /// How many nodes it takes away from their shards.
    pub takes: u16,
    /// The resource it needs for itself. Two faults that need the same resource are never combined.
    pub uses: Uses,
    /// Creates the fault.
    pub make: fn() -> Box<dyn Fault>,
}

/// A resource that only one fault at a time can use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Uses {
    /// Only the nodes it strikes.
    Nodes,
    /// The one disk that may be damaged.
    Disk,
    /// The network links.
    Links,
    /// The control group that limits memory.
    Memory,
}

/// `count` faults at the same time.
pub struct Together {
    count: usize,
    choice: &'static [Part],
    parts: Vec<(&'static str, Box<dyn Fault>)>,
    proofs: Vec<String>,
}

impl Together {
    /// `count` faults drawn from `choice`.
    #[must_use]
    pub fn new(count: usize, choice: &'static [Part]) -> Self {
        Self {
            count,
            choice,
            parts: Vec::new(),
            proofs: Vec::new(),
        }
    }

    fn draw(&mut self, field: &mut Field) -> Vec<Part> {
        let minority = field.minority();
        let mut drawn: Vec<Part> = Vec::new();
        while drawn.len() < self.count {
            let fits = |part: &&Part| {
                let takes: u16 = drawn.iter().map(|other| other.takes).sum();
                takes + part.takes <= minority
                    && drawn.iter().all(|other| {
                        other.name != part.name
                            && (part.uses == Uses::Nodes || part.uses != other.uses)
                    })
            };
            let left: Vec<&Part> = self.choice.iter().filter(fits).collect();
            let Some(last) = left.len().checked_sub(1) else {
                break;
            };
            drawn.push(*left[field.chance.random_range(0..=last)]);
        }
        // The damaged disk comes first, before another fault can strike its node.
        drawn.sort_by_key(|part| part.uses != Uses::Disk);
        drawn
    }
}

impl std::fmt::Debug for Together {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let names = self.parts.iter().map(|(name, _)| name);
        f.debug_list().entries(names).finish()
    }
}

impl Fault for Together {
    fn name(&self) -> String {
        format!("{} faults at the same time", self.count)
    }

    fn inject<'a>(&'a mut self, field: &'a mut Field) -> Step<'a> {
        Box::pin(async move {
            for part in self.draw(field) {
                let mut fault = (part.make)();
                let injected = async {
                    fault.inject(field).await?;
                    fault.prove(field).await
                };
                let proved = injected.await;
                field.struck.extend(fault.victims());
                self.parts.push((part.name, fault));
                let proof = proved.map_err(|error| error.context(part.name))?;
                self.proofs.push(format!("{}: {proof}", part.name));
            }
            anyhow::ensure!(
                self.parts.len() == self.count,
                "too few faults can be combined"
            );
            Ok(())
        })
    }

    fn prove<'a>(&'a mut self, _field: &'a mut Field) -> Step<'a, String> {
        Box::pin(async move { Ok(self.proofs.join("; ")) })
    }

    fn go_on<'a>(&'a mut self, field: &'a mut Field) -> Step<'a, bool> {
        Box::pin(async move {
            let mut done = true;
            for (name, part) in &mut self.parts {
                let went = part.go_on(field).await;
                done &= went.map_err(|error| error.context(*name))?;
            }
            Ok(done)
        })
    }

    fn heal<'a>(&'a mut self, field: &'a mut Field) -> Step<'a> {
        Box::pin(async move {
            // Heal all faults, even if one of them fails to heal.
            let mut healed = Ok(());
            while let Some((name, mut part)) = self.parts.pop() {
                let now = part.heal(field).await;
                healed = healed.and(now.map_err(|error| error.context(name)));
            }
            field.struck.clear();
            healed
        })
    }
}
