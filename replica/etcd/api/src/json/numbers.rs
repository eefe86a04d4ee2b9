//! Keeps the numbers of a JSON message exact.
//!
//! The parser reads a number with an exponent or a fraction as a float, which has only 53 bits. Lua's encoders write
//! every large integer in that way. etcd's messages have no floats, so such a number is rewritten before it is parsed.

/// The digits of the largest 64-bit integer.
const DIGITS_MAX: usize = 20;
/// The length up to which a number without an exponent or a fraction always fits in 64 bits.
const SAFE_BYTES_MAX: usize = 18;
/// The replacements for a fraction and for a number beyond 64 bits, which a float could round to a valid value. Every
/// field refuses them, and an unknown field is still ignored.
const FRACTION: &str = "0.5";
const TOO_LARGE: &str = "1e99";

/// Returns whether a byte outside of a string can belong to a number.
pub(super) fn is_numeric(byte: u8) -> bool {
    matches!(byte, b'0'..=b'9' | b'-' | b'+' | b'.' | b'e' | b'E')
}

/// Returns the text that replaces a token, unless the parser reads it exactly or refuses it.
pub(super) fn exact(token: &[u8]) -> Option<String> {
    let is_short_integer = token.len() <= SAFE_BYTES_MAX && token.iter().all(|byte| matches!(byte, b'0'..=b'9' | b'-'));
    if is_short_integer {
        return None;
    }
    let token = std::str::from_utf8(token).ok()?;
    serde_json::from_str::<serde_json::Number>(token).ok()?;

    // For example, `-1.250e4` has the digits 1250, of which 125 are significant. Two zeros follow them: -12500.
    let (sign, unsigned) = token.strip_prefix('-').map_or(("", token), |rest| ("-", rest));
    let (mantissa, exponent) = unsigned.split_once(['e', 'E']).unwrap_or((unsigned, "0"));
    let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
    let digits = [whole, fraction].concat();
    let significant = digits.trim_matches('0');
    if significant.is_empty() {
        return Some("0".to_owned());
    }
    // The parser has refused a huge positive exponent.
    let exponent = exponent.parse::<i32>().unwrap_or(i32::MIN);
    let trailing_zeros = digits.len() - digits.trim_end_matches('0').len();
    let power_of_ten = i64::from(exponent) + trailing_zeros as i64 - fraction.len() as i64;
    let Ok(zeros) = usize::try_from(power_of_ten) else {
        return Some(FRACTION.to_owned());
    };

    if significant.len() + zeros > DIGITS_MAX {
        return Some(TOO_LARGE.to_owned());
    }
    let integer = [sign, significant, &"0".repeat(zeros)].concat();
    let fits = integer.parse::<i64>().is_ok() || integer.parse::<u64>().is_ok();
    Some(if fits { integer } else { TOO_LARGE.to_owned() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn number_keeps_its_value_or_becomes_invalid() {
        for (token, expected) in [
            ("7.5878697345679e+18", Some("7587869734567900000")),
            ("-9007199254740993.0", Some("-9007199254740993")),
            ("18446744073709551615", Some("18446744073709551615")),
            ("1200E-2", Some("12")),
            ("0.05e2", Some("5")),
            ("-0.0e-99999999999", Some("0")),
            ("9007199254740993.5", Some(FRACTION)),
            ("1e-99999999999", Some(FRACTION)),
            ("18446744073709551616", Some(TOO_LARGE)),
            ("-9223372036854775809", Some(TOO_LARGE)),
            ("1e300", Some(TOO_LARGE)),
            ("-17", None),
            ("01.0", None),
            ("1e99999999999", None),
            ("e", None),
        ] {
            assert_eq!(exact(token.as_bytes()).as_deref(), expected, "{token}");
        }
    }
}
