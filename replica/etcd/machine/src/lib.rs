//! The state machine behind etcd's v3 API (`docs/guides/etcd.md`). The crate does no I/O.
//!
//! The machine is a multi-version store. Each change of a key is an *event* with a [`Position`]: the revision of its
//! request and its index within that request. Events are immutable and link to the previous event of their key, so the
//! state at any retained position can be read while writes continue.
//!
//! A write has two parts:
//!
//! 1. Every replica *executes* the [`Request`]. The result is a [`Receipt`] of a few bytes: the revision, the branches
//!    that were taken and the number of deleted keys.
//! 2. The replica that received the request *renders* the response from the receipt and the history ([`render`]).
//!
//! The ranges and previous values in a response therefore never enter the log, the session table or the execution
//! digest, and their size is not bounded by those.
//!
//! | Module | Contents |
//! |---|---|
//! | `machine` | [`Etcd`], which implements the state machine contract |
//! | `request` | [`Request`] and [`Receipt`], and their encodings |
//! | `size` | The size of an encoded transaction |
//! | `validate` | The checks of a request that need no state |
//! | `layout` | The entries in the store |
//! | `view` | [`View`], which reads keys, events and leases |
//! | `range` | Range requests |
//! | `range_stream` | [`RangeStream`], which answers a range request in chunks |
//! | `plan` | The comparisons of a transaction, and the choice of its operations |
//! | `write` | Puts and deletes |
//! | `lease` | Leases and their expiry |
//! | [`auth`] | Users, roles and tokens |
//! | `load` | [`Loader`], which builds a state from the keys of another store |
//! | `compaction` | Compaction, and the removal of compacted events |
//! | `response` | Responses to reads and writes |
//! | `outline` | [`Outline`], which encodes a large response to a write in pieces |
//! | [`watch`] | Watches |
//! | [`pb`] | etcd's protocol buffers |

pub mod auth;
mod compaction;
mod error;
mod layout;
mod lease;
pub mod limits;
mod load;
mod machine;
mod outline;
pub mod pb;
mod plan;
mod prefetch;
mod range;
mod range_stream;
mod request;
mod response;
mod size;
mod validate;
mod view;
pub mod watch;
mod weight;
mod write;

pub use auth::Accounts;
pub use compaction::reclaims_more_than;
pub use error::Error;
pub use layout::{Head, Lease, Meta, Position};
pub use lease::GRACE_MS;
pub use load::{LoadError, Loader, quote_key};
pub use machine::Etcd;
pub use outline::{Cursor, Outline};
pub use pb::request_op::Request as Operation;
pub use pb::response_op::Response;
pub use range::range;
pub use range_stream::RangeStream;
pub use request::{Guard, Receipt, Request, is_reserved, may_put};
pub use response::{header_of, needs_history, read, render};
pub use size::count_in_txn;
pub use validate::{is_read_only, validate};
pub use view::{Budget, KeyRange, StoredEvent, View};
