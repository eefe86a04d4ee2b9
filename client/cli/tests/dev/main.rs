//! Integration tests that run `lockstep dev` with real replica processes.
//!
//! | Module | Subject |
//! |---|---|
//! | `serving` | startup, shutdown, keys and snapshots |
//! | `members` | leadership transfer and membership changes |
//! | `damage` | damaged, lost and copied data |
//! | `interruption` | signals, hung replicas and closed pipes |
//! | `output` | structured output and benchmarks |
//! | `examples`, `documents` | the examples in the help texts, the tutorial and the README |
//! | `kubectl`, `api` | the kubectl plugin and its fake API server |
//! | `validation` | rejected ports, directories and resources |
//! | `support` | shared helpers |

mod api;
mod damage;
mod documents;
mod examples;
mod interruption;
mod kubectl;
mod members;
mod output;
mod serving;
mod support;
mod validation;
