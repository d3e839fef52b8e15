//! The tables and plots of docs/PERFORMANCE.md, from the measurements in `measured.json`.

mod document;
mod performance;
mod table;

use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result};
use document::Block;

use crate::measurements::Measurement;

const MEASURED: &str = include_str!("../../measured.json");

/// Writes the tables into a document, between their markers.
///
/// # Errors
/// When a file has the wrong format, or the document cannot be written.
pub(crate) fn write(document: &Path) -> Result<()> {
    let path = document.display();
    let text = fs::read_to_string(document).with_context(|| format!("cannot read {path}"))?;
    let filled = document::fill(&text, &blocks()?)?;
    fs::write(document, filled).with_context(|| format!("cannot write {path}"))
}

/// Every table, in the order of the document.
fn blocks() -> Result<[Block; 5]> {
    let measured: Vec<Measurement> =
        serde_json::from_str(MEASURED).context("bench/measured.json")?;
    Ok([
        Block::new("goals-reached", performance::goals(&measured)?),
        Block::new("growth", performance::growth(&measured)),
        Block::new("growth-plots", performance::growth_plots(&measured)),
        Block::new("systems", performance::systems(&measured)),
        Block::new("systems-plots", performance::systems_plots(&measured)),
    ])
}

#[cfg(test)]
mod tests {
    use anyhow::ensure;

    use super::*;

    /// Goal: the document shows what was measured. Method: compute the tables again, and compare them with those between
    /// the markers.
    #[test]
    fn document_tables_match_the_measurements() -> Result<()> {
        let document = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/PERFORMANCE.md");
        let text = fs::read_to_string(document)?;
        let blocks = blocks()?;
        ensure!(
            document::fill(&text, &blocks)? == text,
            "the document has other tables: run `cargo xtask bench --table`"
        );
        for Block { name, .. } in blocks {
            ensure!(
                text.contains(&document::begin_marker(name)),
                "{name} is not shown"
            );
        }
        Ok(())
    }
}
