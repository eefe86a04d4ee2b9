//! Helpers for Byzantine services: bootstrap, and a minimal client that signs frames and checks receipts.

use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use lockstep_proof::{
    AdminPin, Ed25519, Encoding, EpochChange, Frame, History, Receipt, Request, SecretKey, Signer, verify,
};
use lockstep_types::kv::{KvReply, KvRequest};
use lockstep_types::{Command, Epoch, Genesis, Outcome};
use lockstep_wire::convert::id_bytes;
use lockstep_wire::v1::byzantine_client::ByzantineClient;
use lockstep_wire::v1::submit_response::{Hint, Result as Answer};
use lockstep_wire::v1::{GetEpochsRequest, SubmitRequest};

use crate::service::{Replica, Service, eventually};

/// Returns the admin key of all test services.
pub fn admin_key() -> SecretKey {
    SecretKey::from_seed([1; 32])
}

/// Starts and bootstraps four replicas after `prepare` has changed their options.
pub async fn bootstrapped(prepare: impl FnOnce(&mut [Replica])) -> Service {
    let mut service = Service::stopped(4);
    prepare(&mut service.replicas);
    service.replicas.iter_mut().for_each(start);
    service.bootstrap_with(|genesis| *genesis = AdminPin::seal(genesis.clone(), &admin_key().public_key())).await;
    service
}

/// Starts a replica with the Byzantine fault model.
pub fn start(replica: &mut Replica) {
    replica.option("--fault-model=byzantine");
    replica.start();
}

/// A client of one service.
pub struct SigningClient {
    pub genesis: Genesis,
    admin_sequence: AtomicU64,
}

impl SigningClient {
    pub fn of(service: &Service) -> Self {
        let genesis = service.genesis.clone().expect("the service is bootstrapped");
        SigningClient { genesis, admin_sequence: AtomicU64::new(1) }
    }

    pub fn sign(&self, key: &SecretKey, request: &Request) -> Frame {
        let sequence = if request.needs_admin() { self.admin_sequence.fetch_add(1, Ordering::Relaxed) } else { 0 };
        Frame::sign(self.genesis.service, key, rand::random(), sequence, &[request.encode()]).expect("a small request")
    }

    /// Sends frames of one request each on one stream. Returns their receipts or hints, or `None` if the stream fails.
    pub async fn submit(&self, replica: &Replica, frames: &[Bytes]) -> Option<Vec<Result<Receipt, Hint>>> {
        let service_id = id_bytes(self.genesis.service.as_bytes());
        let request = |(id, frame): (u64, &Bytes)| SubmitRequest {
            id,
            service_id: service_id.clone(),
            timeout_ms: 2000,
            frame: frame.clone(),
        };
        let requests: Vec<SubmitRequest> = (0..).zip(frames).map(request).collect();
        let call = ByzantineClient::new(replica.channel()).submit(tokio_stream::iter(requests)).await;
        let (mut stream, mut responses) = (call.ok()?.into_inner(), Vec::new());
        while let Some(response) = stream.message().await.ok()? {
            responses.push(response);
        }
        responses.sort_by_key(|response| response.id);
        assert_eq!(responses.len(), frames.len(), "each frame is answered once");
        let result = |answer: Option<Answer>| match answer.expect("a response has a result") {
            Answer::Receipt(bytes) => Ok(Receipt::decode(bytes).expect("a receipt")),
            Answer::Hint(hint) => Err(Hint::try_from(hint).expect("a known hint")),
            Answer::Epoch(_) => panic!("the client has not asked for announcements"),
        };
        Some(responses.into_iter().map(|response| result(response.result)).collect())
    }

    /// Returns the verified history that a replica serves.
    pub async fn history(&self, replica: &Replica) -> History {
        let request = GetEpochsRequest { epoch: Epoch::FIRST.get() };
        let response = ByzantineClient::new(replica.channel()).get_epochs(request).await.expect("the replica is up");
        let mut history = History::new(&self.genesis);
        for change in response.into_inner().changes {
            let change = EpochChange::decode(change).expect("a change");
            let change = verify(self.genesis.service, &Ed25519::default(), change).expect("valid signatures");
            assert!(history.extend(&change).expect("a certified change"));
        }
        history
    }

    /// Sends a request with the admin key until it has a receipt. Checks the receipt and returns the outcome.
    pub async fn call(&self, replica: &Replica, request: Request) -> Outcome {
        let (frame, receipt) = eventually("the request has a receipt", || async {
            let frame = self.sign(&admin_key(), &request);
            let receipt = self.submit(replica, &[frame.as_bytes().clone()]).await?.remove(0).ok()?;
            Some((frame, receipt))
        })
        .await;
        let receipt = verify(self.genesis.service, &Ed25519::default(), receipt).expect("valid signatures");
        let history = self.history(replica).await;
        let voters = history.configuration(receipt.statement.epoch).expect("a known epoch");
        receipt.check(voters).expect("a valid receipt");
        assert_eq!(receipt.signatures.len(), voters.liars_max() + 1, "this client, like release 0.1.1, takes no more");
        assert_eq!(receipt.frame, frame.id());
        receipt.replies[0].outcome.clone()
    }

    /// Writes a value in a new session.
    pub async fn put(&self, replica: &Replica, key: &'static str, value: &'static str) {
        let opened = self.call(replica, Request::Command(Command::OpenSession { nonce: rand::random() })).await;
        let Outcome::SessionOpened { session } = opened else { panic!("unexpected outcome: {opened}") };
        let command = Command::Execute {
            session,
            sequence: 1,
            acknowledged: 0,
            body: KvRequest::Put { key: Bytes::from(key), value: value.into() }.encode(),
        };
        let reply = kv_reply(self.call(replica, Request::Command(command)).await);
        assert!(matches!(reply, KvReply::Written { .. }), "{reply:?}");
    }

    pub async fn get(&self, replica: &Replica, key: &'static str) -> Bytes {
        match kv_reply(self.call(replica, Request::Query(KvRequest::Get { key: Bytes::from(key) }.encode())).await) {
            KvReply::Found(found) => found.value,
            reply => panic!("unexpected reply: {reply:?}"),
        }
    }
}

fn kv_reply(outcome: Outcome) -> KvReply {
    let Outcome::Replied { reply } = outcome else { panic!("unexpected outcome: {outcome}") };
    KvReply::decode(reply).expect("a reply of the key-value store")
}
