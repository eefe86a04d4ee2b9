//! The operator's CA and the state of its rotation, as stored in the CA's Secret.

use std::time::{Duration, SystemTime};

use k8s_openapi::api::core::v1::Secret;
use lockstep_tls::{Authority, CERTIFICATE_FILE, KEY_FILE, TlsError, Validity};
use serde::{Deserialize, Serialize};

use super::store::{Entries, entry};

/// The lifetime of a CA, which is ten years.
const CA_LIFETIME: Duration = Duration::from_secs(315_360_000);
/// The entry that holds the [`State`].
const STATE_ENTRY: &str = "state.json";

/// The contents of the CA's Secret.
#[derive(Debug)]
pub struct Ca {
    /// The CA that issues new certificates. The key of its predecessor is not kept.
    pub authority: Authority,
    /// The progress of the rotation.
    pub state: State,
}

/// What the operator must remember about a CA.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct State {
    /// The value of `spec.tls.caGeneration` that the CA stands for.
    pub generation: i64,
    /// The rotation in progress.
    pub rotation: Option<Rotation>,
}

/// The transition from earlier CAs to the current one.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Rotation {
    /// The current phase.
    pub phase: Phase,
    /// The certificates of the earlier CAs, which are still trusted.
    pub previous: String,
    /// The certificate with which the predecessor vouches for the current CA. Empty if its key was lost.
    pub cross_signed: String,
    /// The time at which all Secrets had the files of this phase, in seconds since 1970. The overlap starts then.
    pub since: Option<u64>,
}

/// A phase of a rotation. Each ends when all replicas have loaded its files and the overlap has passed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Phase {
    /// Holders keep their certificates and learn to trust the current CA. This replaces cross-signing if the
    /// predecessor's key was lost.
    Trusting,
    /// Holders get certificates from the current CA.
    Replacing,
}

impl Ca {
    /// Creates a CA that has no predecessor.
    pub fn generate(generation: i64, now: SystemTime) -> Result<Self, TlsError> {
        let authority = Authority::generate(Validity::starting(now, CA_LIFETIME))?;
        Ok(Ca { authority, state: State { generation, rotation: None } })
    }

    /// Creates the next CA, and vouches for it.
    pub fn successor(&self, generation: i64, now: SystemTime) -> Result<Self, TlsError> {
        let mut next = Ca::generate(generation, now)?;
        next.state.rotation = Some(Rotation {
            phase: Phase::Replacing,
            previous: self.authority.certificate().to_owned(),
            cross_signed: self.authority.cross_sign(&next.authority)?,
            since: None,
        });
        Ok(next)
    }

    /// Reads the Secret.
    pub fn read(secret: &Secret) -> Result<Self, String> {
        let text = |name| entry(secret, name).map(String::from_utf8_lossy);
        let certificate = text(CERTIFICATE_FILE)?;
        let key = text(KEY_FILE)?;
        let state = text(STATE_ENTRY)?;
        let authority = Authority::from_pem(&certificate, &key).map_err(|error| error.to_string())?;
        let state = serde_json::from_str(&state).map_err(|error| format!("{STATE_ENTRY}: {error}"))?;
        Ok(Ca { authority, state })
    }

    /// Returns the entries of the Secret for this CA in `state`.
    pub fn entries(&self, state: &State) -> Entries {
        Entries::from([
            (CERTIFICATE_FILE, self.authority.certificate().into()),
            (KEY_FILE, self.authority.key().into()),
            (STATE_ENTRY, serde_json::to_vec(state).expect("the state serializes")),
        ])
    }

    /// Returns the phase of the rotation, if one is in progress.
    pub fn phase(&self) -> Option<Phase> {
        self.state.rotation.as_ref().map(|rotation| rotation.phase)
    }

    /// Returns the CA certificates that holders should trust.
    pub fn bundle(&self) -> Vec<u8> {
        let previous = self.state.rotation.as_ref().map_or("", |rotation| &rotation.previous);
        [self.authority.certificate(), previous].concat().into()
    }

    /// Returns the chain that the holder of `certificate` should present.
    pub fn chain(&self, certificate: &str) -> Vec<u8> {
        let cross_signed = self.state.rotation.as_ref().map_or("", |rotation| &rotation.cross_signed);
        [certificate, cross_signed].concat().into()
    }
}
