//! The applied state of a replica: [`Applier`] writes it, and [`States`] knows where it is.

mod applier;
mod states;

pub(super) use self::applier::Applier;
pub use self::applier::EffectSink;
pub use self::states::View;
pub(super) use self::states::{StateGenerations, read_progress};
