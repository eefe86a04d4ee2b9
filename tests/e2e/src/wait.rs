//! Polls for conditions.

use std::time::{Duration, Instant};

use crate::{Result, fail};

/// The polling interval. It is short because it limits the precision of every measured time. A debug build tests
/// the debug image, whose times mean little, and whose replicas need the processor more than kubectl does.
const PAUSE: Duration = Duration::from_millis(if cfg!(debug_assertions) { 400 } else { 100 });

/// Calls `check` until it succeeds. Fails with the last error of `check` once `within` has passed.
pub async fn until<T>(what: &str, within: Duration, check: impl AsyncFnMut() -> Result<T>) -> Result<T> {
    polling_every(PAUSE, what, within, check).await
}

/// Like [`until`], with another interval. Running kubectl without a pause takes a core from the replicas.
pub async fn polling_every<T>(
    pause: Duration,
    what: &str,
    within: Duration,
    mut check: impl AsyncFnMut() -> Result<T>,
) -> Result<T> {
    let start = Instant::now();
    loop {
        match check().await {
            Ok(seen) => return Ok(seen),
            Err(missing) if start.elapsed() > within => fail!("{what}: not within {within:?}: {missing}"),
            Err(_) => tokio::time::sleep(pause).await,
        }
    }
}
