//! The fixtures for the tests of backups and restores, which are in the submodules.

mod access;
mod age;
mod api;
mod jobs;
mod lifecycle;
mod pods;
mod restore;
mod schedule;
mod search;
mod store;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use lockstep_api::backup::{BackupSpec, ReplicatedServiceBackup as Backup};
use serde_json::{Value, json};

use super::State;
use crate::cluster::context::Context;
use crate::cluster::namespace::Cluster;
use crate::model::observed::Observed;
use crate::model::stored::Stored;
use crate::model::validate::Service;
use crate::model::validate::tests::{genesis, service};

const S3: &str = "store: {s3: {bucket: b, prefix: team/kv/, endpoint: 'http://s3:8333', credentialsSecret: keys}}";

/// Returns the example resource with this field. `S3` in it stands for a store.
fn yaml(field: &str) -> String {
    format!("{}\n  {}\n", include_str!("../../../../../examples/kv.yaml"), field.replace("S3", S3))
}

/// Returns a bootstrapped service with this field.
fn with(field: &str) -> Service {
    Service { recorded: Some(genesis(3)), ..service(&yaml(field)) }
}

/// Returns a time such as `08:30` on 15 January 2027.
fn at(clock: &str) -> Time {
    Time(format!("2027-01-15T{clock}Z").parse().expect("a time"))
}

/// Returns a Secret or a claim that the service `user` may use.
fn allowing(user: &str) -> Value {
    json!({"metadata": {"labels": {format!("allow.lockstep.dev/{user}"): "true"}}})
}

/// Steps the restore of a service in one cluster.
async fn restore_step(
    context: &Context,
    service: &Service,
    observed: &Observed,
    knows_destinations: bool,
    state: &mut State,
) -> Option<super::restore::Report> {
    super::restore::step(&Cluster { context, service }, observed, &Stored::Unneeded, knows_destinations, state).await
}

fn manual(name: &str, uid: &str) -> Backup {
    let mut backup = Backup::new(name, BackupSpec::of("kv"));
    (backup.metadata.namespace, backup.metadata.uid) = (Some("apps".into()), Some(uid.into()));
    backup
}
