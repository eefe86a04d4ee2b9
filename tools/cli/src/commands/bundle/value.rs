//! Finds the extent of the value that follows a secret's name.
//!
//! The text may be JSON, JSON nested in JSON, YAML, Rust debug output or a command line. Where the format is ambiguous,
//! the longer extent is chosen.
//!
//! ```text
//! text                              extent of the value
//! token=abc, next=1                 abc
//! "token": "a\"b", "next": 1        a\"b
//! {\"token\": \"abc\"}              abc
//! token=Some("a b")                 Some("a b")
//! password: two words               two words     (only if the name starts its line)
//! "token": {"name": "x"}            none
//! ```

use std::ops::Range;

/// The scan limit for a value that spans several lines.
const SPAN_BYTES_MAX: usize = 4096;
/// Values that are never secrets, whatever their name, as in `automountServiceAccountToken: false`.
const NON_SECRETS: [&str; 6] = ["", "true", "false", "null", "None", "~"];

/// Returns the range of the value at `start`, if there is one. `line` is the offset of the line that holds the name.
/// `whole_line` means that the name starts its line, so an unquoted value extends to the end of the line.
pub fn span(text: &str, line: usize, start: usize, whole_line: bool) -> Option<Range<usize>> {
    let rest = &text[start..];
    let found = if let Some((backslashes, quote)) = opening(rest) {
        let from = start + backslashes + 1;
        let (content_end, _) = quoted_end(text, from, backslashes, quote);
        from..content_end
    } else if rest.starts_with(['|', '>'])
        && let Some(header_length) = block_header_length(rest)
    {
        block_scalar(text, line, start + header_length)
    } else if rest.trim_start_matches('\r').starts_with('\n') {
        let next_line = start + rest.find('\n')? + 1;
        scalars_below(text, line, next_line)?
    } else if rest.starts_with('{') || (rest.starts_with('[') && rest[1..].trim_start().starts_with('{')) {
        // The fields of a nested object are checked under their own names.
        return None;
    } else {
        let bare = bare_end(text, start, whole_line);
        match balanced_end(text, start) {
            Some(balanced) => start..balanced.max(bare),
            None => start..bare,
        }
    };
    let value = text[found.clone()].trim_end_matches(',');
    if NON_SECRETS.contains(&value) { None } else { Some(found) }
}

/// If `rest` starts with a quote, returns the number of backslashes before it and the quote character.
fn opening(rest: &str) -> Option<(usize, char)> {
    let backslashes = rest.bytes().take_while(|byte| *byte == b'\\').count();
    let quote = rest[backslashes..].chars().next()?;
    matches!(quote, '"' | '\'' | '`').then_some((backslashes, quote))
}

/// Returns the end of a quoted string's content and the offset after its closing quote. A closing quote has as many
/// backslashes as the opening one, not counting backslashes that escape each other at that nesting depth.
fn quoted_end(text: &str, from: usize, backslashes: usize, quote: char) -> (usize, usize) {
    let line_end = line_end(text, from);
    let limit = text.floor_char_boundary(line_end.max(from + SPAN_BYTES_MAX));
    // One backslash in the content takes this many in the text, because each level of nesting doubles them.
    let escaped_backslash = 2 * (backslashes + 1);
    let mut preceding_backslashes = 0;
    let mut characters = text[from..limit].char_indices().peekable();
    while let Some((index, character)) = characters.next() {
        let closes = character == quote && preceding_backslashes % escaped_backslash == backslashes;
        preceding_backslashes = if character == '\\' { preceding_backslashes + 1 } else { 0 };
        if closes {
            match characters.peek() {
                // YAML escapes a quote by doubling it, and a shell word can continue after a quote.
                Some((_, next)) if *next == quote => drop(characters.next()),
                Some((_, next)) if next.is_alphanumeric() => {}
                _ => return (from + index - backslashes, from + index + 1),
            }
        }
    }
    // A string without a closing quote ends with its first line.
    (line_end, line_end)
}

