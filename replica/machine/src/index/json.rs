//! Finds the parts of a JSON text without copying them.
//!
//! Which records an index holds is part of the replicated protocol. A library's parser could accept other texts in a
//! later version, and would build the whole value to reach one field. This one checks only what it must understand. It
//! skips a nested value by counting brackets, so no text can exhaust the stack.

/// A value, as its part of a text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Json<'a> {
    Null,
    Bool(bool),
    /// Any word that starts like a number.
    Number(&'a [u8]),
    /// What stands between the quotes.
    String(&'a [u8]),
    /// What follows the opening bracket.
    Array(&'a [u8]),
    Object(&'a [u8]),
}

/// The text is not JSON of the expected kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Malformed;

impl<'a> Json<'a> {
    /// Reads a whole text, which may start with a byte order mark.
    pub fn parse(text: &'a [u8]) -> Result<Self, Malformed> {
        let mut rest = text.strip_prefix("\u{feff}".as_bytes()).unwrap_or(text);
        let value = take_value(&mut rest)?;
        if rest.trim_ascii_start().is_empty() { Ok(value) } else { Err(Malformed) }
    }

    /// Passes each member of an object to `visit`. The name still has its escapes.
    pub fn members(self, mut visit: impl FnMut(&'a [u8], Json<'a>)) -> Result<(), Malformed> {
        let Json::Object(rest) = self else { return Err(Malformed) };
        each(rest, b'}', |rest| {
            let (Json::String(name), true) = (take_value(rest)?, take_byte(rest, b':')) else { return Err(Malformed) };
            take_value(rest).map(|value| visit(name, value))
        })
    }

    pub fn items(self) -> Result<Vec<Json<'a>>, Malformed> {
        let (Json::Array(rest), mut items) = (self, Vec::new()) else { return Err(Malformed) };
        each(rest, b']', |rest| take_value(rest).map(|item| items.push(item))).map(|()| items)
    }

    /// Returns the last member with this name, as the parsers of the SDKs do.
    pub fn member(self, wanted: &str) -> Result<Option<Json<'a>>, Malformed> {
        let mut found = None;
        self.members(|name, value| {
            let wanted = wanted.as_bytes();
            if if name.contains(&b'\\') { unescape(name).is_ok_and(|name| name == wanted) } else { name == wanted } {
                found = Some(value);
            }
        })
        .map(|()| found)
    }

    pub fn text(self) -> Result<String, Malformed> {
        let Json::String(escaped) = self else { return Err(Malformed) };
        String::from_utf8(unescape(escaped)?).map_err(|_| Malformed)
    }
}

/// Returns the UTF-8 of a string. An unpaired surrogate takes the three bytes of its code point.
pub(super) fn unescape(mut rest: &[u8]) -> Result<Vec<u8>, Malformed> {
    let mut text = Vec::with_capacity(rest.len());
    while let Some(&byte) = rest.split_off_first() {
        if byte != b'\\' {
            text.push(byte);
            continue;
        }
        match *rest.split_off_first().ok_or(Malformed)? {
            byte @ (b'"' | b'\\' | b'/') => text.push(byte),
            b'b' => text.push(8),
            b'f' => text.push(12),
            b'n' => text.push(b'\n'),
            b'r' => text.push(b'\r'),
            b't' => text.push(b'\t'),
            b'u' => {
                let unit = take_unit(&mut rest)?;
                let mut after_pair = rest.strip_prefix(b"\\u").unwrap_or_default();
                match char::decode_utf16([unit, take_unit(&mut after_pair).unwrap_or(0)]).next() {
                    Some(Ok(character)) => {
                        text.extend(character.encode_utf8(&mut [0; 4]).as_bytes());
                        rest = if character.len_utf16() == 2 { after_pair } else { rest };
                    }
                    _ => text.extend([0xed, 0x80 | (unit >> 6 & 0x3f) as u8, 0x80 | (unit & 0x3f) as u8]),
                }
            }
            _ => return Err(Malformed),
        }
    }
    Ok(text)
}

fn take_unit(rest: &mut &[u8]) -> Result<u16, Malformed> {
    let mut digits = rest.split_off(..4).ok_or(Malformed)?.iter().map(|digit| char::from(*digit).to_digit(16));
    digits.try_fold(0, |unit, digit| Ok(unit << 4 | digit.ok_or(Malformed)? as u16))
}

/// Calls `take` for each part of a list that ends with `close`.
fn each<'a>(
    mut rest: &'a [u8],
    close: u8,
    mut take: impl FnMut(&mut &'a [u8]) -> Result<(), Malformed>,
) -> Result<(), Malformed> {
    let mut is_first = true;
    while !take_byte(&mut rest, close) {
        if !std::mem::take(&mut is_first) && !take_byte(&mut rest, b',') {
            return Err(Malformed);
        }
        take(&mut rest)?;
    }
    Ok(())
}

fn take_byte(rest: &mut &[u8], byte: u8) -> bool {
    rest.trim_ascii_start().strip_prefix(&[byte]).map(|after| *rest = after).is_some()
}

fn take_value<'a>(rest: &mut &'a [u8]) -> Result<Json<'a>, Malformed> {
    *rest = rest.trim_ascii_start();
    if take_byte(rest, b'"') {
        return take_string(rest).map(Json::String);
    }
    if take_byte(rest, b'[') {
        return take_nested(rest).map(Json::Array);
    }
    if take_byte(rest, b'{') {
        return take_nested(rest).map(Json::Object);
    }
    let length = rest.iter().take_while(|byte| byte.is_ascii_alphanumeric() || b"+-.".contains(byte)).count();
    match rest.split_off(..length).unwrap_or_default() {
        b"null" => Ok(Json::Null),
        b"true" => Ok(Json::Bool(true)),
        b"false" => Ok(Json::Bool(false)),
        word @ [b'-' | b'0'..=b'9', ..] => Ok(Json::Number(word)),
        _ => Err(Malformed),
    }
}

