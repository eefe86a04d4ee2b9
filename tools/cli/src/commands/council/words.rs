//! Says what the requests of a proposal do. Members sign on the strength of these words, so they omit no field that
//! has an effect, and a request that has no words cannot be approved.

use bytes::Bytes;
use jiff::Timestamp;
use lockstep_client::proof::{PublicKey, Request, proposal_digest};
use lockstep_machine::ExportedRegisters;
use lockstep_types::checked_import::{CheckedStep, Manifest};
use lockstep_types::control::Control;
use lockstep_types::council::{Council, Resolution, Step};
use lockstep_types::inspect::{Guard, Repair, Selection};
use lockstep_types::limits::CODE_CHUNK_BYTES;
use lockstep_types::{Change, CodeUpload, Command, LogTime};
use lockstep_wasm::Module;

use super::file::ProposalFile;
use super::{difference, possession, withdrawal};
use crate::text::one_line;

pub fn time(time: LogTime) -> String {
    let timestamp = i64::try_from(time.as_millis()).ok().and_then(|millis| Timestamp::from_millisecond(millis).ok());
    timestamp.unwrap_or(Timestamp::MAX).to_string()
}

pub fn council(council: &Council) -> String {
    let width = council.members().iter().map(|member| member.name.len()).max().unwrap_or(0);
    let members =
        council.members().iter().map(|member| format!("\n  {:width$}  {}", member.name, PublicKey(member.key)));
    let threshold = council.threshold();
    let count = council.members().len();
    let warning = match threshold {
        1 if count > 1 => "\nwarning: each member can change the service alone",
        _ if threshold == count => "\nwarning: if one key is lost, the service can never be changed again",
        _ => "",
    };
    format!("a proposal needs {threshold} of these {count} members:{}{warning}", members.collect::<String>())
}

pub fn proposal(file @ ProposalFile { proposal, changes, approvals, .. }: &ProposalFile) -> String {
    let mut text = match proposal.number {
        possession::SEATING => format!("the first council of service {}", proposal.service),
        number => format!("proposal {number} for service {}", proposal.service),
    };
    text += &numbered(changes.iter().cloned());
    text += &difference::describe(file);
    text += &format!("\nexpires      {}", time(proposal.expires));
    text += &format!("\ndigest       {}", hex::encode(proposal_digest(proposal).as_bytes()));
    text.extend(approvals.iter().map(|approval| format!("\napproved by  {}", PublicKey(approval.key))));
    text
}

pub fn resolution(Resolution { proposal, approvals, height, time: passed, done, .. }: &Resolution) -> String {
    let names: Vec<&str> = approvals.iter().map(|(name, _)| &**name).collect();
    let names = names.join(", ");
    let steps = (0..).zip(&proposal.steps).map(|(index, proposed)| {
        let note = if index < *done { "" } else { " (not done)" };
        step(proposed) + note
    });
    let number = proposal.number;
    format!("proposal {number}, approved by {names}, passed in block {height} at {}{}", time(*passed), numbered(steps))
}

fn numbered(lines: impl Iterator<Item = String>) -> String {
    (1..).zip(lines).map(|(number, line)| format!("\n  {number}. {}", line.replace('\n', "\n     "))).collect()
}

/// Describes a step of a resolution.
pub fn step(step: &Step) -> String {
    match step {
        Step::Request(encoded) => request(encoded).unwrap_or_else(|| format!("the request {}", hex::encode(encoded))),
        _ => "Upload a chunk of code".to_owned(),
    }
}

/// Describes the requests of a proposal. It checks that uploaded code is a state machine, and has the hash under which
/// it is stored. Replicas could not activate any other.
pub fn changes(mut requests: &[Bytes]) -> Result<Vec<String>, String> {
    let mut changes = Vec::new();
    while let Some(first) = requests.first() {
        let (count, change) = match Command::decode(first.clone()) {
            Ok(Command::UploadCode { upload, .. }) => code(upload, requests)?,
            _ => match request(first) {
                Some(change) => (1, change),
                None => return Err(format!("request {} is not an admin request", changes.len() + 1)),
            },
        };
        changes.push(change);
        requests = &requests[count..];
    }
    Ok(changes)
}

