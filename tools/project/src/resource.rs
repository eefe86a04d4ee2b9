//! Replaces the SHA-256 in a resource file, and keeps every other byte.

use std::ops::Range;
use std::path::Path;
use std::{fs, io};

use serde_json::Value;

use crate::Error;
use crate::create::check_name;

const SHA256: &str = "/spec/stateMachine/wasm/sha256";

/// A file with one `ReplicatedService` that runs WebAssembly. It may contain other documents.
#[derive(Debug)]
pub struct Resource {
    /// The name of the service.
    pub name: String,
    text: String,
    /// The text between the colon after `sha256` and the end of its value.
    value: Range<usize>,
}

impl Resource {
    /// Returns `None` if the file does not exist.
    pub fn read(path: &Path) -> Result<Option<Resource>, Error> {
        match fs::read_to_string(path) {
            Ok(text) => Self::parse(text).map(Some).map_err(|problem| Error::Resource { path: path.into(), problem }),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(Error::io("read", path)(error)),
        }
    }

    /// Returns the text with another SHA-256.
    pub fn with_sha256(&self, sha256: &str) -> String {
        substitute(&self.text, &self.value, sha256)
    }

    fn parse(text: String) -> Result<Resource, String> {
        // An unquoted hash can look like a number that is out of range, so only edited text is parsed. The right place
        // is the one where a marker becomes the value of the field.
        const MARKER: &str = "the new hash";
        let mut found = Vec::new();
        for value in candidates(&text) {
            let Ok(documents) = documents(&substitute(&text, &value, MARKER)) else { continue };
            let is_marked = |document: &&Value| document.pointer(SHA256).is_some_and(|value| value == MARKER);
            if let Some(service) = documents.iter().find(is_marked) {
                found.push((service["metadata"]["name"].as_str().map(str::to_owned), value));
            }
        }
        match &found[..] {
            [(Some(name), value)] => {
                check_name(name).map_err(|error| error.to_string())?;
                Ok(Resource { name: name.clone(), value: value.clone(), text })
            }
            [(None, _)] => Err("metadata.name is missing".into()),
            [] => {
                // A syntax error is the more likely cause, so it takes precedence.
                documents(&text)?;
                Err("spec.stateMachine.wasm.sha256 is missing or is not a simple string; add `sha256: \"\"`".into())
            }
            _ => Err("more than one service has spec.stateMachine.wasm.sha256".into()),
        }
    }
}

fn documents(text: &str) -> Result<Vec<Value>, String> {
    serde_saphyr::from_multiple(text.trim_start_matches('\u{feff}')).map_err(|error| error.to_string())
}

/// Always quotes the value, because YAML reads some hashes as numbers.
fn substitute(text: &str, range: &Range<usize>, value: &str) -> String {
    let old = &text[range.clone()];
    let old_space = &old[..old.len() - old.trim_start().len()];
    let space = if old_space.is_empty() { " " } else { old_space };
    let before = &text[..range.start];
    let after = &text[range.end..];
    format!("{before}{space}\"{value}\"{after}")
}

/// Returns the text after each key that is named `sha256`, up to the end of its value.
fn candidates(text: &str) -> impl Iterator<Item = Range<usize>> {
    text.match_indices("sha256").filter_map(|(index, key)| {
        let after_key = &text[index + key.len()..];
        let rest = after_key.trim_start_matches(['"', '\'', ' ', '\t']).strip_prefix(':')?;
        let start = text.len() - rest.len();
        let value = rest.trim_start();
        let length = match value.chars().next() {
            Some(quote @ ('"' | '\'')) => value[1..].find(quote)? + 2,
            _ => value.find(|next: char| next.is_whitespace() || ",}#".contains(next)).unwrap_or(value.len()),
        };
        // The value is empty if the next token is a comment, another key or the start of another document.
        let is_empty = length == 0 || value[..length].ends_with(':') || &value[..length] == "---";
        let value_start = text.len() - value.len();
        let end = if is_empty { start } else { value_start + length };
        Some(start..end)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEAD: &str = "# sha256: 1\nmetadata: {name: bank, labels: {sha256: x}}\nspec:\n  stateMachine:\n    wasm:";

    fn rewrite(text: &str) -> Result<String, String> {
        Resource::parse(text.to_owned()).map(|resource| resource.with_sha256("00"))
    }

    #[test]
    fn only_the_value_changes() {
        let cases = [
            ("\n      sha256: \"ab\"\n", "\n      sha256: \"00\"\n"),
            ("\n      sha256:   'ab'  # é", "\n      sha256:   \"00\"  # é"),
            ("\n      'sha256' : 1e9999\n", "\n      'sha256' : \"00\"\n"),
            ("\n      sha256:\n        ab\n", "\n      sha256:\n        \"00\"\n"),
            ("\n      sha256:\n      limits: {}\n", "\n      sha256: \"00\"\n      limits: {}\n"),
            ("\n      sha256: # none\n", "\n      sha256: \"00\" # none\n"),
            ("\n      sha256:\n---\nsha256: 2\n", "\n      sha256: \"00\"\n---\nsha256: 2\n"),
            (" {oci: {reference: a@sha256:ab}, sha256: ab}", " {oci: {reference: a@sha256:ab}, sha256: \"00\"}"),
        ];
        for (before, after) in cases {
            for (start, newline) in [("", "\n"), ("\u{feff}", "\r\n"), ("kind: ConfigMap\n---\n", "\n")] {
                let file = |tail| format!("{start}{HEAD}{tail}").replace('\n', newline);
                assert_eq!(rewrite(&file(before)), Ok(file(after)));
            }
        }
    }

    #[test]
    fn unusable_files_name_the_cause() {
        let service = format!("{HEAD} {{sha256: ab}}\n");
        let cases = [
            (format!("{HEAD} {{}}"), "sha256 is missing"),
            (format!("{HEAD}\n      sha256: >-\n        ab\n"), "not a simple string"),
            (format!("{service}---\n{service}"), "more than one"),
            (service.replace("bank", "../bank"), "invalid name"),
            (service.replace("name: bank, ", ""), "metadata.name is missing"),
            (format!("{service}a: [\n"), "line"),
        ];
        for (text, cause) in cases {
            let problem = rewrite(&text).expect_err(&text);
            assert!(problem.contains(cause), "{problem}");
        }
    }
}
