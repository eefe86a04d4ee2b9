//! The structured (JSON and YAML) output of `lockstep status`.

use lockstep_client::{Divergence, Membership, SnapshotsStatus, StateDoubt, Warning};
use serde_json::{Value, json};

use crate::commands::machine::status_value;
use crate::view::{self, Row};

/// Returns one replica's status, or the reason why it is unreachable.
pub(crate) fn value(row: &Row, newest: Option<&Membership>) -> Value {
    let status = match &row.response {
        Ok(status) => status,
        Err(error) => {
            let replica = row.replica.map(|replica| replica.to_string());
            return json!({"address": row.address, "replica": replica, "error": error});
        }
    };
    json!({
        "address": row.address,
        "replica": status.replica.to_string(),
        "service": status.service.map(|service| service.to_string()),
        "version": status.version,
        "boot": status.boot,
        "role": view::role(status, newest),
        "view": {"round": status.view.round, "leaderSlot": status.view.leader.get()},
        "slot": status.slot.map(|slot| slot.get()),
        "epoch": status.epoch.map(|epoch| epoch.get()),
        "leader": status.leader.map(|leader| leader.to_string()),
        "head": status.head.get(),
        "committed": status.committed.get(),
        "applied": status.applied.get(),
        "lag": status.lag(),
        "ready": status.is_ready(),
        "notReady": status.not_ready,
        "stateMachine": status.state_machine,
        "machine": row.machine.as_ref().map(status_value),
        "usage": row.usage.map(crate::commands::quota::usage_value),
        "restore": row.restore.as_ref().map(crate::view::restore_status::value),
        "snapshots": snapshots_value(&status.snapshots),
        "divergence": status.divergence.as_ref().map(divergence_value),
        "tls": row.tls.as_ref().map(super::tls::value),
        "warnings": row.warnings.iter().map(warning_value).collect::<Value>(),
        "uptimeMs": u64::try_from(status.uptime.as_millis()).unwrap_or(u64::MAX),
    })
}

fn warning_value(warning: &Warning) -> Value {
    json!({"kind": warning.kind.name(), "reached": warning.is_reached, "message": warning.message})
}

fn divergence_value(found: &Divergence) -> Value {
    let state = match found.doubt {
        StateDoubt::Over => "over",
        StateDoubt::Open => "open",
        StateDoubt::OpenAgain => "open again",
        StateDoubt::Fenced => "fenced",
        StateDoubt::FencedAgain => "fenced again",
    };
    json!({
        "state": state,
        "block": found.block.get(),
        "exact": found.exact,
        "key": found.key.as_ref().map(|key| String::from_utf8_lossy(key)),
        "witnessSlot": found.witness.map(|slot| slot.get()),
        "text": found.text,
    })
}

fn snapshots_value(snapshots: &SnapshotsStatus) -> Value {
    let fetching =
        snapshots.fetching.map(|fetch| json!({"height": fetch.height.get(), "chunks": fetch.chunks, "of": fetch.of}));
    json!({
        "height": snapshots.newest.map(|height| height.get()),
        "agreedHeight": snapshots.agreed.map(|height| height.get()),
        "logBeginsAbove": snapshots.log_begins_above.get(),
        "fetching": fetching,
        "trouble": snapshots.trouble,
        "taken": snapshots.taken,
        "leftOut": snapshots.left_out,
        "installed": snapshots.installed,
        "installFailures": snapshots.install_failures,
        "chunksServed": snapshots.chunks_served,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::status::tests::rows;

    #[test]
    fn json_includes_snapshot_details() {
        let rows = rows();
        let snapshots = &value(&rows[1], None)["snapshots"];
        assert_eq!(snapshots["height"], 7);
        assert_eq!(snapshots["fetching"], json!({"height": 25, "chunks": 3, "of": 12}));
        assert_eq!(value(&rows[0], None)["snapshots"]["trouble"], "failed to write snapshot-25: no space left");
        assert_eq!(value(&rows[2], None)["snapshots"]["agreedHeight"], Value::Null);
    }
}
