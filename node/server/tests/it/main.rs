//! Integration tests. They check that the same log produces the same bytes, that a small
//! single-threaded cluster upholds its guarantees for each seed, that a violated guarantee is
//! detected, and that unbounded channels document their limits. They share one binary because
//! linking is slow.

mod instruction_counts;
mod log_replay_determinism;
mod mutation_tests;
mod simulation;
mod unbounded_channels;
