//! A replica's applied state: [`Applier`] writes it, and [`StateGenerations`] tracks where it is
//! stored.

mod applier;
mod blocking;
mod generations;
mod split;

pub(super) use self::applier::Applier;
pub use self::applier::EffectSink;
pub use self::generations::View;
pub(super) use self::generations::{StateGenerations, read_progress};
pub(super) use self::split::{ChildGroup, initial_log_id, put_initial_state};
pub use self::split::{SplitStep, discard_interrupted_splits};
