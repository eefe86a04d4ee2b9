//! Checks that the alerts, the dashboard and the runbooks agree with each other and use metrics that exist.
//!
//! `charts/lint` checks with promtool that queries parse and alerts fire. The tests of the replica and the operator
//! check that the pages in `tests/monitoring/pages` match what they serve.

use std::collections::BTreeSet;

use lockstep_tidy::{read, root};

/// Returns the metric names that occur in `text`.
fn named(text: &str) -> BTreeSet<String> {
    let word = |c: char| c.is_ascii_alphanumeric() || c == '_';
    text.split(|c| !word(c))
        .filter(|name| name.starts_with("lockstep_") || name.starts_with("process_"))
        .map(str::to_owned)
        .collect()
}

/// Returns the names of the samples that the replica and the operator serve.
fn served() -> BTreeSet<String> {
    let pages =
        ["replica", "operator"].map(|program| read(&root().join(format!("tests/monitoring/pages/{program}.txt"))));
    let samples = pages.iter().flat_map(|page| page.lines()).filter(|line| !line.starts_with('#'));
    samples.filter_map(|line| line.split(['{', ' ']).next()).map(str::to_owned).collect()
}

fn alerts() -> Vec<String> {
    let rules = read(&root().join("charts/lockstep/monitoring/alerts.yaml"));
    let alerts: Vec<String> =
        rules.lines().filter_map(|line| line.trim().strip_prefix("- alert: ")).map(str::to_owned).collect();
    assert!(alerts.len() >= 10, "only {} alerts are found", alerts.len());
    alerts
}

#[test]
fn alerts_dashboard_and_runbooks_use_metrics_that_exist() {
    let served = served();
    let files = [
        "charts/lockstep/monitoring/alerts.yaml",
        "charts/lockstep/monitoring/dashboard.json",
        "tests/monitoring/alerts_test.yaml",
        "tests/monitoring/scoped_test.yaml",
        "docs/reference/runbooks.md",
    ];
    for file in files {
        let names = named(&read(&root().join(file)));
        assert!(names.len() >= 4, "{file} names only {names:?}");
        for name in names {
            // The docs may give a prefix, for use with grep.
            let exists =
                served.contains(&name) || (file.ends_with(".md") && served.iter().any(|one| one.starts_with(&name)));
            assert!(exists, "{file} names {name}, which neither a replica nor the operator serves");
        }
    }
}

#[test]
fn every_metric_has_a_help_text() {
    for program in ["replica", "operator"] {
        let page = read(&root().join(format!("tests/monitoring/pages/{program}.txt")));
        let mut types = 0;
        for metric in page.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split(' ').next()) {
            types += 1;
            let help = page.lines().find_map(|line| line.strip_prefix(&format!("# HELP {metric} ")));
            let help = help.unwrap_or_else(|| panic!("{metric} of the {program} has no help text"));
            assert!(help.len() > 5, "{metric} of the {program} says only {help:?}");
        }
        assert!(types >= 10, "{program} has only {types} metrics");
    }
}

#[test]
fn every_alert_has_its_runbook_and_every_runbook_its_alert() {
    let document = read(&root().join("docs/reference/runbooks.md"));
    let rules = read(&root().join("charts/lockstep/monitoring/alerts.yaml"));
    let alerts = alerts();
    for alert in &alerts {
        let link = format!("runbook_url: docs/reference/runbooks.md#{}\n", alert.to_lowercase());
        assert!(rules.contains(&link), "{alert} has no {link}");
        let section = document.split("\n## ").find(|section| section.lines().next() == Some(alert));
        let section = section.unwrap_or_else(|| panic!("docs/reference/runbooks.md has no section {alert}"));
        for part in ["**Meaning.** ", "**Impact.** ", "**Diagnosis.**", "**Mitigation.**"] {
            assert!(section.contains(part), "the runbook of {alert} lacks {part}");
        }
    }
    for section in document.lines().filter_map(|line| line.strip_prefix("## Lockstep")) {
        let alert = format!("Lockstep{section}");
        assert!(alerts.contains(&alert), "docs/reference/runbooks.md has a section {alert}, and no alert is called so");
    }
}

#[test]
fn runbook_commands_reach_every_replica_and_leave_no_forward_behind() {
    let document = read(&root().join("docs/reference/runbooks.md"));
    assert!(!document.contains("port-forward service/"), "a forward to a Service reaches one of its pods only");
    let mut commands = 0;
    for command in ["status", "why", "snapshot", "transfer"].map(|command| format!("lockstep {command}")) {
        for (at, _) in document.match_indices(&command) {
            commands += 1;
            let line = document[..at].lines().count();
            assert!(
                document[..at].ends_with("kubectl "),
                "line {line}: {command} does not find the replicas by itself"
            );
            let rest = document[at..].split(['\n', '`']).next().unwrap_or_default();
            assert!(rest.contains(" -s kv"), "line {line}: {rest} does not say which service");
        }
    }
    assert!(commands >= 8, "only {commands} commands are found");
    for block in document.split("```sh\n").skip(1).filter_map(|rest| rest.split("```").next()) {
        assert_eq!(block.matches(" &\n").count(), block.matches("kill %1\n").count(), "still runs:\n{block}");
    }
}

#[test]
fn every_alert_has_annotations_and_a_firing_test() {
    let rules = read(&root().join("charts/lockstep/monitoring/alerts.yaml"));
    let tests = read(&root().join("tests/monitoring/alerts_test.yaml"));
    for rule in rules.split("- alert: ").skip(1) {
        let alert = rule.lines().next().expect("a name");
        for part in ["severity: ", "summary: ", "description: "] {
            assert!(rule.contains(part), "{alert} lacks {part}");
        }
        assert!(tests.contains(&format!("alertname=\"{alert}\"")), "{alert} fires in no test of tests/monitoring");
    }
}
