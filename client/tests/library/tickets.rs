//! Tests that resolving a ticket never reports a wrong outcome or that of another request.

use std::sync::atomic::Ordering;
use std::time::Duration;

use lockstep_client::{Client, ClientError, ClientOptions, Ticket};

use crate::fake::{Replica, Service, genesis};

/// Returns a client and the ticket of a write that was executed but whose responses were all lost.
async fn unknown_write(service: &Service, replica: &Replica) -> (Client, Ticket) {
    let client = Client::connect(ClientOptions::new([replica.address.to_string()])).unwrap();
    client.kv().put("a", "first").await.unwrap();
    service.drop_responses.store(100, Ordering::Relaxed);
    let error = client.with_timeout(Duration::from_millis(500)).kv().put("a", "second").await.unwrap_err();
    service.drop_responses.store(0, Ordering::Relaxed);
    let ClientError::Unknown { ticket, .. } = error else { panic!("{error:?}") };
    (client, ticket)
}

#[tokio::test]
async fn ticket_of_a_closed_client_is_lost_not_rejected() {
    let service = Service::new(genesis());
    let replica = Replica::start(&service, 0);
    let (client, ticket) = unknown_write(&service, &replica).await;
    client.clone().close().await;
    let error = client.resolve(ticket).await.unwrap_err();
    assert!(matches!(error, ClientError::Lost { .. }) && !error.is_certain(), "{error}");
}

#[tokio::test]
async fn ticket_of_another_client_is_lost() {
    let service = Service::new(genesis());
    let replica = Replica::start(&service, 0);
    let (_client, ticket) = unknown_write(&service, &replica).await;
    let other = Client::connect(ClientOptions::new([replica.address.to_string()])).unwrap();
    for _ in 0..3 {
        other.kv().put("b", "value").await.unwrap();
    }
    let error = other.resolve(ticket).await.unwrap_err();
    assert!(matches!(error, ClientError::Lost { .. }), "{error}");
}
