//! Restarts the TTLs of all leases when this replica becomes the leader. [`Request::Elected`] has the effect.

use std::sync::Arc;
use std::time::Duration;

use lockstep_consensus::RoleName;
use lockstep_etcd::{Request, View};
use lockstep_machine::Executor;
use lockstep_types::FeatureLevel;
use tokio::time::sleep;
use tonic::Status;

use super::{Call, EtcdApi};

const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// Runs until the core thread stops.
pub(super) async fn run(api: Arc<EtcdApi>) -> Option<()> {
    let call = Call::of_replica(&api);
    let mut summaries = api.ingress.running()?.published.summary.clone();
    // The last view in which this replica has announced its election.
    let mut announced = None;
    loop {
        let leading = summaries.wait_for(|summary| {
            summary.role == RoleName::Leader && !summary.is_rebuilding && Some(summary.view) != announced
        });
        let view = leading.await.ok()?.view;
        match announce(&call).await {
            Ok(()) => announced = Some(view),
            Err(_) => sleep(RETRY_PAUSE).await,
        }
    }
}

/// Writes nothing to a service without leases, because a write would rule out an import.
async fn announce(call: &Call) -> Result<(), Status> {
    call.barrier().await?;
    let is_needed = |state: &Executor| {
        View::Live(state.store()).lease_count() > 0
            && state.feature_level() >= FeatureLevel::ETCD_TTL_RESTART
            && !state.import_state().is_running()
    };
    let inspected = call.api.ingress.inspect(is_needed).await?;
    let must_write = inspected.ok_or_else(|| Status::unavailable("the state is being rebuilt"))?;
    if must_write {
        let body = call.api.own(&Request::Elected)?;
        call.commit(body).await?;
    }
    Ok(())
}
