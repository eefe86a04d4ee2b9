//! Checks each `testscripts/RULES.md` against the golden scripts and the source. The slower `make mutants` checks
//! that each script fails without its rule.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use lockstep_tidy::{read, root};

#[test]
fn every_script_has_its_rule_and_every_rule_its_script_and_line() {
    check(&root().join("replica/consensus"), 100);
    check(&root().join("replica/bft"), 50);
}

fn check(root: &Path, rows_min: usize) {
    let table = fs::read_to_string(root.join("testscripts/RULES.md")).expect("RULES.md is readable");
    let rows: Vec<&str> = table.lines().skip_while(|line| !line.starts_with("|---")).skip(1).collect();
    assert!(rows.len() > rows_min, "the table has only {} rows", rows.len());
    let (mut errors, mut named) = (vec![], BTreeSet::new());
    for row in rows {
        // A `|` inside a cell is escaped.
        let row = row.replace("\\|", "\u{1}");
        let cells: Vec<String> = row
            .trim_matches('|')
            .split('|')
            .map(|cell| {
                let cell = cell.strip_prefix(' ').unwrap_or(cell).strip_suffix(' ').unwrap_or(cell);
                cell.trim_matches('`').replace('\u{1}', "|")
            })
            .collect();
        let [rule, script, file, line, _without] = cells.as_slice() else { panic!("expected five cells: {row}") };
        named.insert(root.join("testscripts").join(script));
        let source = fs::read_to_string(root.join("src").join(file)).unwrap_or_default();
        if !source.contains(line.as_str()) {
            errors.push(format!("{rule}: the quoted line is not in {file}"));
        }
    }
    assert!(errors.is_empty(), "update testscripts/RULES.md:\n{}", errors.join("\n"));

    let files = root.join("testscripts").read_dir().expect("the scripts").map(|entry| entry.expect("a script").path());
    let scripts: BTreeSet<_> = files.filter(|path| path.extension().is_none()).collect();
    assert_eq!(scripts, named, "the scripts and their RULES.md differ");
    for script in &scripts {
        assert!(read(script).starts_with("# "), "{} does not open with its rule", script.display());
    }
}
