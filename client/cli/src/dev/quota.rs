//! Applies `spec.quota` at the start, as the operator would.

use std::num::NonZeroU64;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::console::print_line;
use super::fleet::{Fleet, StopReason};

/// The time for which a refusal is retried. The leader refuses until every member has connected to it.
const TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// Sets the quota through the replica `leader`. Without `bytes`, a quota from `lockstep quota set` stays in force.
pub async fn apply(fleet: &mut Fleet, leader: usize, bytes: Option<NonZeroU64>) -> Result<(), StopReason> {
    if bytes.is_none() {
        return Ok(());
    }
    let (admin, deadline) = (fleet.replicas[leader].admin.clone().with_timeout(TIMEOUT), Instant::now() + TIMEOUT);
    let attempts = async {
        loop {
            match admin.set_quota(bytes).await {
                Err(_) if Instant::now() < deadline => sleep(RETRY_PAUSE).await,
                result => return result,
            }
        }
    };
    if let Err(error) = fleet.supervise_until(attempts).await? {
        print_line!("spec.quota was not applied: {error}; try again with `lockstep quota set`");
    }
    Ok(())
}
