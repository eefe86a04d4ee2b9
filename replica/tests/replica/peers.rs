//! Tests of which peer streams a replica accepts, and of how it handles bad peer messages.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use lockstep_types::{Genesis, NotReadyCode, ReplicaId};
use lockstep_wire::convert::id_bytes;
use lockstep_wire::v1::peer_client::PeerClient;
use lockstep_wire::v1::peer_server::{Peer, PeerServer};
use lockstep_wire::{limits, v1};
use rustix::process::Signal;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Request, Response, Status, Streaming};

use crate::admin::metrics;
use crate::service::{Replica, Service, TOKEN, eventually, genesis, offer};

/// Opens a stream to the replica's peer port and sends `hello`.
pub async fn call(
    replica: &Replica,
    hello: v1::PeerHello,
) -> Result<(mpsc::Sender<v1::PeerFrame>, Streaming<v1::PeerHello>), Status> {
    let mut client = PeerClient::connect(format!("http://{}", replica.peer_address())).await.expect("the port is open");
    let (frames, receiver) = mpsc::channel(16);
    let frame = v1::PeerFrame { hello: Some(hello), messages: Vec::new() };
    frames.send(frame).await.expect("a new channel");
    let answers = client.exchange(ReceiverStream::new(receiver)).await?.into_inner();
    Ok((frames, answers))
}

/// Builds a Hello for the voter with this index.
fn hello(genesis: &Genesis, voter: usize) -> v1::PeerHello {
    v1::PeerHello {
        protocol_version: limits::PROTOCOL_VERSION,
        service_id: id_bytes(genesis.service.as_bytes()),
        replica_id: id_bytes(genesis.voters[voter].as_bytes()),
        boot: 1000,
        client_address: String::new(),
        slot: u32::try_from(voter).expect("a small index") + 1,
        epoch: 1,
        peer_address: String::new(),
        start: 0,
        holds: Some(v1::Mark { view: Some(v1::View::default()), height: 0, promised: Some(v1::View::default()) }),
        ..Default::default()
    }
}

/// Obtains a voter's real Hello. A replica answers a caller that uses the replica's own identity.
pub async fn own_hello(service: &Service, voter: usize) -> v1::PeerHello {
    let caller = hello(service.genesis.as_ref().expect("the service is bootstrapped"), voter);
    let (_frames, mut answers) =
        call(&service.replicas[voter], caller).await.expect("a replica accepts its own identity");
    // The tests expect no further responses.
    v1::PeerHello { has_express_lane: false, ..answers.message().await.expect("no error").expect("a Hello") }
}

/// Asserts that every replica serves writes and reads.
async fn assert_serves(service: &Service) {
    for replica in &service.replicas {
        replica.put("works", "yes").await.expect("a quorum is up");
        assert_eq!(replica.get("works").await.expect("a quorum is up").as_deref(), Some("yes"));
    }
}

#[tokio::test]
async fn accepted_peer_receives_a_hello() {
    let service = Service::bootstrapped(1).await;
    let mut hello = hello(service.genesis.as_ref().expect("the service is bootstrapped"), 0);
    hello.boot = 1;
    let (_frames, mut answers) = call(&service.replicas[0], hello.clone()).await.expect("a voter");
    let answer = answers.message().await.expect("no error").expect("a Hello");
    assert_eq!(answer.replica_id, hello.replica_id);
    assert_eq!(answer.client_address, service.replicas[0].client_address());
}

#[tokio::test]
async fn probes_cross_the_express_lanes_again_after_a_restart() {
    let measures = async |replica: &Replica, expected: bool| {
        eventually("the metric shows whether a link is measured", || async {
            let page = metrics(replica).await;
            let seconds = page.lines().find_map(|line| line.strip_prefix("lockstep_peer_round_trip_seconds "))?;
            ((seconds.parse::<f64>().expect("a number") > 0.0) == expected).then_some(())
        })
        .await;
    };
    let mut service = Service::bootstrapped(3).await;
    measures(&service.replicas[0], true).await;
    service.replicas[1..].iter_mut().for_each(Replica::kill);
    measures(&service.replicas[0], false).await;
    service.replicas[1].start();
    measures(&service.replicas[0], true).await;
}

