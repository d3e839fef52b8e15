//! Simulates a user who creates groups with many unregistered phone numbers and floods them with
//! messages.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::ensure;
use rand::RngExt as _;
use roost_client::{Accounts, Client, SendOptions};
use tokio::task::JoinSet;

use super::{Fault, FaultContext, FaultFuture};
use roost_test_harness::test_cluster::poll_until;

/// Number of groups flooded concurrently.
const GROUPS: usize = 3;
/// Number of members without an account in each group.
const UNREGISTERED_MEMBERS: u32 = 400;
const BODY_BYTES: usize = 16 << 10;
/// Number of messages that must be sent for the flood to count as effective. The client allows at
/// most 1,024 messages in flight, so the groups must have accepted the rest.
const SENT_MIN: u64 = 3_000;
/// Time allowed for sending [`SENT_MIN`] messages. This is CPU-bound work, so the limit is
/// generous: it detects a stalled cluster, not a slow machine.
const FLOOD_TIMEOUT: Duration = Duration::from_secs(90);

/// Floods groups in which almost no member has an account. Rate limits are disabled on the nodes
/// under test, so this is worse than what a real user can do. The workload's users must not be
/// affected.
#[derive(Debug, Default)]
pub struct GroupFlood {
    flood: JoinSet<()>,
    sent_count: Arc<AtomicU64>,
    /// The member whose queue the flood fills.
    listener: String,
}

impl Fault for GroupFlood {
    fn description(&self) -> String {
        "a user floods groups of unregistered numbers".to_owned()
    }

    fn inject<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a> {
        Box::pin(async move {
            let number = ctx.rng.random_range(1_000_000..9_000_000_u32);
            let cluster = &ctx.cluster;
            cluster.record_fault(self.description());
            let add_user =
                async |number| cluster.add_device(&format!("+4917{number}"), "phone").await;
            let attacker = add_user(number).await?;
            let listener = add_user(number + 1).await?;
            let accounts = Accounts::new(cluster.local.client_urls())?.trust(cluster.trust());
            let owner = accounts.login(&attacker)?;
            let mut groups = Vec::new();
            for _ in 0..GROUPS {
                let unregistered_numbers =
                    (0..UNREGISTERED_MEMBERS).map(|n| format!("+4916{}", number + n));
                let members = unregistered_numbers
                    .chain([listener.user.clone()])
                    .collect();
                groups.push(owner.create_group("Flood", members).await?.group);
            }
            self.listener = listener.user;
            let client = Client::connect(cluster.client_options(&attacker))?;
            let count = Arc::clone(&self.sent_count);
            self.flood.spawn(async move {
                for group in groups.iter().cycle() {
                    let body = vec![b'x'; BODY_BYTES];
                    let sent = client.send(group, body, SendOptions::default());
                    if sent.await.is_err() {
                        return;
                    }
                    count.fetch_add(1, Ordering::Relaxed);
                }
            });
            Ok(())
        })
    }

    fn verify<'a>(&'a mut self, _ctx: &'a mut FaultContext) -> FaultFuture<'a, String> {
        Box::pin(async move {
            poll_until(
                FLOOD_TIMEOUT,
                "the groups to accept the flood",
                async || {
                    let sent = self.sent_count.load(Ordering::Relaxed);
                    Ok((sent >= SENT_MIN).then(|| format!("{sent} messages were sent")))
                },
            )
            .await
        })
    }

    fn heal<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a> {
        Box::pin(async move {
            ctx.cluster.record_fault("group flood stopped");
            ensure!(
                self.flood.try_join_next().is_none(),
                "the flood stopped prematurely"
            );
            self.flood.shutdown().await;
            // The listener's queue holds about 40 MB. Later faults rebuild its shard from a
            // snapshot, which the test's short purge deadline limits to 10 s.
            ctx.cluster.admin()?.remove_account(&self.listener).await?;
            Ok(())
        })
    }
}
