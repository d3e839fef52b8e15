//! Generates the tables and charts in docs/internals/performance.md and README.md from `measured.json`.

mod markdown_insertion;
mod performance;
mod realistic;
mod table;

use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result};
use markdown_insertion::Block;

use crate::measurements::Measurement;

/// Path of the published results, relative to the workspace root.
const MEASUREMENTS_FILE: &str = "bench/measured.json";

/// Writes the tables into a document, between their markers. The working directory must be the
/// workspace root.
///
/// # Errors
/// Fails if a file is malformed or the document cannot be written.
pub(crate) fn write(document: &Path) -> Result<()> {
    let path = document.display();
    let text = fs::read_to_string(document).with_context(|| format!("failed to read {path}"))?;
    let updated_text = markdown_insertion::fill(&text, &blocks(Path::new("."))?)?;
    fs::write(document, updated_text).with_context(|| format!("failed to write {path}"))
}

/// Returns all tables in document order.
fn blocks(root: &Path) -> Result<[Block; 7]> {
    let json = fs::read_to_string(root.join(MEASUREMENTS_FILE))
        .with_context(|| format!("failed to read {MEASUREMENTS_FILE}"))?;
    let measurements: Vec<Measurement> = serde_json::from_str(&json).context(MEASUREMENTS_FILE)?;
    Ok([
        Block::new("realistic", realistic::table(&measurements)),
        Block::new("realistic-plots", realistic::plots(&measurements)),
        Block::new("soak-plots", realistic::soak_plots(&measurements)),
        Block::new("goals-reached", performance::goals(&measurements)?),
        Block::new("latency-curve", performance::latency_curve(&measurements)),
        Block::new("growth", performance::growth(&measurements)),
        Block::new("systems", performance::systems(&measurements)),
    ])
}

#[cfg(test)]
mod tests {
    use anyhow::ensure;

    use super::*;

    /// The tables in the document match those regenerated from the measurements.
    #[test]
    fn document_tables_match_the_measurements() -> Result<()> {
        // Cargo runs tests in the package's directory.
        let root = Path::new("..");
        let text = fs::read_to_string(root.join("docs/internals/performance.md"))?;
        let blocks = blocks(root)?;
        for document in [&text, &fs::read_to_string(root.join("README.md"))?] {
            ensure!(
                markdown_insertion::fill(document, &blocks)? == *document,
                "the document's tables are out of date: run `cargo xtask bench --table`"
            );
        }
        for Block { name, .. } in blocks {
            ensure!(
                text.contains(&markdown_insertion::begin_marker(name)),
                "the document has no marker for table {name}"
            );
        }
        Ok(())
    }
}
