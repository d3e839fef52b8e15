//! A replica's applied state: [`Applier`] writes it, and [`StateGenerations`] tracks where it is
//! stored.

mod applier;
mod states;

pub(super) use self::applier::Applier;
pub use self::applier::EffectSink;
pub use self::states::View;
pub(super) use self::states::{StateGenerations, read_progress};
