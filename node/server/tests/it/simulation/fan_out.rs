//! Leaders that crash during the fan-out of a group message.

use std::cell::Cell;
use std::time::Duration;

use tokio::time::sleep;

use super::group_workload::GroupWorkload;
use super::scenario_driver::Scenario;
use super::{plan, run};

/// Number of messages per writer.
const MESSAGES_PER_WRITER: usize = 40;
/// Amount by which the delay between a message and the crash grows with each crash.
const DELAY_STEP: Duration = Duration::from_millis(2);
/// Number of steps after which the delay wraps around. By then, the last member has acknowledged
/// the message if no node is down.
const DELAY_STEPS: u32 = 30;
/// Time that a crashed node stays down while other nodes take over.
const DOWNTIME: Duration = Duration::from_millis(800);

/// Every member receives every message exactly once and in the same order, no matter which leader
/// crashes during the fan-out. After each message, the leader of the group's shard or of a member's
/// shard loses power, slightly later each time.
#[test]
fn fan_out_survives_leader_crash_at_each_step() {
    run::runtime().block_on(async {
        let scenario = Scenario::new(plan(1)).await;
        let workload = GroupWorkload::new(&scenario, MESSAGES_PER_WRITER).await;
        let shards = workload.shards();
        let kills = Cell::new(0);
        let kill_leaders = async {
            for shard in shards.iter().cycle() {
                let sent = workload.sent_count.get();
                while workload.sent_count.get() == sent {
                    sleep(Duration::from_millis(1)).await;
                }
                sleep(DELAY_STEP * (kills.get() % DELAY_STEPS)).await;
                if let Some(leader) = scenario.cluster.leader(*shard) {
                    scenario.cluster.crash(leader, 0);
                    kills.set(kills.get() + 1);
                    sleep(DOWNTIME).await;
                    scenario.cluster.power_on(leader).await;
                }
            }
        };
        tokio::select! {
            () = workload.run() => {}
            () = kill_leaders => {}
        }
        assert_eq!(scenario.violations(), [""; 0]);
        let kills = kills.get();
        assert!(kills >= DELAY_STEPS, "only {kills} leaders were killed");
    });
}
