//! The JSON file in which a proposal travels between the members.
//!
//! It holds the requests themselves, with all code, and no description. Whoever wrote it may be lying, so everything
//! that a member reads is derived from the bytes that the member signs. The one exception is the present council, which
//! is shown as the proposer's claim.

use std::fs::File;
use std::io::Write;
use std::path::Path;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use jiff::Timestamp;
use lockstep_client::proof::{Ed25519, PublicKey, forged_approval};
use lockstep_types::LogTime;
use lockstep_types::ServiceId;
use lockstep_types::council::{Approval, COUNCIL_MEMBERS_MAX, Council, Member, Proposal};
use serde::{Deserialize, Serialize};
use tempfile::NamedTempFile;

use super::possession::{SEATING, new_councils};
use super::words;
use crate::files::{directory_of, input};
use crate::text::one_line;
use crate::{CliError, values};

/// The largest code in Base64 and UTF-16 fits.
const FILE_BYTES_MAX: usize = 64 << 20;
const FORMAT: u32 = 1;

#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
struct Stored {
    format: u32,
    service: String,
    number: u64,
    expires: String,
    requests: Vec<String>,
    approvals: Vec<StoredApproval>,
    /// Release 0.1.3 refuses this field, so only a proposal that replaces a council has it.
    #[serde(default, rename = "claimedCouncil", skip_serializing_if = "Option::is_none")]
    claimed_council: Option<StoredCouncil>,
}

#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
struct StoredCouncil {
    threshold: usize,
    /// The name and the key of each member.
    members: Vec<(String, String)>,
}

impl StoredCouncil {
    fn of(council: &Council) -> Self {
        let members = council.members().iter().map(|member| (member.name.clone(), hex::encode(member.key)));
        StoredCouncil { threshold: council.threshold(), members: members.collect() }
    }

    fn read(self) -> Result<Council, String> {
        let mut members = Vec::new();
        for (name, digits) in self.members {
            let mut key = [0; 32];
            hex::decode_to_slice(digits, &mut key).map_err(|error| error.to_string())?;
            members.push(Member::new(name, key));
        }
        let threshold = u8::try_from(self.threshold).map_err(|error| error.to_string())?;
        Ok(Council::new(members, threshold)?)
    }
}

#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
struct StoredApproval {
    key: String,
    signature: String,
}

/// A proposal whose requests are understood, and whose approvals are signatures on it.
#[derive(Debug)]
pub struct ProposalFile {
    pub proposal: Proposal,
    pub requests: Vec<Bytes>,
    /// The requests in plain words.
    pub changes: Vec<String>,
    pub approvals: Vec<Approval>,
    /// The council that the requests replace, according to the proposer. No signature covers it.
    pub claimed_council: Option<Council>,
}

impl ProposalFile {
    pub fn new(service: ServiceId, number: u64, expires: LogTime, requests: Vec<Bytes>) -> Result<Self, String> {
        let proposal = Proposal::new(service, number, expires, &requests)?;
        let only_sets_council = requests.len() == 1 && new_councils(&requests).len() == 1;
        if number == SEATING && !only_sets_council {
            return Err(format!("a proposal with the number {SEATING} can only set the first council"));
        }
        let changes = words::changes(&requests)?;
        Ok(ProposalFile { proposal, changes, requests, approvals: Vec::new(), claimed_council: None })
    }

    pub fn read(path: &Path) -> Result<Self, CliError> {
        let name = input::name(path);
        let bytes = input::bytes(path, FILE_BYTES_MAX);
        let bytes = bytes.map_err(|error| CliError::Usage(format!("failed to read {name}: {error}")))?;
        let (text, _, _) = encoding_rs::UTF_8.decode(&bytes);
        Self::parse(&text)
            .map_err(|cause| CliError::Usage(format!("{name} is not a valid proposal: {}", one_line(cause))))
    }

