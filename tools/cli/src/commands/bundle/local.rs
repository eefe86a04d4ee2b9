//! Collects the bundle of a service that `lockstep dev` runs: its resource, replica logs and replica statuses.

use std::fs;
use std::path::{Path, PathBuf};

use lockstep_types::ServiceId;

use super::archive::{Archive, Contents};
use super::log::Log;
use super::redact::Redactor;
use super::{BundleArgs, add_replicas, begin, print};
use crate::CliError;
use crate::commands::why::{self, Context};
use crate::local::running::{SERVICES_DIR, service_of};
use crate::view::{self, Row};

/// Runs `lockstep bundle`.
///
/// # Errors
/// Fails if the service directory is not found or the archive cannot be written.
pub async fn run(args: BundleArgs) -> Result<(), CliError> {
    let directory = select_directory(args.data_dir.clone(), Path::new(SERVICES_DIR))?;
    let rows = why::fetch_statuses(&args.service).await?;
    view::check_any_service_id(&rows, args.service.service_id)?;
    let contents = gather(&directory, rows, args.file)?;
    print(args.output.output, &contents)
}

/// Returns the given service directory, or else the only one under `services`.
fn select_directory(given: Option<PathBuf>, services: &Path) -> Result<PathBuf, CliError> {
    let is_service_dir = |directory: &Path| directory.join("service.json").is_file();
    if let Some(given) = given {
        if is_service_dir(&given) {
            return Ok(given);
        }
        return Err(CliError::Usage(format!(
            "{} is not a `lockstep dev` data directory: it has no service.json; check --data-dir",
            given.display()
        )));
    }

    let entries = fs::read_dir(services).into_iter().flatten().flatten();
    let mut found: Vec<PathBuf> = entries.map(|entry| entry.path()).filter(|path| is_service_dir(path)).collect();
    found.sort();
    match found.len() {
        1 => Ok(found.remove(0)),
        0 => Err(CliError::Usage(format!(
            "no `lockstep dev` service found in {}; select its directory with --data-dir, or use `kubectl lockstep \
             bundle` for a service on Kubernetes",
            services.display()
        ))),
        _ => {
            let names: Vec<String> = found.iter().map(|path| path.display().to_string()).collect();
            Err(CliError::Usage(format!("found several services: {}; select one with --data-dir", names.join(", "))))
        }
    }
}

fn gather(directory: &Path, rows: Vec<Row>, file: Option<PathBuf>) -> Result<Contents, CliError> {
    let name = directory.file_name().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default();
    // The token is read only so that it can be redacted.
    let token = fs::read_to_string(directory.join("admin-token")).ok();
    let mut archive = begin(file, &name, Redactor::new(token))?;

    let rows = &own_replicas(&mut archive, service_of(directory), rows);
    add_replicas(&mut archive, rows, &why::of_replicas(rows, &Context::local()))?;
    let resource = read_json(&directory.join("service.json"));
    let resource = resource.map(|value| format!("{:#}", archive.redactor().object(value)));
    archive.add_or_note_missing("service.json", resource)?;
    archive.add("files.txt", &listing(directory))?;
    add_logs(&mut archive, directory)?;
    archive.finish()
}

fn read_json(path: &Path) -> Result<serde_json::Value, String> {
    let text = fs::read_to_string(path).map_err(|error| error.to_string())?;
    serde_json::from_str(&text).map_err(|error| error.to_string())
}

/// Drops the replicas that belong to a different service than the directory, which happens if the endpoints are wrong.
/// Unreachable replicas are kept. So are replicas without a service, which may be about to join.
fn own_replicas(archive: &mut Archive, service: Result<ServiceId, String>, rows: Vec<Row>) -> Vec<Row> {
    let service = match service {
        Ok(service) => service,
        Err(why) => {
            let consequence = "the directory's service is unknown, so all bootstrapped replicas are omitted";
            archive.note_missing("genesis", &format!("{why}; {consequence}"));
            let has_no_service = |row: &Row| row.status().and_then(|status| status.service).is_none();
            return rows.into_iter().filter(has_no_service).collect();
        }
    };
    let mut own_replicas = Vec::new();
    for row in rows {
        match row.status().and_then(|status| status.service) {
            Some(other) if other != service => archive.note_missing(
                &format!("replicas/{}.status.json", row.address.replace(':', "_")),
                &format!(
                    "the replica belongs to service {other}, but the directory holds {service}; check --endpoints and \
                     --data-dir"
                ),
            ),
            _ => own_replicas.push(row),
        }
    }
    own_replicas
}

fn add_logs(archive: &mut Archive, directory: &Path) -> Result<(), CliError> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let mut logs: Vec<PathBuf> = entries.map(|entry| entry.path()).collect();
    logs.retain(|path| path.extension().is_some_and(|extension| extension == "log") && path.is_file());
    logs.sort();
    if logs.is_empty() {
        archive.note_missing("replicas/*.log", &format!("no logs found in {}", directory.display()));
    }
    for path in logs {
        let name = path.file_name().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default();
        archive.add_log(&format!("replicas/{name}"), Log::of_file(&path).map_err(|error| error.to_string()))?;
    }
    Ok(())
}

