//! The connections and bytes of a replica's clients and peers. The crate knows neither the engine nor any API.
//!
//! | Module | Subject |
//! |---|---|
//! | [`listen`], [`connection_limit`] | TCP listeners, and the limits on their connections |
//! | [`transport`] | TLS, and the reloading of certificates |
//! | [`messages`], [`framing`] | The framing of gRPC requests and responses |
//! | [`client_limits`], [`budget`] | The clients' share of memory and file descriptors, and its accounting |
//! | [`capacity`] | The connections and the memory of one server |
//! | [`threads`] | Work that must not block a thread that serves connections |

pub mod budget;
pub mod capacity;
pub mod client_limits;
pub mod connection_limit;
pub mod framing;
pub mod listen;
pub mod messages;
pub mod threads;
pub mod transport;