/// Returns the end of an unquoted value.
fn bare_end(text: &str, start: usize, whole_line: bool) -> usize {
    let line = &text[start..line_end(text, start)];
    if whole_line {
        return start + line.trim_end().len();
    }
    let mut end = line.len();
    for (index, character) in line.char_indices() {
        let is_quote = matches!(character, '"' | '\'' | '`');
        let is_final_quote = is_quote && !line[index + 1..].starts_with(char::is_alphanumeric);
        if character.is_whitespace() || is_final_quote {
            end = index;
            break;
        }
    }
    start + line[..end].trim_end_matches([',', ';', ')', '}', ']', '>', '\\']).len()
}

/// Returns the end of a bracketed value such as `Some("…")`, `Token { … }` or `[…]`, if one is at `start`.
fn balanced_end(text: &str, start: usize) -> Option<usize> {
    let limit = text.floor_char_boundary(start + SPAN_BYTES_MAX);
    // Skip the name of a type before the bracket, and the space in `Token {`.
    let is_in_name = |character: char| character.is_alphanumeric() || "_:&".contains(character);
    let name_length = text[start..limit].find(|character| !is_in_name(character))?;
    let mut at = start + name_length;
    if name_length > 0 && text[at..].starts_with(" {") {
        at += 1;
    }
    if !text[at..].starts_with(['(', '[', '{']) {
        return None;
    }

    let mut depth = 0_usize;
    while at < limit {
        if let Some((backslashes, quote)) = opening(&text[at..]) {
            // Brackets inside a string do not count.
            let (_, after_quote) = quoted_end(text, at + backslashes + 1, backslashes, quote);
            at = after_quote;
            continue;
        }
        let character = text[at..].chars().next()?;
        at += character.len_utf8();
        match character {
            '(' | '[' | '{' => depth += 1,
            ')' | ']' | '}' => depth -= 1,
            _ => {}
        }
        if depth == 0 {
            return Some(at);
        }
    }
    None
}

/// Returns the length of a YAML block scalar's header, up to a literal or JSON-escaped newline.
fn block_header_length(rest: &str) -> Option<usize> {
    let is_in_header = |character: char| matches!(character, '0'..='9' | '+' | '-' | ' ' | '\t' | '\r');
    let length = 1 + rest[1..].find(|character| !is_in_header(character))?;
    rest[length..].starts_with(['\n', '\\', '#']).then_some(length)
}

/// Returns the lines of a block scalar, which are indented further than the name's line.
fn block_scalar(text: &str, line: usize, header_end: usize) -> Range<usize> {
    let backslashes = text[header_end..].bytes().take_while(|byte| *byte == b'\\').count();
    if backslashes > 0 {
        // The newline is escaped, so the YAML is inside a JSON string. The rest of that string counts as the value.
        let from = header_end + backslashes + 1;
        let (string_end, _) = quoted_end(text, from, backslashes - 1, '"');
        return from..string_end.min(line_end(text, from));
    }

    let from = next_line_start(text, header_end);
    let indent = indentation(&text[line..]);
    let mut end = from;
    while end < text.len() {
        let next = &text[end..line_end(text, end)];
        if !next.trim().is_empty() && indentation(next) <= indent {
            break;
        }
        end = next_line_start(text, end);
    }
    let first = from + indentation(&text[from..end]);
    first..first + text[first..end].trim_end_matches(['\r', '\n']).len()
}

/// Returns the scalars on the lines below a name: indented lines or list items that are not themselves mappings.
fn scalars_below(text: &str, line: usize, from: usize) -> Option<Range<usize>> {
    let indent = indentation(&text[line..]);
    let mut end = from;
    while end < text.len() {
        let next = &text[end..line_end(text, end)];
        let content = next.trim();
        let is_below = indentation(next) > indent || (indentation(next) == indent && content.starts_with("- "));
        let is_mapping = content.contains(": ") || content.ends_with(':');
        if !is_below || content.is_empty() || is_mapping {
            break;
        }
        end = next_line_start(text, end);
    }
    let end = from + text[from..end].trim_end_matches(['\r', '\n']).len();
    (end > from).then_some(from..end)
}

fn indentation(line: &str) -> usize {
    line.bytes().take_while(|byte| matches!(byte, b' ' | b'\t')).count()
}

fn next_line_start(text: &str, from: usize) -> usize {
    (line_end(text, from) + 1).min(text.len())
}

fn line_end(text: &str, from: usize) -> usize {
    text[from..].find('\n').map_or(text.len(), |index| from + index)
}