#[tokio::test]
async fn peer_of_another_service_is_refused() {
    let service = Service::bootstrapped(3).await;
    let mut hello = hello(service.genesis.as_ref().expect("the service is bootstrapped"), 1);
    hello.service_id = vec![9; 16].into();
    let refused = call(&service.replicas[0], hello).await.expect_err("another service");
    assert_eq!(refused.code(), Code::FailedPrecondition);
    assert!(refused.message().ends_with("list only members of the same service in --peers"), "{refused}");
    assert_serves(&service).await;
}

#[tokio::test]
async fn peer_with_newer_protocol_is_refused() {
    let service = Service::bootstrapped(3).await;
    let mut hello = hello(service.genesis.as_ref().expect("the service is bootstrapped"), 1);
    let latest = u32::from(lockstep_types::FeatureLevel::LATEST.get());
    hello.protocol_version = latest + 1;
    let refused = call(&service.replicas[0], hello).await.expect_err("a newer protocol");
    assert_eq!(refused.code(), Code::FailedPrecondition);
    assert!(refused.message().contains(&format!("protocol {}, newer than {latest}", latest + 1)), "{refused}");
    assert!(refused.message().ends_with("upgrade this replica, or downgrade the other one"));
    assert_serves(&service).await;
}

#[tokio::test]
async fn non_member_is_refused() {
    let service = Service::bootstrapped(3).await;
    let mut hello = hello(service.genesis.as_ref().expect("the service is bootstrapped"), 1);
    hello.replica_id = vec![5; 16].into();
    let refused = call(&service.replicas[0], hello).await.expect_err("not a member");
    assert_eq!(refused.code(), Code::FailedPrecondition);
    assert!(refused.message().contains("is not a member of service"), "{refused}");
}

#[tokio::test]
async fn peer_with_lower_boot_count_is_refused() {
    let service = Service::bootstrapped(3).await;
    let hello = v1::PeerHello { boot: 0, ..own_hello(&service, 1).await };
    eventually("the replica has accepted a peer", || async {
        service.replicas[0].log().contains("accepted an incoming peer stream").then_some(())
    })
    .await;
    let refused = call(&service.replicas[0], hello).await.expect_err("an old copy of a volume");
    assert_eq!(refused.code(), Code::DataLoss);
    assert!(refused.message().contains("its volume is an old copy"), "{refused}");
    assert_serves(&service).await;
}

#[tokio::test]
async fn cloned_peer_with_same_boot_count_is_refused() {
    let service = Service::bootstrapped(3).await;
    let real = own_hello(&service, 1).await;
    let twin = v1::PeerHello { start: real.start ^ 1, ..real };
    eventually("the replica has accepted a peer", || async {
        service.replicas[0].log().contains("accepted an incoming peer stream").then_some(())
    })
    .await;
    let refused = call(&service.replicas[0], twin).await.expect_err("a cloned volume");
    assert_eq!(refused.code(), Code::DataLoss);
    assert!(refused.message().contains("another process runs with the same identity"), "{refused}");
    assert_serves(&service).await;
}

