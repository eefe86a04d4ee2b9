//! Keeps the types of a JSON record that has passed through a JSON tool.
//!
//! Two SDKs record a type in white space, which such a tool drops: TypeScript puts a tab, a space and a tab after a
//! `bigint`, and Rust puts a space after a key such as `"7"` that is text. A repair puts those marks back, since they
//! change nothing for another reader. A tool may also round a large integer, or write `1.0` as `1`. The user may have
//! meant that, so a repair only warns of it.
//!
//! A value gets a mark if the old value at the same path had one, or if all old values with the same *pattern* had one.
//! A pattern is a path without its indexes. With `~` for the mark of a `bigint`:
//!
//! ```text
//! old       {"n":1,"items":[{"due":5~}]}
//! new       {"n":2,"items":[{"due":6},{"due":7}]}
//! written   {"n":2,"items":[{"due":6~},{"due":7~}]}
//! ```
//!
//! The 6 has the path `value.items[0].due`, as the 5 had. The 7 shares only its pattern, `value.items[].due`.

use std::collections::HashMap;

use serde::de::IgnoredAny;

const BIGINT_MARK: &str = "\t \t";
const TEXT_KEY_MARK: &str = " ";
/// The largest integer that a JavaScript number holds exactly.
const SAFE_INTEGER_MAX: f64 = 9_007_199_254_740_991.0;
/// The most places that one message names.
const PLACES_MAX: usize = 5;

/// A new value with the marks of the old one.
#[derive(Debug, PartialEq, Eq)]
pub struct Kept {
    pub value: Vec<u8>,
    /// Sentences for the user.
    pub notes: Vec<String>,
}

/// A number, or a key that looks like a number or a boolean.
struct Token<'a> {
    text: &'a str,
    /// The offset after the token, which is the place of its mark.
    end: usize,
    /// The mark that a token of this kind can have.
    mark: &'static str,
    is_marked: bool,
    /// The place in the record, such as `value.items[0].due`.
    path: String,
    /// The path without indexes, which the similar parts of a record share.
    pattern: String,
}

/// One step of a path: into an array, or into an object.
enum Step {
    Index(usize),
    Key(String),
}

fn is_integer(number: &str) -> bool {
    !number.contains(['.', 'e', 'E'])
}

/// Returns whether TypeScript reads a number as a `bigint` without a mark.
fn is_large_integer(number: &str) -> bool {
    is_integer(number) && number.parse().is_ok_and(|value: f64| value.abs() > SAFE_INTEGER_MAX)
}

/// Returns the tokens of a value in their order, or none if the value is not JSON.
fn tokens(value: &[u8]) -> Vec<Token<'_>> {
    let Ok(json) = str::from_utf8(value) else { return Vec::new() };
    if serde_json::from_str::<IgnoredAny>(json.trim_start_matches('\u{feff}')).is_err() {
        return Vec::new();
    }

    // The text is valid JSON, so the scan needs no checks. It skips white space, colons, `true`, `false` and `null`.
    let mut tokens = Vec::new();
    // The path to the current position.
    let mut steps = Vec::new();
    let mut end = 0;
    while let Some(first) = value.get(end) {
        let start = end;
        end += 1;
        match first {
            b'[' => steps.push(Step::Index(0)),
            b'{' => steps.push(Step::Key(String::new())),
            b']' | b'}' => _ = steps.pop(),
            b',' => {
                if let Some(Step::Index(index)) = steps.last_mut() {
                    *index += 1;
                }
            }
            b'"' => {
                while value[end] != b'"' {
                    end += if value[end] == b'\\' { 2 } else { 1 };
                }
                end += 1;
                let is_key = json[end..].trim_start().starts_with(':');
                if !is_key {
                    continue;
                }
                let text = &json[start..end];
                let key: String = serde_json::from_str(text).unwrap_or_default();
                let is_ambiguous = key.parse::<i128>().is_ok() || key.parse::<bool>().is_ok();
                // The key replaces the previous one in the path. All keys of an object have that object's pattern.
                steps.pop();
                let pattern = pattern_of(&steps);
                steps.push(Step::Key(key));
                if is_ambiguous {
                    let is_marked = json[end..].starts_with(" :");
                    tokens.push(Token { text, end, mark: TEXT_KEY_MARK, is_marked, path: path_of(&steps), pattern });
                }
            }
            b'-' | b'0'..=b'9' => {
                end += value[end..].iter().take_while(|byte| byte.is_ascii_digit() || b".eE+-".contains(byte)).count();
                tokens.push(Token {
                    text: &json[start..end],
                    end,
                    mark: BIGINT_MARK,
                    is_marked: json[end..].starts_with(BIGINT_MARK),
                    path: path_of(&steps),
                    pattern: pattern_of(&steps),
                });
            }
            _ => {}
        }
    }
    tokens
}

