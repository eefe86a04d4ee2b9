//! The running replica: the engine's event loop, its peers and its worker threads. It knows no front end.
//!
//! [`Runtime`] starts and stops it. The process, the queues and the peers are private, and clients reach them only
//! through the ingress, whose traits `host` implements.
//!
//! | Module | Subject |
//! |---|---|
//! | `lifecycle` | The start of the process, the peer port, and shutdown |
//! | `host` | What the ingress asks of the process |
//! | `process` | The identity, the stages of shutdown, and the start of the engine |
//! | `status`, `site` | What the replica reports about itself, and for the operator of its site |
//! | `core` | The event loop that drives the engine |
//! | `peers` | Streams to and from the other replicas |
//! | `log_writer`, `job_runner` | The threads that sync the log and run slow disk jobs |
//! | `machine`, `task_runner` | The service's state machine, and the thread that runs it |
//! | `own_address` | The address of a replica that listens on all interfaces |
//! | `key` | A Byzantine replica's key |
//! | `resources`, `disk_probe` | Measurements of the memory and the volume, and of an idle disk that hangs |
//! | `trace` | Debug logging of individual requests |
//! | [`args`], `metrics` | Command-line options, and Prometheus metrics |

pub mod args;
mod core;
mod disk_probe;
mod error;
mod host;
mod job_runner;
mod key;
mod lifecycle;
mod log_writer;
mod machine;
mod measured;
mod metrics;
mod own_address;
mod peers;
mod process;
mod resources;
mod site;
mod status;
mod task_runner;
mod trace;

pub use error::RunError;
pub use lifecycle::{ClientSide, Runtime};