    fn parse(text: &str) -> Result<Self, String> {
        let stored: Stored = serde_json::from_str(text).map_err(|error| error.to_string())?;
        if stored.format != FORMAT {
            return Err(format!("it has the format {}, but this release knows only {FORMAT}", stored.format));
        }
        let requests = stored.requests.iter().map(|request| BASE64_STANDARD.decode(request).map(Bytes::from));
        let requests = requests.collect::<Result<_, _>>().map_err(|error| format!("requests: {error}"))?;
        let expires = values::time(&stored.expires).map_err(|cause| format!("expires: {cause}"))?;
        let mut file = Self::new(values::service_id(&stored.service)?, stored.number, expires, requests)?;
        if let Some(council) = stored.claimed_council {
            file.claimed_council = Some(council.read().map_err(|cause| format!("claimedCouncil: {cause}"))?);
        }

        for StoredApproval { key, signature } in &stored.approvals {
            let key = key.parse::<PublicKey>().map_err(|error| format!("approvals: {error}"))?;
            let mut bytes = [0; 64];
            hex::decode_to_slice(signature, &mut bytes).map_err(|error| format!("the signature of {key}: {error}"))?;
            file.add_approval(Approval::new(key.0, bytes)).map_err(|error| error.to_string())?;
        }
        Ok(file)
    }

    /// Adds an approval, unless its key has given one.
    pub fn add_approval(&mut self, approval: Approval) -> Result<(), CliError> {
        if forged_approval(&Ed25519::default(), &self.proposal, &[approval]).is_some() {
            let key = PublicKey(approval.key);
            return Err(CliError::Usage(format!(
                "{key} has not signed this proposal; it was changed after the approval"
            )));
        }
        if self.approvals.iter().all(|known| known.key != approval.key) {
            self.approvals.push(approval);
        }
        // Some may be those of former members.
        if self.approvals.len() > 4 * COUNCIL_MEMBERS_MAX {
            return Err(CliError::Usage("it has more approvals than a council has members".to_owned()));
        }
        Ok(())
    }

    /// Fails if the proposal has expired by this machine's clock.
    pub fn check_expiry(&self) -> Result<(), CliError> {
        let expires = self.proposal.expires;
        if i128::from(expires.as_millis()) < Timestamp::now().as_millisecond().into() {
            return Err(CliError::Unmet(format!("the proposal expired at {}", words::time(expires))));
        }
        Ok(())
    }

    /// Creates or replaces the file atomically. `extended` is the proposal that this one adds requests to.
    ///
    /// Members can share a file, and each takes a while to read it. So this keeps the approvals that were added
    /// meanwhile, and fails if it would undo another change.
    pub fn write(&mut self, path: &Path, extended: Option<&Proposal>) -> Result<(), CliError> {
        if input::is_standard_input(path) {
            return Err(CliError::Usage("FILE must be the name of a file, because the command writes it".to_owned()));
        }
        let directory = directory_of(path);
        // A lock on the file would not outlast its replacement. Some network file systems cannot lock a directory.
        let _lock = File::open(directory).and_then(|directory| directory.lock().map(|()| directory));
        if path.exists() {
            let present = Self::read(path)?;
            // Approvals of the shorter proposal would not hold for this one.
            let is_extendable = Some(&present.proposal) == extended && present.approvals.is_empty();
            if present.proposal == self.proposal {
                for approval in present.approvals {
                    self.add_approval(approval)?;
                }
            } else if !is_extendable {
                return Err(CliError::Unmet(format!("{} has changed meanwhile; repeat the command", path.display())));
            }
        }

        let approval = |approval: &Approval| StoredApproval {
            key: PublicKey(approval.key).to_string(),
            signature: hex::encode(approval.signature),
        };
        let stored = Stored {
            format: FORMAT,
            service: self.proposal.service.to_string(),
            number: self.proposal.number,
            expires: words::time(self.proposal.expires),
            requests: self.requests.iter().map(|request| BASE64_STANDARD.encode(request)).collect(),
            approvals: self.approvals.iter().map(approval).collect(),
            claimed_council: self.claimed_council.as_ref().map(StoredCouncil::of),
        };
        let text = serde_json::to_string_pretty(&stored).map_err(CliError::failed)?;
        let written = NamedTempFile::new_in(directory).and_then(|mut file| {
            writeln!(file, "{text}")?;
            file.as_file().sync_all()?;
            Ok(file.persist(path)?)
        });
        written
            .map(drop)
            .map_err(|error| CliError::Failed(format!("failed to write {}: {}", path.display(), error.kind())))
    }
}

