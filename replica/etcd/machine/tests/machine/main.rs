//! Tests of the etcd machine in a sandbox. The replica's tests compare its answers with those of a real etcd.

mod auth;
mod format_v6;
mod format_v7;
mod history;
mod leases;
mod limits;
mod memory;
mod outline;

use std::sync::Arc;

use bytes::Bytes;
use lockstep_etcd::{Budget, Error, Etcd, Guard, Head, Operation, Receipt, Request, View, pb};
use lockstep_machine::Sandbox;
use lockstep_types::{Command, FeatureLevel};

const UNLIMITED: Budget = Budget { entries: u64::MAX, bytes: usize::MAX };

struct Service(Sandbox);

impl Service {
    fn new() -> Self {
        Service(Sandbox::new(Arc::new(Etcd)))
    }

    fn at_latest_level() -> Self {
        let mut service = Service::new();
        service.0.block(&[Command::SetFeatureLevel { level: FeatureLevel::LATEST }]);
        service
    }

    fn view(&self) -> View<'_> {
        View::Live(self.0.executor().store())
    }

    fn head(&self) -> Head {
        self.view().head()
    }

    fn call(&mut self, request: Request) -> Result<Receipt, Error> {
        self.guarded(Guard(None), request)
    }

    fn guarded(&mut self, guard: Guard, request: Request) -> Result<Receipt, Error> {
        let reply = self.0.call(guard.attach(request.encode()));
        let reply = reply.map_err(|failure| Error::of(&failure).expect("an etcd error"))?;
        Ok(Receipt::decode(&reply).expect("a receipt"))
    }

    fn run(&mut self, operation: Operation) -> Result<Receipt, Error> {
        self.call(Request::Operation(operation))
    }

    /// Returns all keys at a revision. Revision 0 is the newest.
    fn all(&self, revision: i64) -> Result<Vec<pb::KeyValue>, Error> {
        Ok(lockstep_etcd::range(self.view(), &everything(revision), None, &mut { UNLIMITED })?.kvs)
    }

    /// Lets time pass until the compacted events have been removed.
    fn finish_compaction(&mut self) {
        while self.head().is_compacting() {
            assert!(self.0.executor().next_timer().is_some(), "the compaction has stopped");
            self.0.advance(100);
        }
    }
}

fn everything(revision: i64) -> pb::RangeRequest {
    pb::RangeRequest { key: vec![0].into(), range_end: vec![0].into(), revision, ..Default::default() }
}

fn put(key: impl AsRef<[u8]>, value: impl AsRef<[u8]>, lease: i64) -> Operation {
    let (key, value) = (Bytes::copy_from_slice(key.as_ref()), Bytes::copy_from_slice(value.as_ref()));
    Operation::RequestPut(pb::PutRequest { key, value, lease, prev_kv: true, ..Default::default() })
}

fn delete(key: impl AsRef<[u8]>, end: impl AsRef<[u8]>) -> Operation {
    let (key, range_end) = (Bytes::copy_from_slice(key.as_ref()), Bytes::copy_from_slice(end.as_ref()));
    Operation::RequestDeleteRange(pb::DeleteRangeRequest { key, range_end, prev_kv: true })
}

fn txn(operations: impl IntoIterator<Item = Operation>) -> Operation {
    let success = operations.into_iter().map(|operation| pb::RequestOp { request: Some(operation) }).collect();
    Operation::RequestTxn(pb::TxnRequest { success, ..Default::default() })
}
