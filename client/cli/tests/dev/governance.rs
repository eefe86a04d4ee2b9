//! Tests of how a council is seated and changed, how it withdraws a proposal, and of the advice under it.

use lockstep_guests::probe;
use serde_json::{Value, json};

use crate::byzantine::Service;
use crate::machine::hash;
use crate::support::*;

const ABC: &str = "council set --threshold 2 --member a=a --member b=b --member c=c";
const UNPROVEN: &str = "have not proved that they hold their keys";

/// Starts a service, and creates keys beside it. Nobody signs with `lost` and `gone`.
fn start(service: &Service) -> Dev {
    let dev = service.dev(&[]);
    service.ok("for name in a b c d e app lost gone; do lockstep key create $name >$name.pub; done");
    dev
}

fn sign(service: &Service, file: &str, members: &str) {
    service.ok(&format!("for name in {members}; do lockstep council approve {file} --key $name --yes || exit; done"));
}

/// Proposes a command and has it signed. Returns what `propose` has printed.
fn propose(service: &Service, file: &str, command: &str, members: &str) -> String {
    let printed = service.ok(&format!("lockstep council propose {file} -- {command}"));
    sign(service, file, members);
    printed
}

/// Submits a proposal, and returns the output with the warnings.
fn submit(service: &Service, file: &str) -> String {
    service.ok(&format!("lockstep council submit {file} 2>&1"))
}

fn council(service: &Service) -> Value {
    service.json("lockstep council status")["council"].clone()
}

/// Returns the names that a warning about missing proofs lists.
fn unproven(output: &str) -> Vec<&str> {
    let lines = output.lines().skip_while(|line| !line.contains(UNPROVEN)).skip(1);
    lines.take_while(|line| line.starts_with("  ")).filter_map(|line| line.split_whitespace().next()).collect()
}

