//! Finds unused dependencies.
//!
//! Reports crates that a package declares but never mentions in its source, and workspace
//! dependencies that no package uses. This is a text search, so it can miss an unused crate whose
//! name appears in a comment, but it never reports a crate that is used.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

/// Crates used only by generated code, or declared only to enable features
/// (chaos-tests/Cargo.toml).
const NOT_IN_SOURCE: [&str; 3] = ["tonic-prost", "getrandom", "regex-syntax"];

/// Returns one message per unused dependency.
///
/// # Errors
///
/// Fails if the checkout cannot be read.
pub(crate) fn find_unused(root: &Path) -> Result<Vec<String>> {
    let mut package_deps = Vec::new();
    let mut problems = Vec::new();
    for directory in directories(root)? {
        let manifest = directory.join("Cargo.toml");
        if !manifest.exists() {
            continue;
        }
        let names = dependency_names(&read(&manifest)?);
        let source = read_sources(&directory)?;
        let unused = names.iter().filter(|name| !is_used(name, &source));
        problems.extend(
            unused
                .map(|name| format!("{} declares {name} but does not use it", manifest.display())),
        );
        package_deps.extend(names);
    }
    let workspace_deps = dependency_names(&read(&root.join("Cargo.toml"))?);
    let unreferenced = workspace_deps
        .into_iter()
        .filter(|name| !package_deps.contains(name));
    problems.extend(
        unreferenced.map(|name| format!("the workspace declares {name} but no package uses it")),
    );
    Ok(problems)
}

/// Returns the crate names in a manifest's dependency sections.
fn dependency_names(manifest: &str) -> Vec<String> {
    let mut in_dependencies = false;
    let mut names = Vec::new();
    for line in manifest.lines() {
        if line.starts_with('[') {
            in_dependencies = line.trim_end().ends_with("dependencies]");
        } else if in_dependencies && line.starts_with(|first: char| first.is_ascii_alphabetic()) {
            let end = line.find([' ', '.', '=']).unwrap_or(line.len());
            names.push(line[..end].to_owned());
        }
    }
    names
}

fn is_used(name: &str, source: &str) -> bool {
    let word = name.replace('-', "_");
    let is_ident_char = |c: char| c.is_alphanumeric() || c == '_';
    let mut found = source.match_indices(&word);
    NOT_IN_SOURCE.contains(&name)
        || found.any(|(at, _)| {
            !source[..at].ends_with(is_ident_char)
                && !source[at + word.len()..].starts_with(is_ident_char)
        })
}

/// Returns the concatenated Rust source under a directory.
fn read_sources(directory: &Path) -> Result<String> {
    let mut text = String::new();
    for path in entries(directory)? {
        if path.is_dir() && !path.ends_with("target") {
            text += &read_sources(&path)?;
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            text += &read(&path)?;
        }
    }
    Ok(text)
}

fn directories(root: &Path) -> Result<Vec<PathBuf>> {
    let mut entries = entries(root)?;
    entries.retain(|path| path.is_dir());
    Ok(entries)
}

fn entries(directory: &Path) -> Result<Vec<PathBuf>> {
    let entries =
        fs::read_dir(directory).with_context(|| format!("cannot read {}", directory.display()))?;
    Ok(entries
        .filter_map(Result::ok)
        .map(|entry| entry.path())
        .collect())
}

fn read(path: &Path) -> Result<String> {
    fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_dependency_names() {
        let manifest = "[package]\nname = \"x\"\n\n[dependencies]\nanyhow.workspace = true\n# why\ntonic-prost = \"1\"\n\n\
                        [dev-dependencies]\nprost = { version = \"1\" }\n\n[lints]\nworkspace = true\n";
        assert_eq!(
            dependency_names(manifest),
            ["anyhow", "tonic-prost", "prost"]
        );
    }

    #[test]
    fn matches_whole_identifiers_only() {
        assert!(is_used("roost-local", "use roost_local::Cluster;"));
        assert!(!is_used("rand", "let operand = strand_of(x);"));
        assert!(!is_used("rand", "rand_core::RngCore"));
        assert!(is_used("tonic-prost", ""));
    }
}
