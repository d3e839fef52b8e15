//! Benchmarks that are measured in instructions (docs/internals/performance.md). They share the
//! simulation's binary, so that no other tests have to be compiled with optimization.

#![allow(clippy::unwrap_used)]

mod raft;
mod session;
mod shard;

/// The same allocator as in the binary, so that the counts are representative.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// Marks the code to measure. `cargo xtask counts` finds this function by its name.
#[inline(never)]
pub(crate) fn count_instructions<T>(work: impl FnOnce() -> T) -> T {
    std::hint::black_box(work())
}