#[tokio::test]
async fn replica_on_restored_volume_retires() {
    let mut service = Service::bootstrapped(3).await;
    let leader = service.leader().await;
    let victim = (leader + 1) % 3;
    let replica = service.replicas[victim].up().await.replica;
    service.replicas[leader].put("key", "in the copy").await.expect("a quorum is up");
    let data = service.replicas[victim].data.clone();
    let copy = data.with_extension("copy");
    service.replicas[victim].signal(Signal::STOP);
    copy_dir(&data, &copy);
    service.replicas[victim].signal(Signal::CONT);
    let acknowledged = service.replicas[leader].put("key", "acknowledged since").await.expect("a quorum is up");
    eventually("the victim acknowledged the later write", || async {
        let status = service.replicas[leader].status().await?;
        let member = status.members.into_iter().find(|member| member.replica == replica)?;
        (member.acknowledged == status.head).then_some(())
    })
    .await;
    service.replicas[victim].kill();
    std::fs::rename(&data, data.with_extension("newer")).expect("rename the directory");
    std::fs::rename(&copy, &data).expect("rename the directory");
    service.replicas[victim].start();
    assert!(!service.replicas[victim].exited().await.success());
    let log = service.replicas[victim].log();
    assert!(log.contains("rolled back"), "{log}");

    service.replicas[victim].start();
    let status = service.replicas[victim].reports(Some(NotReadyCode::Retired)).await;
    assert_eq!(status.not_ready.as_deref(), Some("is retired because its data was rolled back"));
    assert!(
        status.retired.is_some_and(|reason| reason.contains("but it had reached")),
        "the reason includes the watermark"
    );
    let genesis = service.genesis.clone().expect("the service is bootstrapped");
    let refused = offer(&service.replicas[victim], &genesis, TOKEN).await.expect_err("the replica is retired");
    assert_eq!(refused.code(), Code::FailedPrecondition);
    assert!(refused.message().contains("give this replica an empty directory"), "{refused}");

    let other = &service.replicas[(leader + 2) % 3];
    assert_eq!(other.get("key").await.expect("a quorum is up").as_deref(), Some("acknowledged since"));
    assert!(other.put("key", "without it").await.expect("a quorum is up") > acknowledged);
}

/// A fake peer that refuses every stream. It falsely reports a rollback on every other attempt, or on every attempt
/// once `always` is set.
struct FalseAccuser {
    calls: Arc<Mutex<BTreeMap<Bytes, u32>>>,
    always: Arc<AtomicBool>,
}

#[tonic::async_trait]
impl Peer for FalseAccuser {
    type ExchangeStream = tokio_stream::Empty<Result<v1::PeerHello, Status>>;

    async fn exchange(
        &self,
        frames: Request<Streaming<v1::PeerFrame>>,
    ) -> Result<Response<Self::ExchangeStream>, Status> {
        let frame = frames.into_inner().message().await?.expect("a first frame");
        let mut calls = self.calls.lock().expect("the lock is not poisoned");
        let calls = calls.entry(frame.hello.expect("a hello").replica_id).or_default();
        *calls += 1;
        let lies = *calls % 2 == 1 || self.always.load(Ordering::Relaxed);
        Err(if lies { Status::data_loss("you were rolled back") } else { Status::unavailable("not yet") })
    }

    async fn prepare_code(
        &self,
        _: Request<v1::PrepareCodeRequest>,
    ) -> Result<Response<v1::PrepareCodeResponse>, Status> {
        Err(Status::unimplemented("this peer only accuses"))
    }

    async fn report(&self, _: Request<v1::StatusRequest>) -> Result<Response<v1::StatusResponse>, Status> {
        Err(Status::unimplemented("this peer only accuses"))
    }

    async fn sync_epochs(&self, _: Request<v1::EpochPage>) -> Result<Response<v1::EpochPage>, Status> {
        Err(Status::unimplemented("this peer only accuses"))
    }
}

#[tokio::test]
async fn rollback_refusal_must_repeat_to_retire() {
    let mut service = Service::bootstrapped(3).await;
    let victim = (service.leader().await + 1) % 3;
    service.replicas[victim].kill();
    let (calls, always) = <(Arc<Mutex<BTreeMap<Bytes, u32>>>, Arc<AtomicBool>)>::default();
    let accuser = PeerServer::new(FalseAccuser { calls: Arc::clone(&calls), always: Arc::clone(&always) });
    let address = service.replicas[victim].peer_address().parse().expect("an address");
    tokio::spawn(tonic::transport::Server::builder().add_service(accuser).serve(address));
    eventually("both replicas were accused of a rollback several times", || async {
        let calls = calls.lock().expect("the lock is not poisoned");
        (calls.len() == 2 && calls.values().all(|calls| *calls > 6)).then_some(())
    })
    .await;
    let others: Vec<usize> = (0..3).filter(|other| *other != victim).collect();
    for other in &others {
        service.replicas[*other].put("works", "yes").await.expect("a quorum is up");
    }
    always.store(true, Ordering::Relaxed);
    for other in others {
        assert!(!service.replicas[other].exited().await.success());
        assert!(service.replicas[other].log().contains("you were rolled back"));
    }
}

