//! Compatibility tests on the files that the users of a Byzantine service keep: credentials, receipts, evidence and
//! chain exports. Every later release must verify them offline, with the same results.

use lockstep_fixtures::{Fixtures, from_hex, to_hex, updating};
use rustix::process::Signal;
use serde_json::Value;

use crate::byzantine::Service;

/// The frozen text files. The first two are a credentials directory, whose service no longer exists.
const TEXTS: [&str; 5] = ["genesis.json", "key.pem", "first.json", "last.json", "evidence.json"];
/// The frozen exports: the blocks up to the first receipt, and the block of the last one.
const EXPORTS: [&str; 2] = ["first", "last"];
/// The commands that read the files, each with the name of its frozen result.
const COMMANDS: [(&str, &str); 6] = [
    ("key", "key show ."),
    ("first-receipt", "receipt verify first.json --genesis genesis.json"),
    ("last-receipt", "receipt verify last.json --genesis genesis.json"),
    ("evidence", "evidence verify evidence.json --genesis genesis.json"),
    ("first-blocks", "chain verify first.bin --genesis genesis.json --replay"),
    ("last-block", "chain verify last.bin --genesis genesis.json"),
];

/// Runs a service in which a faulty replica is replaced, and freezes files from before and after that.
fn record(frozen: &Fixtures) {
    let service = Service::key_value();
    let mut dev = service.dev(&[]);
    service.ok("lockstep key create app && lockstep key add app && cp app/* .");
    service.ok("lockstep kv put colour blue --credentials app --receipt first.json");
    service.export_up_to("first.json", 1, "first.bin");
    dev.signal(Signal::INT);
    assert_eq!(dev.exit_code(), Some(0));
    assert_eq!(service.dev(&["--demo", "--kills", "0"]).exit_code(), Some(0));

    let _dev = service.dev(&[]);
    service.replace_liar();
    service
        .ok("lockstep kv get colour --credentials app --receipt last.json && lockstep evidence export evidence.json");
    let height = service.json("lockstep receipt verify last.json --genesis app")["height"].as_u64().unwrap();
    service.export_up_to("last.json", height, "last.bin");
    for name in TEXTS {
        frozen.read_or_write(name, || String::from_utf8(service.read(name)).unwrap());
    }
    for name in EXPORTS {
        frozen.read_or_write(&format!("{name}.hex"), || to_hex(&service.read(&format!("{name}.bin"))));
    }
}

/// Returns true if `current` has everything that `frozen` has. A later release may add fields.
fn covers(current: &Value, frozen: &Value) -> bool {
    match (current, frozen) {
        (Value::Object(_), Value::Object(fields)) => fields.iter().all(|(name, field)| covers(&current[name], field)),
        (Value::Array(current), Value::Array(frozen)) => {
            current.len() == frozen.len() && current.iter().zip(frozen).all(|(current, frozen)| covers(current, frozen))
        }
        _ => current == frozen,
    }
}

#[test]
fn files_of_version_4_are_verified_offline() {
    let (frozen, results) = (Fixtures::of("v4", "files"), Fixtures::of("v4", "verified"));
    if updating() && !frozen.folder().exists() {
        record(&frozen);
    }
    let service = Service::key_value();
    for name in TEXTS {
        service.write(name, frozen.read_or_write(name, String::new));
    }
    for name in EXPORTS {
        let digits = frozen.read_or_write(&format!("{name}.hex"), String::new);
        service.write(&format!("{name}.bin"), from_hex(&digits).unwrap());
    }
    assert_eq!(service.ok("lockstep genesis --credentials .").as_bytes(), service.read("genesis.json"));

    let [_, first_receipt, last_receipt, _, first_blocks, last_block] = COMMANDS.map(|(name, command)| {
        let current = service.json(&format!("lockstep {command}"));
        let frozen = results.read_or_write(&format!("{name}.json"), || format!("{current:#}\n"));
        assert!(
            covers(&current, &serde_json::from_str(&frozen).unwrap()),
            "{command} prints {current:#}, not {frozen}"
        );
        current
    });
    assert_eq!(first_blocks["executionDigest"], first_receipt["executionDigest"]);
    assert_eq!(last_block["lastHash"], last_receipt["block"]);
    assert!(first_receipt["warning"].is_string(), "{first_receipt}");
    service.fails("lockstep receipt verify first.json --genesis genesis.json --strict", 1, "only f+1 voters signed");

    // A store keeps the chain as exports, under names of this form.
    let (id, last) = (first_blocks["service"].as_str().unwrap(), first_blocks["last"].as_u64().unwrap());
    let name = format!("00000000000000000000-{last:020}-000000000000001");
    service.ok(&format!("mkdir -p store/{id}/chain && cp first.bin store/{id}/chain/{name}"));
    assert_eq!(service.json("lockstep chain verify --store store --genesis genesis.json --replay"), first_blocks);
}
