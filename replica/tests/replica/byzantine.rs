//! Tests of services with the Byzantine fault model, through frames that the tests sign themselves.

use std::os::unix::fs::PermissionsExt;

use bytes::Bytes;
use lockstep_client::{Client, ClientOptions};
use lockstep_proof::{AdminPin, CertifiedBlock, Encoding, Request, SecretKey, Signer};
use lockstep_types::limits::CODE_CHUNK_BYTES;
use lockstep_types::{Change, CodeLimits, Command, Genesis, NotReadyCode, Outcome, Slot};
use lockstep_wasm::Module;
use lockstep_wire::limits::ANNOUNCE_EPOCHS;
use lockstep_wire::machine::code_id_bytes;
use lockstep_wire::v1::byzantine_client::ByzantineClient;
use lockstep_wire::v1::prepare_code_response::State;
use lockstep_wire::v1::submit_response::{Hint, Result as Answer};
use lockstep_wire::v1::{GetBlocksRequest, HandOverRequest, JoinRequest, PrepareCodeRequest, TakeSnapshotRequest};
use rustix::process::Signal;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tonic::Code;
use tonic_health::pb::health_check_response::ServingStatus;

use crate::admin::{health, metric};
use crate::service::{Replica, Service, TIMEOUT, TOKEN, eventually, genesis, offer, with_token};
use crate::signing::{self, SigningClient, admin_key};

pub async fn join(client: &SigningClient, replica: &Replica, slot: Slot) {
    let request = JoinRequest { genesis: client.genesis.encode().into(), slot: slot.get() };
    replica.admin().join(with_token(request, TOKEN)).await.expect("the replica has no genesis");
}

/// Makes a membership change and returns the slot that the last added member has.
pub async fn change(client: &SigningClient, replica: &Replica, change: Change) -> Slot {
    eventually(&format!("{change}"), || async {
        let epoch = client.history(replica).await.newest().epoch();
        client.call(replica, Request::ChangeMembers { change, epoch }).await;
        let history = client.history(replica).await;
        history.newest().members().map(|(slot, _)| slot).max().filter(|_| history.newest().holds(&change))
    })
    .await
}

/// Returns the head and the body of the response to an empty POST request.
async fn http_post(replica: &Replica, path: &str) -> (String, String) {
    let mut stream = TcpStream::connect(replica.client_address()).await.expect("the replica is up");
    stream.write_all(format!("POST {path} HTTP/1.0\r\n\r\n").as_bytes()).await.expect("the port is open");
    let mut response = String::new();
    stream.read_to_string(&mut response).await.expect("a response");
    let (head, body) = response.split_once("\r\n\r\n").expect("a complete response");
    (head.to_owned(), body.to_owned())
}

async fn logs(replica: &Replica, text: &str) {
    eventually(&format!("the log contains {text:?}"), || async { replica.log().contains(text).then_some(()) }).await;
}

#[tokio::test]
async fn writes_have_receipts_across_failures_and_restarts() {
    let mut service = signing::bootstrapped(|_| {}).await;
    let client = SigningClient::of(&service);
    client.put(&service.replicas[1], "key", "first").await;
    for replica in &service.replicas {
        assert_eq!(client.get(replica, "key").await, "first");
    }

    let killed = service.leader().await;
    service.replicas[killed].kill();
    client.put(&service.replicas[(killed + 2) % 4], "key", "second").await;
    service.replicas[killed].start();
    assert_eq!(client.get(&service.replicas[killed], "key").await, "second");

    service.replicas.iter_mut().for_each(Replica::kill);
    service.replicas.iter_mut().for_each(Replica::start);
    assert_eq!(client.get(&service.replicas[0], "key").await, "second");
    service.digests_agree().await;

    let leader = service.leader().await;
    let replica = &service.replicas[leader];
    let successor =
        replica.admin().hand_over(with_token(HandOverRequest::default(), TOKEN)).await.expect("a successor");
    assert_ne!(successor.into_inner().leader_id[..], client.genesis.voters[leader].as_bytes()[..]);
    let serves = || async { (health(replica, "lockstep.v1.Byzantine").await == ServingStatus::Serving).then_some(()) };
    eventually("the signed API is serving", serves).await;
    assert_eq!(health(replica, "lockstep.v1.KeyValue").await, ServingStatus::NotServing);

    let leader = service.leader().await;
    let leader = &mut service.replicas[leader];
    leader.signal(Signal::TERM);
    assert!(leader.exited().await.success());
    assert!(leader.log().contains("transferred leadership"));
}

