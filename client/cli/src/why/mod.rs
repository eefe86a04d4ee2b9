//! `lockstep why`: lists a service's problems by severity, each with a next step.
//!
//! The diagnosis is a pure function of the replicas' statuses and, on Kubernetes, of the service's objects. It never
//! changes anything.
//!
//! | Module | Purpose |
//! |---|---|
//! | [`command`] | the `lockstep why` command |
//! | [`finding`] | findings and their presentation |
//! | [`context`] | how replicas and commands are named in the advice |
//! | [`local`] | the files of a service that `lockstep dev` runs |
//! | [`replicas`] | findings from the replicas' statuses |
//! | [`replacing`] | findings about unreachable members and their replacements |
//! | [`cluster`], [`pods`] | findings from Kubernetes objects |
//! | [`redundancy`] | the safety check before any advice to delete data |

mod cluster;
mod command;
mod context;
mod finding;
mod local;
mod pods;
mod redundancy;
mod replacing;
mod replicas;

pub use command::{WhyArgs, fetch_statuses, print, run};
pub use context::Context;
pub use finding::Diagnosis;

use crate::k8s::gather::ClusterState;
use crate::survey::Row;
use redundancy::Redundancy;

/// Diagnoses a service from its replicas' statuses alone.
pub fn of_replicas(rows: &[Row], context: &Context) -> Diagnosis {
    Diagnosis::new(&context.service, replicas::findings(rows, context, &Redundancy::of(Some(rows), Some(&[]), context)))
}

/// Diagnoses a service on Kubernetes. `rows` holds the replicas' statuses, or the reason why they could not be queried.
pub fn of_cluster(state: &ClusterState, rows: Result<&[Row], &str>, context: &Context) -> Diagnosis {
    let redundancy = Redundancy::of(rows.ok(), state.claims.as_deref(), context);
    let from_cluster = cluster::findings(state, context, &redundancy);
    let findings = match rows {
        Ok(rows) => cluster::join(state, from_cluster, replicas::findings(rows, context, &redundancy), &redundancy),
        Err(why) => cluster::without_replicas(from_cluster, state, why),
    };
    Diagnosis::new(&context.service, findings)
}

#[cfg(test)]
mod tests;
