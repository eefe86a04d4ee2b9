//! The scalar part of the system state, and its canonical encoding.

use std::num::NonZeroU64;

use lockstep_types::codec::{Reader, Writer};
use lockstep_types::{Capacity, DecodeError, Deployment, FeatureLevel, LogTime, Quota};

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
        deployment.write(out);
        if *level >= FeatureLevel::QUOTAS {
            out.u64(quota.explicit.map_or(0, NonZeroU64::get));
            out.option(quota.capacity, |capacity, out| capacity.write(out));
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
            deployment: read_deployment(reader)?,
            quota: if level >= FeatureLevel::QUOTAS { read_quota(reader)? } else { Quota::default() },
        })
    }
}

fn read_quota(reader: &mut Reader) -> Result<Quota, DecodeError> {
    Ok(Quota { explicit: NonZeroU64::new(reader.u64("quota")?), capacity: reader.option(Capacity::read)? })
}

fn read_deployment(reader: &mut Reader) -> Result<Deployment, DecodeError> {
    let deployment = Deployment::read(reader)?;
    if deployment.version > COUNT_MAX {
        return Err(DecodeError::OutOfRange { what: "code version" });
    }
    Ok(deployment)
}

/// Reads a counter, which must not exceed [`COUNT_MAX`].
pub(super) fn count(reader: &mut Reader, what: &'static str) -> Result<u64, DecodeError> {
    match reader.u64(what)? {
        count @ 0..=COUNT_MAX => Ok(count),
        _ => Err(DecodeError::OutOfRange { what }),
    }
}
