//! Doubles the number of shards under load, and kills a node while they split.

use anyhow::Result;

use super::{EFFECT_TIMEOUT, Fault, FaultContext, FaultFuture};
use roost_test_harness::test_cluster::poll_until;

/// Doubles the number of shards. After the first split, a node is killed and restarted.
#[derive(Debug, Default)]
pub struct ShardSplit {
    is_disrupted: bool,
}

/// Returns the number of user shards, or 0 if the cluster does not respond.
pub(super) async fn shard_count(ctx: &FaultContext) -> Result<u32> {
    let status = ctx.cluster.admin()?.status().await;
    Ok(status.map_or(0, |status| status.shards.len() as u32 - 1))
}

impl Fault for ShardSplit {
    fn description(&self) -> String {
        "the shards split while a node is killed".to_owned()
    }

    fn inject<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a> {
        Box::pin(async move {
            let target = 2 * ctx.cluster.shards();
            ctx.cluster
                .record_fault(format!("splitting into {target} shards"));
            Ok(ctx.cluster.admin()?.set_shard_target(target).await?)
        })
    }

    fn verify<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a, String> {
        Box::pin(poll_until(EFFECT_TIMEOUT, "the first split", async || {
            let old = ctx.cluster.shards();
            let new = shard_count(ctx).await?;
            Ok((new > old).then(|| format!("{old} shards have become {new}")))
        }))
    }

    fn advance<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a, bool> {
        Box::pin(async move {
            if !std::mem::replace(&mut self.is_disrupted, true) {
                let node = ctx.random_node();
                ctx.cluster.kill(node).await?;
                ctx.start(&[node])?;
            }
            Ok(shard_count(ctx).await? == 2 * ctx.cluster.shards())
        })
    }

    fn heal<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a> {
        ctx.cluster.set_shards(2 * ctx.cluster.shards());
        Box::pin(async { Ok(()) })
    }
}
