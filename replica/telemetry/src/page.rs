//! Golden-file checks of a metrics page's shape: its names, types, help texts and labels, without the values.
//!
//! Each program has a file in `tests/monitoring/pages`. The program's tests compare its page with that file, and
//! `charts/lint` checks the alerts and the dashboard against it.

/// Asserts that the shape of an OpenMetrics page matches the golden file of `program`. If `UPDATE_GOLDENFILES` is set,
/// rewrites the file first.
///
/// # Panics
///
/// If the shapes differ, or if the file cannot be written.
pub fn assert_matches_golden(page: &str, program: &str) {
    // A path from the build would tie this library, and every program with it, to one clone.
    let package = std::env::current_dir().expect("a test runs in the directory of its package");
    let pages = package.ancestors().map(|parent| parent.join("tests/monitoring/pages")).find(|pages| pages.is_dir());
    let file = pages.expect("the package is in the repository").join(format!("{program}.txt"));
    let shape = shape(page);
    if std::env::var_os("UPDATE_GOLDENFILES").is_some() {
        std::fs::write(&file, &shape).expect("write the golden file");
    }
    // Treat a missing file as empty.
    let written = std::fs::read_to_string(&file).unwrap_or_default();
    assert!(
        written == shape,
        "tests/monitoring/pages/{program}.txt does not match the metrics of {program}; \
         update it with UPDATE_GOLDENFILES=1 and review the diff. The current page is:\n{shape}"
    );
}

/// Replaces all values and the version with 0. Sorts the samples of each metric, whose order is arbitrary, except for
/// histogram buckets.
fn shape(page: &str) -> String {
    let mut lines: Vec<String> = page.lines().map(without_value).collect();
    for samples in lines.split_mut(|line| line.starts_with('#')) {
        if !samples.iter().any(|sample| sample.contains("_bucket{")) {
            samples.sort();
        }
    }
    lines.join("\n") + "\n"
}

fn without_value(line: &str) -> String {
    if line.starts_with('#') {
        return line.to_owned();
    }
    let Some((sample, _value)) = line.rsplit_once(' ') else { return line.to_owned() };
    match sample.split_once("{version=\"") {
        Some((name, _)) => format!("{name}{{version=\"0\"}} 0"),
        None => format!("{sample} 0"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shape_keeps_names_and_labels_but_not_values() {
        let page = "# HELP a Words 1.\n# TYPE a counter\na_total{kind=\"x y\"} 17\na_total{kind=\"x\"} 1\n\
                    b_info{version=\"0.1.0\"} 1\n# EOF\n";
        let expected = "# HELP a Words 1.\n# TYPE a counter\na_total{kind=\"x y\"} 0\na_total{kind=\"x\"} 0\n\
                        b_info{version=\"0\"} 0\n# EOF\n";
        assert_eq!(shape(page), expected);
    }
}
