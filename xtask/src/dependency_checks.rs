//! Dependency checks.
//!
//! cargo-deny enforces the rules in `deny.toml`, and this module verifies that tests and binaries
//! enable the same features. Only [`advisories`] needs network access beyond the crate registry.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};

use crate::tools::CARGO_DENY;
use crate::workspace::{Workspace, output, run};

/// Packages as named by `cargo tree`, each with its enabled features.
type Packages = BTreeSet<(String, String)>;

/// Checks licenses, duplicate versions and features.
///
/// # Errors
///
/// Fails with a list of the steps that failed. A failed step does not stop later ones.
pub(crate) fn audit(workspace: &Workspace) -> Result<()> {
    let results = [
        deny(workspace, &["licenses", "bans", "sources"]),
        check_features(workspace),
    ];
    let errors = results.into_iter().filter_map(Result::err);
    let errors: Vec<String> = errors.map(|error| format!("{error:#}")).collect();
    ensure!(errors.is_empty(), "{}", errors.join("\n"));
    Ok(())
}

/// Checks for security advisories and yanked versions.
///
/// # Errors
///
/// Fails if a dependency is affected or the RustSec database cannot be downloaded.
pub(crate) fn advisories(workspace: &Workspace) -> Result<()> {
    deny(workspace, &["advisories"])
}

fn deny(workspace: &Workspace, checks: &[&str]) -> Result<()> {
    let mut deny = CARGO_DENY.command(workspace)?;
    run(deny.args(["--locked", "--workspace", "check"]).args(checks))
}

fn check_features(workspace: &Workspace) -> Result<()> {
    let mismatches = feature_mismatches(
        &enabled_features(workspace, "normal,build")?,
        &enabled_features(workspace, "normal,build,dev")?,
    );
    ensure!(mismatches.is_empty(), "{}", mismatches.join("\n"));
    println!("tests and binaries enable the same features");
    Ok(())
}

/// Returns each package with its enabled features, with one entry per distinct feature set.
fn enabled_features(workspace: &Workspace, edges: &str) -> Result<Packages> {
    let mut tree = workspace.cargo();
    tree.args(["tree", "--locked", "--workspace", "--edges", edges]);
    tree.args(["--prefix=none", "--format={p}|{f}"]);
    let tree = output(&mut tree)?;
    let lines = tree.lines().map(|line| line.trim_end_matches(" (*)"));
    Ok(lines
        .filter_map(|line| line.split_once('|'))
        .map(|(package, features)| (package.to_owned(), features.trim().to_owned()))
        .collect())
}

/// Reports packages that are compiled with different features for tests than for binaries. Building
/// both compiles these packages and all their dependents twice.
fn feature_mismatches(binary_packages: &Packages, all_packages: &Packages) -> Vec<String> {
    let names: BTreeSet<&String> = binary_packages.iter().map(|(package, _)| package).collect();
    let differences = binary_packages.symmetric_difference(all_packages);
    let mismatches = differences.filter(|(package, _)| names.contains(package));
    mismatches
        .map(|(package, features)| {
            format!(
                "{package} is compiled with features [{features}] for either binaries or tests, \
                 but not both"
            )
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn packages(list: &[(&str, &str)]) -> Packages {
        list.iter()
            .map(|(package, features)| ((*package).to_owned(), (*features).to_owned()))
            .collect()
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
}