pub fn copy_dir(from: &Path, to: &Path) {
    std::fs::create_dir(to).expect("create the directory");
    for file in std::fs::read_dir(from).expect("a folder") {
        let file = file.expect("a file");
        std::fs::copy(file.path(), to.join(file.file_name())).expect("modify the file");
    }
}

#[tokio::test]
async fn peer_before_genesis_is_asked_to_wait() {
    let service = Service::without_genesis(1).await;
    let hello = hello(&genesis(1, vec![ReplicaId::from_bytes([1; 16])]), 0);
    let refused = call(&service.replicas[0], hello).await.expect_err("no genesis");
    assert_eq!(refused.code(), Code::Unavailable);
}

#[tokio::test]
async fn stream_without_hello_is_refused() {
    let service = Service::bootstrapped(1).await;
    let mut client =
        PeerClient::connect(format!("http://{}", service.replicas[0].peer_address())).await.expect("the port is open");
    let frame = v1::PeerFrame { hello: None, messages: Vec::new() };
    let refused = client.exchange(futures::stream::iter([frame])).await.expect_err("no Hello");
    assert_eq!(refused.code(), Code::InvalidArgument);
}

#[tokio::test]
async fn malformed_message_ends_only_its_stream() {
    let service = Service::bootstrapped(3).await;
    let view = Some(v1::View { round: 1 << 40, leader_slot: 2 });
    let nowhere = v1::BlockRef { view, height: 1, hash: vec![1; 32].into() };
    let bad_block = v1::peer_message::Message::Propose(v1::Propose {
        view,
        block: Bytes::from_static(b"no block"),
        committed: Some(nowhere.clone()),
    });
    let no_view = v1::peer_message::Message::PreCheck(v1::PreCheck::default());
    let short_hash =
        v1::peer_message::Message::Ack(v1::Ack { view, height: 1, hash: vec![1; 3].into(), ..v1::Ack::default() });
    for message in [Some(bad_block), Some(no_view), Some(short_hash), None] {
        let (frames, mut answers) = call(&service.replicas[0], own_hello(&service, 1).await).await.expect("a voter");
        answers.message().await.expect("no error").expect("a Hello");
        let frame = v1::PeerFrame { hello: None, messages: vec![v1::PeerMessage { epoch: 1, message }] };
        frames.send(frame).await.expect("the stream is open");
        let ended = answers.message().await.expect_err("the stream ends");
        assert_eq!(ended.code(), Code::InvalidArgument, "{ended}");
    }
    assert_serves(&service).await;
}

#[tokio::test]
async fn bogus_messages_do_no_harm() {
    let service = Service::bootstrapped(3).await;
    let (frames, mut answers) = call(&service.replicas[0], own_hello(&service, 1).await).await.expect("a voter");
    answers.message().await.expect("no error").expect("a Hello");
    let view = Some(v1::View { round: 1, leader_slot: 77 });
    let nowhere = || Some(v1::BlockRef { view, height: 1 << 60, hash: vec![1; 32].into() });
    let lies = [
        v1::peer_message::Message::Heartbeat(v1::Heartbeat {
            view,
            round: 9,
            head: nowhere(),
            committed: nowhere(),
            acknowledged: 1 << 60,
        }),
        v1::peer_message::Message::Fetch(v1::Fetch { after: u64::MAX, anchor: vec![2; 32].into(), tip: nowhere() }),
        v1::peer_message::Message::Fetched(v1::Fetched { after: u64::MAX, committed: nowhere(), ..Default::default() }),
        v1::peer_message::Message::Forward(v1::Forward { id: 1, command: Bytes::from_static(b"no command") }),
        v1::peer_message::Message::ForwardReply(v1::ForwardReply {
            recalled: false,
            id: 1,
            result: Some(v1::forward_reply::Result::Refusal(v1::ForwardRefusal::default())),
        }),
        v1::peer_message::Message::ReadIndexReply(v1::ReadIndexReply { id: 1, height: Some(u64::MAX) }),
    ];
    for epoch in [0, 1, 99] {
        let messages = lies.iter().map(|lie| v1::PeerMessage { epoch, message: Some(lie.clone()) }).collect();
        frames.send(v1::PeerFrame { hello: None, messages }).await.expect("the stream is open");
    }
    assert_serves(&service).await;
}

