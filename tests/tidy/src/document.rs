//! Extracts commands from the docs so that tests can run them as a reader would.
//!
//! A section's `sh` code blocks are its commands. A `text` block directly below one is its expected output. The tests
//! in `client/cli/tests` and `tests/e2e` run them.

use std::fs;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use regex::Regex;

/// One block of commands and its expected output.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Block {
    /// The commands, verbatim.
    pub commands: String,
    /// The `export` and `unset` lines of earlier blocks in the section, which still apply in a reader's shell.
    pub exports: String,
    /// The lines of the `text` block directly below, if there is one.
    pub expected: Vec<String>,
}

impl Block {
    /// Returns a bash script that stops at the first failing command and sends all output to standard output.
    pub fn script(&self) -> String {
        format!("set -euo pipefail\nexec 2>&1\n{}{}", self.exports, self.commands)
    }

    /// Returns the expected lines that `output` lacks.
    ///
    /// Numbers, ids, durations and column widths may differ. `…` matches anything, and extra lines are allowed.
    pub fn missing<'a>(&'a self, output: &str) -> Vec<&'a str> {
        let output: Vec<&str> = output.lines().map(str::trim).collect();
        let lacks = |line: &&str| !output.iter().any(|output| pattern(line).is_match(output));
        self.expected.iter().map(String::as_str).filter(lacks).collect()
    }
}

/// Returns the blocks under a heading, such as `## On Kubernetes`, up to the next heading of the same level.
pub fn blocks(document: &str, heading: &str) -> Vec<Block> {
    let rank = format!("{} ", heading.split(' ').next().unwrap_or_default());
    let mut blocks: Vec<Block> = Vec::new();
    let mut exports = String::new();
    let mut inside = false;
    // Whether only blank lines separate the last `sh` block from the current line.
    let mut follows = false;
    let mut lines = document.lines();
    while let Some(line) = lines.next() {
        let fence = line.strip_prefix("```");
        if fence.is_none() && line.starts_with(&rank) {
            inside = line == heading;
        }
        let Some(language) = fence else {
            follows &= line.is_empty();
            continue;
        };
        let body: Vec<&str> = lines.by_ref().take_while(|line| *line != "```").collect();
        if !inside {
            continue;
        }
        if language == "sh" {
            let commands = body.iter().map(|line| format!("{line}\n")).collect();
            blocks.push(Block { commands, exports: exports.clone(), expected: Vec::new() });
            let kept = body.iter().filter(|line| line.starts_with("export ") || line.starts_with("unset "));
            exports.extend(kept.map(|line| format!("{line}\n")));
        } else if let (true, "text", Some(block)) = (follows, language, blocks.last_mut()) {
            let is_content = |line: &&str| !line.trim().is_empty() && line.trim() != "…";
            block.expected = body.into_iter().filter(is_content).map(str::to_owned).collect();
        }
        follows = language == "sh";
    }
    blocks
}

/// Writes an executable bash script that stands in for the program `name`.
///
/// # Errors
/// Fails if the directory is not writable.
pub fn stand_in(folder: &Path, name: &str, script: &str) -> io::Result<()> {
    let path = folder.join(name);
    fs::write(&path, format!("#!/usr/bin/env bash\n{script}\n"))?;
    fs::set_permissions(&path, fs::Permissions::from_mode(0o755))
}

/// Builds the regular expression for an expected line.
fn pattern(line: &str) -> Regex {
    let varies = Regex::new(r"\b[0-9a-f]{8,}\b|[0-9]+(?:\.[0-9]+)?( ?(?:µs|ms|s|m|h)\b)?|…|\s+").expect("valid regex");
    let line = line.trim();
    let mut regex_text = String::from("^");
    let mut end = 0;
    for found in varies.captures_iter(line) {
        let part = found.get(0).expect("the whole match");
        regex_text += &regex::escape(&line[end..part.start()]);
        end = part.end();
        regex_text += match part.as_str() {
            "…" => ".*",
            text if text.trim().is_empty() => r"\s+",
            _ if found.get(1).is_some() => r"[0-9][0-9.]*( ?(µs|ms|s|m|h)[0-9.]*)+",
            text if text.len() >= 8 && !text.contains('.') => "[0-9a-f]+",
            _ => r"[0-9]+(\.[0-9]+)?",
        };
    }
    regex_text += &regex::escape(&line[end..]);
    Regex::new(&format!("{regex_text}$")).expect("literal text is escaped")
}

#[cfg(test)]
mod tests {
    use super::*;

    const DOCUMENT: &str = "\
# A
## One
```sh
export A=1
first
```

```text
r1  7af3f92b  took 0.7 s

…
```
words
```yaml
a: b
```
```sh
second
```
words
```text
of nothing
```
## Two
```sh
third
```
";

    #[test]
    fn blocks_carry_exports_and_expected_output() {
        let blocks = blocks(DOCUMENT, "## One");
        let commands: Vec<&str> = blocks.iter().map(|block| block.commands.as_str()).collect();
        assert_eq!(commands, ["export A=1\nfirst\n", "second\n"]);
        assert_eq!(blocks[0].expected, ["r1  7af3f92b  took 0.7 s"]);
        assert_eq!((blocks[1].exports.as_str(), blocks[1].expected.len()), ("export A=1\n", 0));
    }

    #[test]
    fn expected_lines_allow_only_numbers_and_widths_to_vary() {
        let block = &blocks(DOCUMENT, "## One")[0];
        assert!(block.missing("before\nr2     00ff1122   took 12 ms\n").is_empty());
        for other in ["r2 00ff1122 takes 12 ms", "r2 00ff1122 took 12 ms more", "r2 took 12 ms", ""] {
            assert_eq!(block.missing(other).len(), 1, "{other}");
        }
    }

    #[test]
    fn durations_and_ellipses_are_wildcards() {
        let matches = |line: &str, output: &str| pattern(line).is_match(output);
        assert!(matches("kv  True  9s", "kv   True   2m3s"));
        assert!(matches("killed r1; … gap 3 ms", "killed r2; 12 written, gap 1.2 s"));
        assert!(!matches("kv  True  9s", "kv  False  9s"));
    }
}
