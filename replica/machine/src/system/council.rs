//! The council of a Byzantine service, and its resolutions. See [`lockstep_types::council`].

use bytes::Bytes;
use lockstep_proof::PublicKey;
use lockstep_types::codec::{Reader, Writer};
use lockstep_types::control::Compiled;
use lockstep_types::council::{Council, CouncilStatus, Mandate, Permit, REQUESTED_SNAPSHOT_PAUSE_MS, Resolution, Step};
use lockstep_types::limits::BYZANTINE_VOTERS_MAX;
use lockstep_types::{CodeId, CodeLimits, Command, Configuration, DecodeError, FailureCode, Height, LogTime, Slot};

use super::{CLIENT_KEYS_MAX, System, key};

pub(super) const COUNCIL: u8 = b'C';
pub(super) const RESOLUTIONS: u8 = b'P';
pub(super) const AGENDA: u8 = b'Q';
const COMPILATION: [u8; 2] = [AGENDA, b'c'];

/// What each block needs to know about the council. It exists exactly if a council does.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Agenda {
    /// The number of the last resolution.
    pub passed: u64,
    /// Rises with each council, each resolution and each of its requests.
    pub revision: u64,
    permit: Option<Permit>,
    /// The last block that a client has made a snapshot point.
    snapshot: (Height, LogTime),
}

impl Agenda {
    fn write<'a>(&self, out: &'a mut Writer) -> &'a mut Writer {
        out.u64(self.passed).u64(self.revision).option(self.permit, |permit, out| permit.write(out));
        out.height(self.snapshot.0).u64(self.snapshot.1.as_millis())
    }

    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Agenda {
            passed: reader.u64("number of resolutions")?,
            revision: reader.u64("revision")?,
            permit: reader.option(Permit::read)?,
            snapshot: (reader.height("snapshot height")?, reader.log_time("snapshot time")?),
        })
    }
}

/// The reports about the code that one revision of the agenda permits.
pub(crate) struct Compilation {
    revision: u64,
    /// The voters that can run the code.
    pub voters: Vec<Slot>,
    /// The time of the last report that counted toward a quorum.
    pub reported_at: LogTime,
}

impl Compilation {
    fn write<'a>(&self, out: &'a mut Writer) -> &'a mut Writer {
        out.u64(self.revision).list(&self.voters, |voter, out| out.u32(voter.get())).u64(self.reported_at.as_millis())
    }

    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Compilation {
            revision: reader.u64("revision")?,
            voters: reader
                .list(BYZANTINE_VOTERS_MAX, "the number of voters", |reader| reader.u32("voter").map(Slot::new))?,
            reported_at: reader.log_time("time of the reports")?,
        })
    }
}

impl System {
    pub fn agenda(&self) -> Option<Agenda> {
        self.decoded(&[AGENDA], Agenda::read)
    }

    pub fn mandate(&self) -> Mandate {
        self.agenda().map_or(Mandate::Admin, |agenda| Mandate::Council(agenda.permit))
    }

    pub fn council(&self) -> Option<Council> {
        self.decoded(&[COUNCIL], Council::read)
    }

    pub fn is_council_member(&self, client: &PublicKey) -> bool {
        self.council().is_some_and(|council| council.member(&client.0).is_some())
    }

    fn resolution(&self, number: u64) -> Option<Resolution> {
        self.decoded(&key(RESOLUTIONS, &[&number.to_be_bytes()]), Resolution::read)
    }

    /// Returns the council, and the resolution with this number. 0 stands for the last one.
    pub fn council_status(&self, number: u64) -> CouncilStatus {
        let mut status = CouncilStatus::default();
        status.council = self.council();
        status.passed = self.agenda().unwrap_or_default().passed;
        status.resolution = self.resolution(if number == 0 { status.passed } else { number });
        status
    }

    /// Replaces the admin key or the council. A member is a client for as long as it is a member, so that a council can
    /// never lock itself out.
    pub fn set_council(&mut self, council: &Council) -> Result<(), FailureCode> {
        let keys = || council.members().iter().map(|member| PublicKey(member.key));
        // All keys are counted first, so that a refusal changes nothing.
        let new_keys = keys().filter(|key| self.client_key_number(key).is_none()).count();
        if self.client_keys().count() + new_keys > CLIENT_KEYS_MAX {
            return Err(FailureCode::TooManyKeys);
        }
        for key in keys() {
            self.add_client_key(&key)?;
        }

        // Nothing has checked that this code has its hash, and it would stand in for an approved upload of that hash.
        let is_first_council = self.agenda().is_none();
        if is_first_council {
            self.drop_staged();
        }
        for former in self.council().iter().flat_map(Council::members) {
            if council.member(&former.key).is_none() {
                self.revoke_client_key(&PublicKey(former.key));
            }
        }

        self.store.put(&[COUNCIL], &Writer::encode(|out| council.write(out)));
        let agenda = self.agenda().unwrap_or_default();
        self.set_agenda(Agenda { revision: agenda.revision + 1, ..agenda });
        Ok(())
    }

