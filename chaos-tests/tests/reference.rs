//! Generates `docs/reference/chaos.md` from the scenarios and the recorded results.

use std::fs;
use std::path::Path;

use anyhow::{Result, bail};
use roost_chaos_tests::runner::{matrix, scenario};

#[test]
fn reference_is_up_to_date() -> Result<()> {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR"));
    let results = matrix::format_table(&matrix::read(&directory.join("matrix.jsonl"))?);
    let scenarios: String = scenario::list()
        .into_iter()
        .map(|(name, description)| format!("| `{name}` | {description} |\n"))
        .collect();
    let text = format!(
        "<!-- Generated from the code by `cargo xtask test unit -- reference`. -->

# Chaos results and scenarios

## Results

The results of `cargo xtask chaos --matrix`, from `chaos-tests/matrix.jsonl`. *Unavailable* is the
longest period in which a shard with a quorum did not respond. *Recovery* is the time until the
cluster was healthy again. If the cluster reports during a fault that a node is safe to stop, that
node is killed too, and the figures include its failover.

{results}
## Scenarios

The names accepted by `cargo xtask chaos --scenario`: sets of faults first, then individual faults.
[Chaos testing](../internals/chaos.md) explains how a run works.

| scenario | description |
|---|---|
{scenarios}"
    );
    let file = directory.join("../docs/reference/chaos.md");
    if fs::read_to_string(&file).unwrap_or_default() != text {
        fs::write(&file, text)?;
        bail!("docs/reference/chaos.md has been regenerated; commit it");
    }
    Ok(())
}