#[tokio::test]
async fn rejected_messages_are_counted_and_logged_once() {
    const COUNT: usize = 100;
    let service = Service::bootstrapped(3).await;
    let replica = &service.replicas[0];
    let counter = |reason: &str| format!("\nlockstep_peer_messages_rejected_total{{reason=\"{reason}\"}} ");
    assert!(metrics(replica).await.contains(&format!("{}0\n", counter("far_view"))));

    let heartbeat = |round| {
        let view = Some(v1::View { round, leader_slot: 2 });
        let block = || Some(v1::BlockRef { view, height: 1, hash: vec![1; 32].into() });
        let heartbeat = v1::Heartbeat { view, round: 1, head: block(), committed: block(), acknowledged: 0 };
        v1::PeerMessage { epoch: 1, message: Some(v1::peer_message::Message::Heartbeat(heartbeat)) }
    };
    // The messages of one frame are handled at the same instant, so they fall into one interval of the rate limiter.
    let messages = [vec![heartbeat(0); COUNT], vec![heartbeat(u64::MAX); COUNT]].concat();
    let (frames, _answers) = call(replica, own_hello(&service, 1).await).await.expect("a voter");
    frames.send(v1::PeerFrame { hello: None, messages }).await.expect("the stream is open");

    let page = eventually("all far views are counted", || async {
        Some(metrics(replica).await).filter(|page| page.contains(&format!("{}{COUNT}\n", counter("far_view"))))
    })
    .await;
    // The first election may have added real stale messages.
    let stale = page.split(&counter("stale_view")).nth(1).and_then(|rest| rest.lines().next()?.parse::<usize>().ok());
    assert!(stale >= Some(COUNT), "{page}");

    let log = replica.log();
    let lines = |reason: &str| log.lines().filter(|line| line.contains(reason)).collect::<Vec<_>>();
    let [far] = lines("reason=far_view")[..] else { panic!("expected one line for far views") };
    assert!(far.contains(" WARN ") && far.contains("peer=r2") && far.ends_with("suppressed=0"), "{far}");
    let stale = lines("reason=stale_view");
    assert!((1..COUNT).contains(&stale.len()) && stale.iter().all(|line| line.contains(" DEBUG ")), "{stale:?}");
    assert_serves(&service).await;
}

#[tokio::test]
async fn replicas_of_different_services_stay_apart() {
    // The replicas have each other in `--peers`, but are bootstrapped into different services.
    let service = Service::without_genesis(3).await;
    let mut voters = Vec::new();
    for replica in &service.replicas[..1] {
        voters.push(replica.up().await.replica);
    }
    assert!(offer(&service.replicas[0], &genesis(1, voters.clone()), TOKEN).await.expect("a valid genesis"));
    let other = service.replicas[1].up().await.replica;
    assert!(offer(&service.replicas[1], &genesis(2, vec![other]), TOKEN).await.expect("a valid genesis"));
    for replica in &service.replicas[..2] {
        eventually("each replica logs the refusal", || async {
            replica.log().contains("list only members of the same service in --peers").then_some(())
        })
        .await;
        eventually("each replica is ready", || async { replica.status().await.filter(|s| s.is_ready()) }).await;
    }
    service.replicas[0].put("key", "of the first").await.expect("the single voter serves");
    assert_eq!(service.replicas[1].get("key").await.expect("the single voter serves"), None);
}
