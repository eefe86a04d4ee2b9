//! Replicas come and go: a client keeps up with who they are.

mod fake;

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use fake::{Replica, Service, genesis};
use lockstep_client::{Client, ClientOptions};

/// Long enough for the slowest machine; no test waits for it to pass.
const PATIENCE: Duration = Duration::from_secs(30);

/// From now on these are told as the voters, and the last one as the leader.
fn tell_of(service: &Service, replicas: &[Replica]) {
    let voters: Vec<String> = replicas.iter().map(|replica| replica.address.to_string()).collect();
    service.leader.lock().unwrap().clone_from(voters.last().unwrap());
    *service.voters.lock().unwrap() = voters;
}

/// Waits until a client has opened a stream to each.
async fn found(replicas: &[Replica]) {
    let started = Instant::now();
    while let Some(index) = replicas.iter().position(|replica| replica.faults.streams.load(Ordering::Relaxed) == 0) {
        assert!(started.elapsed() < PATIENCE, "the client does not find replica {index}");
        // Between two looks: a counter wakes nobody.
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

#[tokio::test]
async fn client_without_calls_while_all_replicas_are_replaced_finds_the_new_ones() {
    let service = Service::new(genesis());
    let start = |index| Replica::start(&service, index);
    // All at once, so that no new one gets the port of an old one.
    let (mut replicas, newcomers) = ([0, 1, 2].map(start), [3, 4, 5].map(start));
    tell_of(&service, &replicas);
    let client = Client::connect(ClientOptions::new([replicas[0].address.to_string()])).unwrap();
    found(&replicas).await;
    // The middle one first: then the news comes from a follower, which the client does not talk to.
    for (index, newcomer) in [1, 0, 2].into_iter().zip(newcomers) {
        let mut old = std::mem::replace(&mut replicas[index], newcomer);
        tell_of(&service, &replicas);
        old.kill();
        found(&replicas).await;
    }
    assert_eq!(client.with_timeout(PATIENCE).kv().put("a", "value").await.unwrap(), 1);
}
