//! The progress of a restore, as `status`, `why` and `dev` show it.

use lockstep_client::RestoreStatus;
use serde_json::{Value, json};

use crate::view::{self, Row, agreement};

/// Returns the progress of the service's restore, unless it has none or that has finished. In the Byzantine model, it
/// is the progress that f+1 voters have reached.
pub fn unfinished(rows: &[Row]) -> Option<&RestoreStatus> {
    // Without a membership, it is unknown whose reports count.
    view::membership(rows)?;
    let reports = agreement::reports(rows);
    let progress = |status: &RestoreStatus| (status.finished, status.parts_done, !status.source.is_empty());
    let reached = reports.representative(|row| row.restore.as_ref(), |_| (), progress)?;

    // A replica that has just started waits until it has applied the first write of a service that has data.
    let has_data = |row: &Row| row.restore.is_none() && row.usage.is_some_and(|usage| usage.state_bytes > 0);
    if reached.finished || reports.confirm(has_data) {
        return None;
    }
    Some(reached)
}

/// Describes an unfinished restore.
pub fn describe(status: &RestoreStatus) -> String {
    match status.source.is_empty() {
        true => "waiting to be restored".to_owned(),
        false => format!("being restored: {} of {} parts", status.parts_done, status.parts),
    }
}

/// Returns the structured form of one replica's report.
pub fn value(status: &RestoreStatus) -> Value {
    let source = (!status.source.is_empty()).then(|| hex::encode(&status.source));
    json!({"source": source, "partsDone": status.parts_done, "parts": status.parts, "finished": status.finished})
}
