//! Builds the manual as an mdBook.
//!
//! Pages link to files all over the checkout, such as `deploy/README.md` and the `.proto` files.
//! The book is therefore built from a copy of the whole checkout, in which every relative link
//! leads to the same file as it does in the repository.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context as _, Result};

use crate::tools;
use crate::workspace::{Workspace, output};

/// The table of contents. Its links are relative to `docs/`, so that they also work on GitHub.
pub(crate) const SUMMARY: &str = "docs/SUMMARY.md";

/// Builds the book and returns its directory.
///
/// # Errors
///
/// Fails if mdBook is not available, or [`SUMMARY`] is malformed or lists a missing page.
pub(crate) fn build(workspace: &Workspace) -> Result<PathBuf> {
    let mut mdbook = tools::mdbook(workspace).context("install either mdbook or micromamba")?;
    let staged = workspace.target.join("tmp/book");
    if staged.exists() {
        fs::remove_dir_all(&staged)?;
    }
    let sources = staged.join("src");
    for file in workspace.files()? {
        let copy = sources.join(&file);
        fs::create_dir_all(copy.parent().unwrap_or(&sources))?;
        fs::copy(workspace.root.join(&file), copy).context(file)?;
    }
    let summary = fs::read_to_string(sources.join(SUMMARY)).context(SUMMARY)?;
    fs::write(sources.join("SUMMARY.md"), relative_to_root(&summary))?;
    fs::rename(sources.join("docs/book.toml"), staged.join("book.toml"))?;

    let book = workspace.target.join("book");
    output(mdbook.arg("build").arg(staged).arg("--dest-dir").arg(&book))?;
    Ok(book)
}

/// Makes the links of [`SUMMARY`] relative to the root of the checkout.
pub(crate) fn relative_to_root(summary: &str) -> String {
    summary.replace("](", "](docs/").replace("](docs/../", "](")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn summary_can_list_pages_outside_docs() {
        assert_eq!(
            relative_to_root("- [A](start/a.md)\n- [B](../deploy/README.md)"),
            "- [A](docs/start/a.md)\n- [B](deploy/README.md)"
        );
    }
}
