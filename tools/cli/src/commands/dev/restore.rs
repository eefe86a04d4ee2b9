//! `lockstep dev --await-restore`: waits until a state has been restored into the new service.

use std::time::Duration;

use lockstep_types::Genesis;
use tokio::time::sleep;

use super::console::print_line;
use super::fleet::{Fleet, StopReason};
use super::{DevArgs, print_environment};

/// The interval at which the replicas are asked.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Returns once no replica that responds is waiting for the restore.
pub async fn wait(args: &DevArgs, genesis: &Genesis, fleet: &mut Fleet) -> Result<(), StopReason> {
    if !args.await_restore {
        return Ok(());
    }
    let admins: Vec<_> = fleet.replicas.iter().map(|replica| replica.admin.clone()).collect();
    let is_restored = async || {
        let mut any_ready = false;
        let mut any_waiting = false;
        for admin in &admins {
            let Ok(report) = admin.status_report().await else { continue };
            if report.status.is_ready() {
                any_ready = true;
                any_waiting |= report.restore.is_some_and(|restore| !restore.finished);
            }
        }
        any_ready && !any_waiting
    };
    if fleet.supervise_until(is_restored()).await? {
        return Ok(());
    }
    print_environment(args, fleet);
    if genesis.machine == Genesis::ETCD {
        print_line!("  lockstep import etcd --from URL");
    }
    print_line!("  lockstep recover DIR...    # or: lockstep backup restore --store URL");
    print_line!("waiting to be restored");
    let restored = async {
        while !is_restored().await {
            sleep(POLL_INTERVAL).await;
        }
    };
    fleet.supervise_until(restored).await
}
