//! The first chunk of a snapshot, which identifies the service and the height and declares the size of the rest.

use std::sync::Arc;

use lockstep_proof::AdminPin;
use lockstep_types::codec::{Reader, Writer};
use lockstep_types::{Configuration, DecodeError, Digest, FeatureLevel, Genesis, Height, ServiceId};

use super::error::Fault;
use super::{COUNT_MAX, FORMAT};
use crate::executor::Counters;
use crate::system::Registers;

/// The state apart from the sessions and the two stores, and their sizes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Head {
    pub origin: Origin,
    pub applied: Height,
    pub digest: Digest,
    pub since_point: u64,
    pub counters: Counters,
    pub sessions: u64,
    pub keys: u64,
    pub registers: Registers,
    pub system_keys: u64,
}

/// The settings from the genesis, which are the same in every snapshot of a service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Origin {
    pub service: ServiceId,
    pub machine: Arc<str>,
    pub sessions_max: u32,
    pub reply_bytes_max: u64,
    pub snapshot_bytes: u64,
    /// The admin key and the first members of a Byzantine service. A snapshot does not store them, because the service
    /// id covers them.
    pub byzantine: Option<(AdminPin, Configuration)>,
}

impl From<&Genesis> for Origin {
    fn from(genesis: &Genesis) -> Self {
        Origin {
            service: genesis.service,
            machine: genesis.machine.as_str().into(),
            sessions_max: genesis.sessions_max,
            reply_bytes_max: genesis.reply_bytes_max,
            snapshot_bytes: genesis.snapshot_bytes,
            byzantine: AdminPin::of(genesis).map(|admin| (admin, genesis.configuration())),
        }
    }
}

impl Origin {
    /// Returns whether the interval between the snapshot points grows with the state.
    #[inline]
    pub fn stretches_interval(&self, level: FeatureLevel) -> bool {
        self.byzantine.is_some()
            && level >= FeatureLevel::LARGE_STATES
            && self.snapshot_bytes == Genesis::SNAPSHOT_BYTES
    }
}

impl Head {
    pub fn encode(&self, out: &mut Writer) {
        let Head { origin, applied, digest, since_point, counters, sessions, keys, registers, system_keys } = self;
        // So far, each feature level has a format of its own.
        let format = registers.level.get();
        out.u16(format).raw(origin.service.as_bytes()).bytes(origin.machine.as_bytes());
        out.u32(origin.sessions_max).u64(origin.reply_bytes_max).u64(origin.snapshot_bytes);
        out.height(*applied).raw(digest.as_bytes()).u64(*since_point);
        out.u64(counters.executed).u64(counters.answered_from_table).u64(counters.evictions);
        out.u64(*sessions).u64(*keys);
        if format > 1 {
            registers.write(out);
            out.u64(*system_keys);
        }
    }

    /// Decodes a head and checks that it matches the service's settings.
    pub fn decode(mut reader: Reader, expected: &Origin) -> Result<Self, Fault> {
        let format = match reader.u16("snapshot version")? {
            format @ 1..=FORMAT => format,
            0 => return Err(Fault::OutOfRange { what: "snapshot version" }),
            found => return Err(DecodeError::NewerVersion { what: "snapshot", found, known: FORMAT }.into()),
        };
        let service = reader.service("service")?;
        if service != expected.service {
            return Err(Fault::Service { found: service, expected: expected.service });
        }
        let machine = reader.bytes("machine")?;
        if *machine != *expected.machine.as_bytes() {
            let found = String::from_utf8_lossy(&machine).into_owned();
            return Err(Fault::Machine { found, expected: expected.machine.to_string() });
        }
        let limit = |what, found, expected| match found == expected {
            true => Ok(()),
            false => Err(Fault::Limit { what, found, expected }),
        };
        limit("sessions_max", reader.u32("sessions_max")?.into(), expected.sessions_max.into())?;
        limit("reply_bytes_max", reader.u64("reply_bytes_max")?, expected.reply_bytes_max)?;
        limit("snapshot_bytes", reader.u64("snapshot_bytes")?, expected.snapshot_bytes)?;
        let head = Head {
            origin: expected.clone(),
            applied: Height::new(count(&mut reader, "applied height")?),
            digest: reader.digest("execution digest")?,
            since_point: count(&mut reader, "bytes since the last snapshot point")?,
            counters: Counters {
                executed: count(&mut reader, "executed requests")?,
                answered_from_table: count(&mut reader, "requests answered again")?,
                evictions: count(&mut reader, "evictions")?,
            },
            sessions: count(&mut reader, "session count")?,
            keys: count(&mut reader, "key count")?,
            registers: if format > 1 {
                Registers::read(&mut reader, FeatureLevel::new(format))?
            } else {
                Registers::default()
            },
            system_keys: if format > 1 { count(&mut reader, "system key count")? } else { 0 },
        };
        if head.since_point > 0
            && head.since_point >= expected.snapshot_bytes
            && !expected.stretches_interval(head.registers.level)
        {
            return Err(Fault::OutOfRange { what: "bytes since the last snapshot point" });
        }
        if head.sessions > u64::from(expected.sessions_max) {
            return Err(Fault::OutOfRange { what: "session count" });
        }
        reader.finish("head")?;
        Ok(head)
    }
}

fn count(reader: &mut Reader, what: &'static str) -> Result<u64, Fault> {
    match reader.u64(what)? {
        count @ 0..=COUNT_MAX => Ok(count),
        _ => Err(Fault::OutOfRange { what }),
    }
}
