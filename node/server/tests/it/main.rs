//! Integration tests: the same log produces the same bytes, a small single-threaded cluster upholds
//! its guarantees for each seed, a violated guarantee is detected, and unbounded channels document
//! their limits. They share one binary because linking is slow.

mod determinism;
mod mutation_tests;
mod simulation;
mod unbounded_channels;
