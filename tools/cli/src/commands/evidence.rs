//! `lockstep evidence`: exports and verifies the proof that a replica is faulty.

use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use lockstep_client::proof::{Ed25519, Encoding, Evidence, History, verify};
use lockstep_types::{Epoch, Genesis, ServiceId};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::CliError;
use crate::commands::chain::{Audit, Source};
use crate::connect::genesis;
use crate::connect::options::ServiceOptions;
use crate::files::input;
use crate::files::new_file::NewFile;
use crate::files::trust::GenesisFile;
use crate::output::{Output, OutputOptions};
use crate::view::offences::{Offence, offences};

/// Arguments of `evidence`.
#[derive(Debug, Args)]
pub struct EvidenceArgs {
    #[command(flatten)]
    output: OutputOptions,
    #[command(subcommand)]
    command: EvidenceCommand,
}

#[derive(Debug, Subcommand)]
enum EvidenceCommand {
    /// Write the evidence that the replicas hold to a file. Exits with 3 if there is none.
    #[command(after_help = "Example:\n  lockstep evidence export evidence.json")]
    Export {
        /// The file to create.
        #[arg(value_name = "FILE")]
        file: PathBuf,
        #[command(flatten)]
        service: ServiceOptions,
    },
    /// Verify exported evidence offline, and show what it proves.
    #[command(after_help = "Example:\n  lockstep evidence verify evidence.json --genesis genesis.json")]
    Verify {
        /// The file that `evidence export` wrote, or `-` for standard input.
        #[arg(value_name = "FILE")]
        file: PathBuf,
        #[command(flatten)]
        genesis: GenesisFile,
    },
}

impl EvidenceArgs {
    pub(crate) fn service_mut(&mut self) -> Option<&mut ServiceOptions> {
        match &mut self.command {
            EvidenceCommand::Export { service, .. } => Some(service),
            EvidenceCommand::Verify { .. } => None,
        }
    }
}

/// The content of an evidence file. The values are canonical encodings in hexadecimal.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct EvidenceFile {
    service: String,
    evidence: Vec<String>,
    /// They prove that an offender who joined after the genesis was a member.
    membership_changes: Vec<String>,
}

/// Runs one `evidence` command.
///
/// # Errors
/// Fails if there is no evidence to export, or the file proves nothing.
pub async fn run(EvidenceArgs { output: OutputOptions { output }, command }: EvidenceArgs) -> Result<(), CliError> {
    match command {
        EvidenceCommand::Export { file, service } => export(&file, &service, output).await,
        EvidenceCommand::Verify { file, genesis: trusted } => {
            let genesis = trusted.read()?;
            let name = input::name(&file);
            let epochs = trusted.epochs(&genesis)?;
            let text =
                input::text(&file).map_err(|error| CliError::Usage(format!("failed to read {name}: {error}")))?;
            let offences = check(&text, &genesis, epochs.history())
                .map_err(|cause| CliError::Failed(format!("{name}: {cause}")))?;
            print(output, &format!("verified the evidence for service {}", genesis.service), &genesis, &offences)
        }
    }
}

async fn export(path: &Path, service: &ServiceOptions, output: Output) -> Result<(), CliError> {
    let file = NewFile::reserve(path)?;
    let (rows, genesis) = genesis::survey(service, "evidence").await?;
    let offences = offences(&rows);
    if offences.is_empty() {
        return Err(CliError::Unmet("the reachable replicas hold no evidence; nothing was written".to_owned()));
    }

    let source = Source::open(service, &rows, &genesis, None).await?;
    let changes = source.audit.history().changes_from(Epoch::FIRST);
    let content = EvidenceFile {
        service: genesis.service.to_string(),
        evidence: offences.iter().map(|offence| hex::encode(offence.evidence.encode())).collect(),
        membership_changes: changes.iter().map(|change| hex::encode(change.encode())).collect(),
    };
    let text = serde_json::to_string_pretty(&content).map_err(CliError::failed)?;
    file.write(&(text + "\n"))?;
    print(output, &format!("wrote the evidence to {}", path.display()), &genesis, &offences)
}