fn take_string<'a>(rest: &mut &'a [u8]) -> Result<&'a [u8], Malformed> {
    let (text, mut length) = (*rest, 0);
    loop {
        match *text.get(length).ok_or(Malformed)? {
            b'"' => break,
            byte => length += if byte == b'\\' { 2 } else { 1 },
        }
    }
    *rest = &text[length + 1..];
    Ok(&text[..length])
}

fn take_nested<'a>(rest: &mut &'a [u8]) -> Result<&'a [u8], Malformed> {
    let (text, mut depth) = (*rest, 1usize);
    while depth > 0 {
        match rest.split_off_first().ok_or(Malformed)? {
            b'"' => _ = take_string(rest)?,
            b'[' | b'{' => depth += 1,
            b']' | b'}' => depth -= 1,
            _ => {}
        }
    }
    Ok(&text[..text.len() - rest.len()])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn field(text: &str) -> Result<Option<Json<'_>>, Malformed> {
        Json::parse(text.as_bytes())?.member("a")
    }

    #[test]
    fn member_is_found_past_nested_values_and_escapes() {
        for text in [
            r#"{"a":1}"#,
            "\u{feff} {\r\n\"a\" : 1\t \t}\n",
            r#"{"b":{"a":2,"c":["}\"]"]},"a":1,"d":"\\"}"#,
            r#"{"a":2,"\u0061":1}"#,
        ] {
            assert_eq!(field(text), Ok(Some(Json::Number(b"1"))), "{text}");
        }
        assert_eq!(field(r#"{"b":{"a":1},"A":1}"#), Ok(None));
        for text in
            ["", "1", "[]", r#"{"a":1"#, r#"{"a":1,}"#, r#"{"a" 1}"#, r#"{"a":1}}"#, r#"{"a":NaN}"#, r#"{"a":1]"#]
        {
            assert_eq!(field(text), Err(Malformed), "{text}");
        }
    }

    #[test]
    fn escapes_become_the_bytes_of_their_characters() {
        assert_eq!(unescape(br"\u00e9\ud83d\ude00\u0041\u0042\n\/").unwrap(), "é😀AB\n/".as_bytes());
        assert_eq!(unescape(br"\ud83d\u0041\ude00").unwrap(), b"\xed\xa0\xbdA\xed\xb8\x80");
        for text in [&br"\"[..], br"\x", br"\u12", br"\u+123"] {
            assert_eq!(unescape(text), Err(Malformed));
        }
    }
}
