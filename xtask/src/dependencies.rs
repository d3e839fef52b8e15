//! Offline dependency audit.
//!
//! Every package built on this platform must have an accepted license. Packages whose types or
//! sockets are shared must have only one version. Tests must not need different features than
//! binaries. Every dependency that the workspace declares must be used ([`unused`]). Security
//! advisories are not checked here; see CONTRIBUTING for the command.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, bail};

use crate::workspace::{Workspace, output};
use crate::{licence, unused};

/// Dependency kinds from which this platform's tests and binaries are built.
const EDGES: &str = "normal,build,dev";
/// Packages of which a binary must not contain two versions, which would mean two runtimes, wire
/// formats or stores.
const SINGLE_VERSION: [&str; 8] = [
    "bytes", "hyper", "openraft", "prost", "rocksdb", "rustls", "tokio", "tonic",
];

/// Audits the dependencies of all packages, including those of build scripts and tests, and prints
/// their count.
///
/// # Errors
///
/// Fails with a list of the packages that violate a rule.
pub(crate) fn audit(workspace: &Workspace) -> Result<()> {
    let packages = packages(workspace)?;
    let mut violations = find_violations(&packages);
    violations.extend(unused::find_unused(&workspace.root)?);
    let in_binaries = features(workspace, "normal,build")?;
    violations.extend(feature_mismatches(
        &in_binaries,
        &features(workspace, EDGES)?,
    ));
    if violations.is_empty() {
        println!(
            "{} packages: all licenses accepted, no duplicates of {}, none unused",
            packages.len(),
            SINGLE_VERSION.join(", ")
        );
        return Ok(());
    }
    bail!("{}", violations.join("\n"))
}

/// Packages as named by `cargo tree`, each with its license or features.
type Packages = BTreeSet<(String, String)>;

fn packages(workspace: &Workspace) -> Result<Packages> {
    tree(workspace, EDGES, "{p}|{l}")
}

/// Returns each package with its enabled features, with one entry per distinct feature set.
fn features(workspace: &Workspace, edges: &str) -> Result<Packages> {
    tree(workspace, edges, "{p}|{f}")
}

fn tree(workspace: &Workspace, edges: &str, format: &str) -> Result<Packages> {
    let tree = output(workspace.cargo().args([
        "tree",
        "--locked",
        "--workspace",
        &format!("--edges={edges}"),
        "--prefix=none",
        "--no-dedupe",
        &format!("--format={format}"),
    ]))?;
    let lines = tree.lines().filter(|line| !line.trim().is_empty());
    Ok(lines
        .filter_map(|line| line.split_once('|'))
        .map(|(p, rest)| (p.to_owned(), rest.trim().to_owned()))
        .collect())
}

/// Reports packages that are compiled with different features for tests than for binaries. Building
/// both compiles these packages and all their dependents twice.
fn feature_mismatches(in_binaries: &Packages, in_all: &Packages) -> Vec<String> {
    let names: BTreeSet<&String> = in_binaries.iter().map(|(package, _)| package).collect();
    let differing = in_binaries.symmetric_difference(in_all);
    let shared = differing.filter(|(package, _)| names.contains(package));
    shared
        .map(|(package, features)| {
            format!("{package} is compiled with [{features}] only for binaries, or only for tests")
        })
        .collect()
}

fn find_violations(packages: &Packages) -> Vec<String> {
    let rejected = packages
        .iter()
        .filter(|(_, expression)| !licence::is_accepted(expression));
    let rejected = rejected
        .map(|(package, expression)| format!("{package}: license {expression:?} is not accepted"));
    rejected.chain(duplicate_versions(packages)).collect()
}

fn duplicate_versions(packages: &Packages) -> impl Iterator<Item = String> {
    let mut versions: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for (package, _) in packages {
        let mut fields = package.split(' ');
        if let (Some(name), Some(version)) = (fields.next(), fields.next()) {
            versions.entry(name).or_default().insert(version);
        }
    }
    let duplicated = versions
        .into_iter()
        .filter(|(name, versions)| SINGLE_VERSION.contains(name) && versions.len() > 1);
    duplicated.map(|(name, versions)| {
        let versions: Vec<&str> = versions.into_iter().collect();
        format!(
            "{name} has more than one version: {} (see `cargo tree --duplicates`)",
            versions.join(", ")
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn packages(list: &[(&str, &str)]) -> Packages {
        list.iter()
            .map(|(package, expression)| ((*package).to_owned(), (*expression).to_owned()))
            .collect()
    }

    #[test]
    fn accepts_allowed_licenses_and_versions() {
        let packages = packages(&[
            ("tokio v1.2.0", "MIT"),
            ("rand v0.8.0", "MIT"),
            ("rand v0.9.0", "MIT"),
        ]);
        assert!(find_violations(&packages).is_empty());
    }

    #[test]
    fn reports_test_only_features() {
        let binaries = packages(&[("tokio v1.2.0", "full"), ("bytes v1.0.0", "std")]);
        let mut all = binaries.clone();
        assert!(feature_mismatches(&binaries, &all).is_empty());
        all.insert(("proptest v1.0.0".to_owned(), "std".to_owned()));
        assert!(feature_mismatches(&binaries, &all).is_empty());
        all.insert(("tokio v1.2.0".to_owned(), "full,test-util".to_owned()));
        assert_eq!(feature_mismatches(&binaries, &all).len(), 1);
    }

    #[test]
    fn reports_disallowed_license_and_duplicate_version() {
        let packages = packages(&[
            ("a v1.0.0", "GPL-3.0"),
            ("tokio v0.3.0", "MIT"),
            ("tokio v1.2.0", "MIT"),
        ]);
        let violations = find_violations(&packages);
        assert!(
            violations.len() == 2 && violations[0].starts_with("a v1.0.0"),
            "{violations:?}"
        );
        assert!(violations[1].contains("v0.3.0, v1.2.0"), "{violations:?}");
    }
}
