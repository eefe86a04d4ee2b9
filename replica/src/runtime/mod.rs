//! The running replica: the engine's event loop, its peers and its worker threads. It knows no client API.
//!
//! | Module | Subject |
//! |---|---|
//! | [`process`] | The identity, the stages of shutdown, and the start of the engine |
//! | [`core`] | The event loop that drives the engine |
//! | [`peers`] | Streams to and from the other replicas |
//! | [`log_writer`], [`job_runner`] | The threads that sync the log and run slow disk jobs |
//! | [`machine`], [`task_runner`] | The service's state machine, and the thread that runs it |
//! | [`key`], [`verifier`] | A Byzantine replica's key, and the thread that checks the signatures of clients |
//! | [`resources`], [`disk_probe`] | Measurements of the memory and the volume, and of an idle disk that hangs |
//! | [`trace`] | Debug logging of individual requests |

pub mod core;
pub mod disk_probe;
pub mod job_runner;
pub mod key;
pub mod log_writer;
pub mod machine;
mod measured;
pub mod peers;
pub mod process;
pub mod resources;
pub mod task_runner;
pub mod trace;
pub mod verifier;
