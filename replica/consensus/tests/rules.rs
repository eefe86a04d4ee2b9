//! Checks that the scripts and source lines named in `testscripts/RULES.md` exist. The slower `tests/mutants` checks
//! that each script fails without its rule.

use std::fs;
use std::path::Path;

#[test]
fn rules_table_names_existing_scripts_and_lines() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let table = fs::read_to_string(root.join("testscripts/RULES.md")).expect("RULES.md is readable");
    let rows: Vec<&str> = table.lines().skip_while(|line| !line.starts_with("|---")).skip(1).collect();
    assert!(rows.len() > 100, "the table has only {} rows", rows.len());
    let mut errors = vec![];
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
        if !root.join("testscripts").join(script).exists() {
            errors.push(format!("{rule}: script {script} does not exist"));
        }
        let source = fs::read_to_string(root.join("src").join(file)).unwrap_or_default();
        if !source.contains(line.as_str()) {
            errors.push(format!("{rule}: the quoted line is not in {file}"));
        }
    }
    assert!(errors.is_empty(), "update testscripts/RULES.md:\n{}", errors.join("\n"));
}