#[test]
fn first_council_takes_effect_only_once_its_members_have_proved_their_keys() {
    let service = Service::key_value();
    let _dev = start(&service);
    service.fails("lockstep council propose never.json -- key add app", 3, "the service has no council");
    let weak = format!("01{}", "00".repeat(31));
    service.fails(&format!("lockstep {ABC} --member d={weak} --yes"), 2, "anyone can sign");
    // This is a point of the curve, but its order is not prime.
    let mistyped = format!("03{}", "00".repeat(31));
    service.fails(&format!("lockstep {ABC} --member d={mistyped} --yes"), 2, "of d is mistyped");

    // Valid keys that the members do not hold stand for the typos that no check of a key can find.
    let wrong = "council set --threshold 2 --member a=a --member b=$(cat lost.pub) --member c=$(cat gone.pub)";
    propose(&service, "wrong.json", wrong, "a");
    service.fails("lockstep council approve wrong.json --key b --yes", 3, "is not in the council");
    service.fails("lockstep council submit wrong.json", 3, "only 1 of the 2 members");
    service.ok("lockstep key add app");
    assert_eq!(council(&service), Value::Null);

    propose(&service, "first.json", ABC, "a b");
    propose(&service, "other.json", "council set --threshold 1 --member a=a", "a");
    service.fails("lockstep council submit first.json --credentials app", 1, "needs the admin key");
    assert_eq!(unproven(&submit(&service, "first.json")), ["c"]);
    service.fails("lockstep key revoke app", 1, "a council governs the service");
    submit(&service, "first.json");

    // A proof is worth nothing under another number, and seats no second council.
    service.ok(r#"sed 's/"number": 0/"number": 1/' other.json >replayed.json"#);
    service.fails("lockstep council submit replayed.json", 2, "has not signed this proposal");
    service.fails("lockstep council submit other.json", 3, "has a council already");
}

#[test]
fn changed_council_proves_its_keys_and_released_commands_warn() {
    let service = Service::key_value();
    let _dev = start(&service);
    assert_eq!(unproven(&service.ok(&format!("lockstep {ABC} --yes 2>&1"))), ["a", "b", "c"]);

    // The members that stay prove their keys by approving, under whatever name.
    let rename = "council set --threshold 2 --member a=a --member bo=b --member c=c";
    assert!(propose(&service, "rename.json", rename, "a b c").contains("the key of b gets the name bo"));
    assert!(!submit(&service, "rename.json").contains("warning"));

    // A newcomer's signature is a proof, and no approval.
    let rotate = "council set --threshold 3 --member a=a --member bo=b --member c=d --member e=e";
    propose(&service, "rotate.json", rotate, "a d");
    let shown = service.ok("lockstep council approve rotate.json --key a --yes");
    for words in ["the proposer claims", "threshold changes from 2 to 3", "c gets the new key", "e joins"] {
        assert!(shown.contains(words), "{shown}");
    }
    service.fails("lockstep council submit rotate.json", 3, "only 2 of the 3 members");
    sign(&service, "rotate.json", "e");
    service.fails("lockstep council submit rotate.json", 3, "has 1 of the 2 approvals");
    sign(&service, "rotate.json", "c");
    service.ok(r#"sed 's/"threshold": 2/"threshold": 3/' rotate.json >misleading.json"#);
    service.fails("lockstep council submit misleading.json", 3, "misstates the present council");
    let output = submit(&service, "rotate.json");
    assert!(output.contains("approved by a, c, passed") && !output.contains("does not count"), "{output}");
    assert_eq!(unproven(&output), ["bo"]);

    // The owner of a mistyped key signs with a key that neither council has.
    let mistyped = "council set --threshold 2 --member a=a --member app=$(cat lost.pub)";
    propose(&service, "mistyped.json", mistyped, "a b d app");
    service.fails("lockstep council submit mistyped.json", 3, "only 1 of the 2 members");

    // Without a signature from outside, these are the released commands.
    let raise = "council set --threshold 4 --member a=a --member bo=b --member c=d --member e=e";
    propose(&service, "raise.json", raise, "a b d");
    let output = submit(&service, "raise.json");
    assert!(output.contains("only 3 of the 4 members"), "{output}");
    assert_eq!(unproven(&output), ["e"]);
    assert_eq!(council(&service)["threshold"], 4);
}

#[test]
fn founding_council_is_seated_with_proofs_or_with_a_warning() {
    for has_proofs in [true, false] {
        let service = Service::key_value();
        let address = |replica: u16, offset: u16| format!("127.0.0.1:{}", service.base + 10 * replica + offset);
        let peers = [0, 1, 2, 3].map(|replica| address(replica, 1)).join(",");
        service.write("token", "0123456789abcdef0123456789abcdef");
        let _replicas = [0, 1, 2, 3].map(|replica| {
            Dev::run(&mut service.command(&format!(
                "exec lockstep replica --data-dir r{replica} --fault-model byzantine --admin-token-file token \
                 --segment-bytes 8388608 --client-listen {} --peer-listen {peer} --advertise-peer {peer} \
                 --metrics-listen {} --peers {peers} >r{replica}.log 2>&1",
                address(replica, 0),
                address(replica, 2),
                peer = address(replica, 1),
            )))
        });
        let voters = until("all replicas respond", || {
            let rows: Vec<Value> = serde_json::from_slice(&service.run("lockstep status -o json").stdout).ok()?;
            let ids: Vec<&str> = rows.iter().filter_map(|row| row["replica"].as_str()).collect();
            (ids.len() == 4).then(|| ids.join(","))
        });
        let found = ABC.replace("set", &format!("found service.yaml --voter {voters}"));
        service.ok("for name in a b c; do lockstep key create $name --key-only; done");
        service.ok(&format!("lockstep {found} >a/genesis.json && lockstep bootstrap a --admin-token-file token"));

        let options = "--credentials a --timeout 60s";
        if has_proofs {
            let other = ABC.replace("--threshold 2", "--threshold 1");
            service.fails(&format!("lockstep council propose never.json {options} -- {other}"), 1, "the genesis names");
            service.ok(&format!("lockstep council propose first.json {options} -- {ABC}"));
            sign(&service, "first.json", "a");
            service.fails(&format!("lockstep council submit first.json {options}"), 3, "only 1 of the 2 members");
            service.fails(&format!("lockstep council status {options}"), 1, "authorize");
            sign(&service, "first.json", "c");
            assert_eq!(unproven(&submit(&service, &format!("first.json {options}"))), ["b"]);
        } else {
            assert_eq!(unproven(&service.ok(&format!("lockstep {ABC} {options} 2>&1"))), ["b", "c"]);
        }
        assert_eq!(service.json(&format!("lockstep council status {options}"))["council"]["threshold"], 2);
    }
}

#[test]
fn threshold_withdraws_a_proposal_before_or_after_it_has_passed() {
    let service = Service::key_value();
    let _dev = start(&service);
    service.ok(&format!("lockstep {ABC} --yes"));
    let keys = service.ok("lockstep key list");

    propose(&service, "app.json", "key add app", "a b");
    service.fails("lockstep council propose app.json --withdraw 1", 2, "a file of its own");
    service.fails("lockstep council propose never.json --withdraw 2", 3, "the next proposal has the number 1");
    service.ok("lockstep council propose first.json --withdraw 1");
    assert!(service.ok("lockstep council approve first.json --key c --yes").contains("1. Withdraw every other"));
    service.fails("lockstep council submit first.json", 3, "has 1 of the 2 approvals");
    sign(&service, "first.json", "a");
    submit(&service, "first.json");
    service.fails("lockstep council submit app.json", 3, "has passed already");
    service.fails("lockstep council propose never.json --withdraw 1", 3, "it is done or void");

    // The first request pauses a delivery, which a key-value service does not have, so the second one waits.
    let pause = hex::encode(lockstep_types::control::Control::Pause(true).encode());
    service.ok(&format!("lockstep council propose stuck.json --request {pause}"));
    propose(&service, "stuck.json", "key add app", "a b");
    service.fails("lockstep council submit stuck.json", 1, "request 1 of 2 failed");
    service.ok("lockstep council propose second.json --withdraw 2");
    sign(&service, "second.json", "b c");
    submit(&service, "second.json");
    service.fails("lockstep council submit stuck.json", 1, "proposal 3 has withdrawn");
    service.fails("lockstep council propose never.json --withdraw 2", 3, "it is done or void");

    assert_eq!(service.ok("lockstep council status").matches("1. Withdraw every other").count(), 2);
    assert_eq!(service.ok("lockstep key list"), keys);
}

#[test]
fn advice_of_dev_and_why_replaces_a_replica_under_a_council() {
    let service = Service::key_value();
    let mut dev = start(&service);
    service.ok(&format!("lockstep {ABC} --yes"));
    service.ok("mv .lockstep/*/r2 lost");

    service.ok(&dev.wait_for("lockstep council propose proposal-1.json"));
    sign(&service, "proposal-1.json", "a b");
    submit(&service, "proposal-1.json");

    let command = until("why advises the second proposal", || {
        let diagnosis: Value = serde_json::from_slice(&service.run("lockstep why -o json").stdout).ok()?;
        let mut commands = diagnosis["findings"].as_array()?.iter().filter_map(|finding| finding["command"].as_str());
        commands.find(|command| command.contains("proposal-2.json")).map(str::to_owned)
    });
    service.ok(&command);
    sign(&service, "proposal-2.json", "a b");
    assert!(submit(&service, "proposal-2.json").contains("Remove the member r2"));
    until("no problem remains", || service.run("lockstep why").status.success().then_some(()));
}

#[test]
fn advice_of_dev_and_why_upgrades_the_code_and_resumes_delivery_under_a_council() {
    let service = Service::webassembly();
    let mut dev = start(&service);
    service.write("destinations.yaml", "      destinations: [{name: pay, url: 'http://127.0.0.1:1'}]\n");
    service.ok("sed -i '/sha256:/r destinations.yaml' service.yaml");
    until("the destination is declared", || service.ok("lockstep outbox").contains("pay").then_some(()));
    service.ok(&format!("lockstep outbox pause && lockstep {ABC} --yes"));

    let command = until("why advises to resume", || {
        let diagnosis = service.json("lockstep why");
        let findings = diagnosis["findings"].as_array()?;
        let paused = findings.iter().find(|finding| finding["reason"] == json!("DeliveryPaused"))?;
        Some(paused["command"].as_str()?.to_owned())
    });
    service.ok(&command);
    sign(&service, "proposal-1.json", "a b");
    assert!(submit(&service, "proposal-1.json").contains("Resume the delivery"));

    let next = hash(&probe(2));
    service.ok(&format!("sed -i s/{}/{next}/ service.yaml", hash(&probe(1))));
    let advice = dev.wait_for("has not approved code");
    service.ok(&advice.split('`').nth(1).unwrap().replace("FILE", "code.json"));
    sign(&service, "code.json", "a b");
    submit(&service, "code.json");
    assert_eq!(service.ok("lockstep query variant").trim(), "2");
}
