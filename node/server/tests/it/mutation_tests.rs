//! Shows that the simulation can fail. A node that breaks one promise on purpose must raise the expected violation, in
//! a run that passes without the break.

use std::time::Instant;

use roost_base::failpoints::Break;

use crate::simulation::run::{Plan, Slant, Told};
use crate::simulation::{plan, subprocess};

/// Seeds that are tried for a break.
const SEEDS: std::ops::RangeInclusive<u64> = 1..=300;
/// Clients of a broken cluster wait in vain, so they give up earlier; seconds of virtual time.
const LIMIT_S: u64 = 100;

/// The violation that a break must raise.
fn must_raise(which: Break) -> &'static str {
    match which {
        Break::NoSync => "Lost",
        Break::VoteNotSaved => "PlaceReused",
        Break::CommitAlone => "Lost",
        Break::StaleReads => "CameBack",
        Break::SnapshotUnchecked => "Diverged",
        Break::RowUnchecked => "BodyChanged",
        Break::IdReused => "PlaceReused",
        Break::DeletedEarly => "RemovedEarly",
        Break::NoDedup => "Duplicated",
        Break::NoOrder => "OutOfOrder",
        Break::CursorUnchecked => "Lost",
        Break::OutboxTrimmed => "TickMissing",
        Break::RowsRepeated => "Mistreated",
        Break::AnyClock => "TickWithoutCause",
    }
}

/// Goal: the tests notice every kind of broken promise. Method: for each break, try seeds until one raises the expected
/// violation; then run the same seed without the break.
#[test]
#[cfg_attr(
    not(feature = "failpoints"),
    ignore = "only a build with --features roost/sabotage can break a promise"
)]
fn every_break_is_noticed() {
    let mut unnoticed = Vec::new();
    for &which in chosen().iter() {
        let (name, kind, began) = (which.name(), must_raise(which), Instant::now());
        let mut plans: Vec<Plan> = SEEDS.map(|seed| made_for(which, seed)).collect();
        plans.sort_by_key(|plan| plan.seed < shown_by(which));
        let (mut runs, mut others, mut raised) = (0, Vec::new(), None);
        subprocess::run_all(&plans, Some(name), |told| {
            runs += 1;
            match told {
                Ok(told) => {
                    others.extend(told.found.iter().map(|found| found.kind.clone()));
                    raised = raised.take().or_else(|| evidence(&told, kind));
                }
                Err(error) => others.push(error),
            }
            raised.is_none()
        });
        others.sort();
        others.dedup();
        let took = began.elapsed().as_secs_f64();
        match raised {
            Some((seed, what)) => {
                println!(
                    "{name}: {kind} under seed {seed}, {runs} runs, {took:.1} s ({})",
                    others.join(", ")
                );
                println!("    {what}");
                let sound = subprocess::run_one(made_for(which, seed), None).expect("it runs");
                assert!(
                    sound.found.is_empty(),
                    "{name}: without the break seed {seed} finds {:?}",
                    sound.found
                );
            }
            None => {
                println!(
                    "{name}: no {kind} in {runs} runs, {took:.1} s ({})",
                    others.join(", ")
                );
                unnoticed.push(name);
            }
        }
    }
    assert!(unnoticed.is_empty(), "not noticed: {unnoticed:?}");
}

/// All breaks, or the one that `ROOST_TEETH` names.
fn chosen() -> Vec<Break> {
    let name = std::env::var("ROOST_TEETH").ok();
    let wanted = |which: &&Break| name.as_deref().is_none_or(|name| which.name() == name);
    let chosen: Vec<Break> = Break::ALL.iter().filter(wanted).copied().collect();
    assert!(!chosen.is_empty(), "there is no break {name:?}");
    chosen
}

/// A seed that has shown a break that few seeds show. It and later seeds are tried first, to save time. Any change to
/// the code may change what a seed shows.
fn shown_by(which: Break) -> u64 {
    match which {
        Break::AnyClock => 55,
        _ => *SEEDS.start(),
    }
}

/// The usual plan of a seed. Some promises matter only when several faults happen in a certain order, so these get a
/// slant.
fn made_for(which: Break, seed: u64) -> Plan {
    let slant = match which {
        Break::StaleReads => Slant::Lonely,
        Break::VoteNotSaved => Slant::Torn,
        Break::IdReused => Slant::Emptied,
        _ => Slant::None,
    };
    Plan {
        limit_s: LIMIT_S,
        slant,
        ..plan(seed)
    }
}

/// The seed and the first violation of this kind.
fn evidence(told: &Told, kind: &str) -> Option<(u64, String)> {
    let mut found = told.found.iter();
    let found = found.find(|found| found.kind == kind)?;
    Some((told.seed, found.what.clone()))
}
