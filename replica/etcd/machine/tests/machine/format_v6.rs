//! Checks the etcd machine against its frozen fixtures. The digest covers every receipt and every write.

use std::sync::Arc;

use bytes::Bytes;
use lockstep_etcd::{Etcd, Operation, Request, pb};
use lockstep_fixtures::Fixtures;
use lockstep_machine::{ChunkSizes, Executor, Restoring, Sandbox};
use lockstep_types::block::{decode_body, encode_body};

use crate::{Service, delete, everything, put, txn};

fn requests() -> Vec<Request> {
    let compare = vec![pb::Compare { key: "a".into(), ..Default::default() }];
    let failure = vec![pb::RequestOp { request: Some(put("c", "4", 0)) }];
    let conditional = Operation::RequestTxn(pb::TxnRequest { compare, success: Vec::new(), failure });
    vec![
        Request::Grant { id: -7, ttl: 60 },
        Request::Grant { id: 0, ttl: 0 },
        Request::Grant { id: 9, ttl: 60 },
        Request::Operation(put("a", "1", 0)),
        Request::Operation(txn([put("a", "2", -7), put("b", "3", 9), conditional])),
        Request::Operation(put("a", "", 8)),
        Request::Operation(txn([delete("c", "d"), Operation::RequestRange(everything(2))])),
        Request::KeepAlive { id: -7 },
        Request::Revoke { id: 9 },
        Request::Reclaim,
        Request::Compact { revision: 5 },
    ]
}

#[test]
fn v6_requests_decode() {
    let frozen = Fixtures::of("v6", "command");
    frozen.check(
        "requests",
        &requests(),
        |requests| encode_body(&requests.iter().map(Request::encode).collect::<Vec<_>>()).to_vec(),
        |bytes| decode_body(&bytes[..]).unwrap().into_iter().map(|request| Request::decode(request).unwrap()).collect(),
    );
    frozen.finish();
}

#[test]
fn v6_requests_yield_the_frozen_snapshot() {
    let mut service = Service::new();
    let failures = requests().into_iter().filter_map(|request| service.call(request).err()).count();
    assert_eq!(failures, 1);
    service.finish_compaction();
    let frozen = Fixtures::of("v6", "snapshot");
    check_snapshot(&frozen, "etcd", &service);
    frozen.finish();
}

pub fn check_snapshot(frozen: &Fixtures, name: &str, service: &Service) {
    let (executor, sizes) = (service.0.executor(), ChunkSizes::default());
    let summary = |executor: &Executor| (executor.stats().state_bytes, executor.digest());
    frozen.check(
        name,
        &summary(executor),
        |_| encode_body(&executor.freeze().chunks(sizes).collect::<Vec<_>>()).to_vec(),
        |bytes| {
            let mut restoring = Restoring::with_machine(&Sandbox::genesis(), Arc::new(Etcd), sizes);
            decode_body(Bytes::from(bytes)).unwrap().into_iter().for_each(|chunk| restoring.chunk(chunk).unwrap());
            summary(&restoring.finish().unwrap())
        },
    );
}
