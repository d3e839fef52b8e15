//! Runs the seed inputs and random mutations of them. Results are deterministic for a given
//! `PROPTEST_RNG_SEED`. Does not require an instrumented build.

use std::cell::Cell;
use std::panic;
use std::sync::Once;

use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};

/// Maximum input size.
const INPUT_BYTES_MAX: usize = 4096;
/// Byte values on which decoders tend to branch: boundaries of ranges, lengths and varints.
const BOUNDARY_BYTES: [u8; 8] = [0, 1, 0x0a, 0x12, 0x7f, 0x80, 0xfe, 0xff];

thread_local! {
    static PANIC_COUNT: Cell<u32> = const { Cell::new(0) };
}

/// Runs a target on each seed, and then on `inputs` mutated seeds.
///
/// # Panics
/// Panics if the target or one of its tasks panics. The message includes the input.
pub(crate) fn run_target(name: &str, run: fn(&[u8]), seeds: &[Vec<u8>], inputs: u32) {
    install_panic_counter();
    assert!(!seeds.is_empty(), "{name} has no seeds");
    for seed in seeds {
        run_input(name, run, seed);
    }
    let mut rng = SmallRng::seed_from_u64(1 + run_seed());
    for _ in 0..inputs {
        let mut input = pick(seeds, &mut rng).clone();
        for _ in 0..rng.random_range(1..=4) {
            mutate(&mut input, pick(seeds, &mut rng), &mut rng);
        }
        input.truncate(INPUT_BYTES_MAX);
        run_input(name, run, &input);
    }
}

/// Returns the RNG seed for this test run: 0 unless the environment overrides it.
fn run_seed() -> u64 {
    std::env::var("PROPTEST_RNG_SEED").map_or(0, |seed| {
        seed.parse().expect("PROPTEST_RNG_SEED should be a number")
    })
}

fn pick<'s>(seeds: &'s [Vec<u8>], rng: &mut SmallRng) -> &'s Vec<u8> {
    &seeds[rng.random_range(0..seeds.len())]
}

/// Installs a hook that counts panics, because a panic in a task otherwise reaches only its join
/// handle. The count is thread-local, since a target's runtime runs all tasks on the test's thread.
fn install_panic_counter() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let default_hook = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            PANIC_COUNT.with(|panics| panics.set(panics.get() + 1));
            default_hook(info);
        }));
    });
}

fn run_input(name: &str, run: fn(&[u8]), input: &[u8]) {
    let has_panicked = panic::catch_unwind(|| run(input)).is_err();
    let panic_count = PANIC_COUNT.with(Cell::take);
    assert!(
        !has_panicked && panic_count == 0,
        "{name} panicked on this input: b\"{}\"",
        input.escape_ascii()
    );
}

/// Applies one random mutation to the input.
fn mutate(input: &mut Vec<u8>, other: &[u8], rng: &mut SmallRng) {
    let start = rng.random_range(0..=input.len());
    let end = rng.random_range(start..=input.len().min(start + 16));
    match rng.random_range(0..6) {
        0 if start < input.len() => input[start] ^= 1 << rng.random_range(0..8),
        1 if start < input.len() => {
            input[start] = BOUNDARY_BYTES[rng.random_range(0..BOUNDARY_BYTES.len())]
        }
        2 => drop(input.drain(start..end)),
        3 => input.extend_from_within(start..end),
        4 => drop(input.splice(start..end, [0xff; 8])),
        _ => {
            let from = rng.random_range(0..=other.len());
            input.truncate(start);
            input.extend_from_slice(&other[from..]);
        }
    }
}
