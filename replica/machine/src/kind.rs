//! The state machines that a genesis can name.

use std::str::FromStr;

use lockstep_types::Genesis;

use crate::{KeyValue, KeyValueWithFaults, MachineError};

/// The parsed form of [`Genesis::machine`].
///
/// The enum is exhaustive, so that the compiler finds each choice that a new machine affects. That is why it is not in
/// `lockstep-types`, whose types are part of the client library's API.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MachineKind {
    /// The key-value store.
    KeyValue,
    /// The key-value store, with requests that inject faults.
    KeyValueWithFaults,
    /// A user's WebAssembly code.
    Wasm,
    /// The store behind etcd's API.
    Etcd,
}

impl MachineKind {
    /// Returns whether the machine's requests are those of the key-value store.
    pub fn is_key_value(self) -> bool {
        match self {
            MachineKind::KeyValue | MachineKind::KeyValueWithFaults => true,
            MachineKind::Wasm | MachineKind::Etcd => false,
        }
    }
}

impl FromStr for MachineKind {
    type Err = MachineError;

    fn from_str(name: &str) -> Result<Self, MachineError> {
        match name {
            KeyValue::NAME => Ok(MachineKind::KeyValue),
            KeyValueWithFaults::NAME => Ok(MachineKind::KeyValueWithFaults),
            Genesis::WASM => Ok(MachineKind::Wasm),
            Genesis::ETCD => Ok(MachineKind::Etcd),
            name => Err(MachineError::Unknown { name: name.into() }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_names_of_a_valid_genesis_have_a_kind() {
        for name in Genesis::MACHINES {
            assert_eq!(format!("{:?}", name.parse::<MachineKind>().unwrap()), name);
        }
        assert_eq!("Sql".parse::<MachineKind>(), Err(MachineError::Unknown { name: "Sql".into() }));
    }
}