/// Describes the upload with which `requests` start, and returns the number of its chunks.
fn code(upload: CodeUpload, requests: &[Bytes]) -> Result<(usize, String), String> {
    // The size is the proposer's claim, so it may name no chunk, or more than there are requests.
    let claimed_chunks = (upload.size as usize).div_ceil(CODE_CHUNK_BYTES);
    let chunks = &requests[..claimed_chunks.clamp(1, requests.len())];
    let mut packed = Vec::new();
    for chunk in chunks {
        if let Ok(Command::UploadCode { bytes, .. }) = Command::decode(&**chunk) {
            packed.extend_from_slice(bytes);
        }
    }

    // Encoding the upload again checks its hash, its size and every offset at once.
    let module = Module::from_file(&packed).map_err(|error| format!("its code is unusable: {error}"))?;
    let expected: Vec<_> =
        Command::upload(module.id(), &module.packed(), CODE_CHUNK_BYTES).map(|chunk| chunk.encode()).collect();
    if expected != chunks {
        return Err(format!("its code does not have the SHA-256 {} that it claims", upload.id));
    }
    Ok((chunks.len(), format!("Upload the code with the SHA-256 {}", upload.id)))
}

/// Describes one admin request. Returns `None` for anything else.
fn request(encoded: &Bytes) -> Option<String> {
    let Ok(request) = Request::decode(encoded.clone()) else { return control(Control::decode(encoded).ok()?) };
    Some(match request {
        Request::AddClientKey(key) => format!("Authorize the client key {key}"),
        Request::RevokeClientKey(withdrawal::KEY) => withdrawal::WORDS.to_owned(),
        Request::RevokeClientKey(key) => format!("Revoke the client key {key}"),
        Request::ChangeMembers { change, epoch } => {
            let change = match change {
                Change::AddStandby { replica } => format!("Add the replica {replica} as a standby"),
                Change::Promote { slot } => format!("Make the standby {slot} a voter"),
                Change::Remove { slot } => {
                    format!("Remove the member {slot} (if it is one of four voters, the newest standby takes its vote)")
                }
            };
            format!("{change}, in epoch {}", epoch.get())
        }
        Request::Command(Command::ActivateCode { id, limits, expected_version }) => format!(
            "Activate the code with the SHA-256 {id}\nin place of version {expected_version}, with {} steps and {} bytes \
             of memory for each call",
            limits.steps, limits.memory_bytes
        ),
        Request::Command(Command::SetQuota { bytes: Some(bytes) }) => format!("Set the quota to {bytes} bytes"),
        Request::Command(Command::SetQuota { bytes: None }) => "Make the quota automatic".to_owned(),
        Request::Command(Command::Plain { body }) => {
            format!("Call the state machine as an admin with {}", quoted(body))
        }
        _ => return None,
    })
}

