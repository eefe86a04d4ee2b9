//! Verifies the generator's writes through independent clients: Lockstep's client library, and tonic for etcd.

use std::net::SocketAddr;

use lockstep_client::{Client, ClientOptions};

use crate::BenchError;
use crate::api::Api;
use crate::etcd::EtcdClient;
use crate::workload::{Random, Values};

/// The number of keys to read.
const SAMPLE: usize = 1000;

/// A client of one of the systems.
enum Reader {
    Lockstep(Client),
    Guest(Client),
    Etcd(EtcdClient),
}

/// Reads a sample of the first `keys` keys from the system that has `api`, and checks that the generator wrote their
/// values. If `first` is set, each key must still have the value from the initial fill.
pub(crate) async fn check(
    api: Api,
    address: SocketAddr,
    values: &Values,
    keys: u64,
    first: bool,
) -> Result<(), BenchError> {
    let client = || Client::connect(ClientOptions::new([address.to_string()])).map_err(failed);
    let reader = match api {
        Api::EtcdPut | Api::EtcdTxn | Api::EtcdRange => Reader::Etcd(EtcdClient::connect(address).await?),
        Api::UnaryPut | Api::UnaryGet | Api::StreamPut | Api::StreamRead => Reader::Lockstep(client()?),
        Api::StreamCall => Reader::Guest(client()?),
    };
    check_sample(reader, values, keys, first).await
}

/// Like [`check`] after the initial fill, through a given client of a key-value service.
pub(crate) async fn check_with(client: Client, values: &Values, keys: u64) -> Result<(), BenchError> {
    check_sample(Reader::Lockstep(client), values, keys, false).await
}

async fn check_sample(mut reader: Reader, values: &Values, keys: u64, first: bool) -> Result<(), BenchError> {
    let mut random = Random::new(rand::random());
    for _ in 0..SAMPLE {
        let index = random.next() % keys;
        let value = reader.read(index, values.key(index)).await?;
        let name = String::from_utf8_lossy(&values.key(index)).into_owned();
        let value = value.ok_or_else(|| BenchError::Failed(format!("{name} was written but is missing")))?;
        match values.number(&value) {
            Some(number) if !first || number == index => {}
            Some(_) | None => return Err(BenchError::Failed(format!("{name} has an unexpected value"))),
        }
    }
    Ok(())
}

impl Reader {
    async fn read(&mut self, index: u64, key: Vec<u8>) -> Result<Option<Vec<u8>>, BenchError> {
        match self {
            Reader::Guest(client) => {
                // The guest stores a count of the key's writes, and then the rest of the request.
                let stored = client.machine().query(index.to_be_bytes().to_vec()).await.map_err(failed)?;
                Ok(stored.get(size_of::<u64>()..).and_then(|rest| rest.strip_prefix(&key[..])).map(<[u8]>::to_vec))
            }
            Reader::Lockstep(client) => {
                let found = client.kv().get(key).await.map_err(failed)?;
                Ok(found.map(|found| found.value.to_vec()))
            }
            Reader::Etcd(client) => client.get(key).await,
        }
    }
}

fn failed(error: impl std::fmt::Display) -> BenchError {
    BenchError::Failed(format!("failed to read back: {error}"))
}
