//! Tests of the budget on a disk of 1,000 bytes, with a reserve of 100 and a headroom of 50.

#![allow(clippy::unwrap_used)]

use std::sync::atomic::{AtomicU64, Ordering};

use tokio::time::advance;

use super::*;

fn budget(free_bytes: u64) -> (Arc<Budget>, Arc<AtomicU64>) {
    let free = Arc::new(AtomicU64::new(free_bytes));
    let measured = Arc::clone(&free);
    let budget = Budget::new(move || {
        Some(DiskSpace {
            available_bytes: measured.load(Ordering::Relaxed),
            total_bytes: 1_000,
            available_inodes: 0,
            total_inodes: 0,
        })
    });
    budget.set_reserve_percent(10);
    (Arc::new(budget), free)
}

fn split(child: u32, bytes: u64) -> Request {
    Request::new(Work::Split(ShardId(child)), bytes)
}

fn snapshot(bytes: u64, replaced_bytes: u64) -> Request {
    Request {
        work: Work::Snapshot(ShardId(0)),
        bytes,
        replaced_bytes,
    }
}

#[test]
fn each_kind_of_work_leaves_its_floor() {
    for (work, bytes_max) in [
        (Work::Split(ShardId(1)), 250),
        (Work::Snapshot(ShardId(0)), 250),
        (Work::Recovery(ShardId(0)), 250),
        (Work::Restore(ShardId(0)), 250),
        (Work::FileRepair, 200),
    ] {
        let (budget, _) = budget(400);
        let shortage = budget.try_reserve(Request::new(work, bytes_max + 1));
        assert_eq!(budget.waiting(), [shortage.unwrap_err()]);
        assert_eq!(budget.pressure(), Pressure::Short);
        let reservation = budget.try_reserve(Request::new(work, bytes_max)).unwrap();
        assert_eq!(budget.waiting(), []);
        assert!(budget.try_reserve(Request::new(work, 1)).is_err());
        drop(reservation);
        assert_eq!(budget.reserved_bytes(), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn concurrent_copies_leave_room_for_uploads() {
    let (budget, _) = budget(400);
    let held = [split(4, 100), split(5, 50)].map(|it| budget.try_reserve(it).unwrap());
    assert!(budget.try_reserve(split(6, 1)).unwrap_err().is_queued());
    drop(held);
    assert!(budget.try_reserve(split(6, 200)).is_err(), "not settled");
    budget.reserve(split(6, 200), SETTLE_TIME).await.unwrap();
}

#[test]
fn only_a_replacement_borrows_the_reserve() {
    assert!(budget(80).0.try_reserve(snapshot(10, 0)).is_err());
    assert!(budget(80).0.try_reserve(snapshot(10, 800)).is_ok());
    assert!(budget(400).0.try_reserve(snapshot(350, 300)).is_ok());
    let shortage = budget(400).0.try_reserve(snapshot(351, 300)).unwrap_err();
    assert!(shortage.to_string().contains("cannot both fit"));
}

#[tokio::test(start_paused = true)]
async fn split_gives_its_space_to_earlier_splits_and_snapshots() {
    for urgent in [split(4, 200), snapshot(200, 0)] {
        let (budget, _) = budget(400);
        let later = budget.try_reserve(split(5, 200)).unwrap();
        assert!(budget.try_reserve(split(6, 200)).is_err());
        later.check().unwrap();
        assert!(budget.try_reserve(urgent).is_err());
        assert!(later.check().is_err());
        drop(later);
        advance(SETTLE_TIME).await;
        assert!(budget.try_reserve(split(5, 1)).is_err());
        budget.try_reserve(urgent).unwrap();
        advance(WAIT_EXPIRY).await;
        assert_eq!(budget.waiting(), []);
    }
}

#[test]
fn copies_and_logs_give_up_space_that_something_else_takes() {
    let (budget, free) = budget(550);
    assert_eq!(budget.pressure(), Pressure::None);
    assert_eq!(budget.log_bytes_max(), 200);
    let reservation = budget.try_reserve(snapshot(100, 0)).unwrap();
    free.store(300, Ordering::Relaxed);
    assert_eq!(budget.pressure(), Pressure::Tight);
    assert!(reservation.check().is_ok() && !budget.is_exhausted());
    free.store(70, Ordering::Relaxed);
    assert!(reservation.check().is_err() && budget.is_exhausted());
    assert_eq!(budget.log_bytes_max(), 25);
}

#[tokio::test(start_paused = true)]
async fn entries_that_the_file_system_does_not_show_yet_count_as_used() {
    let (budget, free) = budget(100);
    let admitted_of_ten = || (0..10).filter(|_| budget.try_admit_entries(2)).count();
    assert_eq!(admitted_of_ten(), 3);
    advance(RETRY_INTERVAL).await;
    assert!(budget.try_admit_entries(1_000), "any one entry should fit");
    advance(RETRY_INTERVAL).await;
    free.store(80, Ordering::Relaxed);
    assert!(budget.is_full() && admitted_of_ten() == 0);
}