#[tokio::test]
async fn bad_frames_do_not_affect_their_batch() {
    let service = signing::bootstrapped(|_| {}).await;
    let (client, replica) = (SigningClient::of(&service), &service.replicas[0]);
    let sign = |key: &SecretKey| client.sign(key, &Request::MachineStatus).as_bytes().clone();
    let hints = eventually("the valid frames have receipts", || async {
        let mut altered = sign(&admin_key()).to_vec();
        altered[5] ^= 1;
        let stranger = sign(&SecretKey::from_seed([2; 32]));
        let frames = [sign(&admin_key()), altered.into(), Bytes::from("text"), stranger, sign(&admin_key())];
        let hints: Vec<Option<Hint>> = client.submit(replica, &frames).await?.into_iter().map(Result::err).collect();
        // A replica that lags calls itself unavailable, because it may not know the key yet.
        (hints[0].is_none() && hints[4].is_none() && hints[3] != Some(Hint::Unavailable)).then_some(hints)
    })
    .await;
    assert_eq!(hints[1..4], [Some(Hint::Invalid), Some(Hint::Invalid), Some(Hint::Unauthorized)]);
    assert!(metric(replica, r#"lockstep_refusals_total{reason="invalid_frame"}"#).await >= 2.0);

    let mut blocks = ByzantineClient::new(replica.channel());
    let refused = blocks.get_blocks(GetBlocksRequest { after: 0 }).await.expect_err("no token");
    assert_eq!(refused.code(), Code::Unauthenticated);
    let page = blocks.get_blocks(with_token(GetBlocksRequest { after: 0 }, TOKEN)).await.expect("a page").into_inner();
    let first = CertifiedBlock::decode(page.blocks[0].clone()).expect("a certified block");
    first.certificate.check_decides(first.block.header(), &client.genesis.configuration()).expect("a quorum");
}

#[tokio::test]
async fn unsigned_calls_and_other_fault_model_are_refused() {
    let mut service = Service::stopped(2);
    signing::start(&mut service.replicas[0]);
    service.replicas[1].start();
    let [byzantine, crash] = &service.replicas[..] else { unreachable!("two replicas") };
    let plain = genesis(1, vec![byzantine.up().await.replica, crash.up().await.replica]);
    let sealed = AdminPin::seal(plain.clone(), &admin_key().public_key());
    for (replica, genesis, remedy) in [(byzantine, plain, "crash"), (crash, sealed, "byzantine")] {
        let refused = offer(replica, &genesis, TOKEN).await.expect_err("the other model");
        assert!(refused.message().ends_with(&format!("--fault-model {remedy}")), "{refused}");
    }
    assert!(byzantine.status_report().await.expect("a status").byzantine.is_some());
    for file in ["key", "key.copy"] {
        let mode = byzantine.data.join(file).metadata().expect("a key file").permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
    }

    let service = signing::bootstrapped(|_| {}).await;
    let replica = &service.replicas[0];
    let unary = replica.put("key", "value").await.expect_err("no signature");
    assert!(unary.code() == Code::InvalidArgument && unary.message().contains("lockstep gateway"), "{unary}");
    let admin = replica.admin().take_snapshot(with_token(TakeSnapshotRequest {}, TOKEN)).await.expect_err("no key");
    assert!(admin.message().contains("--credentials"), "{admin}");
    let (head, body) = http_post(replica, "/v1/call").await;
    assert!(head.contains(" 403 ") && body.contains("signature_required"), "{head} {body}");
    let library = Client::connect(ClientOptions::new([replica.client_address()]).with_timeout(TIMEOUT)).unwrap();
    for error in [library.kv().put("key", "value").await.unwrap_err(), library.kv().get("key").await.unwrap_err()] {
        assert!(error.to_string().contains("--credentials"), "{error}");
    }
}

#[tokio::test]
async fn peer_without_the_key_of_its_slot_is_refused() {
    let mut service = signing::bootstrapped(|_| {}).await;
    let client = SigningClient::of(&service);
    let impostor = &mut service.replicas[3];
    impostor.kill();
    impostor.lose_disk();
    impostor.start();
    let id = impostor.up().await.replica;
    join(&client, impostor, Slot::new(4)).await;
    logs(&service.replicas[0], &format!("replica {id} is not a member")).await;
    client.put(&service.replicas[0], "key", "value").await;
    assert_eq!(service.replicas[3].up().await.head.get(), 0);
}

#[tokio::test]
async fn new_member_joins_and_removed_member_destroys_its_key() {
    let mut service = signing::bootstrapped(|_| {}).await;
    let client = SigningClient::of(&service);
    client.put(&service.replicas[0], "key", "before").await;
    // This replica misses all changes.
    service.replicas[3].kill();
    let index = service.newcomer();
    signing::start(&mut service.replicas[index]);
    let (first, newcomer) = (&service.replicas[0], &service.replicas[index]);
    let slot = change(&client, first, Change::AddStandby { replica: newcomer.up().await.replica }).await;
    join(&client, newcomer, slot).await;
    assert_eq!(client.get(newcomer, "key").await, "before");
    change(&client, first, Change::Promote { slot }).await;
    change(&client, first, Change::Remove { slot: Slot::new(4) }).await;

    let removed = &mut service.replicas[3];
    removed.start();
    logs(removed, "destroyed its key").await;
    assert!(!removed.data.join("key").exists() && !removed.data.join("key.copy").exists());
    removed.kill();
    removed.start();
    removed.reports(Some(NotReadyCode::Removed)).await;

    // The quorum now needs the new member.
    service.replicas[1].kill();
    client.put(&service.replicas[0], "key", "after").await;
}

#[tokio::test]
async fn new_member_finds_the_members_that_are_not_among_its_peers() {
    let advertise = |replica: &mut Replica| replica.option(&format!("--advertise-peer={}", replica.peer_address()));
    let mut service = signing::bootstrapped(|replicas| replicas.iter_mut().for_each(advertise)).await;
    let (client, leader) = (SigningClient::of(&service), service.leader().await);
    let (index, known) = (service.newcomer(), service.replicas[(leader + 1) % 4].peer_address());
    service.replicas[index].option(&format!("--peers={known}"));
    signing::start(&mut service.replicas[index]);
    let (first, newcomer) = (&service.replicas[0], &service.replicas[index]);
    let slot = change(&client, first, Change::AddStandby { replica: newcomer.up().await.replica }).await;
    join(&client, newcomer, slot).await;
    // A receipt needs the leader and the statements of several voters.
    client.put(newcomer, "key", "value").await;
}

#[tokio::test]
async fn code_is_compiled_before_its_signed_activation() {
    let mut service = Service::stopped(4);
    service.replicas.iter_mut().for_each(signing::start);
    let wasm = |genesis: &Genesis| Genesis { machine: Genesis::WASM.to_owned(), ..genesis.clone() };
    service.bootstrap_with(|genesis| *genesis = AdminPin::seal(wasm(genesis), &admin_key().public_key())).await;
    let (client, first) = (SigningClient::of(&service), &service.replicas[0]);
    let module = Module::from_file(&lockstep_guests::probe(1)).expect("a valid component");
    let (id, limits) = (module.id(), CodeLimits::default());
    for chunk in Command::upload(id, &module.packed(), CODE_CHUNK_BYTES) {
        client.call(first, Request::Command(chunk)).await;
    }
    let request = PrepareCodeRequest { sha256: code_id_bytes(id), ..PrepareCodeRequest::default() };
    let compile = async |replica: &Replica| {
        eventually("the code is compiled", || async {
            let response = ByzantineClient::new(replica.channel()).prepare_code(request.clone()).await.ok()?;
            (response.into_inner().state() == State::Ready).then_some(())
        })
        .await;
    };
    futures::future::join_all(service.replicas.iter().map(compile)).await;
    client.call(first, Request::Command(Command::ActivateCode { id, limits, expected_version: 0 })).await;
    let Outcome::Replied { reply } = client.call(first, Request::MachineStatus).await else { panic!("no status") };
    let status = lockstep_proof::decode_machine_status(reply).expect("a status");
    assert_eq!(status.deployment.active.map(|code| code.id), Some(id));
}

#[tokio::test]
async fn stream_without_frames_announces_each_epoch() {
    let service = signing::bootstrapped(|_| {}).await;
    let (client, replica) = (SigningClient::of(&service), &service.replicas[0]);
    client.put(replica, "ready", "yes").await;
    let mut request = tonic::Request::new(tokio_stream::pending());
    request.metadata_mut().insert(ANNOUNCE_EPOCHS, "true".parse().unwrap());
    let mut stream = ByzantineClient::new(replica.channel()).submit(request).await.unwrap().into_inner();
    let mut next = async || tokio::time::timeout(TIMEOUT, stream.message()).await.unwrap().unwrap().unwrap().result;
    let first = client.history(replica).await.newest().epoch().get();
    assert_eq!(next().await, Some(Answer::Epoch(first)));
    change(&client, replica, Change::AddStandby { replica: SecretKey::generate().public_key().replica_id() }).await;
    assert_eq!(next().await, Some(Answer::Epoch(first + 1)));
}
