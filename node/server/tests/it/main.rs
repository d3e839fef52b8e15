//! Tests from outside the modules: modules keep their layers, the same log gives the same bytes, a small cluster in one
//! thread keeps its promises under a seed, and a broken promise is noticed. This is one binary, because linking takes
//! long.

mod determinism;
mod mutation_tests;
mod simulation;
mod unbounded_channels;
