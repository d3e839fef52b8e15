//! Metric kinds and their labels.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use ::metrics::{Key, Level, Metadata, Unit, with_recorder};

use crate::ids::ShardId;

/// The name, help text, unit, label and buckets of a metric.
#[derive(Clone, Copy, Debug)]
pub struct Definition {
    /// Prometheus metric name.
    pub name: &'static str,
    /// Help text.
    pub help: &'static str,
    pub(super) unit: Unit,
    /// Name of the metric's label, if it has one.
    pub label: Option<&'static str>,
    pub(super) buckets: &'static [f64],
}

/// A label value. The implementing types keep the cardinality bounded.
pub trait Label: sealed::Sealed {
    /// Returns the value as a string.
    fn to_label_value(self) -> ::metrics::SharedString;
}

mod sealed {
    pub trait Sealed {}
    impl Sealed for crate::ids::ShardId {}
    impl Sealed for &'static str {}
}

impl Label for ShardId {
    fn to_label_value(self) -> ::metrics::SharedString {
        self.to_string().into()
    }
}

impl Label for &'static str {
    fn to_label_value(self) -> ::metrics::SharedString {
        self.into()
    }
}

/// Whether the process-wide recorder is installed. Tests use one recorder per thread instead.
static IS_INSTALLED: AtomicBool = AtomicBool::new(false);

/// Records that the process-wide recorder is installed, which enables handle caching.
pub(super) fn mark_installed() {
    IS_INSTALLED.store(true, Ordering::Release);
}

macro_rules! kinds {
    ($($(#[$doc:meta])* $kind:ident by $register:ident;)*) => { $(
        $(#[$doc])*
        pub struct $kind {
            pub(super) definition: Definition,
            cached_handle: OnceLock<::metrics::$kind>,
        }

        impl $kind {
            pub(super) const fn new(definition: Definition) -> Self {
                Self { definition, cached_handle: OnceLock::new() }
            }

            /// Returns the series of an unlabeled metric.
            pub fn handle(&self) -> ::metrics::$kind {
                let register = || {
                    with_recorder(|recorder| {
                        recorder.$register(&self.definition.key(None), &METADATA)
                    })
                };
                if IS_INSTALLED.load(Ordering::Acquire) {
                    self.cached_handle.get_or_init(register).clone()
                } else {
                    register()
                }
            }

            /// Returns the series for a label value.
            pub fn of(&self, label: impl Label) -> ::metrics::$kind {
                with_recorder(|recorder| {
                    recorder.$register(
                        &self.definition.key(Some(label.to_label_value())),
                        &METADATA,
                    )
                })
            }

            /// Returns the metric's name.
            #[must_use]
            pub fn name(&self) -> &'static str {
                self.definition.name
            }
        }
    )* };
}

kinds! {
    /// A value that only increases.
    Counter by register_counter;
    /// A value that can increase and decrease.
    Gauge by register_gauge;
    /// A distribution of values.
    Histogram by register_histogram;
}

pub(super) static METADATA: Metadata<'static> = Metadata::new("roost", Level::INFO, None);

impl Definition {
    pub(super) fn key(&self, value: Option<::metrics::SharedString>) -> Key {
        debug_assert_eq!(
            self.label.is_some(),
            value.is_some(),
            "{}: a label value must be given if and only if the metric has a label",
            self.name
        );
        match (self.label, value) {
            (Some(label), Some(value)) => {
                Key::from_parts(self.name, vec![::metrics::Label::new(label, value)])
            }
            _ => Key::from_static_name(self.name),
        }
    }
}
