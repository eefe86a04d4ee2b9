//! Walks the chain of an error's sources.
//!
//! Network libraries wrap the informative error in several generic ones: "transport error", caused by "tcp connect
//! error", caused by "Connection refused".

use alloc::string::{String, ToString};
use core::error::Error;
use core::iter::successors;

/// Returns `error`, then its source, then the source of that one, and so on.
pub fn chain<'a>(error: &'a (dyn Error + 'static)) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    successors(Some(error), |&error| error.source())
}

/// Returns the last error of the [`chain`].
pub fn innermost<'a>(error: &'a (dyn Error + 'static)) -> &'a (dyn Error + 'static) {
    chain(error).last().unwrap_or(error)
}

/// Formats the whole [`chain`] on one line.
pub fn describe(error: &(dyn Error + 'static)) -> String {
    let mut text = error.to_string();
    for cause in chain(error).skip(1) {
        let message = cause.to_string();
        // Some errors include their cause in their own text.
        if !text.contains(&message) {
            text.push_str(": ");
            text.push_str(&message);
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, thiserror::Error)]
    #[error("{0}")]
    struct Layer(&'static str, #[source] Option<Box<Layer>>);

    fn wrap(message: &'static str, source: Layer) -> Layer {
        Layer(message, Some(Box::new(source)))
    }

    #[test]
    fn description_names_each_cause_once() {
        let error = wrap("transport error", wrap("cannot connect (refused)", Layer("refused", None)));
        assert_eq!(describe(&error), "transport error: cannot connect (refused)");
        assert_eq!(innermost(&error).to_string(), "refused");
        assert_eq!(innermost(&Layer("alone", None)).to_string(), "alone");
    }
}
