//! Tests that a client tracks membership changes.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use lockstep_client::{Client, ClientOptions};

use crate::fake::{Replica, Service, genesis};

/// An upper bound for slow machines. A passing test never waits this long.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Makes the service report these replicas as its voters, and the last one as its leader.
fn report_voters(service: &Service, replicas: &[Replica]) {
    let voters: Vec<String> = replicas.iter().map(|replica| replica.address.to_string()).collect();
    service.leader.lock().unwrap().clone_from(voters.last().unwrap());
    *service.voters.lock().unwrap() = voters;
}

/// Waits until a client has opened a stream to each replica.
async fn wait_for_streams(replicas: &[Replica]) {
    let started = Instant::now();
    while let Some(index) = replicas.iter().position(|replica| replica.faults.streams.load(Ordering::Relaxed) == 0) {
        assert!(started.elapsed() < TIMEOUT, "the client did not connect to replica {index}");
        // The counter offers no notification, so poll it.
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

#[tokio::test]
async fn idle_client_follows_replacement_of_all_replicas() {
    let service = Service::new(genesis());
    let start = |index| Replica::start(&service, index);
    // Start all replicas first, so that no new one reuses the port of an old one.
    let (mut replicas, newcomers) = ([0, 1, 2].map(start), [3, 4, 5].map(start));
    report_voters(&service, &replicas);
    let client = Client::connect(ClientOptions::new([replicas[0].address.to_string()])).unwrap();
    wait_for_streams(&replicas).await;
    // Replace the middle replica first. The client must then notice the loss of a follower that it is not using.
    for (index, newcomer) in [1, 0, 2].into_iter().zip(newcomers) {
        let mut old = std::mem::replace(&mut replicas[index], newcomer);
        report_voters(&service, &replicas);
        old.kill();
        wait_for_streams(&replicas).await;
    }
    assert_eq!(client.with_timeout(TIMEOUT).kv().put("a", "value").await.unwrap(), 1);
}