    /// Records a resolution, and permits its next request. The rest of any earlier one is void from then on.
    pub fn put_resolution(&mut self, resolution: &Resolution) {
        let passed = resolution.proposal.number;
        let agenda = self.agenda().unwrap_or_default();
        self.store.put(&key(RESOLUTIONS, &[&passed.to_be_bytes()]), &Writer::encode(|out| resolution.write(out)));
        self.set_agenda(Agenda { passed, revision: agenda.revision + 1, permit: resolution.permit(), ..agenda });
    }

    /// Notes that the permitted request of a resolution has succeeded. Another may have passed in the same block.
    pub fn finish_step(&mut self, number: u64) {
        let Some(mut resolution) = self.resolution(number) else { return };
        resolution.done += 1;
        let last = self.council_status(0).resolution;
        self.put_resolution(&resolution);
        // That has made this resolution the last one. If a later one has passed, it must take that place again.
        if let Some(last) = last
            && last.proposal.number != number
        {
            self.put_resolution(&last);
        }
    }

    /// Returns the code whose activation is permitted at the time `now`, if executing that needs it compiled.
    pub fn permitted_code(&self, now: LogTime) -> Option<(CodeId, CodeLimits)> {
        let agenda = self.agenda()?;
        let permit = agenda.permit?;
        let resolution = self.resolution(agenda.passed)?;
        let Step::Request(request) = resolution.proposal.steps.get(resolution.done as usize)? else { return None };
        let Ok(Command::ActivateCode { id, limits, expected_version }) = Command::decode(&**request) else {
            return None;
        };
        let deployment = &self.registers.deployment;
        let is_due = expected_version >= deployment.version && deployment.stored(id).is_some();
        if is_due && permit.covers(request, now) { Some((id, limits)) } else { None }
    }

    /// Returns the reports about the permitted code.
    pub fn compilation(&self) -> Compilation {
        let revision = self.agenda().unwrap_or_default().revision;
        match self.decoded(&COMPILATION, Compilation::read) {
            Some(stored) if stored.revision == revision => stored,
            _ => Compilation { revision, voters: Vec::new(), reported_at: LogTime::default() },
        }
    }

    /// Stores a voter's report, unless it is for another permit. Returns false if the signer is not a voter.
    pub fn report_compiled(
        &mut self,
        members: &Configuration,
        signer: &PublicKey,
        report: Compiled,
        now: LogTime,
    ) -> bool {
        let Ok(voter) = signer.voter_in(members) else { return false };
        let mut compilation = self.compilation();
        if compilation.revision == report.revision && !compilation.voters.contains(&voter) {
            // The wait for the other voters starts with the report that completes a quorum. Later ones do not extend
            // it.
            if compilation.voters.len() < members.quorum() {
                compilation.reported_at = now;
            }
            compilation.voters.push(voter);
            self.store.put(&COMPILATION, &Writer::encode(|out| compilation.write(out)));
        }
        true
    }

    /// Lets a client make this block a snapshot point, or returns the height of one that is too recent.
    pub fn claim_snapshot(&mut self, height: Height, now: LogTime) -> Result<(), Height> {
        let agenda = self.agenda().unwrap_or_default();
        let (last, time) = agenda.snapshot;
        let is_too_soon = now.as_millis().saturating_sub(time.as_millis()) < REQUESTED_SNAPSHOT_PAUSE_MS;
        // Several clients may ask in the same block.
        if is_too_soon && last != height {
            return Err(last);
        }
        self.set_agenda(Agenda { snapshot: (height, now), ..agenda });
        Ok(())
    }

    fn set_agenda(&mut self, agenda: Agenda) {
        self.store.put(&[AGENDA], &Writer::encode(|out| agenda.write(out)));
    }
}

pub(super) fn check(key: &[u8], value: &Bytes) -> Result<(), &'static str> {
    let is_valid = match key {
        [COUNCIL] => Reader::decode(value.clone(), Council::read).is_ok(),
        [AGENDA] => {
            Reader::decode(value.clone(), Agenda::read).is_ok_and(|agenda| agenda.passed.max(agenda.revision) < 1 << 63)
        }
        _ if key == COMPILATION => Reader::decode(value.clone(), Compilation::read).is_ok(),
        [RESOLUTIONS, number @ ..] => Reader::decode(value.clone(), Resolution::read).is_ok_and(|resolution| {
            let is_under_its_number = number == resolution.proposal.number.to_be_bytes();
            is_under_its_number && resolution.done as usize <= resolution.proposal.steps.len()
        }),
        _ => false,
    };
    if is_valid { Ok(()) } else { Err("malformed entry of the council") }
}