#[cfg(test)]
mod tests {
    use lockstep_client::proof::{Request, SecretKey, approve};

    use super::*;

    /// Returns a proposal with this many requests, which the members with these seeds have approved.
    fn proposal(requests: usize, members: &[u8]) -> ProposalFile {
        let requests = vec![Request::AddClientKey(PublicKey([7; 32])).encode(); requests];
        let expires = LogTime::from_millis(1_800_000_000_123);
        let mut file = ProposalFile::new(ServiceId::from_bytes([1; 16]), 4, expires, requests).unwrap();
        for &member in members {
            file.add_approval(approve(&SecretKey::from_seed([member; 32]), &file.proposal)).unwrap();
        }
        file
    }

    /// Returns the text of a proposal with one approval.
    fn approved() -> String {
        let directory = tempfile::tempdir().unwrap();
        proposal(1, &[1]).write(&directory.path().join("file"), None).unwrap();
        std::fs::read_to_string(directory.path().join("file")).unwrap()
    }

    #[test]
    fn members_who_approve_at_the_same_time_keep_each_others_approvals() {
        let directory = tempfile::tempdir().unwrap();
        let path = &directory.path().join("file");
        proposal(1, &[]).write(path, None).unwrap();
        std::thread::scope(|scope| {
            for member in 1..=8 {
                scope.spawn(move || proposal(1, &[member]).write(path, None).unwrap());
            }
        });
        assert_eq!(ProposalFile::read(path).unwrap().approvals.len(), 8);
    }

    #[test]
    fn command_does_not_undo_a_change_that_it_has_not_read() {
        let read = proposal(1, &[]).proposal;
        // What the file holds by now, what the command extends, and what it would write.
        for (mut present, extended, mut late) in [
            (proposal(2, &[]), None, proposal(1, &[1])),
            (proposal(1, &[1]), Some(&read), proposal(2, &[])),
            (proposal(2, &[]), Some(&read), proposal(3, &[])),
            (proposal(1, &[]), None, proposal(2, &[])),
        ] {
            let directory = tempfile::tempdir().unwrap();
            let path = directory.path().join("file");
            present.write(&path, None).unwrap();
            let error = late.write(&path, extended).unwrap_err().to_string();
            assert!(error.ends_with("has changed meanwhile; repeat the command"), "{error}");
            let kept = ProposalFile::read(&path).unwrap();
            assert_eq!((kept.proposal, kept.approvals), (present.proposal, present.approvals));
        }
    }

    #[test]
    fn edit_after_an_approval_is_detected() {
        assert_eq!(ProposalFile::parse(&approved()).unwrap().approvals.len(), 1);
        for (old, new) in
            [("\"number\": 4", "\"number\": 5"), ("2027-", "2028-"), ("\"0101", "\"0201"), ("BwcH", "BwcI")]
        {
            let error = ProposalFile::parse(&approved().replacen(old, new, 1)).unwrap_err();
            assert!(error.contains("was changed after the approval"), "{old}: {error}");
        }
    }

    #[test]
    fn proposal_for_the_first_council_does_nothing_else() {
        let error = ProposalFile::parse(&approved().replacen("\"number\": 4", "\"number\": 0", 1)).unwrap_err();
        assert!(error.contains("can only set the first council"), "{error}");
    }

    #[test]
    fn file_cannot_describe_itself() {
        let error = ProposalFile::parse(&approved().replacen('{', "{\"description\": \"harmless\",", 1)).unwrap_err();
        assert!(error.contains("unknown field `description`"), "{error}");
    }
}
