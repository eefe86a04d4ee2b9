//! The delivery worker (`docs/reference/delivery.md`). It is an ordinary client of a service: it fetches the messages
//! that are ready, sends each to its destination, and reports the answers. It stores nothing, so it can be killed at
//! any time. The service keeps the order, because it offers a message only once its predecessor has an answer.
//!
//! | Module | Purpose |
//! |---|---|
//! | `worker` | the loop that carries out the decisions |
//! | `queue` | decides what to fetch, send and report for one destination, without I/O |
//! | `policy` | a destination's limits and delays |
//! | `outcome` | decides whether a response is the answer, without I/O |
//! | `endpoint` | makes one attempt |
//! | `secrets` | reads a destination's Secrets |
//! | `redact` | removes them from responses |
//! | `metrics` | `/metrics` and `/healthz` |

mod endpoint;
mod metrics;
mod outcome;
mod policy;
mod queue;
mod redact;
mod secrets;
mod worker;

pub use metrics::Metrics;
pub use worker::Worker;
