//! The list of hot paths. Each iteration of a path handles [`REQUESTS`] requests.

use crate::{frames, local, trio};

/// The requests per iteration. A busy leader proposes blocks of about this size.
pub const REQUESTS: u64 = 64;

/// One hot path.
pub struct HotPath {
    /// The path's name in the baseline.
    pub name: &'static str,
    /// The number of iterations.
    pub iterations: u64,
    run: fn(u64),
}

/// All hot paths.
pub const PATHS: [HotPath; 9] = [
    // Receive requests, propose a block, write it to memory, receive two acks, commit, apply and reply.
    HotPath { name: "leader", iterations: 1000, run: trio::leader },
    // Receive a proposal, write it, acknowledge it and apply the previous block.
    HotPath { name: "follower", iterations: 1000, run: trio::follower },
    // Receive reads, confirm leadership with one heartbeat round and reply.
    HotPath { name: "linearizable-read", iterations: 1000, run: trio::read },
    // Decode a client frame into canonical commands.
    HotPath { name: "client-frame-decode", iterations: 1000, run: frames::decode },
    // Encode outcomes into a frame.
    HotPath { name: "client-frame-encode", iterations: 1000, run: frames::encode },
    // Frame, hash and chain one block record, without writing it.
    HotPath { name: "log-frame", iterations: 1000, run: local::log_frame },
    // Apply a block of puts, including session handling.
    HotPath { name: "machine-execute-put", iterations: 1000, run: local::execute_put },
    // Apply a block of puts to the state machine alone.
    HotPath { name: "machine-put", iterations: 1000, run: local::overwrite },
    // Read existing keys.
    HotPath { name: "machine-get", iterations: 1000, run: local::get },
];

fn path(name: &str) -> Result<&'static HotPath, String> {
    let names = || PATHS.iter().map(|path| path.name).collect::<Vec<_>>().join(", ");
    PATHS.iter().find(|path| path.name == name).ok_or_else(|| format!("unknown path {name}; valid paths: {}", names()))
}

/// Returns the number of iterations of a path.
///
/// # Errors
/// The path does not exist.
pub fn iterations(name: &str) -> Result<u64, String> {
    Ok(path(name)?.iterations)
}

/// Runs all iterations of a path.
///
/// # Errors
/// The path does not exist.
pub fn run(name: &str) -> Result<(), String> {
    let path = path(name)?;
    (path.run)(path.iterations);
    Ok(())
}
