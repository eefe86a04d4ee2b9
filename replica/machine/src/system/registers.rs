//! The scalar part of the system state, and its canonical encoding.

use std::num::NonZeroU64;

use lockstep_types::codec::{Reader, Writer};
use lockstep_types::{
    Capacity, CodeId, CodeLimits, CodeUpload, DecodeError, Deployment, FailedMigration, Failure, FeatureLevel, LogTime,
    Quota, StagedCode,
};

use crate::snapshot::COUNT_MAX;

/// The values that are stored in the head of a snapshot and hashed into every execution digest. At
/// [`FeatureLevel::BASE`] they keep their defaults and are neither stored nor hashed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Registers {
    pub level: FeatureLevel,
    /// The timestamp of the last block.
    pub log_time: LogTime,
    /// The service clock in microseconds.
    pub clock: u64,
    /// The sequence number of the newest event.
    pub last_event: u64,
    /// The number of the newest idempotency key.
    pub last_key: u64,
    pub deployment: Deployment,
    /// Stored and hashed from [`FeatureLevel::QUOTAS`] on.
    pub quota: Quota,
}

impl Registers {
    pub fn write(&self, out: &mut Writer) {
        let Registers { level, log_time, clock, last_event, last_key, deployment, quota } = self;
        out.u16(level.get()).u64(log_time.as_millis()).u64(*clock).u64(*last_event).u64(*last_key);
        let Deployment { version, active, limits, previous, staged, failed } = deployment;
        limits.write(out.u64(*version));
        for upload in [active, previous] {
            write_option(out, upload.as_ref(), |upload, out| upload.write(out));
        }
        write_option(out, staged.as_ref(), |staged, out| staged.upload.write(out).u32(staged.received));
        write_option(out, failed.as_ref(), |failed, out| {
            failed.failure.write(failed.limits.write(out.raw(&failed.id.0)))
        });
        if *level >= FeatureLevel::QUOTAS {
            out.u64(quota.explicit.map_or(0, NonZeroU64::get));
            write_option(out, quota.capacity.as_ref(), |capacity, out| capacity.write(out));
        }
    }

    /// Reads the registers of a snapshot whose format belongs to `level`.
    pub fn read(reader: &mut Reader, level: FeatureLevel) -> Result<Self, DecodeError> {
        if reader.u16("feature level")? != level.get() {
            return Err(DecodeError::OutOfRange { what: "feature level" });
        }
        Ok(Registers {
            level,
            log_time: reader.log_time("log time")?,
            clock: count(reader, "service clock")?,
            last_event: count(reader, "last event")?,
            last_key: count(reader, "last idempotency key")?,
            deployment: Deployment {
                version: count(reader, "code version")?,
                limits: CodeLimits::read(reader)?,
                active: read_option(reader, CodeUpload::read)?,
                previous: read_option(reader, CodeUpload::read)?,
                staged: read_option(reader, read_staged)?,
                failed: read_option(reader, read_failed)?,
            },
            quota: if level >= FeatureLevel::QUOTAS { read_quota(reader)? } else { Quota::default() },
        })
    }
}

fn read_quota(reader: &mut Reader) -> Result<Quota, DecodeError> {
    Ok(Quota { explicit: NonZeroU64::new(reader.u64("quota")?), capacity: read_option(reader, Capacity::read)? })
}

fn read_staged(reader: &mut Reader) -> Result<StagedCode, DecodeError> {
    let staged = StagedCode { upload: CodeUpload::read(reader)?, received: reader.u32("received code")? };
    (staged.received <= staged.upload.size).then_some(staged).ok_or(DecodeError::OutOfRange { what: "received code" })
}

fn read_failed(reader: &mut Reader) -> Result<FailedMigration, DecodeError> {
    Ok(FailedMigration {
        id: CodeId::read(reader)?,
        limits: CodeLimits::read(reader)?,
        failure: Failure::read(reader)?,
    })
}

fn count(reader: &mut Reader, what: &'static str) -> Result<u64, DecodeError> {
    match reader.u64(what)? {
        count @ 0..=COUNT_MAX => Ok(count),
        _ => Err(DecodeError::OutOfRange { what }),
    }
}

fn write_option<T>(
    out: &mut Writer,
    value: Option<&T>,
    write: impl for<'a> FnOnce(&T, &'a mut Writer) -> &'a mut Writer,
) {
    match value {
        None => out.u8(0),
        Some(value) => write(value, out.u8(1)),
    };
}

fn read_option<T>(
    reader: &mut Reader,
    read: impl FnOnce(&mut Reader) -> Result<T, DecodeError>,
) -> Result<Option<T>, DecodeError> {
    match reader.u8("option")? {
        0 => Ok(None),
        1 => read(reader).map(Some),
        tag => Err(DecodeError::UnknownTag { what: "option", tag }),
    }
}