fn path_of(steps: &[Step]) -> String {
    format_steps(steps, true)
}

fn pattern_of(steps: &[Step]) -> String {
    format_steps(steps, false)
}

fn format_steps(steps: &[Step], has_indexes: bool) -> String {
    let is_word = |key: &str| key.chars().all(|character| character.is_alphanumeric() || character == '_');
    let mut path = "value".to_owned();
    for step in steps {
        path += &match step {
            Step::Index(index) if has_indexes => format!("[{index}]"),
            Step::Index(_) => "[]".to_owned(),
            Step::Key(key) if is_word(key) => format!(".{key}"),
            Step::Key(key) => format!("[{key:?}]"),
        };
    }
    path
}

/// Compares a new value with the one that it replaces. With `restores`, it gets the marks that it lacks.
pub fn keep(old: &[u8], new: &[u8], restores: bool) -> Kept {
    let old = tokens(old);
    let by_path: HashMap<_, _> = old.iter().map(|token| ((token.mark, &token.path), token)).collect();
    let mut are_all_marked = HashMap::new();
    for token in &old {
        // A large integer is a bigint without a mark, so it says nothing about its pattern.
        if !is_large_integer(token.text) {
            *are_all_marked.entry((token.mark, &token.pattern)).or_insert(true) &= token.is_marked;
        }
    }

    // The places that the notes name.
    let mut bigints = Vec::new();
    let mut keys = Vec::new();
    let mut rounded = Vec::new();
    let mut converted = Vec::new();
    // `value` holds the first `copied` bytes of `new`, with their marks.
    let mut value = Vec::with_capacity(new.len());
    let mut copied = 0;
    for token in tokens(new) {
        let before = by_path.get(&(token.mark, &token.path));
        // A large integer that has become a small one needs a mark to remain a bigint.
        let has_shrunk = |before: &Token<'_>| is_large_integer(before.text) && !is_large_integer(token.text);
        let is_path_marked = before.is_some_and(|before| before.is_marked || has_shrunk(before));
        let is_pattern_marked = are_all_marked.get(&(token.mark, &token.pattern)) == Some(&true);
        let is_key = token.mark == TEXT_KEY_MARK;
        let can_have_mark = is_key || is_integer(token.text);
        let has_lost_mark = (is_path_marked || is_pattern_marked) && can_have_mark && !token.is_marked;

        if has_lost_mark {
            if restores {
                value.extend_from_slice(&new[copied..token.end]);
                value.extend_from_slice(token.mark.as_bytes());
                copied = token.end;
            }
            if is_key {
                keys.push(token.path);
            } else {
                bigints.push(token.path);
            }
        } else if !is_key
            && let Some(before) = before
            && before.text != token.text
            && before.text.parse::<f64>() == token.text.parse()
        {
            // Another text for the same floating-point number is what a JSON tool leaves behind.
            let change = format!("{} ({} to {})", token.path, before.text, token.text);
            match [before.text, token.text].map(is_integer) {
                [true, true] => rounded.push(change),
                [false, false] => {}
                _ => converted.push(change),
            }
        }
    }
    value.extend(&new[copied..]);

    let (verb, advice) = if restores { ("kept", "; --exact would not") } else { ("warning: dropped", "") };
    let notes = [
        sentence(&format!("{verb} the type bigint of "), &bigints, advice),
        sentence(&format!("{verb} the mark of a text key at "), &keys, advice),
        sentence(
            "warning: a JSON tool may have rounded ",
            &rounded,
            "; a bigint or a 64-bit integer needs every digit",
        ),
        sentence(
            "warning: the machine may read another type in ",
            &converted,
            ", since only one of them is an integer",
        ),
    ];
    Kept { value, notes: notes.into_iter().flatten().collect() }
}

