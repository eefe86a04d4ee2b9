//! Tests of leadership transfer and membership changes.

use std::fs;

use rustix::process::{Signal, kill_process};
use serde_json::Value;
use tempfile::TempDir;

use crate::support::*;

#[test]
fn transfer_makes_the_named_replica_lead() {
    let dir = TempDir::new().unwrap();
    let base = ports();
    let mut dev = Dev::start(&dir, base);
    dev.wait_for("ready after");
    let rows = until("all replicas are ready and there is a leader", || {
        let rows = statuses(&dir, base)?;
        let ready = rows.iter().filter(|row| row["ready"] == true).count() == 3;
        (ready && rows.iter().any(|row| row["role"] == "leader")).then_some(rows)
    });
    let others: Vec<&Value> = rows.iter().filter(|row| row["role"] != "leader").collect();
    let (first, second) = (others[0], others[1]);
    let by_slot = json(&dir, base, &["transfer", &format!("r{}", first["slot"])]);
    assert_eq!((&by_slot["leader"], &by_slot["slot"]), (&first["replica"], &first["slot"]));
    let again = json(&dir, base, &["transfer", &format!("{}", first["slot"])]);
    assert_eq!(again["leader"], again["leaderBefore"], "the target is already the leader");
    let by_identity = json(&dir, base, &["transfer", &second["replica"].as_str().unwrap()[..12]]);
    assert_eq!(by_identity["leader"], second["replica"]);
    let by_address = json(&dir, base, &["transfer", first["address"].as_str().unwrap()]);
    assert_eq!((&by_address["leader"], &by_address["leaderBefore"]), (&first["replica"], &second["replica"]));
    let to_any = json(&dir, base, &["transfer"]);
    assert_ne!(to_any["leader"], first["replica"]);
    put(base, "colour", "blue");

    let unknown = ["transfer", "r9", "--admin-token", "any", "--endpoints", &format!("127.0.0.1:{base}")];
    let refused = lockstep(&unknown);
    assert_eq!(refused.status.code(), Some(2));
    let text = String::from_utf8(refused.stderr).unwrap();
    assert!(text.starts_with("lockstep: no voter matches \"r9\"; the voters are r1 "), "{text}");
}

#[test]
fn members_replace_a_replica_that_lost_its_disk() {
    let dir = TempDir::new().unwrap();
    let base = ports();
    let mut dev = Dev::start(&dir, base);
    dev.wait_for("ready after");
    put(base, "colour", "blue");
    let rows = |args: &[&str]| json(&dir, base, args);
    // Wipe r3, which is not the endpoint that the commands use.
    let lost = rows(&["status"]).as_array().unwrap().iter().find(|row| row["slot"] == 3).unwrap().clone();
    let address = format!("127.0.0.1:{}", base + 20);
    fs::remove_dir_all(dir.path().join(".lockstep/kv/r3")).unwrap();
    kill_process(dev.children()[2], Signal::KILL).unwrap();
    dev.wait_for("restarting it");
    let status = |field: &str, value: Value| {
        let rows = json(&dir, base + 20, &["status"]);
        rows.as_array().unwrap().iter().any(|row| row["address"] == address && row[field] == value).then_some(())
    };
    until("r3 has restarted without a genesis", || {
        let result = lockstep(&["status", "--endpoints", &address]);
        String::from_utf8_lossy(&result.stdout).contains("has no genesis yet").then_some(())
    });

    let standby = rows(&["members", "add", &address]);
    assert_eq!(
        (&standby["slot"], &standby["member"], &standby["settled"]),
        (&4.into(), &"standby".into(), &true.into())
    );
    status("role", "standby".into()).expect("status shows the standby");
    let voter = rows(&["members", "add", &address, "--voter"]);
    assert_eq!((&voter["replica"], &voter["member"]), (&standby["replica"], &"voter".into()));
    assert_eq!(rows(&["members", "promote", "r4"])["epoch"], voter["epoch"], "promotion is idempotent");
    let old = lost["replica"].as_str().unwrap();
    let removed = rows(&["members", "remove", &old[..8]]);
    assert_eq!((&removed["slot"], &removed["member"]), (&3.into(), &"removed".into()));
    assert_eq!(removed["voters"], serde_json::json!([1, 2, 4]));
    assert_eq!(rows(&["members", "remove", "r3"])["epoch"], removed["epoch"], "removal is idempotent");

    let list = rows(&["members", "list"]);
    assert_eq!((&list["epoch"], &list["settled"]), (&removed["epoch"], &true.into()));
    assert_eq!(list["removed"][0]["replica"], lost["replica"]);
    let members = list["members"].as_array().unwrap();
    let addresses: Vec<&Value> = members.iter().map(|member| &member["address"]).collect();
    let expected = [0, 10, 20].map(|port| Value::from(format!("127.0.0.1:{}", base + port)));
    assert_eq!(addresses, expected.iter().collect::<Vec<_>>());
    assert!(members.iter().all(|member| member["votes"] == true && member["connected"] == true), "{list}");

    // Removing the leader transfers leadership first.
    let leader = members.iter().find(|member| member["leads"] == true).unwrap();
    let removed = rows(&["members", "remove", leader["address"].as_str().unwrap()]);
    assert_eq!((&removed["slot"], &removed["member"]), (&leader["slot"], &"removed".into()));
    assert_eq!(get(base + 20, "colour"), "blue");
    let shown = lockstep(&["members", "list", "--endpoints", &format!("127.0.0.1:{}", base + 20)]);
    let shown = String::from_utf8(shown.stdout).unwrap();
    assert!(shown.contains("epoch 5, settled") && shown.contains("  voter  ") && shown.contains("  leader"), "{shown}");
}
