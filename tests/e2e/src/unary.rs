//! A plain unary gRPC client without sessions, retries or the Lockstep client library.
//!
//! The tests use it directly, and from a pod that runs this binary.

use std::process::ExitCode;

use bytes::Bytes;
use lockstep_wire::v1::key_value_client::KeyValueClient;
use lockstep_wire::v1::{GetRequest, PutRequest};
use tonic::transport::{Channel, Endpoint};

use crate::failure::Failure;
use crate::{Result, ensure};

/// The flag that makes this binary act as the client: `e2e --unary HOST:PORT COUNT`.
pub const FLAG: &str = "--unary";

/// Writes and reads one key `count` times. Each call opens a new connection, so the Service picks a replica each time.
pub async fn puts(address: &str, count: &str) -> ExitCode {
    let work = async {
        let count: u64 = count.parse()?;
        for expected in 1..=count {
            let version = Unary::connect(address).await?.put("pod", &format!("value {expected}")).await?;
            ensure!(version == expected, "put {expected} gives version {version}");
            let value = Unary::connect(address).await?.get("pod").await?;
            ensure!(value == format!("value {expected}"), "get after put {expected} gives {value:?}");
        }
        Ok(())
    };
    match work.await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    }
}

/// A client on a single connection.
#[derive(Debug)]
pub struct Unary(KeyValueClient<Channel>);

impl Unary {
    /// Connects to `host:port`.
    pub async fn connect(address: &str) -> Result<Self> {
        let channel = Endpoint::from_shared(format!("http://{address}"))?.connect().await?;
        Ok(Unary(KeyValueClient::new(channel)))
    }

    /// Writes a key and returns its new version.
    pub async fn put(&mut self, key: &str, value: &str) -> Result<u64> {
        let request = PutRequest { key: bytes(key), value: bytes(value) };
        let answer = self.0.put(request).await.map_err(|status| Failure(format!("put {key}: {status}")))?;
        Ok(answer.into_inner().version)
    }

    /// Reads a key that must exist.
    pub async fn get(&mut self, key: &str) -> Result<String> {
        let request = GetRequest { key: bytes(key) };
        let answer = self.0.get(request).await.map_err(|status| Failure(format!("get {key}: {status}")))?.into_inner();
        ensure!(answer.found, "get {key}: there is no such key");
        Ok(String::from_utf8_lossy(&answer.value).into_owned())
    }
}

fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}
