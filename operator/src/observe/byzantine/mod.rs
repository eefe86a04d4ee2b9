//! Verifies the reports of a Byzantine service, any of which may be false.
//!
//! [`examine`] is the only place where the reports of such a service become facts. It rewrites the observation, so
//! that the decisions are shared with the crash model:
//!
//! - The membership comes from certificates, which are verified from the genesis ([`Epochs`]).
//! - A pod's identity is the one recorded on its claim, and everything about the service needs f+1 voters ([`facts`]).
//! - Proof that a member is faulty is verified, and then only reported ([`evidence`]).
//!
//! Changes to the service are signed with the admin key ([`admin_key`](crate::model::admin_key)), and confirmed by
//! receipts ([`admin`](crate::cluster::admin)).

mod evidence;
pub mod facts;

use std::collections::BTreeSet;
use std::time::Duration;

use k8s_openapi::jiff::Timestamp;
use lockstep_types::Genesis;

use crate::cluster::epochs::Epochs;
use crate::decide::service_to_adopt;
use crate::model::observed::Observed;
use crate::model::validate::Service;

/// The age from which a pod has had time to become ready. It equals the limit of the startup probe. The age comes from
/// the API server, whereas a replica controls the results of its own probes.
const STARTUP_TIME: Duration = Duration::from_secs(300);

/// Replaces what the replicas of a Byzantine service claim with what is proven.
pub async fn examine(service: &Service, observed: &mut Observed, epochs: &mut Epochs) {
    let genesis = genesis(service, observed).cloned();
    let configuration = match &genesis {
        Some(genesis) => Some(epochs.update(genesis, observed).await),
        None => None,
    };
    let aged = aged(observed, Timestamp::now());
    facts::establish(observed, genesis.as_ref().zip(configuration.as_ref()), aged);
}

/// Returns the recorded genesis. While a service is being adopted, its genesis comes from the Secret.
fn genesis<'a>(service: &'a Service, observed: &'a Observed) -> Option<&'a Genesis> {
    if let Some(genesis) = &service.recorded {
        return Some(genesis);
    }
    let adopted = service_to_adopt(service, observed)?;
    observed.admin_key.genesis_of(adopted)
}

/// Returns the pods that are older than [`STARTUP_TIME`].
fn aged(observed: &Observed, now: Timestamp) -> BTreeSet<usize> {
    let is_aged = |created: Timestamp| now > created && now.duration_since(created).unsigned_abs() > STARTUP_TIME;
    let pods = observed.details.pods.iter();
    let aged = pods.filter(|(_, pod)| pod.metadata.creation_timestamp.as_ref().is_some_and(|time| is_aged(time.0)));
    aged.map(|(ordinal, _)| *ordinal).collect()
}
