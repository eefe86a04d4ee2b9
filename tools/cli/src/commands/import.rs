//! `lockstep import etcd`: copies a running etcd or a snapshot file into a new service.

use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use lockstep_backup::etcd::{ImportError, ImportOptions, Imported, Source, import, import_file};
use lockstep_backup::{Numbering, Progress};
use serde_json::json;

use crate::CliError;
use crate::commands::recover;
use crate::connect::options::{ServiceOptions, TokenOptions};
use crate::files::input;
use crate::output::completeness::{self, LossOptions, Printed, incomplete};
use crate::output::{OutputOptions, progress};
use crate::text::one_line;

/// The environment variable with the password of `--from-user`.
const PASSWORD_VARIABLE: &str = "LOCKSTEP_FROM_PASSWORD";

/// What to do if etcd changes during an import.
const STOP_WRITERS: &str = "stop etcd's clients, wait until their short leases have expired";

/// The options that describe a running etcd.
const RUNNING_OPTIONS: [&str; 6] = ["from", "from_cacert", "from_cert", "from_key", "from_user", "from_password_file"];

/// Arguments of `import`.
#[derive(Debug, Args)]
pub struct ImportArgs {
    #[command(subcommand)]
    command: ImportCommand,
}

#[derive(Debug, Subcommand)]
enum ImportCommand {
    /// Copy a running etcd or a snapshot file into a new, empty service with the state machine Etcd.
    ///
    /// The command copies the keys of etcd's newest revision with their revisions, versions and leases, and then
    /// compares every key. It does not copy older revisions, and it never changes etcd. If etcd has authentication
    /// enabled, so has the service, with the same users, passwords and roles.
    ///
    /// Stop the clients that write to a running etcd first. The service would lack their later writes, and would use
    /// the same revisions for other writes. The command therefore fails if etcd changes meanwhile. With
    /// --allow-incomplete, the service continues at a much higher revision instead, and watches that resume from etcd
    /// get an error. That is also the default for a file, because etcd may have taken writes since it was saved.
    #[command(after_help = "\
Examples:
  lockstep import etcd --from http://127.0.0.1:2379
  lockstep import etcd --from https://etcd:2379 --from-cacert ca.crt --from-cert tls.crt --from-key tls.key
  lockstep import etcd --from-file snapshot.db")]
    Etcd(EtcdArgs),
}

/// Arguments of `import etcd`.
#[derive(Debug, Args)]
pub(crate) struct EtcdArgs {
    /// The client URL of one etcd member.
    #[arg(long, value_name = "URL", required_unless_present = "from_file")]
    from: Option<String>,
    /// A file from `etcdctl snapshot save`, or member/snap/db in the data directory of a stopped member.
    #[arg(long, value_name = "FILE", conflicts_with_all = RUNNING_OPTIONS)]
    from_file: Option<PathBuf>,
    /// File with the CA certificates of etcd. An https URL needs it.
    #[arg(long, value_name = "FILE")]
    from_cacert: Option<PathBuf>,
    /// File with the client certificate for etcd.
    #[arg(long, value_name = "FILE", requires_all = ["from_key", "from_cacert"])]
    from_cert: Option<PathBuf>,
    /// File with the key of that certificate.
    #[arg(long, value_name = "FILE", requires = "from_cert")]
    from_key: Option<PathBuf>,
    /// An etcd user with the role root. With --without-auth, any user who may read all keys and leases.
    #[arg(long, value_name = "NAME")]
    from_user: Option<String>,
    /// File with that user's password. Without it, the password is read from LOCKSTEP_FROM_PASSWORD.
    #[arg(long, value_name = "FILE", requires = "from_user")]
    from_password_file: Option<PathBuf>,
    /// Copy no users and roles. The service then asks no client for a password, even if etcd did.
    #[arg(long)]
    without_auth: bool,
    #[command(flatten)]
    loss: LossOptions,
    /// With --from-file or --allow-incomplete, continue at the copied revision. A client that has seen later ones then
    /// misses changes without an error.
    #[arg(long)]
    keep_revisions: bool,
    #[command(flatten)]
    pub(crate) service: ServiceOptions,
    #[command(flatten)]
    pub(crate) token: TokenOptions,
    #[command(flatten)]
    output: OutputOptions,
}

impl ImportArgs {
    pub(crate) fn etcd_mut(&mut self) -> &mut EtcdArgs {
        let ImportCommand::Etcd(args) = &mut self.command;
        args
    }
}

/// Imports and verifies the state.
///
/// # Errors
/// Fails if etcd is unreadable, changes or exceeds a limit, the service refuses the state, or the copy differs.
pub async fn run(ImportArgs { command: ImportCommand::Etcd(args) }: ImportArgs) -> Result<(), CliError> {
    completeness::print(args.output.output, copy(&args).await)
}

