//! The gRPC methods that the benchmark compares.

use lockstep_etcd::pb;
use lockstep_types::kv::KvReply;
use lockstep_wire::v1;
use prost::Message as _;

use crate::messages::Kind;

/// A put or read method of one of the two systems.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Api {
    /// etcd's unary put.
    EtcdPut,
    /// etcd's unary linearizable read.
    EtcdRange,
    /// etcd's transaction that puts a key if its revision is unchanged.
    EtcdTxn,
    /// Lockstep's unary put, without a session.
    UnaryPut,
    /// Lockstep's unary linearizable read.
    UnaryGet,
    /// Lockstep's streaming put, exactly once within a session.
    StreamPut,
    /// Lockstep's streaming linearizable read.
    StreamRead,
    /// A streaming request to the benchmark's WebAssembly guest, exactly once within a session.
    StreamCall,
}

impl Api {
    /// Returns the method's HTTP/2 path.
    pub(crate) fn path(self) -> &'static str {
        match self {
            Api::EtcdPut => "/etcdserverpb.KV/Put",
            Api::EtcdRange => "/etcdserverpb.KV/Range",
            Api::EtcdTxn => "/etcdserverpb.KV/Txn",
            Api::UnaryPut => "/lockstep.v1.KeyValue/Put",
            Api::UnaryGet => "/lockstep.v1.KeyValue/Get",
            Api::StreamPut | Api::StreamRead | Api::StreamCall => Api::stream_path(),
        }
    }

    pub(crate) fn stream_path() -> &'static str {
        "/lockstep.v1.Client/Exchange"
    }

    /// Returns the name used in tables.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Api::EtcdPut => "KV.Put, unary",
            Api::EtcdRange => "KV.Range, unary",
            Api::EtcdTxn => "KV.Txn, unary",
            Api::UnaryPut => "KeyValue.Put, unary",
            Api::UnaryGet => "KeyValue.Get, unary",
            Api::StreamPut | Api::StreamCall => "Client.Exchange, streaming, exactly once",
            Api::StreamRead => "Client.Exchange, streaming",
        }
    }

    pub(crate) fn kind(self) -> Kind {
        match self {
            Api::EtcdPut | Api::EtcdTxn | Api::UnaryPut | Api::StreamPut | Api::StreamCall => Kind::Put,
            Api::EtcdRange | Api::UnaryGet | Api::StreamRead => Kind::Read,
        }
    }

    pub(crate) fn is_etcd(self) -> bool {
        match self {
            Api::EtcdPut | Api::EtcdTxn | Api::EtcdRange => true,
            Api::UnaryPut | Api::UnaryGet | Api::StreamPut | Api::StreamRead | Api::StreamCall => false,
        }
    }

    /// Extracts the value from the response to a read.
    pub(crate) fn value(self, answer: &[u8]) -> Option<Vec<u8>> {
        match self {
            Api::EtcdRange => pb::RangeResponse::decode(answer).ok()?.kvs.pop().map(|found| found.value.to_vec()),
            Api::UnaryGet => {
                v1::GetResponse::decode(answer).ok().filter(|found| found.found).map(|found| found.value.to_vec())
            }
            Api::StreamRead => {
                let KvReply::Found(found) = KvReply::decode(answer.to_vec().into()).ok()? else { return None };
                Some(found.value.to_vec())
            }
            Api::EtcdPut | Api::EtcdTxn | Api::UnaryPut | Api::StreamPut | Api::StreamCall => None,
        }
    }
}
