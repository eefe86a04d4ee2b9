//! Conversions of failures, events, code limits and the status of a state machine.

use bytes::Bytes;
use lockstep_types::{
    CodeId, CodeLimits, CodeUpload, Deployment, FailedMigration, Failure, FailureCode, FeatureLevel, MachineEvent,
    MachineStatus, StagedCode,
};

use crate::convert::{self, WireError, present};
use crate::v1;

/// Encodes the identity of code.
pub fn code_id_bytes(id: CodeId) -> Bytes {
    Bytes::copy_from_slice(&id.0)
}

/// Decodes the identity of code.
///
/// # Errors
/// The field is not 32 bytes long.
pub fn code_id(field: &'static str, bytes: &[u8]) -> Result<CodeId, WireError> {
    convert::array(field, bytes).map(CodeId)
}

impl From<Failure> for v1::Failure {
    fn from(Failure { code, detail }: Failure) -> Self {
        v1::Failure { code: code.name().to_owned(), detail, message: code.description().to_owned() }
    }
}

impl From<v1::Failure> for Failure {
    /// A code from a later release becomes [`FailureCode::Trapped`], with the sender's explanation as the detail.
    fn from(v1::Failure { code, detail, message }: v1::Failure) -> Self {
        match FailureCode::from_name(&code) {
            Some(code) => Failure { code, detail },
            None => Failure { code: FailureCode::Trapped, detail: format!("{code}: {message}").into() },
        }
    }
}

impl From<MachineEvent> for v1::Event {
    fn from(MachineEvent { sequence, topic, payload }: MachineEvent) -> Self {
        v1::Event { sequence, topic, payload }
    }
}

impl From<v1::Event> for MachineEvent {
    fn from(v1::Event { sequence, topic, payload }: v1::Event) -> Self {
        MachineEvent { sequence, topic, payload }
    }
}

impl From<CodeLimits> for v1::CodeLimits {
    fn from(CodeLimits { steps, memory_bytes }: CodeLimits) -> Self {
        v1::CodeLimits { steps, memory_bytes }
    }
}

impl From<v1::CodeLimits> for CodeLimits {
    /// Replaces zeros with the defaults. The result may still be [out of range](CodeLimits::is_valid).
    fn from(limits: v1::CodeLimits) -> Self {
        let default = CodeLimits::default();
        CodeLimits {
            steps: if limits.steps == 0 { default.steps } else { limits.steps },
            memory_bytes: if limits.memory_bytes == 0 { default.memory_bytes } else { limits.memory_bytes },
        }
    }
}

impl From<CodeUpload> for v1::StoredCode {
    fn from(CodeUpload { id, digest, size }: CodeUpload) -> Self {
        v1::StoredCode { sha256: code_id_bytes(id), packed_digest: convert::digest_bytes(&digest), packed_bytes: size }
    }
}

fn stored_code(code: Option<v1::StoredCode>) -> Result<Option<CodeUpload>, WireError> {
    let Some(code) = code else { return Ok(None) };
    Ok(Some(CodeUpload {
        id: code_id("code.sha256", &code.sha256)?,
        digest: convert::digest("code.packed_digest", &code.packed_digest)?,
        size: code.packed_bytes,
    }))
}

impl From<MachineStatus> for v1::MachineStatus {
    fn from(status: MachineStatus) -> Self {
        let Deployment { version, active, limits, previous, staged, failed } = status.deployment;
        v1::MachineStatus {
            feature_level: status.feature_level.get().into(),
            version,
            active: active.map(Into::into),
            limits: Some(limits.into()),
            previous: previous.map(Into::into),
            staged: staged.map(|staged| staged.upload.into()),
            staged_bytes: staged.map_or(0, |staged| staged.received),
            failed: failed.map(|failed| v1::FailedMigration {
                sha256: code_id_bytes(failed.id),
                limits: Some(failed.limits.into()),
                failure: Some(failed.failure.into()),
            }),
            last_event: status.last_event,
            compacted_event: status.compacted_event,
            timers: status.timers,
            idempotency_keys: status.idempotency_keys,
        }
    }
}

impl TryFrom<v1::MachineStatus> for MachineStatus {
    type Error = WireError;

    fn try_from(status: v1::MachineStatus) -> Result<Self, WireError> {
        let failed = |failed: v1::FailedMigration| {
            Ok(FailedMigration {
                id: code_id("failed.sha256", &failed.sha256)?,
                limits: failed.limits.unwrap_or_default().into(),
                failure: present("failed.failure", failed.failure)?.into(),
            })
        };
        Ok(MachineStatus {
            feature_level: FeatureLevel::new(u16::try_from(status.feature_level).unwrap_or(u16::MAX)),
            deployment: Deployment {
                version: status.version,
                active: stored_code(status.active)?,
                limits: status.limits.unwrap_or_default().into(),
                previous: stored_code(status.previous)?,
                staged: stored_code(status.staged)?.map(|upload| StagedCode { upload, received: status.staged_bytes }),
                failed: status.failed.map(failed).transpose()?,
            },
            last_event: status.last_event,
            compacted_event: status.compacted_event,
            timers: status.timers,
            idempotency_keys: status.idempotency_keys,
        })
    }
}
