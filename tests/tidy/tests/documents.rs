//! The tables of the documents for users are what the code and the charts say.

use std::collections::BTreeMap;

use lockstep_tidy::{files, read, root};
use serde_json::Value;

/// The rows of all tables of a document whose first cell is code, with the cells after it.
fn rows(document: &str) -> BTreeMap<String, Vec<String>> {
    let text = read(&root().join(document));
    let cells = |line: &str| -> Vec<String> {
        line.trim_matches('|').split(" | ").map(|cell| cell.trim().to_owned()).collect()
    };
    let lines = text.lines().filter(|line| line.starts_with("| `")).map(cells);
    lines.map(|cells| (cells[0].trim_matches('`').to_owned(), cells[1..].to_vec())).collect()
}

/// The values that are no maps of named values, by their paths.
fn leaves(path: &str, value: &Value, found: &mut BTreeMap<String, Value>) {
    match value.as_object().filter(|map| !map.is_empty() && path != "resources") {
        None => drop(found.insert(path.to_owned(), value.clone())),
        Some(map) => {
            for (name, value) in map {
                let path = if path.is_empty() { name.clone() } else { format!("{path}.{name}") };
                leaves(&path, value, found);
            }
        }
    }
}

#[test]
fn values_of_the_chart_and_their_defaults_are_documented() {
    let values: Value =
        serde_saphyr::from_str(&read(&root().join("charts/lockstep/values.yaml"))).expect("the values are YAML");
    let mut expected = BTreeMap::new();
    leaves("", &values, &mut expected);
    let mut documented = rows("docs/install.md");
    documented.retain(|name, cells| cells.len() == 2 && !name.contains(' '));
    assert!(expected.len() > 15, "only {} values were found", expected.len());
    for (name, value) in &expected {
        let Some(cells) = documented.remove(name) else { panic!("docs/install.md has no value {name}") };
        let shown = cells[0].trim_matches('`');
        let same = shown == value.as_str().filter(|text| !text.is_empty()).unwrap_or_default()
            || serde_json::from_str::<Value>(shown).is_ok_and(|shown| shown == *value);
        assert!(same, "docs/install.md says that {name} is {shown}, and the chart {value}");
    }
    assert!(documented.is_empty(), "the chart has no values {:?}", documented.keys());
}

#[test]
fn refusals_of_the_operator_are_documented_with_what_to_do() {
    let code = read(&root().join("operator/src/decide/refusal.rs"));
    let (_, reasons) = code.split_once("pub fn reason(").expect("the reasons of refusals");
    let (reasons, _) = reasons.split_once("\n    }\n").expect("the end of the function");
    let given: Vec<&str> = reasons.split('"').skip(1).step_by(2).collect();
    assert!(given.len() > 10, "only {given:?} were found");
    let documented = rows("docs/operations.md");
    for reason in given {
        let cells = documented.get(reason).map(Vec::len);
        assert_eq!(cells, Some(2), "docs/operations.md does not say what {reason} is and what to do");
    }
    let conditions = read(&root().join("operator/src/conditions.rs"));
    for name in documented.keys() {
        let known = code.contains(&format!("\"{name}\"")) || conditions.contains(&format!("\"{name}\""));
        let elsewhere = ["InvalidSpec", "GenesisUnreadable", "StateDiverged"].contains(&name.as_str());
        assert!(known || elsewhere, "the operator gives no {name}");
    }
}

/// The number at the beginning of a text such as `4,096 bytes`.
fn number(text: &str) -> Option<u64> {
    let digits: String = text.split(' ').next()?.chars().filter(|letter| *letter != ',').collect();
    digits.parse().ok()
}

/// The value of such as `64 << 20`, `10_000` or `Duration::from_secs(10)`; of a name none.
fn value(expression: &str) -> Option<u64> {
    let expression = expression.trim().trim_start_matches("Duration::from_secs(").trim_end_matches(')');
    let part = |text: &str| text.trim().replace('_', "").parse::<u64>().ok();
    match expression.split_once("<<") {
        Some((left, right)) => Some(part(left)? << part(right)?),
        None => part(expression),
    }
}

