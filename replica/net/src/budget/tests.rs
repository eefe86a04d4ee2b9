//! Tests of shares, turns and overdrafts. The clock is paused, so a wait ends only when nothing else can run.

use bytes::Bytes;
use futures::future::join_all;
use tokio::time::{Instant, sleep};

use super::*;

const MIB: usize = 1 << 20;
const POOL: Pool = Pool::Messages;
const STEP: Duration = Duration::from_millis(10);

fn accounts<const N: usize>() -> [Account; N] {
    let budget = Budget::new(|_| 16 * MIB);
    std::array::from_fn(|_| Account::new(&budget))
}

/// Holds memory for one step, and returns the step in which it was granted.
async fn work(account: &Account, bytes: usize) -> u128 {
    let started = Instant::now();
    let _charge = account.wait(POOL, bytes).await.unwrap();
    let waited = started.elapsed();
    assert!(account.0.budget.used(POOL) <= 14 * MIB);
    sleep(STEP).await;
    waited.as_millis() / STEP.as_millis()
}

#[test]
fn each_connection_leaves_room_for_the_next() {
    let accounts = accounts::<5>();
    let held = accounts.each_ref().map(|it| std::iter::from_fn(|| it.admit(POOL, MIB).ok()).collect::<Vec<_>>());
    assert_eq!(held.each_ref().map(Vec::len), [8, 4, 2, 0, 0]);
    assert!(accounts[4].admit(POOL, POOL.allowance()).is_ok() && accounts[4].charge(POOL, 2 * MIB).is_ok());
    assert!(accounts[0].holds_scarce_memory() && !accounts[4].holds_scarce_memory());
    drop(held);
    assert_eq!(accounts[0].0.budget.total_used(), 0);
}

#[tokio::test(start_paused = true)]
async fn late_connection_does_not_wait_for_the_backlog_of_others() {
    for bytes in [MIB / 16, 3 * MIB] {
        let [late, busy @ ..] = accounts::<21>();
        let backlog = join_all((0..2000).map(|number| work(&busy[number % 20], MIB)));
        let (backlog, waited) = tokio::join!(backlog, async {
            sleep(5 * STEP).await;
            work(&late, bytes).await
        });
        assert!(waited <= 6 && backlog.iter().any(|waited| *waited > 100), "{bytes} bytes waited {waited} steps");
    }
}

#[tokio::test(start_paused = true)]
async fn outsize_and_neglected_waiters_block_nobody() {
    let [holder, large, neglected, other] = accounts();
    let mut held = holder.admit(POOL, 13 * MIB).unwrap();
    let (mut outsize, mut unpolled) = (pin!(large.wait(POOL, 20 * MIB)), Box::pin(neglected.wait(POOL, 2 * MIB)));
    assert!(timeout(STEP, async { tokio::join!(&mut outsize, &mut unpolled) }).await.is_err());
    held.resize(8 * MIB).unwrap();
    for _ in 0..30 {
        assert_eq!(work(&other, 3 * MIB).await, 0);
    }
    assert_eq!(other.wait_within(POOL, 5 * MIB, STEP).await.unwrap_err(), Exhausted);
    drop((held, unpolled));
    assert_eq!(outsize.await.unwrap().bytes(), 20 * MIB);
}

#[tokio::test(start_paused = true)]
async fn allowance_serves_a_connection_while_the_pool_is_spent() {
    let [holder, small] = accounts();
    let _held = holder.admit(POOL, 14 * MIB).unwrap();
    assert_eq!(join_all((0..3).map(|_| work(&small, POOL.allowance()))).await, [0, 1, 2]);
}

#[tokio::test(start_paused = true)]
async fn growing_charges_all_finish() {
    let grow = async |account: Account| {
        let mut charge = account.empty_charge(POOL);
        for size in 1..=4 {
            charge.grow(size * MIB).await.unwrap();
            assert!(account.0.budget.used(POOL) <= 20 * MIB);
            sleep(STEP).await;
        }
    };
    join_all(accounts::<30>().map(grow)).await;
}

#[tokio::test(start_paused = true)]
async fn slow_sender_loses_its_memory_only_when_it_is_needed() {
    let [slow, other] = accounts();
    let mut receiving = pin!(async {
        let charge = slow.admit(POOL, 8 * MIB).unwrap();
        let mut rate = ReceiveRate::of(&charge);
        while rate.receive(pin!(sleep(33 * STEP))).await.is_ok() {
            rate.count(1000);
        }
    });
    assert!(timeout(10 * STALL_TIMEOUT, &mut receiving).await.is_err());
    assert!(tokio::join!(receiving, work(&other, 8 * MIB)).1 <= STALL_TIMEOUT.as_millis() / STEP.as_millis());
}

#[tokio::test(start_paused = true)]
async fn read_is_repeated_when_the_last_part_of_a_response_is_dropped() {
    let ([slow, other], mut reads) = (accounts(), 0);
    let part = slow.hold(Bytes::from(vec![7; 14 * MIB])).slice(..10);
    let mut reading = pin!(other.read_in_turn(|| {
        reads += 1;
        std::future::ready(Ok::<_, Exhausted>((reads, MIB)))
    }));
    assert!(timeout(STEP, &mut reading).await.is_err());
    drop(part);
    assert_eq!(reading.await, Ok(2));
}

#[tokio::test(start_paused = true)]
async fn only_large_holders_are_in_the_way_and_only_of_others() {
    let [large, small, other] = accounts();
    let _held = (large.admit(POOL, 8 * MIB).unwrap(), small.admit(POOL, MIB).unwrap());
    for (waiter, expected) in [(&large, false), (&other, true)] {
        let mut waiting = pin!(waiter.wait(POOL, 8 * MIB));
        assert!(timeout(STEP, &mut waiting).await.is_err());
        assert_eq!((large.holds_scarce_memory(), small.holds_scarce_memory()), (expected, false));
    }
}

#[test]
fn writes_wait_once_their_replies_exceed_the_pool() {
    let budget = Budget::new(|_| 1 << 20);
    let (holder, bystander) = (Account::new(&budget), Account::new(&budget));
    let (mut replies, mut waits) = (Vec::new(), Vec::new());
    for _ in 0..3 {
        replies.push(holder.hold(vec![0; 1_000_000].into()));
        waits.push([&holder, &bystander].map(|account| account.room_for_write().is_some()));
    }
    assert_eq!(waits, [[false, false], [true, false], [true, true]]);
}

#[test]
fn streams_have_an_allowance_that_watches_cannot_take() {
    let budget = Budget::new(|_| 1 << 20);
    let account = Account::new(&budget);
    let watches = account.charge(Pool::Watches, 1 << 20).unwrap();
    let stream = account.admit_stream(32 << 10).unwrap();
    assert!(account.admit_stream(1).is_err());
    drop(watches);
    let further = account.admit_stream(1000).unwrap();
    assert_eq!((budget.used(Pool::Watches), budget.total_used()), (1000, 1000));
    drop((stream, further));
}
