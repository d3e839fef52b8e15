//! Latency histograms from one microsecond to one hour, with three significant digits. They can be
//! serialized and merged across processes.

use std::time::Duration;

use hdrhistogram::Histogram;
use serde::{Deserialize, Serialize};

const SIGNIFICANT_DIGITS: u8 = 3;
/// One hour, which is longer than any run.
const MICROS_MAX: u64 = 3_600_000_000;

/// A latency distribution in microseconds, serialized as [`Counts`].
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(from = "Counts", into = "Counts")]
pub(crate) struct Latencies(Histogram<u64>);

/// Recorded values and their counts.
type Counts = Vec<(u64, u64)>;

impl Default for Latencies {
    fn default() -> Self {
        let histogram = Histogram::new_with_bounds(1, MICROS_MAX, SIGNIFICANT_DIGITS);
        Self(histogram.expect("the histogram range should be valid"))
    }
}

impl From<Counts> for Latencies {
    fn from(counts: Counts) -> Self {
        let mut latencies = Self::default();
        for (value, count) in counts {
            latencies.0.saturating_record_n(value, count);
        }
        latencies
    }
}

impl From<Latencies> for Counts {
    fn from(latencies: Latencies) -> Self {
        let buckets = latencies.0.iter_recorded();
        buckets
            .map(|bucket| (bucket.value_iterated_to(), bucket.count_at_value()))
            .collect()
    }
}

impl Latencies {
    pub(crate) fn record(&mut self, latency: Duration) {
        let micros = u64::try_from(latency.as_micros()).unwrap_or(u64::MAX);
        self.0.saturating_record(micros);
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the latency at the given quantile, in milliseconds.
    pub(crate) fn quantile_ms(&self, quantile: f64) -> f64 {
        self.0.value_at_quantile(quantile) as f64 / 1000.0
    }

    pub(crate) fn merge(&mut self, other: &Self) {
        self.0 += &other.0;
    }
}

#[cfg(test)]
mod tests {
    use anyhow::Result;

    use super::*;

    #[test]
    fn merges_latencies_from_two_processes() -> Result<()> {
        let mut halves = [Latencies::default(), Latencies::default()];
        for millis in 1..=1000u64 {
            halves[(millis % 2) as usize].record(Duration::from_millis(millis));
        }
        let mut merged = Latencies::default();
        for half in halves {
            merged.merge(&serde_json::from_str(&serde_json::to_string(&half)?)?);
        }
        for (quantile, expected_ms) in [(0.5, 500.0), (0.99, 990.0), (1.0, 1000.0)] {
            let error = (merged.quantile_ms(quantile) - expected_ms).abs() / expected_ms;
            assert!(
                error < 0.001,
                "{quantile}: {}",
                merged.quantile_ms(quantile)
            );
        }
        Ok(())
    }
}
