//! Fuzzes the parser of etcd's JSON gateway. The first two bytes select a method and a chunk size, and the others are
//! the body.
//!
//! The result must not depend on the chunk size, every message must decode, and all charged memory must be released.
#![no_main]

// The modules below stand in for these crates.
extern crate self as lockstep_replica_net;
extern crate self as lockstep_replica_port;

use std::sync::LazyLock;

use bytes::Bytes;
use futures::{FutureExt, StreamExt};
use lockstep_fuzz::{fuzz_target, in_chunks};
use prost_reflect::{DescriptorPool, DynamicMessage, MessageDescriptor};
use tokio::runtime::{Builder, Runtime};

#[allow(dead_code, unused_imports, reason = "only the parser is fuzzed")]
#[path = "../../../replica/net/src/budget/mod.rs"]
mod budget;
#[allow(dead_code, reason = "only the parser is fuzzed")]
#[path = "../../../replica/net/src/messages/mod.rs"]
mod messages;
#[path = "../../../replica/etcd/api/src/json/numbers.rs"]
mod numbers;
#[allow(dead_code, reason = "a stream of requests covers a single one")]
#[path = "../../../replica/etcd/api/src/json/requests.rs"]
mod requests;

/// Replaces what the parser imports from the front end.
type Messages = futures::stream::BoxStream<'static, Result<Bytes, tonic::Status>>;

/// Replaces what the parser imports from the client port.
mod etcd {
    /// It is below the size of an input, so that the fuzzer reaches it.
    pub const MESSAGE_BYTES_MAX: usize = 4 << 10;
}

/// Replaces the replica's thread pool.
mod threads {
    pub async fn blocking<T>(work: impl FnOnce() -> T) -> T {
        work()
    }
}

use budget::{Account, Budget};
use requests::Requests;

static INPUTS: LazyLock<Vec<MessageDescriptor>> = LazyLock::new(|| {
    let pool = DescriptorPool::decode(lockstep_etcd::pb::FILE_DESCRIPTOR_SET).expect("the descriptors are valid");
    pool.services().flat_map(|service| Vec::from_iter(service.methods().map(|method| method.input()))).collect()
});
static RUNTIME: LazyLock<Runtime> =
    LazyLock::new(|| Builder::new_current_thread().enable_time().build().expect("a runtime starts"));

fuzz_target!(|data: &[u8]| {
    if let Some((&[method, size], body)) = data.split_first_chunk() {
        let input = &INPUTS[usize::from(method) % INPUTS.len()];
        let messages = parse(input, body, body.len().max(1));
        assert_eq!(parse(input, body, 1 + usize::from(size)), messages, "the chunk size changed the result");
        for message in messages.into_iter().flatten() {
            DynamicMessage::decode(input.clone(), message).expect("a parsed message decodes");
        }
    }
});

/// Returns the messages of a body. `None` stands for the error that ends them.
fn parse(input: &MessageDescriptor, body: &[u8], chunk_bytes: usize) -> Vec<Option<Bytes>> {
    let (_runtime, budget) = (RUNTIME.enter(), Budget::new(|_| 16 << 20));
    let messages = Requests::new(in_chunks(body, chunk_bytes), input.clone(), &Account::new(&budget)).into_stream();
    let messages = messages.map(Result::ok).collect().now_or_never().expect("the input is ready");
    assert_eq!(budget.total_used(), 0, "memory is still charged");
    messages
}