fn control(control: Control) -> Option<String> {
    let period = |seconds| if seconds == 0 { "the default time".to_owned() } else { format!("{seconds} s") };
    Some(match control {
        Control::SetCouncil(new) => format!("Replace the council, so that {}", council(&new)),
        Control::TrustGateway(key, true) => format!("Let the gateway with the key {} act as any user", PublicKey(key)),
        Control::TrustGateway(key, false) => format!("Stop trusting the gateway with the key {}", PublicKey(key)),
        Control::Declare(declaration) => {
            let destinations = declaration.destinations.iter().map(|destination| {
                let kind = if destination.is_lockstep { " (Lockstep)" } else { "" };
                destination.name.clone() + kind
            });
            let workers = list(declaration.workers.iter().map(quoted));
            format!("Declare the destinations {}\nand believe the answers of the workers {workers}", list(destinations))
        }
        Control::SetSalt(salt) => format!("Set the salt of the message keys to {}", hex::encode(salt)),
        Control::Pause(true) => "Pause the delivery of messages".to_owned(),
        Control::Pause(false) => "Resume the delivery of messages".to_owned(),
        Control::Cancel(destination, id) => format!("Cancel the message {id} to {destination}"),
        Control::Discard(destination, id) => {
            format!("Discard the message {id} to {destination}, without telling the state machine")
        }
        Control::ForgetSender(stream) => format!("Forget the results for the sender {stream}"),
        Control::AssignSender(stream, caller) => {
            format!("Take the messages of the sender {stream} only from the caller {}", hex::encode(caller.as_bytes()))
        }
        Control::CancelBackfill(name) => format!("Cancel the backfill {name}"),
        Control::SetRetention(periods) => {
            let (keys, events) = periods.seconds();
            format!("Keep idempotency keys for {}, and events for {}", period(keys), period(events))
        }
        Control::Repair(_, change) => repair(change)?,
        Control::Import(CheckedStep::Begin(manifest)) => restore(&manifest)?,
        Control::Answer(_) | Control::Report(_) | Control::Pass(..) | Control::Import(_) => return None,
    })
}

/// Describes a restore. The service enforces the digest, the size and the code. It cannot know where the state came
/// from, so that is only a claim until a member has derived the same digest.
fn restore(manifest: &Manifest) -> Option<String> {
    let ExportedRegisters { deployment, renumbers, .. } = ExportedRegisters::decode(&manifest.registers).ok()?;
    let mut lines = vec![
        format!("Restore the state with the digest {}", manifest.digest().to_hex()),
        format!("of the state machine {}, with {} bytes", quoted(&manifest.machine), manifest.state_bytes),
    ];
    if let Some(code) = deployment.active {
        let limits = deployment.limits;
        lines.push(format!("and run its code with the SHA-256 {}", code.id));
        lines.push(format!("with {} steps and {} bytes of memory for each call", limits.steps, limits.memory_bytes));
        let numbering = if renumbers { "jump ahead" } else { "continue without a jump" };
        lines.push(format!("and let its event numbers {numbering}"));
    }

    let has_time = manifest.time != LogTime::default();
    let when = if has_time { format!(" ({})", time(manifest.time)) } else { String::new() };
    lines.push(format!(
        "The proposer says that service {} had it at height {}{when}.",
        manifest.service, manifest.height
    ));
    lines.push("To check that, propose the same height from your own store, and compare the digests.".to_owned());
    Some(lines.join("\n"))
}

fn repair(repair: Repair) -> Option<String> {
    let names = |names: Vec<Bytes>| list(names.iter().map(quoted));
    Some(match repair {
        Repair::Write(key, guard, value) => {
            let guard = match guard {
                Guard::Always => String::new(),
                Guard::Absent => ", if it does not exist".to_owned(),
                Guard::Value(digest) => format!(", if its value has the digest {}", hex::encode(digest.as_bytes())),
                _ => return None,
            };
            match value {
                Some(value) => format!("Set the key {} to {}{guard}", quoted(key), quoted(value)),
                None => format!("Delete the key {}{guard}", quoted(key)),
            }
        }
        Repair::CancelTimers(timers, Selection::All) => format!("Cancel the timers {}", names(timers)),
        Repair::CancelTimers(timers, Selection::Failing) => {
            format!("Cancel the timers {}, if they fail", names(timers))
        }
        Repair::RetryTimers(timers) => format!("Retry the timers {} now", names(timers)),
        Repair::RetryMessages(destination, ids) => {
            format!("Retry the messages {} to {destination} now", list(ids.iter().map(u64::to_string)))
        }
        Repair::CancelSchedules(schedules) => format!("Cancel the schedules {}", names(schedules)),
        _ => return None,
    })
}

