//! Waits for a leader, for the commands that only a leader can carry out.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::options::ServiceOptions;
use super::survey::survey_service;
use crate::CliError;
use crate::view::{self, Row, sites};

/// The pause between two surveys.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Surveys the service until it has a leader or the timeout has passed, and returns the last rows.
///
/// # Errors
/// As for [`survey_service`].
pub async fn await_leader(service: &ServiceOptions) -> Result<Vec<Row>, CliError> {
    let deadline = Instant::now() + service.timeout;
    loop {
        let rows = survey_service(service).await?;
        // A leader at another site stays out of reach, however long the command waits.
        let has_leader = view::leader(&rows).is_some() || sites::of_leader(&rows).is_some();
        if has_leader || Instant::now() >= deadline {
            return Ok(rows);
        }
        sleep(POLL_INTERVAL).await;
    }
}
