//! The key-value state machine as plain unary gRPC calls. These writes use no session, so a retried write may be
//! executed more than once unless it has an idempotency key.

use bytes::Bytes;
use lockstep_machine::MachineKind;
use lockstep_replica_ingress::access::Access;
use lockstep_replica_ingress::backend::{Backend, Context};
use lockstep_replica_ingress::errors;
use lockstep_replica_net::budget::Account;
use lockstep_replica_port::{deadline, idempotency, metadata};
use lockstep_types::kv::{KvReply, KvRequest};
use lockstep_wire::v1;
use tonic::metadata::MetadataMap;
use tonic::{Extensions, Request, Response, Status};

/// The implementation of `lockstep.v1.KeyValue`.
pub(crate) struct KeyValueService {
    pub backend: Backend,
}

impl KeyValueService {
    async fn execute(
        &self,
        metadata: &MetadataMap,
        extensions: &Extensions,
        request: KvRequest,
    ) -> Result<KvReply, Status> {
        let id = metadata::request_id(metadata.as_ref());
        self.answer(metadata, extensions, request, id).await.map_err(|status| metadata::with_request_id(id, status))
    }

    async fn answer(
        &self,
        metadata: &MetadataMap,
        extensions: &Extensions,
        request: KvRequest,
        id: Option<&str>,
    ) -> Result<KvReply, Status> {
        let wrong_machine = match self.backend.accepting(None).map_err(errors::status)? {
            MachineKind::KeyValue | MachineKind::KeyValueWithFaults => None,
            MachineKind::Etcd => Some("has etcd's API; use etcdctl or an etcd client library"),
            MachineKind::Wasm => {
                Some("runs a WebAssembly state machine, not the key-value store; call lockstep.v1.Machine")
            }
        };
        if let Some(advice) = wrong_machine {
            return Err(Status::failed_precondition(format!("this service {advice}")));
        }

        let is_read = request.is_read();
        let body = request.checked().map_err(|error| Status::invalid_argument(error.to_string()))?;
        // The call is charged for one copy of the request.
        drop(request);
        let key = if is_read { None } else { idempotency::key(metadata.as_ref())? };
        let has_key = key.is_some();
        let timeout = deadline::limit(metadata.as_ref(), metadata::timeout(metadata.as_ref()))?;
        let access = Access::of(extensions);
        let account = Account::of(extensions);
        let call = Context { backend: &self.backend, access, account, timeout, request_id: id };
        let reply = if is_read { call.read(body).await? } else { call.write(key, body, &mut false).await? };

        match KvReply::decode(reply) {
            Ok(KvReply::Invalid) => Err(Status::invalid_argument("the state machine rejected the request as invalid")),
            // The key now stands for this result, so an automatic retry could never succeed.
            Ok(KvReply::Omitted) if has_key => Err(Status::aborted(
                "the request changed nothing, and its reply was dropped because of too many large replies; \
                 retry with a new idempotency key",
            )),
            Ok(KvReply::Omitted) => Err(Status::unavailable(
                "the request changed nothing, and its reply was dropped because of too many large replies; retry",
            )),
            Ok(KvReply::TooLarge) => Err(Status::out_of_range(
                "the transaction changed nothing: the values it reads exceed the reply size limit; read fewer keys",
            )),
            Ok(reply) => Ok(reply),
            Err(error) => Err(Status::internal(format!(
                "the {} was executed, but its reply cannot be decoded: {error}",
                if is_read { "read" } else { "write" }
            ))),
        }
    }
}

fn unexpected(reply: &KvReply) -> Status {
    Status::internal(format!("unexpected reply {reply:?}"))
}

#[tonic::async_trait]
impl v1::key_value_server::KeyValue for KeyValueService {
    async fn put(&self, request: Request<v1::PutRequest>) -> Result<Response<v1::PutResponse>, Status> {
        let (metadata, extensions, put) = request.into_parts();
        match self.execute(&metadata, &extensions, put.into()).await? {
            KvReply::Written { version } => Ok(Response::new(v1::PutResponse { version })),
            reply => Err(unexpected(&reply)),
        }
    }

    async fn get(&self, request: Request<v1::GetRequest>) -> Result<Response<v1::GetResponse>, Status> {
        let (metadata, extensions, get) = request.into_parts();
        match self.execute(&metadata, &extensions, get.into()).await? {
            KvReply::Found(found) => Ok(Response::new(Some(found).into())),
            KvReply::Missing => Ok(Response::new(None.into())),
            reply => Err(unexpected(&reply)),
        }
    }

    async fn delete(&self, request: Request<v1::DeleteRequest>) -> Result<Response<v1::DeleteResponse>, Status> {
        let (metadata, extensions, delete) = request.into_parts();
        match self.execute(&metadata, &extensions, delete.into()).await? {
            KvReply::Deleted => Ok(Response::new(v1::DeleteResponse { deleted: true })),
            KvReply::Missing => Ok(Response::new(v1::DeleteResponse { deleted: false })),
            reply => Err(unexpected(&reply)),
        }
    }

    async fn compare_and_set(
        &self,
        request: Request<v1::CompareAndSetRequest>,
    ) -> Result<Response<v1::CompareAndSetResponse>, Status> {
        let (metadata, extensions, set) = request.into_parts();
        let (written, version, value) = match self.execute(&metadata, &extensions, set.try_into()?).await? {
            KvReply::Written { version } => (true, version, Bytes::new()),
            KvReply::Mismatch { current: Some(current) } => (false, current.version, current.value),
            KvReply::Mismatch { current: None } => (false, 0, Bytes::new()),
            reply => return Err(unexpected(&reply)),
        };
        Ok(Response::new(v1::CompareAndSetResponse { written, version, value }))
    }

    async fn scan(&self, request: Request<v1::ScanRequest>) -> Result<Response<v1::ScanResponse>, Status> {
        let (metadata, extensions, scan) = request.into_parts();
        match self.execute(&metadata, &extensions, scan.into()).await? {
            KvReply::Scanned(page) => Ok(Response::new(page.into())),
            reply => Err(unexpected(&reply)),
        }
    }

    async fn transaction(
        &self,
        request: Request<v1::TransactionRequest>,
    ) -> Result<Response<v1::TransactionResponse>, Status> {
        let (metadata, extensions, transaction) = request.into_parts();
        match self.execute(&metadata, &extensions, transaction.try_into()?).await? {
            KvReply::Transaction(done) => Ok(Response::new(done.into())),
            reply => Err(unexpected(&reply)),
        }
    }
}
