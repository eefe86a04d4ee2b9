//! Checks that the resource reference lists exactly the condition reasons that the operator reports.

use std::collections::BTreeSet;

use lockstep_tidy::{files, read, root};

/// Returns the string literals in `code` that look like reasons: one capitalised word.
fn reasons(code: &str) -> impl Iterator<Item = &str> {
    let is_reason = |text: &&str| {
        text.len() > 3
            && text.starts_with(char::is_uppercase)
            && text.chars().all(|letter| letter.is_ascii_alphabetic())
    };
    code.split('"').skip(1).step_by(2).filter(is_reason)
}

/// Returns the bodies of the methods with this name.
fn bodies<'a>(code: &'a str, name: &str) -> Vec<&'a str> {
    let start = format!("fn {name}(");
    let ends_at = |rest: &'a str| rest.split_once("\n    }\n").map_or(rest, |(body, _)| body);
    code.split(start.as_str()).skip(1).map(ends_at).collect()
}

fn operator_reasons() -> BTreeSet<String> {
    let folder = root().join("operator/src");
    let mut found = BTreeSet::new();
    for file in files(&[".rs"]) {
        let name = file.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        if !file.starts_with(&folder) || name == "tests.rs" || file.iter().any(|part| part == "tests") {
            continue;
        }
        let text = read(&file);
        let code = text.split("#[cfg(test)]").next().unwrap_or_default();
        for function in ["reason", "progress"] {
            found.extend(bodies(code, function).into_iter().flat_map(reasons).map(str::to_owned));
        }
        let listed = code.split("list.push(").skip(1).filter_map(|rest| rest.split(");").next());
        found.extend(listed.flat_map(reasons).map(str::to_owned));
        let constants = code.lines().filter(|line| line.contains("pub const") && line.contains(": &str = \""));
        let in_conditions = file.iter().any(|part| part == "conditions" || part == "conditions.rs");
        found.extend(constants.filter(|_| in_conditions).flat_map(reasons).map(str::to_owned));
    }
    found
}

#[test]
fn reference_names_every_condition_and_reason_of_the_operator() {
    let document = read(&root().join("docs/reference/resource.md"));
    let (_, tables) = document.split_once("\n## Conditions\n").expect("the tables");
    let named: BTreeSet<String> = tables
        .lines()
        .filter_map(|line| line.strip_prefix("| `")?.split_once('`').map(|(name, _)| name.to_owned()))
        .collect();
    let given = operator_reasons();
    let missing: Vec<_> = given.difference(&named).collect();
    assert!(missing.is_empty(), "put these into operator/api/src/reference/reasons.rs, then make crds: {missing:?}");
    // The operator sets these outside the functions that are scanned.
    let elsewhere: BTreeSet<String> = ["Converged", "Unreadable", "Unavailable"].map(str::to_owned).into();
    let stale: Vec<_> = named.difference(&given).filter(|name| !elsewhere.contains(*name)).collect();
    assert!(stale.is_empty(), "the operator does not report these reasons: {stale:?}");
    assert!(given.len() > 40, "only {} reasons were found", given.len());
}
