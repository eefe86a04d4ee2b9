//! Finds the losses that only `Deserialize` shows, for `put_json`.
//!
//! Such a bound would break the programs that store a type without it, so it comes with the feature `exact-json`.

use serde::Serialize;

/// A value that [`put_json`](crate::Context::put_json) accepts.
///
/// With the feature `exact-json`, that is one with `Serialize` and `DeserializeOwned`, a slice of such, or a `str`.
/// Without it, `Serialize` is enough.
#[diagnostic::on_unimplemented(
    message = "`put_json` cannot check that a `{Self}` comes back from the store",
    note = "derive `Serialize` and `Deserialize` for a type that owns its data, or write `put(key, to_json(&value))`"
)]
pub trait Stored: Serialize {
    /// Returns the JSON form, or the reason why it would not be read as this value.
    #[doc(hidden)]
    #[track_caller]
    fn to_stored(&self) -> Result<Vec<u8>, String> {
        Ok(super::encode(self, true))
    }
}

#[cfg(not(feature = "exact-json"))]
impl<T: Serialize + ?Sized> Stored for T {}

#[cfg(feature = "exact-json")]
mod exact {
    use std::mem::discriminant;

    use serde::Serialize;
    use serde::de::DeserializeOwned;

    use super::Stored;
    use crate::encoding::{decode, encode_traced};

    impl Stored for str {}

    impl<T: Serialize + DeserializeOwned> Stored for T {
        fn to_stored(&self) -> Result<Vec<u8>, String> {
            checked(self, |copy: &T| (discriminant(copy) == discriminant(self)).then_some(copy))
        }
    }

    impl<T: Serialize + DeserializeOwned> Stored for [T] {
        fn to_stored(&self) -> Result<Vec<u8>, String> {
            checked(self, |copy: &Vec<T>| Some(copy.as_slice()))
        }
    }

    /// Decodes the JSON as a `C`, and compares what the value and the copy serialize. Most types lack `PartialEq`.
    #[track_caller]
    fn checked<T: Serialize + ?Sized, C: DeserializeOwned>(
        value: &T,
        as_value: impl FnOnce(&C) -> Option<&T>,
    ) -> Result<Vec<u8>, String> {
        let (json, trace) = encode_traced(value);
        let copy: C = decode(&json).map_err(|error| format!("it could not be read again: {error}"))?;
        match as_value(&copy).map(encode_traced) {
            Some((other, other_trace)) if other_trace == trace && is_permutation(&json, &other) => Ok(json),
            _ => Err("it would be read as another".to_owned()),
        }
    }

    /// The entries of a `HashMap` or a `HashSet` return in another order.
    fn is_permutation(a: &[u8], b: &[u8]) -> bool {
        let counts = |bytes: &[u8]| {
            let mut counts = [0usize; 256];
            bytes.iter().for_each(|byte| counts[usize::from(*byte)] += 1);
            counts
        };
        a == b || counts(a) == counts(b)
    }
}