fn list(items: impl Iterator<Item = String>) -> String {
    let list = items.collect::<Vec<_>>().join(", ");
    if list.is_empty() { "(none)".to_owned() } else { list }
}

/// Quotes a proposer's bytes, so that they cannot pass for the words around them.
fn quoted(bytes: impl AsRef<[u8]>) -> String {
    let mut escaped = Vec::new();
    for &byte in bytes.as_ref() {
        if matches!(byte, b'\\' | b'\'') {
            escaped.push(b'\\');
        }
        escaped.push(byte);
    }
    format!("'{}'", one_line(escaped))
}

#[cfg(test)]
mod tests {
    use lockstep_types::codec::Writer;
    use lockstep_types::{CodeId, Deployment, Digest, Height, ServiceId};

    use super::*;

    #[test]
    fn text_of_a_proposer_stays_inside_its_quotes() {
        let write = Repair::Write("a' to 'b\n  2. Nothing".into(), Guard::Always, Some("\u{202e}".into()));
        let described = changes(&[Control::Repair([0; 16], write).encode()]).unwrap();
        assert_eq!(described, [r"Set the key 'a\' to \'b\n  2. Nothing' to '\u{202e}'"]);
    }

    #[test]
    fn request_without_words_cannot_be_approved() {
        for request in [Request::ClientKeys.encode(), Command::Snapshot.encode(), Bytes::from_static(&[250])] {
            assert_eq!(changes(&[request]).unwrap_err(), "request 1 is not an admin request");
        }
    }

    #[test]
    fn restore_shows_its_code_and_marks_its_origin_as_a_claim() {
        let code = CodeUpload { id: CodeId([7; 32]), digest: Digest::ZERO, size: 1 };
        let deployment = Deployment { version: 1, active: Some(code), ..Deployment::default() };
        let registers = Writer::encode(|out| deployment.write(out.u64(0).u64(0).u64(0).u64(0)));
        let manifest = Manifest {
            service: ServiceId::from_bytes([1; 16]),
            height: Height::new(42),
            time: LogTime::from_millis(1000),
            machine: "wasm\n  2. Nothing".to_owned(),
            state_bytes: 9,
            registers,
            parts: 1,
            first_link: Digest::ZERO,
        };
        let describe = |step| changes(&[Control::Import(step).encode()]);

        let described = describe(CheckedStep::Begin(manifest.clone())).unwrap().remove(0);
        for expected in [
            format!("Restore the state with the digest {}\n", manifest.digest().to_hex()),
            r"of the state machine 'wasm\n  2. Nothing', with 9 bytes".to_owned(),
            format!("its code with the SHA-256 {}\n", code.id),
            format!("The proposer says that service {} had it at height 42 (1970-01-01T00:00:01Z).", manifest.service),
        ] {
            assert!(described.contains(&expected), "{described}");
        }
        assert!(describe(CheckedStep::Finish { source: manifest.digest() }).is_err());
        assert!(describe(CheckedStep::Begin(Manifest { registers: "junk".into(), ..manifest })).is_err());
    }

    #[test]
    fn code_must_have_the_hash_that_it_claims() {
        let module = Module::from_file(&lockstep_guests::probe(1)).unwrap();
        let upload = |id, packed: &Bytes| {
            Command::upload(id, packed, CODE_CHUNK_BYTES).map(|it| it.encode()).collect::<Vec<_>>()
        };
        let described = changes(&upload(module.id(), &module.packed())).unwrap();
        assert_eq!(described, [format!("Upload the code with the SHA-256 {}", module.id())]);
        assert!(changes(&upload(CodeId([1; 32]), &module.packed())).unwrap_err().contains("that it claims"));
        assert!(changes(&upload(module.id(), &"garbage".into())).unwrap_err().contains("its code is unusable"));
    }
}
