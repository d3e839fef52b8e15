//! Third-party tools fetch the OpenAPI spec from a node and use it to call the node.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use roost_test_harness::cli_runner;
use roost_test_harness::cli_runner::Cli;
use roost_test_harness::test_cluster::{Setup, TestCluster};
use tokio::process::Command;

/// Script that runs the generated client and the fuzzer. The fuzzer does not require every
/// schema-valid request to succeed, because a schema cannot express the maximum length of an
/// encoded id.
const SCRIPT: &str = r#"
    python3 -m venv "$TOOLS"
    . "$TOOLS/bin/activate"
    pip install -q --disable-pip-version-check -r "$REQUIREMENTS"
    openapi-python-client generate --url "$API/openapi.json" --meta none --output-path roost --fail-on-warning
    PYTHONPATH=. python "$CLIENT_TEST"
    schemathesis run "$API/openapi.json" --header "Authorization: Bearer $TOKEN" --seed 1 --max-examples 50 \
        --checks all --exclude-checks positive_data_acceptance --suppress-health-check too_slow
"#;

/// A generated client works, and a fuzzer cannot trigger a server error or a response that deviates
/// from the spec.
#[tokio::test]
#[ignore = "run with `cargo xtask test slow`"]
async fn fuzzer_and_generated_client_match_openapi_spec() -> Result<()> {
    let cluster = TestCluster::start(Setup::nodes(1)).await?;
    let grant = [
        "account",
        "token",
        "shop",
        "--scopes",
        "send,users,groups,moderate,export,erase,safety",
    ];
    let token_output = Cli::new(&cluster.local, cluster.directory())?
        .run(&grant)
        .await?;
    let status = Command::new("sh")
        .args(["-ec", SCRIPT])
        .current_dir(cluster.directory())
        .env(
            "TOOLS",
            Path::new(env!("CARGO_TARGET_TMPDIR")).join("openapi"),
        )
        .env("API", format!("{}/api/v1", cluster.local.node(1).web_url()))
        .env("TOKEN", token_output.expect(cli_runner::OK)?.stdout.trim())
        .env(
            "CLIENT_TEST",
            concat!(env!("CARGO_MANIFEST_DIR"), "/full/generated_client.py"),
        )
        .env(
            "REQUIREMENTS",
            concat!(
                env!("CARGO_MANIFEST_DIR"),
                "/../third-party/openapi-requirements.txt"
            ),
        )
        .env("NO_PROXY", "127.0.0.1")
        .kill_on_drop(true)
        .status();
    let status = status.await.context("failed to start sh")?;
    ensure!(status.success(), "{status}; see the output above");
    cluster.finish().await
}
