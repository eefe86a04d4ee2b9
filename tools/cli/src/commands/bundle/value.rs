//! Finds the extent of the value that follows a secret's name.
//!
//! The text may be JSON, JSON nested in JSON, YAML, Rust debug output or a command line. Where the format is ambiguous,
//! the longer extent is chosen.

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
        from..quoted_end(text, from, backslashes, quote).0
    } else if rest.starts_with(['|', '>']) && block_head(rest).is_some() {
        block(text, line, start + block_head(rest)?)
    } else if rest.trim_start_matches('\r').starts_with('\n') {
        below(text, line, start + rest.find('\n')? + 1)?
    } else if rest.starts_with('{') || rest.starts_with('[') && rest[1..].trim_start().starts_with('{') {
        // The fields of a nested object are checked under their own names.
        return None;
    } else {
        let bare = bare_end(text, start, whole_line);
        start..balanced_end(text, start).map_or(bare, |end| end.max(bare))
    };
    (!NON_SECRETS.contains(&text[found.clone()].trim_end_matches(','))).then_some(found)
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
    let mut run = 0;
    let mut found = text[from..limit].char_indices().peekable();
    while let Some((index, c)) = found.next() {
        let closes = c == quote && run % (2 * (backslashes + 1)) == backslashes;
        run = if c == '\\' { run + 1 } else { 0 };
        if closes {
            match found.peek() {
                // YAML escapes a quote by doubling it, and a shell word can continue after a quote.
                Some((_, next)) if *next == quote => drop(found.next()),
                Some((_, next)) if next.is_alphanumeric() => {}
                _ => return (from + index - backslashes, from + index + 1),
            }
        }
    }
    (line_end, line_end)
}

/// Returns the end of an unquoted value.
fn bare_end(text: &str, start: usize, whole_line: bool) -> usize {
    let line = &text[start..line_end(text, start)];
    if whole_line {
        return start + line.trim_end().len();
    }
    let mut end = line.len();
    for (index, c) in line.char_indices() {
        let continues = || line[index + 1..].starts_with(char::is_alphanumeric);
        if c.is_whitespace() || matches!(c, '"' | '\'' | '`') && !continues() {
            end = index;
            break;
        }
    }
    start + line[..end].trim_end_matches([',', ';', ')', '}', ']', '>', '\\']).len()
}

/// Returns the end of a bracketed value such as `Some("…")`, `Token { … }` or `[…]`, if one is at `start`.
fn balanced_end(text: &str, start: usize) -> Option<usize> {
    let limit = text.floor_char_boundary(start + SPAN_BYTES_MAX);
    let word = text[start..limit].find(|c: char| !c.is_alphanumeric() && !"_:&".contains(c))?;
    let space = usize::from(word > 0 && text[start + word..].starts_with(" {"));
    let (mut at, mut depth) = (start + word + space, 0_usize);
    if !text[at..].starts_with(['(', '[', '{']) {
        return None;
    }
    while at < limit {
        if let Some((backslashes, quote)) = opening(&text[at..]) {
            at = quoted_end(text, at + backslashes + 1, backslashes, quote).1;
            continue;
        }
        let c = text[at..].chars().next()?;
        at += c.len_utf8();
        match c {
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
fn block_head(rest: &str) -> Option<usize> {
    let head = 1 + rest[1..].find(|c: char| !matches!(c, '0'..='9' | '+' | '-' | ' ' | '\t' | '\r'))?;
    rest[head..].starts_with(['\n', '\\', '#']).then_some(head)
}

/// Returns the lines of a block scalar, which are indented further than the name's line.
fn block(text: &str, line: usize, head: usize) -> Range<usize> {
    let backslashes = text[head..].bytes().take_while(|byte| *byte == b'\\').count();
    if backslashes > 0 {
        let head = head + backslashes + 1;
        return head..quoted_end(text, head, backslashes - 1, '"').0.min(line_end(text, head));
    }
    let from = (line_end(text, head) + 1).min(text.len());
    let indent = indentation(&text[line..]);
    let mut end = from;
    while end < text.len() {
        let next = &text[end..line_end(text, end)];
        if !next.trim().is_empty() && indentation(next) <= indent {
            break;
        }
        end = (line_end(text, end) + 1).min(text.len());
    }
    let first = from + indentation(&text[from..end]);
    first..first + text[first..end].trim_end_matches(['\r', '\n']).len()
}

/// Returns the scalars on the lines below a name: indented lines or list items that are not themselves mappings.
fn below(text: &str, line: usize, from: usize) -> Option<Range<usize>> {
    let indent = indentation(&text[line..]);
    let mut end = from;
    while end < text.len() {
        let next = &text[end..line_end(text, end)];
        let content = next.trim();
        let is_below = indentation(next) > indent || indentation(next) == indent && content.starts_with("- ");
        if !is_below || content.is_empty() || content.contains(": ") || content.ends_with(':') {
            break;
        }
        end = (line_end(text, end) + 1).min(text.len());
    }
    let end = from + text[from..end].trim_end_matches(['\r', '\n']).len();
    (end > from).then_some(from..end)
}

fn indentation(line: &str) -> usize {
    line.bytes().take_while(|byte| matches!(byte, b' ' | b'\t')).count()
}

fn line_end(text: &str, from: usize) -> usize {
    text[from..].find('\n').map_or(text.len(), |index| from + index)
}
