//! Support for running replicas as local processes, shared by the benchmark and `tests/torture`.
//!
//! | Module | Contents |
//! |---|---|
//! | [`process`] | Child processes that end with their parent, and their metrics |
//! | [`bootstrap`] | Bootstrapping a service on new replicas |
//! | [`machine`] | The kernel's CPU and disk counters |

pub mod bootstrap;
pub mod machine;
pub mod process;

/// The reason why a run produced no results.
#[derive(Debug, PartialEq, Eq)]
pub enum BenchError {
    /// The run was interrupted by Ctrl-C or another signal.
    Interrupted,
    /// The run failed with this message.
    Failed(String),
}

impl std::fmt::Display for BenchError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            BenchError::Interrupted => {
                f.write_str("interrupted; all processes were stopped and their data was removed")
            }
            BenchError::Failed(why) => f.write_str(why),
        }
    }
}
