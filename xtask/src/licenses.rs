//! Collects the license texts that must accompany a package.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};

use crate::system_packages::entries;
use crate::web;
use crate::workspace::{Workspace, output};

/// Name of the file with Roost's license.
pub(crate) const OWN_FILE: &str = "LICENSE";
/// Name of the file with the licenses of the dependencies.
pub(crate) const THIRD_PARTY_FILE: &str = "THIRD-PARTY-LICENSES";

/// The source directories of third-party packages, by package name.
type Sources = BTreeMap<String, PathBuf>;

/// Creates `directory`, and writes Roost's license and those of `sources` to it.
pub(crate) fn write(workspace: &Workspace, sources: &Sources, directory: &Path) -> Result<()> {
    fs::create_dir_all(directory)?;
    fs::copy(workspace.root.join(OWN_FILE), directory.join(OWN_FILE))?;
    Ok(fs::write(
        directory.join(THIRD_PARTY_FILE),
        distinct_texts(sources)?,
    )?)
}

/// Returns each distinct license text with the packages that use it.
fn distinct_texts(sources: &Sources) -> Result<String> {
    let mut packages_by_text: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for (name, directory) in sources {
        // Subdirectories have the licenses of bundled C and C++ libraries.
        let files = entries(directory).into_iter();
        let files = files.flat_map(|path| entries(&path).into_iter().chain([path]));
        let texts = files.filter(|path| is_license(path)).map(fs::read);
        let mut texts = texts.collect::<Result<Vec<_>, _>>()?;
        if texts.is_empty() {
            texts
                .push("These packages have no license file. The SBOM names their licenses.".into());
        }
        for text in texts {
            let text = String::from_utf8_lossy(&text).trim().to_owned();
            packages_by_text
                .entry(text)
                .or_default()
                .insert(name.clone());
        }
    }
    let sections = packages_by_text.into_iter().map(|(text, packages)| {
        format!(
            "{:=<80}\n{}\n\n{text}\n\n",
            "",
            Vec::from_iter(packages).join("\n")
        )
    });
    Ok(sections.collect())
}

fn is_license(path: &Path) -> bool {
    let name = path
        .file_name()
        .unwrap_or_default()
        .to_string_lossy()
        .to_uppercase();
    path.is_file()
        && ["LICEN", "COPYING", "NOTICE"]
            .iter()
            .any(|prefix| name.starts_with(prefix))
}

/// Returns the third-party crates that the workspace member `package` links on any platform.
pub(crate) fn crates(workspace: &Workspace, package: &str) -> Result<Sources> {
    let query = |args: &str| output(workspace.cargo().arg("--locked").args(args.split(' ')));
    let metadata = query("metadata --format-version 1")?;
    // Each path is a separate JSON string, so splitting on quotes finds it.
    let sources: Vec<&Path> = metadata
        .split('"')
        .filter_map(|word| word.strip_suffix("/Cargo.toml"))
        .map(Path::new)
        .collect();
    let mut directories = BTreeMap::new();
    let tree = query(&format!(
        "tree --package {package} --target all --edges normal,no-proc-macro --prefix none"
    ))?;
    // Workspace members and repeated crates have a suffix in parentheses.
    for line in tree.lines().filter(|line| !line.contains('(')) {
        let source = sources
            .iter()
            .find(|path| path.ends_with(line.replace(" v", "-")));
        let source = source.with_context(|| format!("cargo metadata does not list {line}"))?;
        directories.insert(line.to_owned(), source.to_path_buf());
    }
    Ok(directories)
}

/// Returns the third-party npm packages of the web app and its SDK, which must have been built.
pub(crate) fn npm_packages(workspace: &Workspace) -> Result<Sources> {
    let mut directories = BTreeMap::new();
    let mut npm = web::command(workspace, "npm")?;
    for path in output(npm.args(["ls", "--workspaces", "--all", "--parseable"]))?.lines() {
        if let Some((_, name)) = path.rsplit_once("node_modules/")
            && !Path::new(path).is_symlink()
        {
            directories.insert(name.to_owned(), path.into());
        }
    }
    Ok(directories)
}
