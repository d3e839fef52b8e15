//! Leaders that die while a message of a group is on its way to the members.

use std::cell::Cell;
use std::time::Duration;

use tokio::time::sleep;

use super::group::GroupWorkload;
use super::scenario::Scenario;
use super::{plan, run};

/// Messages of each writer.
const MESSAGES: usize = 40;
/// How much later each leader dies than the one before.
const DELAY_STEP: Duration = Duration::from_millis(2);
/// After so many steps it begins anew. By then the last member has acknowledged the message, if no node is down.
const DELAY_STEPS: u32 = 30;
/// How long a node is down. Meanwhile others take its place.
const DOWNTIME: Duration = Duration::from_millis(800);

/// Goal: each member gets each message once, and in the same order, whichever leader dies on the way. Method: the leader of the
/// group's shard or of a member's loses its power a little later after each message.
#[test]
fn fan_out_survives_leader_crash_at_each_step() {
    run::runtime().block_on(async {
        let scenario = Scenario::new(plan(1)).await;
        let workload = GroupWorkload::new(&scenario, MESSAGES).await;
        let (shards, kills) = (workload.shards(), Cell::new(0));
        let kill_leaders = async {
            for shard in shards.iter().cycle() {
                let sent = workload.sent.get();
                while workload.sent.get() == sent {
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
