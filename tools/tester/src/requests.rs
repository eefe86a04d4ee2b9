//! The requests file (`docs/reference/machine-test.md#requests-file`).
//!
//! A line is a JSON request, a `#` comment or an `@` directive. No JSON value starts with either character, so a JSON
//! Lines file is valid as it is. Any other line is an error, because it is more likely a mistake than a request.

use bytes::Bytes;
use lockstep_types::limits::REQUEST_BYTES_MAX;
use lockstep_types::outbox::{HttpResponse, REASON_BYTES_MAX, is_name};
use lockstep_types::{Caller, CallerRole};
use serde::de::IgnoredAny;
use serde_json::{Map, Value};
use thiserror::Error;

use crate::text::Excerpt;

/// The issuer of a user whose `@caller` names none. `lockstep token` has the same one.
pub const TEST_ISSUER: &str = "urn:lockstep:test";

/// The longest wait: ten years.
const WAIT_MS_MAX: u64 = 3650 * DAY_MS;
const DAY_MS: u64 = 86_400_000;

/// The contents of a requests file. The default has no lines, and tests only the migration.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Requests {
    lines: Vec<Line>,
}

/// A line that is not blank, a comment or a header.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Line {
    /// The position in the file, from 1.
    pub number: usize,
    /// The text, without surrounding white space.
    pub text: Bytes,
    /// The meaning.
    pub action: Action,
    /// The caller that the last `@caller` has named.
    pub caller: Caller,
}

/// The meaning of a line.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Action {
    /// Executes a request.
    Call(Bytes),
    /// Sends a query.
    Query(Bytes),
    /// Lets this many milliseconds pass.
    Wait(u64),
    /// Marks the point at which the new code replaces the old code.
    Upgrade,
    /// Names the caller of the requests and queries that follow.
    Caller(Caller),
    /// Makes an attempt at a message.
    Answer(Answer),
}

/// What a line answers in place of a destination.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Answer {
    /// The name of the destination.
    pub destination: String,
    /// The id of the message, or `None` for the oldest one that is ready.
    pub id: Option<u64>,
    /// The response, or the reason why there is none.
    pub result: Result<HttpResponse, String>,
    /// What else is known about the attempt.
    pub kind: AnswerKind,
}

/// How an attempt ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum AnswerKind {
    /// It brings a response, or the worker gives up although the destination may have acted.
    Final,
    /// It does not reach the destination, and the worker gives up.
    Unsent,
    /// Its response is lost, and the delivery goes on.
    Lost,
}

/// The reason why a requests file is invalid.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("{}{message}", line.map(|line| format!("line {line}: ")).unwrap_or_default())]
#[non_exhaustive]
pub struct ParseError {
    /// The number of the invalid line, or `None` if the error concerns the whole file.
    pub line: Option<usize>,
    /// The problem and its remedy.
    pub message: String,
}

impl Requests {
    /// Parses a file in UTF-8 or UTF-16, with any line endings.
    ///
    /// # Errors
    /// A line is invalid, or the file has neither a request nor a query.
    pub fn parse(file: &[u8]) -> Result<Requests, ParseError> {
        let mut lines: Vec<Line> = Vec::new();
        let text = decode(file)?;
        let mut caller = Caller::ANONYMOUS;
        for (number, text) in (1..).zip(split_lines(&text)) {
            // Files that were concatenated have a byte order mark on later lines too.
            let text = text.trim_matches(|character: char| character.is_whitespace() || character == '\u{feff}');
            if text.is_empty() || text.starts_with('#') {
                continue;
            }
            let error = |message| ParseError { line: Some(number), message };
            if let ("@header", header) = first_word(text) {
                add_header(lines.last_mut(), header).map_err(error)?;
                continue;
            }
            let action = parse_line(text).map_err(error)?;
            match &action {
                Action::Caller(next) => caller = next.clone(),
                Action::Call(_) if caller.role() == CallerRole::Read => {
                    return Err(error("a caller with the role read can send only queries".into()));
                }
                _ => {}
            }
            if action == Action::Upgrade
                && let Some(first) = lines.iter().find(|line| line.action == Action::Upgrade)
            {
                return Err(error(format!("a file can have only one @upgrade, and line {} has one", first.number)));
            }
            lines.push(Line { number, text: Bytes::copy_from_slice(text.as_bytes()), action, caller: caller.clone() });
        }

        let has_requests = lines.iter().any(|line| matches!(line.action, Action::Call(_) | Action::Query(_)));
        if !has_requests {
            return Err(ParseError { line: None, message: "the file has no requests; write one on each line".into() });
        }
        Ok(Requests { lines })
    }

    /// Returns the lines in order.
    pub fn lines(&self) -> &[Line] {
        &self.lines
    }
}

