//! Writes software bills of materials (SBOMs) in the CycloneDX format.

use std::env::consts::ARCH;
use std::fs;

use anyhow::Result;

use super::{Dist, VERSION};
use crate::tools::CARGO_CYCLONEDX;
use crate::web;
use crate::workspace::{members, output, run};

/// Writes the SBOMs of the binary, the native SDK and the web app.
pub(super) fn write(dist: &Dist<'_>) -> Result<()> {
    let root = &dist.workspace.root;
    let mut cyclonedx = CARGO_CYCLONEDX.command(dist.workspace)?;
    run(cyclonedx.args([
        "cyclonedx",
        "--quiet",
        "--format=json",
        "--spec-version=1.5",
        "--override-filename=sbom",
    ]))?;
    for (member, name) in [("node/cli", "roost"), ("clients/native/ffi", "roost-sdk")] {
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
        fix_workspace_names(&sbom),
    )?)
}

/// Names each package of the npm workspace as its manifest does. npm uses the directory's name,
/// which would list the SDK as `typescript`.
fn fix_workspace_names(sbom: &str) -> String {
    let mut fixed = String::new();
    let mut package = None;
    for line in sbom.lines() {
        if let Some((_, reference)) = line.split_once("\"bom-ref\": \"roost-") {
            package = reference.split('@').next();
        }
        let line = if let Some((indent, _)) = line.split_once("\"name\": ")
            && let Some(suffix) = package.take()
        {
            format!("{indent}\"name\": \"roost-{suffix}\",")
        } else {
            line.to_owned()
        };
        fixed.push_str(&line);
        fixed.push('\n');
    }
    fixed
}
