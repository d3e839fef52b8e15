//! Leaders that die while a message of a group is on its way to the members.

use std::cell::Cell;
use std::time::Duration;

use tokio::time::sleep;

use super::group::Circle;
use super::scenario::Stage;
use super::{plan, run};

/// Messages of each writer.
const MESSAGES: usize = 40;
/// How much later each leader dies than the one before.
const STEP: Duration = Duration::from_millis(2);
/// After so many steps it begins anew. By then the last member has acknowledged the message, if no node is down.
const STEPS: u32 = 30;
/// How long a node is down. Meanwhile others take its place.
const DOWN: Duration = Duration::from_millis(800);

/// Goal: each member gets each message once, and in the same order, whichever leader dies on the way. Method: the leader of the
/// group's shard or of a member's loses its power a little later after each message.
#[test]
fn leaders_die_at_each_step_of_a_fan_out() {
    run::runtime().block_on(async {
        let stage = Stage::set(plan(1)).await;
        let circle = Circle::new(&stage, MESSAGES).await;
        let (shards, kills) = (circle.shards(), Cell::new(0));
        let killing = async {
            for shard in shards.iter().cycle() {
                let sent = circle.sent.get();
                while circle.sent.get() == sent {
                    sleep(Duration::from_millis(1)).await;
                }
                sleep(STEP * (kills.get() % STEPS)).await;
                if let Some(leader) = stage.cluster.leader(*shard) {
                    stage.cluster.crash(leader, 0);
                    kills.set(kills.get() + 1);
                    sleep(DOWN).await;
                    stage.cluster.power_on(leader).await;
                }
            }
        };
        tokio::select! {
            () = circle.run() => {}
            () = killing => {}
        }
        assert_eq!(stage.complaints(), [""; 0]);
        let kills = kills.get();
        assert!(kills >= STEPS, "only {kills} leaders were killed");
    });
}