/// The expression of a constant, or the default of an option.
fn defined<'a>(code: &'a str, name: &str) -> Option<&'a str> {
    if let Some(option) = name.strip_prefix("--") {
        let variable = format!("LOCKSTEP_{}\"", option.to_uppercase().replace('-', "_"));
        let (_, rest) = code.split_once(&variable)?;
        return rest.split_once("default_value_t = ")?.1.split_once(")]").map(|(expression, _)| expression);
    }
    let (_, rest) = code.split_once(&format!("const {name}: "))?;
    rest.split_once(" = ")?.1.split_once(';').map(|(expression, _)| expression)
}

#[test]
fn limits_are_documented_as_they_are_defined() {
    let text = read(&root().join("docs/limits.md"));
    let mut compared = 0;
    for line in text.lines().filter(|line| line.contains("` in `")) {
        let cells: Vec<&str> = line.trim_matches('|').split(" | ").map(str::trim).collect();
        let [_, shown, place] = cells[..] else { panic!("docs/limits.md: what, value, place: {line}") };
        let (name, file) = place.trim_matches('`').split_once("` in `").expect("a name in a file");
        let code = read(&root().join(file));
        let defined = defined(&code, name).and_then(value);
        assert!(defined.is_some(), "{file} does not define {name} as a number");
        assert_eq!(number(shown), defined, "docs/limits.md: {line}");
        compared += 1;
    }
    assert!(compared > 25, "only {compared} limits were compared");
}

#[test]
fn tests_that_show_a_bug_is_gone_exist() {
    let code: String = files(&[".rs"]).iter().map(|file| read(file)).collect();
    let scripts = root().join("replica/consensus/testscripts");
    let text = read(&root().join("docs/found.md"));
    let is_test = |name: &&str| {
        name.split('_').count() > 3 && name.chars().all(|letter| letter == '_' || letter.is_ascii_alphanumeric())
    };
    let named: Vec<&str> = text.split('`').skip(1).step_by(2).filter(is_test).collect();
    assert!(named.len() > 100, "only {} were found", named.len());
    for name in named {
        let exists = code.contains(&format!("fn {name}(")) || scripts.join(name).is_file();
        assert!(exists, "docs/found.md names a test {name}, which is not there");
    }
}

#[test]
fn sections_and_schedules_that_are_cited_are_in_the_protocol() {
    let protocol = read(&root().join("docs/protocol.md"));
    let scripts = root().join("replica/consensus/testscripts");
    let scripts = files(&[""]).into_iter().filter(|file| file.starts_with(&scripts));
    let is_label = |word: &&str| {
        word.strip_prefix(['S', 'L', 'M']).is_some_and(|rest| rest.starts_with(|first: char| first.is_ascii_digit()))
    };
    let (mut sections, mut schedules) = (0, 0);
    for file in files(&[".rs", ".md"]).into_iter().chain(scripts) {
        let (text, file) = (read(&file), file.display());
        // A citation ends where another source is named.
        let citations = text
            .split("PROTOCOL ")
            .skip(1)
            .filter_map(|rest| rest.split(['\n', '.']).next()?.split(char::is_uppercase).next());
        for section in citations.flat_map(|cited| cited.split('§').skip(1)).filter_map(|rest| words(rest).next()) {
            assert!(protocol.contains(&format!("\n## {section}. ")), "{file}: docs/protocol.md has no §{section}");
            sections += 1;
        }
        for label in words(&text).filter(is_label) {
            let told = protocol.contains(&format!("### {label}\n")) || protocol.contains(&format!("**{label}.**"));
            assert!(told, "{file}: docs/protocol.md has no schedule {label}");
            schedules += 1;
        }
    }
    assert!(sections > 100 && schedules > 50, "only {sections} and {schedules} were found");
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|letter: char| !letter.is_ascii_alphanumeric())
}
