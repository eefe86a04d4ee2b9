//! Parsers for the values of options.

use std::time::Duration;

use jiff::fmt::friendly::SpanParser;
use lockstep_types::ServiceId;
use regex::Regex;

/// The longest accepted duration. Adding it to an `Instant` cannot overflow.
const DURATION_MAX: Duration = Duration::from_millis(u64::MAX);

/// Removes the whitespace around an address, and the scheme and final slash of an `http://` URL.
pub fn host_and_port(address: &str) -> &str {
    match address.trim().split_once("://") {
        Some((scheme, rest)) if scheme.eq_ignore_ascii_case("http") && !rest.trim_matches('/').is_empty() => {
            rest.trim_end_matches('/')
        }
        _ => address.trim(),
    }
}

/// Parses a count that cannot be 0. clap's own message for such a range quotes the largest integer.
///
/// # Errors
/// Fails if the text is not a positive whole number.
pub fn positive(text: &str) -> Result<u64, &'static str> {
    text.parse().ok().filter(|count| *count > 0).ok_or("expected a whole number of at least 1")
}

/// Parses a duration such as `500ms`, `1.5s` or `1m30s`.
///
/// # Errors
/// Fails if the text is malformed, or the duration is negative or longer than [`DURATION_MAX`].
pub fn duration(text: &str) -> Result<Duration, String> {
    // jiff also accepts prose such as "1 hour ago", which makes no sense for a timeout.
    let parse = |text: &str| {
        if text.contains(char::is_whitespace) {
            return None;
        }
        SpanParser::new().parse_unsigned_duration(text).ok()
    };

    // jiff limits the number of digits, and counts leading zeros. One zero stays, for `0s` and `0.5s`.
    let leading_zeros = text.len() - text.trim_start_matches('0').len();
    let shortened = &text[leading_zeros.saturating_sub(1)..];
    if let Some(duration) = parse(shortened)
        && duration <= DURATION_MAX
    {
        return Ok(duration);
    }

    // jiff's errors do not separate bad values from bad syntax, so check the syntax with every number set to 1.
    let shape = Regex::new("[0-9]+").expect("a valid pattern").replace_all(text, "1");
    Err(if parse(&shape).is_some() {
        format!("duration {text:?} is out of range")
    } else if shape.strip_prefix('-').and_then(parse).is_some() {
        format!("duration {text:?} must not be negative")
    } else {
        format!("{text:?} is not a valid duration; use a number and a unit, such as 500ms, 10s, 2m or 1h")
    })
}

/// Parses a service ID.
pub(crate) fn service_id(text: &str) -> Result<ServiceId, String> {
    ServiceId::parse(text).ok_or_else(|| format!("{text:?} is not a valid service ID; expected 32 hexadecimal digits"))
}

/// Parses the name of a destination or a backfill.
pub fn name(text: &str) -> Result<String, &'static str> {
    if !lockstep_types::outbox::is_name(text) {
        return Err("expected 1 to 63 letters, digits, -, _ and .");
    }
    Ok(text.to_owned())
}

/// Parses an RFC 3339 time.
pub fn time(text: &str) -> Result<lockstep_types::LogTime, &'static str> {
    let invalid = "expected an RFC 3339 time with its offset, such as 2026-03-01T09:30:00Z";
    let time: jiff::Timestamp = text.parse().map_err(|_| invalid)?;
    let millis = time.as_millisecond().try_into().map_err(|_| invalid)?;
    Ok(lockstep_types::LogTime::from_millis(millis))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duration_units_are_parsed() {
        assert_eq!(duration("500ms"), Ok(Duration::from_millis(500)));
        assert_eq!(duration("10s"), Ok(Duration::from_secs(10)));
        assert_eq!(duration("2m"), Ok(Duration::from_secs(120)));
        assert_eq!(duration("1h"), Ok(Duration::from_secs(3600)));
        assert_eq!(duration("0s"), Ok(Duration::ZERO));
        assert_eq!(duration("0000000000000000000000007m"), Ok(Duration::from_secs(420)));
        assert_eq!(duration("1.5s"), Ok(Duration::from_millis(1500)));
        assert_eq!(duration("1m30s"), Ok(Duration::from_secs(90)));
        assert_eq!(duration("18446744073709551615ms"), Ok(DURATION_MAX));
        assert_eq!(duration("5124095576030h"), Ok(Duration::from_secs(5_124_095_576_030 * 3600)));
    }

    #[test]
    fn invalid_duration_is_rejected_with_its_cause() {
        for (texts, cause) in [
            (&["", "10", "s", "10 s", "1d", "soon"][..], "is not a valid duration"),
            (&["-1s"], "must not be negative"),
            (&["99999999999999999999s", "18446744073709551615h", "5124095576031h"], "is out of range"),
        ] {
            for text in texts {
                let error = duration(text).expect_err(text);
                assert!(error.contains(cause), "{error}");
            }
        }
    }
}
