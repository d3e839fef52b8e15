//! Inserts tables into a document between the markers `<!-- table:begin NAME -->` and
//! `<!-- table:end NAME -->`, each on its own line.

use anyhow::{Context as _, Result, ensure};

const BEGIN_MARKER_PREFIX: &str = "<!-- table:begin ";

/// A table and the name of its markers.
pub(super) struct Block {
    pub(super) name: &'static str,
    table: String,
}

impl Block {
    pub(super) fn new(name: &'static str, table: String) -> Self {
        Self { name, table }
    }
}

/// Returns a table's begin marker.
pub(super) fn begin_marker(name: &str) -> String {
    format!("{BEGIN_MARKER_PREFIX}{name} -->")
}

/// Returns the document with the tables inserted between their markers. All other text is
/// unchanged.
///
/// # Errors
/// Fails if the document has no markers, names an unknown table, or has an unterminated marker.
pub(super) fn fill(text: &str, blocks: &[Block]) -> Result<String> {
    let mut output = String::new();
    let mut rest = text;
    while let Some((before, after_prefix)) = rest.split_once(BEGIN_MARKER_PREFIX) {
        let (name, old) = after_prefix
            .split_once(" -->\n")
            .context("unterminated marker")?;
        let block = blocks.iter().find(|block| block.name == name);
        let block = block.with_context(|| format!("unknown table {name}"))?;
        let end = format!("<!-- table:end {name} -->");
        let split = old.split_once(&end);
        let (_, after) = split.with_context(|| format!("table {name} has no end marker"))?;
        output += &format!("{before}{}\n\n{}\n{end}", begin_marker(name), block.table);
        rest = after;
    }
    ensure!(!output.is_empty(), "the document has no markers for tables");
    Ok(output + rest)
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "a\n<!-- table:begin x -->\nold\n<!-- table:end x -->\nb\n";

    #[test]
    fn replaces_text_between_markers() -> Result<()> {
        let blocks = [Block::new("x", "| new |\n".to_owned())];
        let output = fill(TEXT, &blocks)?;
        assert_eq!(
            output,
            "a\n<!-- table:begin x -->\n\n| new |\n\n<!-- table:end x -->\nb\n"
        );
        assert_eq!(fill(&output, &blocks)?, output);
        assert!(fill(TEXT, &[Block::new("y", String::new())]).is_err());
        assert!(fill("no markers", &blocks).is_err());
        Ok(())
    }
}
