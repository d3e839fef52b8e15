//! Checks that run one of cargo's own commands on the workspace.

use anyhow::Result;

use crate::workspace::{Workspace, run};

pub(super) fn lints(workspace: &Workspace) -> Result<()> {
    let mut clippy = workspace.compile("clippy");
    // Unlike clippy's `--deny`, this covers cargo's own lints, such as unused dependencies.
    clippy.env("CARGO_BUILD_WARNINGS", "deny");
    run(clippy.args(["--all-targets", "--keep-going"]))
}

pub(super) fn build(workspace: &Workspace) -> Result<()> {
    run(workspace.compile("build").args(["--bins", "--tests"]))
}

/// Builds the documentation of all items, with warnings as errors. Links to private items are
/// allowed, because module overviews use them.
pub(super) fn rustdoc(workspace: &Workspace) -> Result<()> {
    let mut doc = workspace.compile("doc");
    let flags = "--deny warnings --allow rustdoc::private_intra_doc_links";
    doc.env("RUSTDOCFLAGS", flags);
    run(doc.args(["--no-deps", "--document-private-items"]))
}

pub(super) fn documentation_tests(workspace: &Workspace) -> Result<()> {
    run(workspace.compile("test").args(["--doc", "--quiet"]))
}
