//! Lists the third-party code in the server: software bills of materials (SBOMs) in the CycloneDX
//! format, and the license texts that must accompany a binary.

use std::collections::{BTreeMap, BTreeSet};
use std::env::consts::ARCH;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};

use super::{Dist, VERSION};
use crate::system_packages::entries;
use crate::tools::CARGO_CYCLONEDX;
use crate::web;
use crate::workspace::{Workspace, members, output, run};

/// Name of the file with the license texts.
pub(super) const FILE: &str = "THIRD-PARTY-LICENSES";

/// Writes the SBOMs of the binary, the native SDK and the web app.
pub(super) fn write_sboms(dist: &Dist<'_>) -> Result<()> {
    let root = &dist.workspace.root;
    let mut cyclonedx = CARGO_CYCLONEDX.command(dist.workspace)?;
    run(cyclonedx.args([
        "cyclonedx",
        "--quiet",
        "--format=json",
        "--spec-version=1.5",
        "--override-filename=sbom",
    ]))?;
    for (member, name) in [("node/cli", "roost"), ("sdk/ffi", "roost-sdk")] {
        let sbom = fs::read_to_string(root.join(member).join("sbom.json"))?;
        let sbom = sbom.replace(&format!("file://{}", root.display()), "file:///roost");
        fs::write(
            dist.out.join(format!("{name}-{VERSION}-{ARCH}.cdx.json")),
            sbom,
        )?;
    }
    // The tool writes a file next to every manifest in the workspace.
    for member in members(root)? {
        fs::remove_file(member.join("sbom.json"))?;
    }
    let mut npm = web::command(dist.workspace, "npm")?;
    let sbom = output(npm.args(["sbom", "--workspaces", "--sbom-format=cyclonedx"]))?;
    Ok(fs::write(
        dist.out.join(format!("roost-web-{VERSION}.cdx.json")),
        sbom,
    )?)
}

/// Returns each distinct license text of the binary's and the web app's dependencies.
pub(super) fn licenses(workspace: &Workspace) -> Result<String> {
    let mut packages_by_text: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for (name, directory) in dependencies(workspace)? {
        // Subdirectories have the licenses of bundled C and C++ libraries.
        let files = entries(&directory).into_iter();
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

/// Returns the source directory of each third-party crate and npm package.
fn dependencies(workspace: &Workspace) -> Result<BTreeMap<String, PathBuf>> {
    let query = |args: &str| output(workspace.cargo().arg("--locked").args(args.split(' ')));
    let metadata = query("metadata --format-version 1")?;
    // Each path is a separate JSON string, so splitting on quotes finds it.
    let sources: Vec<&Path> = metadata
        .split('"')
        .filter_map(|word| word.strip_suffix("/Cargo.toml"))
        .map(Path::new)
        .collect();
    let mut directories = BTreeMap::new();
    let tree = query("tree --package roost --edges normal,no-proc-macro --prefix none")?;
    // Workspace members and repeated crates have a suffix in parentheses.
    for line in tree.lines().filter(|line| !line.contains('(')) {
        let source = sources
            .iter()
            .find(|path| path.ends_with(line.replace(" v", "-")));
        let source = source.with_context(|| format!("cargo metadata does not list {line}"))?;
        directories.insert(line.to_owned(), source.to_path_buf());
    }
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
