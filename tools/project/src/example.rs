//! The examples that a new project can start from.

use std::fmt;
use std::str::FromStr;

use crate::Error;

/// A machine that exists in every language.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Example {
    /// A ledger with accounts and transfers.
    #[default]
    Bank,
    /// An order service that reserves stock and calls a payment provider.
    Orders,
}

impl Example {
    /// All examples.
    pub const ALL: &[Example] = &[Example::Bank, Example::Orders];

    /// Returns the lower-case name, which [`FromStr`] accepts.
    pub fn name(self) -> &'static str {
        match self {
            Example::Bank => "bank",
            Example::Orders => "orders",
        }
    }
}

impl fmt::Display for Example {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FromStr for Example {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let found = Self::ALL.iter().find(|example| example.name().eq_ignore_ascii_case(text));
        found.copied().ok_or_else(|| Error::UnknownExample(text.to_owned()))
    }
}
