//! Checks the Helm chart without a Kubernetes cluster. `cargo xtask kubernetes-test` deploys it.

use std::fs;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};

use crate::tools::helm;
use crate::workspace::{Workspace, output};

/// The chart's directory in the checkout.
pub(crate) const DIRECTORY: &str = "deploy/helm/roost";

/// Values that the chart must reject, each with a part of the error message.
const INVALID_VALUES: [(&str, &str); 6] = [
    ("replica: 5", "replica"),
    ("replicas: 0", "replicas"),
    ("replicas: 2", "cannot tolerate"),
    ("config: {data_dir: /tmp}", "manages"),
    (
        "{hostname: a.example, ingress: {enabled: true}}",
        "proxy.trusted",
    ),
    (
        "{hostname: a.example, ingress: {enabled: true}, proxy: {trusted: [10.0.0.1]}, \
         service: {type: NodePort}}",
        "without TLS",
    ),
];

/// Renders every example in the chart's README, and has a node validate the resulting settings.
///
/// # Errors
///
/// Fails if an example is invalid, or the chart accepts one of [`INVALID_VALUES`].
pub(crate) fn check(workspace: &Workspace) -> Result<()> {
    let readme = fs::read_to_string(workspace.root.join(DIRECTORY).join("README.md"))?;
    let package = concat!("roost-", env!("CARGO_PKG_VERSION"), ".tgz");
    ensure!(
        readme.contains(package),
        "the chart's README must refer to {package}"
    );
    for values in readme
        .split("```yaml\n")
        .skip(1)
        .filter_map(|rest| rest.split("```").next())
    {
        render(workspace, values)
            .and_then(|manifests| check_settings(workspace, &manifests))
            .with_context(|| format!("invalid example:\n{values}"))?;
    }
    for (values, reason) in INVALID_VALUES {
        let is_rejected =
            render(workspace, values).is_err_and(|error| error.to_string().contains(reason));
        ensure!(is_rejected, "the chart must reject {values}");
    }
    Ok(())
}

fn render(workspace: &Workspace, values: &str) -> Result<String> {
    let file = workspace.target.join("chart-values.yaml");
    fs::write(&file, values)?;
    let mut helm = helm(workspace).context("helm is not available")?;
    helm.args(["template", "roost", DIRECTORY, "--kube-version=1.34.0"]);
    output(
        helm.args(["--set=image.repository=roost", "--values"])
            .arg(file),
    )
}

fn check_settings(workspace: &Workspace, manifests: &str) -> Result<()> {
    let (_, rest) = manifests
        .split_once("roost.toml: |\n")
        .context("roost.toml is missing")?;
    let settings: Vec<&str> = rest
        .lines()
        .map(str::trim)
        .take_while(|line| line.contains(" = "))
        .collect();
    for line in settings.iter().filter(|line| line.starts_with("listen.")) {
        ensure!(
            line.contains("\"[::]:"),
            "{line} is unreachable in an IPv6-only cluster"
        );
    }
    let file = workspace.target.join("chart-settings.toml");
    fs::write(&file, settings.join("\n"))?;
    let roost = || Command::new(workspace.binaries().join("roost"));
    let mut node = roost();
    node.env(
        "ROOST_CLUSTER__TOKENS",
        output(roost().arg("token"))?.trim(),
    );
    node.args([
        "node",
        "--dump-config",
        "--set=advertise.peer=roost-0.roost-peers:7500",
        "--config",
    ]);
    // The chart's Secrets do not exist here, so only the settings themselves can be checked.
    output(node.arg(file)).map(drop)
}