/// Decodes the file. Windows PowerShell writes UTF-16, which a byte order mark or the zero half of its first character
/// gives away.
fn decode(file: &[u8]) -> Result<String, ParseError> {
    let unit = match file {
        [0xff, 0xfe, 0, 0, ..] | [0, 0, ..] | [_, 0, 0, 0, ..] => {
            return Err(ParseError { line: None, message: "the file is UTF-32 or binary; save it as UTF-8".into() });
        }
        [0, b'a', b's', b'm', ..] => {
            return Err(ParseError { line: None, message: "the file is WebAssembly, not a list of requests".into() });
        }
        [0xff, 0xfe, ..] | [_, 0, ..] => u16::from_le_bytes,
        [0xfe, 0xff, ..] | [0, _, ..] => u16::from_be_bytes,
        _ => {
            return String::from_utf8(file.to_vec()).map_err(|error| {
                invalid_text(&String::from_utf8_lossy(&file[..error.utf8_error().valid_up_to()]), "UTF-8")
            });
        }
    };
    let (units, rest) = file.as_chunks();
    let mut text = String::with_capacity(units.len());
    for character in char::decode_utf16(units.iter().copied().map(unit)) {
        text.push(character.map_err(|_| invalid_text(&text, "UTF-16"))?);
    }
    if rest.is_empty() { Ok(text) } else { Err(invalid_text(&text, "UTF-16")) }
}

fn invalid_text(before: &str, encoding: &str) -> ParseError {
    let message =
        format!("the text is not valid {encoding}; save the file as UTF-8, and use @call-hex for binary data");
    ParseError { line: Some(split_lines(before).count()), message }
}

/// Splits at LF, CRLF and CR.
fn split_lines(text: &str) -> impl Iterator<Item = &str> {
    text.split('\n').flat_map(|line| line.trim_end_matches('\r').split('\r'))
}

fn parse_line(text: &str) -> Result<Action, String> {
    if !text.starts_with('@') {
        check_json(text)?;
        return body(text.into()).map(Action::Call);
    }
    let (directive, argument) = first_word(text);
    match directive {
        "@call" => body(argument.into()).map(Action::Call),
        "@query" => body(argument.into()).map(Action::Query),
        "@call-hex" => body(parse_hex(argument)?).map(Action::Call),
        "@query-hex" => body(parse_hex(argument)?).map(Action::Query),
        "@wait" => parse_duration(argument).map(Action::Wait),
        "@caller" => parse_caller(argument).map(Action::Caller),
        "@answer" => parse_answer(argument, AnswerKind::Final, |text| parse_response(text).map(Ok)),
        "@fail" => parse_answer(argument, AnswerKind::Final, |text| parse_reason(directive, text).map(Err)),
        "@fail-unsent" => parse_answer(argument, AnswerKind::Unsent, |text| parse_reason(directive, text).map(Err)),
        "@lose" => parse_answer(argument, AnswerKind::Lost, |text| match text {
            "" => Ok(Err("the response was lost".into())),
            _ => Err("@lose takes only a destination or one of its messages".into()),
        }),
        "@upgrade" if argument.is_empty() => Ok(Action::Upgrade),
        "@upgrade" => Err("@upgrade takes no argument; name the old code with --against".into()),
        _ => Err(format!(
            "unknown directive {}; use @call, @query, @call-hex, @query-hex, @caller, @answer, @header, @fail, \
             @fail-unsent, @lose, @wait or @upgrade",
            Excerpt::new(directive.as_bytes())
        )),
    }
}

/// Splits a text into its first word and the rest.
fn first_word(text: &str) -> (&str, &str) {
    text.split_once(char::is_whitespace).map_or((text, ""), |(word, rest)| (word, rest.trim_start()))
}

fn parse_caller(text: &str) -> Result<Caller, String> {
    let (role, name) = first_word(text);
    if role == "user" {
        return parse_user(name);
    }
    if text == "guest" {
        return Ok(Caller::GUEST);
    }
    if name.len() > Caller::NAME_BYTES_MAX {
        return Err(format!("a name has at most {} bytes", Caller::NAME_BYTES_MAX));
    }
    match CallerRole::OF_CLIENTS.into_iter().find(|known| known.name() == role) {
        // An anonymous caller must have no name, and any other must have one.
        Some(role) if name.is_empty() == (role == CallerRole::Anonymous) => Ok(Caller::new(name, role)),
        _ => Err(
            "@caller needs anonymous, guest, user and a subject, or the role read, write or admin and a name, as in \
                  @caller user ada"
                .into(),
        ),
    }
}

/// Parses `SUBJECT` or `ISSUER#SUBJECT`, and then the claims, if there are any.
fn parse_user(text: &str) -> Result<Caller, String> {
    const USAGE: &str = r#"@caller user needs a subject, and may have claims, as in @caller user ada {"name":"Ada"}"#;
    let (name, claims) = first_word(text);
    let (issuer, subject) = name.split_once('#').unwrap_or((TEST_ISSUER, name));
    if issuer.is_empty() || subject.is_empty() || name.starts_with('{') {
        return Err(USAGE.into());
    }
    // A replica passes the claims on in this compact form too.
    let claims = match claims {
        "" => Map::new(),
        claims => serde_json::from_str(claims).map_err(|_| format!("the claims are not a JSON object; {USAGE}"))?,
    };
    Caller::user(issuer, subject, &Value::Object(claims).to_string()).ok_or_else(|| {
        format!("a user's name and claims must have less than {} bytes together", Caller::USER_BYTES_MAX)
    })
}