/// Returns what an evidence file proves to someone who knows these membership changes.
pub(crate) fn check(text: &str, genesis: &Genesis, known: &History) -> Result<Vec<Offence>, String> {
    let file: EvidenceFile = serde_json::from_str(text)
        .map_err(|error| format!("it is not a file that `lockstep evidence export` wrote: {error}"))?;
    if ServiceId::parse(&file.service) != Some(genesis.service) {
        return Err(format!("it belongs to service {:?}, but the genesis to {}", file.service, genesis.service));
    }
    if file.evidence.is_empty() {
        return Err("it contains no evidence".to_owned());
    }

    let mut audit = Audit::new(genesis);
    audit.known = known.clone();
    for change in &file.membership_changes {
        let change = decode(change).map_err(|cause| format!("a membership change is damaged: {cause}"))?;
        audit.add_change(&change)?;
    }

    // The reader may know of later membership changes than the file has, or the other way round.
    let members = std::cmp::max_by_key(known.newest(), audit.history().newest(), |members| members.epoch());
    let offence = |digits: &String| {
        let evidence: Evidence = decode(digits).map_err(|cause| format!("the evidence is damaged: {cause}"))?;
        verify(genesis.service, &Ed25519::default(), evidence).map_err(|error| error.to_string())?;
        Offence::of(evidence, members)
            .ok_or_else(|| format!("nothing shows that replica {} was a member", evidence.offender()))
    };
    file.evidence.iter().map(offence).collect()
}

fn decode<T: Encoding>(digits: &str) -> Result<T, String> {
    let bytes = hex::decode(digits).map_err(|error| error.to_string())?;
    T::decode(bytes.into()).map_err(|error| error.to_string())
}

fn print(output: Output, summary: &str, genesis: &Genesis, offences: &[Offence]) -> Result<(), CliError> {
    let describe = |offence: &Offence| {
        let [first, second] = offence.evidence.ballots();
        format!("\n{}\n  {}\n  {}", offence.text(), first.ballot, second.ballot)
    };
    let text = summary.to_owned() + &offences.iter().map(describe).collect::<String>();
    let evidence: Vec<Value> = offences.iter().map(Offence::value).collect();
    output.print(text.as_bytes(), &json!({"service": genesis.service.to_string(), "evidence": evidence}))
}

#[cfg(test)]
pub(crate) mod tests {
    use bytes::Bytes;
    use lockstep_client::proof::{Ballot, SecretKey, Step};
    use lockstep_types::{Digest, Height, Slot};

    use super::*;
    use crate::fixtures;
    use crate::view::offences::verified;

    /// Returns two conflicting prevotes of a key.
    pub(crate) fn evidence_of(seed: u8) -> Evidence {
        let (service, key) = (fixtures::genesis().service, SecretKey::from_seed([seed; 32]));
        let vote = |block| Ballot::vote(Height::new(7), 0, Step::Prevote, block).sign(service, &key);
        Evidence::new(vote(None), vote(Some(Digest::ZERO))).expect("a conflict")
    }

    fn forged() -> Bytes {
        let mut bytes = evidence_of(1).encode().to_vec();
        *bytes.last_mut().expect("a signature") ^= 1;
        bytes.into()
    }

    #[test]
    fn status_cannot_accuse_without_valid_signatures() {
        let reported = [forged(), Bytes::from_static(b"junk"), evidence_of(2).encode()];
        assert_eq!(verified(Some(fixtures::genesis().service), &reported), [evidence_of(2)]);
        assert_eq!(verified(Some(ServiceId::from_bytes([1; 16])), &reported), []);
    }

    #[test]
    fn file_proves_only_the_offence_of_a_member() {
        let genesis = Genesis { voters: vec![evidence_of(1).offender()], ..fixtures::genesis() };
        let check = |evidence: &[Bytes]| {
            let evidence: Vec<String> = evidence.iter().map(hex::encode).collect();
            let file = json!({"service": genesis.service.to_string(), "evidence": evidence, "membershipChanges": []});
            check(&file.to_string(), &genesis, &History::new(&genesis))
        };
        assert_eq!(check(&[evidence_of(1).encode()]).expect("valid")[0].slot, Slot::new(1));
        for (evidence, cause) in [
            (vec![], "no evidence"),
            (vec![forged()], "a signature is invalid"),
            (vec![evidence_of(1).encode().slice(1..)], "damaged"),
            (vec![evidence_of(2).encode()], "was a member"),
        ] {
            let error = check(&evidence).expect_err(cause);
            assert!(error.contains(cause), "{error}");
        }
    }
}