async fn copy(args: &EtcdArgs) -> Result<Printed, CliError> {
    let source = source(args)?;
    let target = recover::target(&args.service, &args.token)?;
    let bar = progress::bar("connecting", 0);
    let show = Progress::new(move |activity, done, total| {
        bar.set_prefix(activity);
        bar.set_length(total);
        bar.set_position(done);
    });

    let LossOptions { allow_incomplete } = args.loss;
    let may_be_behind = allow_incomplete || args.from_file.is_some();
    let numbering = if may_be_behind && !args.keep_revisions { Numbering::Skip } else { Numbering::Keep };
    let options = ImportOptions { allow_incomplete, without_auth: args.without_auth, numbering };
    let imported = match &args.from_file {
        Some(path) => import_file(path, &target, options, &show).await,
        None => import(&source, &target, options, &show).await,
    };
    drop(show);
    let imported = imported.map_err(|error| match error {
        ImportError::Invalid(message) => CliError::Usage(message),
        ImportError::Moved { read, newest } => {
            let advice = format!("{STOP_WRITERS}, and try again, or pass --allow-incomplete");
            incomplete(json!({"revision": read, "sourceRevision": newest}), &error.to_string(), &advice)
        }
        ImportError::Restore(error) => error.into(),
        ImportError::File(_) => {
            CliError::Failed(one_line(format!("{}: {error}", args.from_file.clone().unwrap_or_default().display())))
        }
        ImportError::Accounts(_) => CliError::Failed(one_line(format!(
            "{error}; pass --without-auth if the service should have no users and no authentication"
        ))),
        error => CliError::Failed(one_line(error.to_string())),
    })?;

    // Only a running etcd can have changed during the import.
    let Imported { revision, source_revision, missed_leases, .. } = imported;
    let missing = if args.from_file.is_none() { missing(revision, source_revision, missed_leases) } else { None };
    let advice = format!(
        "do not use the service, which continues at revision {revision}; {STOP_WRITERS}, and import into a new one"
    );
    args.loss.judge(describe(&imported), missing.as_deref(), &advice)
}

fn describe(imported: &Imported) -> Printed {
    let Imported { service, revision, service_revision, keys, leases, users, roles, auth_enabled, .. } = *imported;
    let mut text =
        format!("imported and verified revision {revision} as service {service} (keys: {keys}, leases: {leases})");
    let state = if auth_enabled { "enabled" } else { "disabled" };
    text += &format!("\netcd's authentication is {state} (users: {users}, roles: {roles})");
    if service_revision != revision {
        text += &format!("\nthe service continues at revision {service_revision}");
    }
    let value = json!({
        "service": service.to_string(),
        "revision": revision,
        "serviceRevision": service_revision,
        "keys": keys,
        "leases": leases,
        "users": users,
        "roles": roles,
        "authEnabled": auth_enabled,
        "sourceRevision": imported.source_revision,
    });
    (text, value)
}

/// Says what the copy may lack, unless etcd is still at the imported revision.
fn missing(imported: i64, source: Option<i64>, missed_leases: usize) -> Option<String> {
    match source {
        Some(source) if source == imported && missed_leases == 0 => None,
        Some(source) if source == imported => {
            Some(format!("etcd granted {missed_leases} leases during the import, and those were not copied"))
        }
        Some(source) => Some(format!(
            "etcd moved from revision {imported} to {source} during the import, and those changes were not copied"
        )),
        None => Some(format!("etcd no longer answers, so it may have accepted writes after revision {imported}")),
    }
}

fn source(args: &EtcdArgs) -> Result<Source, CliError> {
    let read_optional = |path: &Option<PathBuf>| path.as_deref().map(read).transpose();
    let mut source = Source::new(args.from.clone().unwrap_or_default());
    source.ca = read_optional(&args.from_cacert)?;
    let certificate = read_optional(&args.from_cert)?;
    let key = read_optional(&args.from_key)?;
    source.identity = certificate.zip(key);

    if let Some(name) = &args.from_user {
        let password = match read_optional(&args.from_password_file)? {
            Some(text) => text.trim_end_matches(['\r', '\n']).to_owned(),
            None => std::env::var(PASSWORD_VARIABLE).unwrap_or_default(),
        };
        if password.is_empty() {
            return Err(CliError::Usage(format!(
                "--from-user needs a password; pass --from-password-file or set {PASSWORD_VARIABLE}"
            )));
        }
        source.user = Some((name.clone(), password));
    }
    Ok(source)
}

fn read(path: &Path) -> Result<String, CliError> {
    input::text(path).map_err(|error| CliError::Usage(format!("failed to read {}: {error}", input::name(path))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn source_that_moved_or_vanished_makes_the_copy_incomplete() {
        assert_eq!(missing(7, Some(7), 0), None);
        assert!(missing(7, Some(7), 2).unwrap().contains("2 leases"));
        assert!(missing(7, Some(9), 0).unwrap().contains("from revision 7 to 9"));
        assert!(missing(7, None, 0).unwrap().contains("after revision 7"));
    }
}