/// Lists the names and sizes of all files under the directory, without reading them.
fn listing(directory: &Path) -> String {
    let mut lines = Vec::new();
    let mut directories = vec![directory.to_owned()];
    while let Some(next) = directories.pop() {
        for entry in fs::read_dir(&next).into_iter().flatten().flatten() {
            let Ok(meta) = entry.metadata() else { continue };
            let path = entry.path();
            if meta.is_dir() {
                directories.push(path);
            } else {
                let shown = path.strip_prefix(directory).unwrap_or(&path).display().to_string();
                lines.push(format!("{:>12}  {shown}\n", meta.len()));
            }
        }
    }
    // Sort by path, which follows the 12 columns of the size.
    lines.sort_by(|one, other| one[12..].cmp(&other[12..]));
    lines.concat()
}

#[cfg(test)]
mod tests {
    use lockstep_client::SnapshotsStatus;
    use lockstep_types::{FaultModel, Genesis, ReplicaId};

    use super::*;
    use crate::commands::bundle::archive::tests::unpack;
    use crate::fixtures::row;

    const TOKEN: &str = "planted-token-0123456789abcdef";
    const VALUE: &str = "what-a-user-stored";

    #[test]
    fn bundle_has_logs_and_statuses_but_no_secrets() {
        let temp = tempfile::tempdir().expect("a temporary directory");
        let directory = temp.path().join("kv");
        fs::create_dir_all(directory.join("r1")).expect("a writable directory");
        let write = |name: &str, text: &str| fs::write(directory.join(name), text).expect("a writable directory");
        write(
            "service.json",
            &format!("{{\"kind\":\"ReplicatedService\",\"env\":[{{\"name\":\"A\",\"value\":\"{TOKEN}\"}}]}}"),
        );
        write("admin-token", &format!("{TOKEN}\n"));
        let genesis = Genesis {
            service: ServiceId::from_bytes([9; 16]),
            fault_model: FaultModel::Crash,
            voters: [1, 2, 3].map(|slot| ReplicaId::from_bytes([slot; 16])).to_vec(),
            machine: "KeyValue".to_owned(),
            sessions_max: Genesis::SESSIONS_MAX,
            reply_bytes_max: Genesis::REPLY_BYTES_MAX,
            snapshot_bytes: Genesis::SNAPSHOT_BYTES,
        };
        let digits: Vec<String> = genesis.encode().iter().map(|byte| format!("{byte:02x}")).collect();
        write("genesis", &format!("{}\n", digits.concat()));
        write("r1/wal-000000000001.log", VALUE);
        write("r1.log", &format!("started with {TOKEN}\nleads\n"));
        write("r2.log", "follows\n");
        let of = |slot: u32, service: u8| {
            let mut row = row(slot, SnapshotsStatus::default());
            let status = row.response.as_mut().expect("a reachable replica");
            status.service = Some(ServiceId::from_bytes([service; 16]));
            row
        };
        let unreachable = || Row::new("127.0.0.1:7410".to_owned(), None, Err("refused".to_owned()));
        let rows = || vec![of(1, 9), of(4, 8), unreachable()];
        let file = temp.path().join("lockstep-bundle-kv.tar.gz");
        let contents = gather(&directory, rows(), Some(file.clone())).expect("a bundle");

        let all = unpack(&file);
        for (path, text) in &all {
            assert!(!text.contains(TOKEN) && !text.contains(VALUE), "{path}: {text}");
        }
        let at = |name: &str| all[&format!("lockstep-bundle-kv/{name}")].as_str();
        assert_eq!(at("replicas/r1.log"), "started with [redacted]\nleads\n");
        assert_eq!(at("replicas/r2.log"), "follows\n");
        assert!(at("replicas/r1.status.json").contains("\"version\": \"1.2.3\""));
        assert!(at("files.txt").contains("r1/wal-000000000001.log") && at("why.txt").contains("next: "));
        assert!(at("missing.txt").contains("127.0.0.1_7410.status.json: the replica is unreachable: refused"));
        assert!(contents.text().contains("not collected:"), "{}", contents.text());
        // One of the endpoints is a replica of another service.
        assert!(!all.keys().any(|path| path.contains("4.status.json")) && !at("status.txt").contains("host-4"));
        assert!(at("missing.txt").contains("host-4_7400.status.json: the replica belongs to service 0808"));
        // Without the genesis, the directory's service is unknown.
        fs::remove_file(directory.join("genesis")).expect("the file");
        let file = temp.path().join("other.tar.gz");
        gather(&directory, rows(), Some(file.clone())).expect("a bundle");
        let all = unpack(&file);
        assert!(!all.keys().any(|path| path.contains("status.json")), "{:?}", all.keys());
        assert!(all["other/missing.txt"].contains("the directory's service is unknown"));
    }

    #[test]
    fn directory_is_given_or_unique() {
        let temp = tempfile::tempdir().expect("a temporary directory");
        let services = temp.path();
        let error = |given| select_directory(given, services).expect_err("no unique directory").to_string();
        assert!(error(None).contains("no `lockstep dev` service found"));
        for name in ["kv", "locks"] {
            fs::create_dir(services.join(name)).expect("a writable directory");
        }
        assert!(error(Some(services.join("kv"))).contains("has no service.json"));
        fs::write(services.join("kv/service.json"), "{}").expect("a writable directory");
        assert_eq!(select_directory(None, services).ok(), Some(services.join("kv")));
        fs::write(services.join("locks/service.json"), "{}").expect("a writable directory");
        assert!(error(None).contains("several services"));
        assert_eq!(select_directory(Some(services.join("locks")), services).ok(), Some(services.join("locks")));
    }
}
