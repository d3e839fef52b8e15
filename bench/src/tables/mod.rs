//! Generates the tables and charts in docs/internals/performance.md and README.md from
//! `measured.json`.

mod markdown_insertion;
mod performance;
mod realistic;
mod svg;
mod table;

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use markdown_insertion::Block;

use crate::measurements::Measurement;

/// Path of the published results, relative to the workspace root.
const MEASUREMENTS_FILE: &str = "bench/measured.json";

/// Writes the charts, and inserts the tables between the documents' markers. The working directory
/// must be the workspace root.
///
/// # Errors
/// Fails if a file is malformed or cannot be written.
pub(crate) fn write(documents: &[PathBuf]) -> Result<()> {
    let measurements = read_measurements(Path::new("."))?;
    let blocks = blocks(&measurements)?;
    for document in documents {
        let path = document.display();
        let text =
            fs::read_to_string(document).with_context(|| format!("failed to read {path}"))?;
        fs::write(document, markdown_insertion::fill(&text, &blocks)?)
            .with_context(|| format!("failed to write {path}"))?;
    }
    for (file, image) in charts(&measurements) {
        fs::write(file, image).with_context(|| format!("failed to write {file}"))?;
    }
    Ok(())
}

fn read_measurements(root: &Path) -> Result<Vec<Measurement>> {
    let json = fs::read_to_string(root.join(MEASUREMENTS_FILE))
        .with_context(|| format!("failed to read {MEASUREMENTS_FILE}"))?;
    serde_json::from_str(&json).context(MEASUREMENTS_FILE)
}

/// Returns all tables in document order.
fn blocks(measurements: &[Measurement]) -> Result<[Block; 5]> {
    Ok([
        Block::new("realistic", realistic::table(measurements)),
        Block::new("goals-reached", performance::goals(measurements)?),
        Block::new("latency-curve", performance::latency_curve(measurements)),
        Block::new("growth", performance::growth(measurements)),
        Block::new("systems", performance::systems(measurements)),
    ])
}

/// Returns the path and the contents of each chart.
fn charts(measurements: &[Measurement]) -> [(&'static str, String); 2] {
    [
        ("docs/images/realistic.svg", realistic::plots(measurements)),
        ("docs/images/soak.svg", realistic::soak_plots(measurements)),
    ]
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
        let blocks = blocks(&read_measurements(root)?)?;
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

    #[test]
    fn charts_match_the_measurements() -> Result<()> {
        let root = Path::new("..");
        for (file, image) in charts(&read_measurements(root)?) {
            ensure!(
                fs::read_to_string(root.join(file))? == image,
                "{file} is out of date: run `cargo xtask bench --table`"
            );
        }
        Ok(())
    }
}
