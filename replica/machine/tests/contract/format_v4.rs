//! Checks the execution of signed frames against its frozen fixtures: the outcomes, the execution digest, and the
//! snapshot with the tables of client keys, members and capacity reports.

use bytes::Bytes;
use lockstep_fixtures::Fixtures;
use lockstep_machine::Executor;
use lockstep_proof::{AdminPin, Body, Frame, Request, SecretKey, Signer};
use lockstep_types::block::{decode_body, encode_body};
use lockstep_types::kv::KvRequest;
use lockstep_types::{
    Block, BlockHeader, Capacity, Change, Command, Digest, Epoch, FaultModel, Genesis, LogTime, Outcome, ServiceId,
    Slot, View,
};

use crate::format_v2::chunks;
use crate::quota::set_quota;

// The seeds of the keys. Replica `n` has the seed `n`.
pub const ADMIN: u8 = 100;
const CLIENT: u8 = 101;
const REVOKED: u8 = 102;

pub fn key(seed: u8) -> SecretKey {
    SecretKey::from_seed([seed; 32])
}

pub fn genesis() -> Genesis {
    let genesis = Genesis {
        service: ServiceId::from_bytes([0; 16]),
        fault_model: FaultModel::Byzantine,
        voters: (1..=4).map(|seed| key(seed).public_key().replica_id()).collect(),
        machine: "KeyValue".to_owned(),
        sessions_max: 64,
        reply_bytes_max: 1 << 20,
        snapshot_bytes: 1 << 20,
    };
    AdminPin::seal(genesis, &key(ADMIN).public_key())
}

/// An executor and all of its outcomes.
struct Service {
    executor: Executor,
    epoch: Epoch,
    outcomes: Vec<Outcome>,
}

impl Service {
    /// Applies a block with one frame, and returns the last outcome.
    fn apply(&mut self, signer: u8, sequence: u64, requests: &[Request]) -> Outcome {
        let (service, height) = (genesis().service, self.executor.applied().next());
        let requests: Vec<Bytes> = requests.iter().map(Request::encode).collect();
        let frame = Frame::sign(service, &key(signer), [7; 16], sequence, &requests).unwrap();
        let header = BlockHeader {
            service,
            epoch: self.epoch,
            view: View::new(1, Slot::new(1)),
            height,
            parent: Digest::ZERO,
            body: Digest::ZERO,
            log_time: LogTime::from_millis(1_700_000_000_000 + 10 * height.get()),
            change: frame.membership_change().map(|(change, _)| change),
        };
        self.epoch = Epoch::new(self.epoch.get() + u64::from(header.change.is_some()));
        let block = Block::new(header, Body { frames: vec![frame.clone()], snapshot: false }.to_bytes());
        self.outcomes.extend(self.executor.apply(block.header(), block.hash(), &[frame.as_bytes()]).outcomes);
        self.outcomes.last().unwrap().clone()
    }
}

/// Returns a service that has executed every kind of request, and has refused some.
fn history() -> Service {
    let mut service = Service { executor: Executor::new(&genesis()).unwrap(), epoch: Epoch::FIRST, outcomes: vec![] };
    let [client, revoked] = [CLIENT, REVOKED].map(|seed| key(seed).public_key());
    let additions = [Request::AddClientKey(revoked), Request::AddClientKey(client)];
    service.apply(ADMIN, 1, &additions);
    service.apply(ADMIN, 2, &[Request::RevokeClientKey(revoked), Request::Command(set_quota(1 << 20))]);
    service.apply(ADMIN, 1, &additions);
    service.apply(REVOKED, 0, &[Request::ClientKeys]);
    let change = Change::AddStandby { replica: key(5).public_key().replica_id() };
    service.apply(ADMIN, 3, &[Request::ChangeMembers { change, epoch: Epoch::FIRST }]);
    for replica in 1..=3 {
        let state_bytes = u64::from(replica) << 30;
        let capacity = Capacity { state_bytes, floor_bytes: 0, table_bytes: 8 << 20, disk_low: replica == 1 };
        service.apply(replica, 6, &[Request::ReportCapacity(capacity)]);
    }

    let opened = service.apply(CLIENT, 0, &[Request::Command(Command::OpenSession { nonce: [1; 16] })]);
    let Outcome::SessionOpened { session } = opened else { panic!("unexpected outcome {opened}") };
    let body = KvRequest::Put { key: "colour".into(), value: Bytes::from("blue") }.encode();
    let requests = [
        Request::Command(Command::Execute { session, sequence: 1, acknowledged: 0, body: body.clone() }),
        Request::Keyed { session, sequence: 2, acknowledged: 0, key: "once".into(), body },
        Request::Query(KvRequest::Get { key: Bytes::from("colour") }.encode()),
        Request::Events(0),
        Request::MachineStatus,
        Request::ClientKeys,
    ];
    service.apply(CLIENT, 0, &requests);
    service
}

#[test]
fn v4_history_yields_the_frozen_outcomes_and_snapshot() {
    let (frozen, Service { executor, outcomes, .. }) = (Fixtures::of("v4", "snapshot"), history());
    let list = |bytes: Vec<u8>| decode_body(Bytes::from(bytes)).unwrap();
    frozen.check(
        "outcomes",
        &outcomes,
        |outcomes| encode_body(&outcomes.iter().map(|outcome| outcome.encode().into()).collect::<Vec<_>>()).to_vec(),
        |bytes| list(bytes).into_iter().map(|bytes| Outcome::decode(bytes).unwrap()).collect(),
    );
    let summary = |executor: &Executor| {
        let keys: Vec<_> = executor.client_keys().collect();
        let reports: Vec<_> = genesis().voters.into_iter().map(|voter| executor.capacity_report(voter)).collect();
        (keys, executor.admin_sequence(), reports, executor.quota(), executor.machine_status(), executor.digest())
    };
    frozen.check(
        "every-table",
        &summary(&executor),
        |_| encode_body(&chunks(&executor)).to_vec(),
        |bytes| summary(&Executor::restore(&genesis(), list(bytes)).unwrap()),
    );
    frozen.finish();
}