/// Returns a note that names up to [`PLACES_MAX`] of these places, unless there are none.
fn sentence(start: &str, places: &[String], end: &str) -> Option<String> {
    if places.is_empty() {
        return None;
    }
    let (named, others) = places.split_at(places.len().min(PLACES_MAX));
    let more = if others.is_empty() { String::new() } else { format!(" and {} more", others.len()) };
    Some(format!("{start}{}{more}{end}", named.join(", ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `~` stands for the mark of a bigint.
    fn kept(old: &str, new: &str, restores: bool) -> (String, String) {
        let [old, new] = [old, new].map(|text| text.replace('~', BIGINT_MARK));
        let Kept { value, notes } = keep(old.as_bytes(), new.as_bytes(), restores);
        (String::from_utf8(value).unwrap().replace(BIGINT_MARK, "~"), notes.join("\n"))
    }

    #[test]
    fn marks_return_to_their_places() {
        for (old, new, expected) in [
            ("5~", "6\n", "6~\n"),
            (
                r#"{"name":"an","due":0~,"n":1}"#,
                r#"{"n":1, "name":"\"1:","due":-3}"#,
                r#"{"n":1, "name":"\"1:","due":-3~}"#,
            ),
            (r#"{"é":1~}"#, "\u{feff}{\r\n  \"\\u00e9\": 1\r\n}", "\u{feff}{\r\n  \"\\u00e9\": 1~\r\n}"),
            (
                r#"[{"a":1~},{"a":99999999999999999999}]"#,
                r#"[{"a":2},{"a":1},{"a":3~}]"#,
                r#"[{"a":2~},{"a":1~},{"a":3~}]"#,
            ),
            ("[1~,2]", "[1,2,3]", "[1~,2,3]"),
            (r#"{"due":1000000000000000000}"#, r#"{"due":0}"#, r#"{"due":0~}"#),
            (
                r#"{"t":{"7" :1},"n":{"7":1}}"#,
                r#"{"n":{"7":1},"t":{"7":1,"8":2}}"#,
                r#"{"n":{"7":1},"t":{"7" :1,"8" :2}}"#,
            ),
        ] {
            let (value, notes) = kept(old, new, true);
            assert_eq!(value, expected);
            assert!(notes.starts_with("kept the ") && notes.ends_with("--exact would not"), "{notes}");
            let (value, notes) = kept(old, new, false);
            assert!(value == new && notes.starts_with("warning: dropped the "), "{notes}");
        }
    }

    #[test]
    fn changed_spelling_of_a_number_is_a_warning() {
        let (_, notes) = kept(r#"{"id":9007199254740993,"rate":1.0}"#, r#"{"id":9007199254740992,"rate":1}"#, true);
        assert!(notes.contains("rounded value.id (9007199254740993 to 9007199254740992)"), "{notes}");
        assert!(notes.contains("another type in value.rate (1.0 to 1)"), "{notes}");
    }

    #[test]
    fn other_values_stay_as_they_are() {
        for (old, new) in
            [("1~", "1~"), ("1~", "one"), ("1~", "[1]"), ("[1~", "[1]"), ("[1,0.50]", "[2,0.5]"), ("", "")]
        {
            assert_eq!(kept(old, new, true), (new.to_owned(), String::new()));
        }
    }
}
