//! Checks every deadline of C13 against a model that counts only the days on which a shard served.

use proptest::prelude::*;
use roost_base::ids::{ReplicaId, ShardId};
use roost_proto::storage::TouchDevice;
use roost_proto::storage::command::Command;
use roost_proto::v1::Code;

use super::sign_up::{PHONE, register, registered_shard, request_pin, set_lock, with_correct_pin};

use crate::shard::{Leap, SplitCopy};
use crate::storage::keys::{self, StatePrefix, generation_range};
use crate::storage::memory::MemoryStore;
use crate::storage::{Batch, Column, Read as _, Store as _, value};
use crate::testing::shard_fixture::*;

const HOUR_MS: u64 = DAY_MS / 24;
const UNUSED_DEVICE: u32 = 1;
const USED_DEVICE: u32 = 2;

#[derive(Clone, Copy, Debug)]
enum Event {
    Serve {
        days: u64,
    },
    /// Outages of `ms` each, with one batch between them.
    Outages {
        count: u64,
        ms: u64,
    },
    ClockStep {
        days: u64,
    },
    Connect,
    Restore {
        age_days: u64,
    },
    Split,
}

/// Days of service since an event.
#[derive(Debug, Default)]
struct Model {
    used_idle: u64,
    unused_idle: u64,
    /// Includes steps of the clock.
    lock_age: u64,
}

fn event() -> impl Strategy<Value = Event> {
    // Each series adds up to whole days, so that the model needs no time of day.
    let outages = prop_oneof![
        (1..100_u64).prop_map(|days| (1, days * DAY_MS)),
        (1..20_u64).prop_map(|days| (2 * days, 12 * HOUR_MS)),
        (1..4_u64).prop_map(|days| (96 * days, HOUR_MS / 4)),
    ];
    prop_oneof![
        4 => prop_oneof![1..5_u64, 1..25_u64].prop_map(|days| Event::Serve { days }),
        3 => outages.prop_map(|(count, ms)| Event::Outages { count, ms }),
        1 => (2..100_u64).prop_map(|days| Event::ClockStep { days }),
        1 => Just(Event::Connect),
        1 => (0..100_u64).prop_map(|age_days| Event::Restore { age_days }),
        1 => Just(Event::Split),
    ]
}

fn connect(shard: &mut Shard, device: u32) {
    let touch = TouchDevice {
        user: PHONE.into(),
        device,
        ..TouchDevice::default()
    };
    assert_eq!(shard.execute(Command::TouchDevice(touch)), Ok(false));
}

/// Replaces the shard with the half of its split that has [`PHONE`].
fn split(shard: &mut Shard) {
    let child = ShardId(shard.machine.shards);
    let [parent_target, child_target] = [8, 9].map(|replica| StatePrefix {
        replica: ReplicaId(replica),
        generation: 1,
    });
    let mut copy = SplitCopy::new(child, STATE_PREFIX, parent_target, Some(child_target));
    copy.step(&shard.store, usize::MAX).unwrap();
    copy.finish(&shard.store).unwrap();
    shard.machine.shards += 1;
    shard.machine.shard = ShardId::of_str(PHONE, shard.machine.shards);
    let half = match shard.machine.shard == child {
        true => child_target,
        false => parent_target,
    };
    let mut rows = Batch::default();
    for row in shard.store.scan(Column::State, generation_range(half)) {
        let (key, row) = row.unwrap();
        let payload = value::decode_raw("row", &key, row).unwrap();
        let key = keys::with_prefix(STATE_PREFIX, &key);
        rows.put(
            Column::State,
            key.clone(),
            value::encode_raw(&key, &payload),
        );
    }
    shard.store = MemoryStore::new();
    shard.store.write(rows).unwrap();
}

fn run(shard: &mut Shard, model: &mut Model, event: Event) {
    match event {
        Event::Serve { days } => {
            shard.advance_days(days);
            model.used_idle += days;
            model.unused_idle += days;
            model.lock_age += days;
        }
        Event::Outages { count, ms } => {
            for _ in 0..count {
                shard.now_ms += ms;
                shard.apply(Vec::new());
            }
        }
        Event::ClockStep { days } => {
            shard.step_clock(days * DAY_MS);
            model.lock_age += days;
        }
        Event::Connect => {
            connect(shard, USED_DEVICE);
            model.used_idle = 0;
        }
        Event::Restore { age_days } => {
            shard.apply_leap(Leap::restore(age_days));
            shard.now_ms += age_days * DAY_MS;
            shard.apply(Vec::new());
            if model.used_idle <= 45 {
                model.used_idle = 0;
            }
            if model.unused_idle <= 30 {
                model.unused_idle = 0;
            }
        }
        Event::Split if shard.machine.shards == 1 => split(shard),
        Event::Split => {}
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    #[test]
    fn deadlines_count_only_the_time_in_which_the_shard_served(
        events in prop::collection::vec(event(), 1..10),
    ) {
        let mut shard = registered_shard();
        shard.add(PHONE, "phone in use");
        connect(&mut shard, UNUSED_DEVICE);
        prop_assert_eq!(shard.execute(set_lock(1, "right", "")), Ok(false));
        let mut model = Model::default();
        for event in &events {
            run(&mut shard, &mut model, *event);
            shard.run_jobs();
            let devices = shard.user(PHONE).devices.len();
            prop_assert_eq!(devices, if model.unused_idle > 30 { 1 } else { 2 }, "{:?}", model);
        }
        prop_assert_eq!(request_pin(&mut shard, 1, 1), Ok(()));
        let result = register(&mut shard, with_correct_pin(1, 9));
        let is_locked = model.lock_age >= 7 && model.used_idle <= 7;
        prop_assert_eq!(result.err(), is_locked.then_some((Code::Locked, 0)), "{:?}", model);
        let is_reset = shard.user(PHONE).incarnation > 1;
        prop_assert_eq!(is_reset, model.used_idle > 45, "{:?}", model);
    }
}