/// Parses `DESTINATION` or `DESTINATION/ID`, and leaves the rest of the text to `result`.
fn parse_answer(
    text: &str,
    kind: AnswerKind,
    result: impl Fn(&str) -> Result<Result<HttpResponse, String>, String>,
) -> Result<Action, String> {
    let (message, rest) = first_word(text);
    let (destination, id) = match message.split_once('/') {
        Some((destination, id)) => (destination, Some(id)),
        None => (message, None),
    };
    match id.map(str::parse).transpose() {
        Ok(id) if is_name(destination) => {
            Ok(Action::Answer(Answer { destination: destination.into(), id, result: result(rest)?, kind }))
        }
        _ => Err("name a destination or one of its messages, as in payments or payments/2".into()),
    }
}

fn parse_response(text: &str) -> Result<HttpResponse, String> {
    let (status, body) = first_word(text);
    let status = status.parse().map_err(|_| "@answer needs a destination and a status, as in @answer payments 200")?;
    let response = HttpResponse::new(status, Vec::new(), body.to_owned());
    response.check()?;
    Ok(response)
}

fn parse_reason(directive: &str, text: &str) -> Result<String, String> {
    match text.len() {
        1..=REASON_BYTES_MAX => Ok(text.into()),
        _ => Err(format!("{directive} needs a destination and a reason of at most {REASON_BYTES_MAX} bytes")),
    }
}

/// Adds a header to the response on the previous line.
fn add_header(previous: Option<&mut Line>, text: &str) -> Result<(), String> {
    let Some(Line { action: Action::Answer(Answer { result: Ok(response), .. }), .. }) = previous else {
        return Err("@header must follow an @answer".into());
    };
    let header = text.split_once(':').filter(|(name, _)| !name.is_empty() && !name.contains(char::is_whitespace));
    let (name, value) = header.ok_or("@header needs a name and a value, as in @header Location: /charges/7")?;
    response.headers.push((name.to_ascii_lowercase(), value.trim_start().into()));
    Ok(response.check()?)
}

fn check_json(text: &str) -> Result<(), String> {
    serde_json::from_str::<IgnoredAny>(text).map(drop).map_err(|error| match error.is_eof() {
        true => "the JSON value is incomplete; write each request on one line".into(),
        false => format!(
            "invalid JSON at column {}; start a query with @query, a comment with #, and a request that is not JSON \
             with @call",
            error.column()
        ),
    })
}

fn body(bytes: Vec<u8>) -> Result<Bytes, String> {
    match bytes.len() {
        0..=REQUEST_BYTES_MAX => Ok(bytes.into()),
        length => Err(format!("the request has {length} bytes, but the limit is {REQUEST_BYTES_MAX}")),
    }
}

fn parse_hex(text: &str) -> Result<Vec<u8>, String> {
    let digits = text
        .chars()
        .filter(|character| !character.is_whitespace())
        .map(|character| character.to_digit(16).ok_or_else(|| format!("{character:?} is not a hexadecimal digit")));
    match digits.collect::<Result<Vec<u32>, String>>()?.as_chunks() {
        (pairs, []) => Ok(pairs.iter().map(|[high, low]| (high << 4 | low) as u8).collect()),
        _ => Err("the number of hexadecimal digits is odd; write two for each byte".into()),
    }
}

/// Parses a duration such as `30s` or `1m30s` into milliseconds. Request files may repeat units and give them in any
/// order, which jiff refuses.
fn parse_duration(text: &str) -> Result<u64, String> {
    const USAGE: &str = "@wait needs a whole number and one of the units ms, s, m, h and d, as in 30s or 1m30s";
    let mut rest = text;
    // An overflow makes this `None`. The loop goes on, so that an error in the syntax is reported first.
    let mut milliseconds = Some(0_u64);
    loop {
        let number_end = rest.find(|character: char| !character.is_ascii_digit()).ok_or(USAGE)?;
        let (number, tail) = rest.split_at(number_end);
        if number.is_empty() {
            return Err(USAGE.into());
        }
        let unit_end = tail.find(|character: char| character.is_ascii_digit()).unwrap_or(tail.len());
        let (unit, tail) = tail.split_at(unit_end);
        let unit_ms = match unit.trim() {
            "ms" => 1,
            "s" => 1_000,
            "m" => 60_000,
            "h" => 3_600_000,
            "d" => DAY_MS,
            _ => return Err(USAGE.into()),
        };
        milliseconds = milliseconds.and_then(|sum| {
            let count: u64 = number.parse().ok()?;
            count.checked_mul(unit_ms)?.checked_add(sum)
        });
        rest = tail;
        if rest.is_empty() {
            break;
        }
    }
    milliseconds.filter(|wait| *wait <= WAIT_MS_MAX).ok_or_else(|| "@wait can let at most 3650d pass".into())
}
