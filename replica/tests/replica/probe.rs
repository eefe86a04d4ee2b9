//! Helpers for services that run the probe from `lockstep_guests`.

use bytes::Bytes;
use lockstep_types::{CodeId, Genesis, MachineStatus};
use lockstep_wasm::Module;
use lockstep_wire::machine::code_id_bytes;
use lockstep_wire::v1::activate_code_response::State;
use lockstep_wire::v1::{self, machine_response};
use tonic::{Response, Status};

use crate::admin::metrics;
use crate::service::{Replica, Service, TIMEOUT, TOKEN, eventually, with_key, with_token, within};

/// Starts a service for WebAssembly that has no code yet.
pub async fn without_code(replicas: usize) -> Service {
    Service::bootstrapped_with(replicas, |genesis| genesis.machine = Genesis::WASM.to_owned()).await
}

/// Starts a service that runs variant 1 of the probe.
pub async fn with_probe(replicas: usize) -> Service {
    let service = without_code(replicas).await;
    deploy(&service.replicas[0], &lockstep_guests::probe(1)).await;
    service
}

pub fn id_of(file: &[u8]) -> CodeId {
    Module::from_file(file).expect("a valid component").id()
}

/// Splits a file into the messages of an upload.
pub fn parts(id: CodeId, file: &[u8]) -> Vec<v1::UploadCodeRequest> {
    let data = file.chunks(1 << 20).map(Bytes::copy_from_slice);
    let first = v1::UploadCodeRequest { sha256: code_id_bytes(id), data: Bytes::new() };
    [first].into_iter().chain(data.map(|data| v1::UploadCodeRequest { sha256: Bytes::new(), data })).collect()
}

pub async fn upload(replica: &Replica, id: CodeId, file: &[u8]) -> Result<(), Status> {
    replica.admin().upload_code(with_token(tokio_stream::iter(parts(id, file)), TOKEN)).await.map(drop)
}

/// Asks for an activation until the code is not compiling any more. A step limit of 0 selects the default.
pub async fn activate(replica: &Replica, id: CodeId, steps: u64) -> Result<(State, String), Status> {
    let limits = Some(v1::CodeLimits { steps, memory_bytes: 0 });
    // The compiler has a low priority, so beside other tests it gets less than a normal share of the processor.
    within(10 * TIMEOUT, "the voters have compiled the code", || async {
        let request = with_token(v1::ActivateCodeRequest { sha256: code_id_bytes(id), limits }, TOKEN);
        match replica.admin().activate_code(request).await.map(Response::into_inner) {
            Ok(response) if response.state() == State::Compiling => None,
            result => Some(result.map(|response| (response.state(), response.message))),
        }
    })
    .await
}

/// Uploads and activates a file.
pub async fn deploy(replica: &Replica, file: &[u8]) -> CodeId {
    let id = id_of(file);
    upload(replica, id, file).await.expect("the upload succeeds");
    assert_eq!(activate(replica, id, 0).await.expect("a quorum is up"), (State::Active, String::new()));
    id
}

pub fn request(body: &str) -> v1::MachineRequest {
    v1::MachineRequest { body: body.to_owned().into() }
}

/// Returns the reply as text, or `failed: CODE`.
pub fn text(response: Response<v1::MachineResponse>) -> String {
    match response.into_inner().result.expect("a result") {
        machine_response::Result::Reply(reply) => String::from_utf8_lossy(&reply).into_owned(),
        machine_response::Result::Failure(failure) => format!("failed: {}", failure.code),
    }
}

pub async fn call(replica: &Replica, body: &str) -> String {
    text(replica.machine().call(request(body)).await.expect("a quorum is up"))
}

pub async fn call_with_key(replica: &Replica, key: &str, body: &str) -> Result<String, Status> {
    replica.machine().call(with_key(request(body), key)).await.map(text)
}

pub async fn query(replica: &Replica, body: &str) -> String {
    text(replica.machine().query(request(body)).await.expect("a quorum is up"))
}

pub async fn machine_status(replica: &Replica) -> MachineStatus {
    eventually("the replica reports its machine", || async { replica.status_report().await?.machine }).await
}

/// Waits until the metrics page has this line.
pub async fn exports(replica: &Replica, line: &str) {
    eventually(line, || async { metrics(replica).await.lines().any(|found| found == line).then_some(()) }).await;
}

/// Waits until the replica has logged this text.
pub async fn logs(replica: &Replica, text: &str) {
    eventually(text, || async { replica.log().contains(text).then_some(()) }).await;
}
