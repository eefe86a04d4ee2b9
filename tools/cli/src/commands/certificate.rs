//! `lockstep certificate`: creates a CA and issues certificates for a service that has no operator.

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use clap::{Args, Subcommand};
use lockstep_tls::{
    Authority, CERTIFICATE_FILE, CertificateInfo, Grant, Identity, IdentityError, Role, ServiceName, Validity,
};
use serde_json::json;

use crate::CliError;
use crate::files::certificates;
use crate::output::{Output, OutputOptions};
use crate::values::duration;

/// The namespace of a service that names none.
pub const DEFAULT_NAMESPACE: &str = "default";
/// The longest lifetime of a certificate or a CA, which is about 100 years.
const LIFETIME_MAX: Duration = Duration::from_hours(876_000);
const REPLICA: &str = "replica";

/// Arguments of `certificate`.
#[derive(Debug, Args)]
pub struct CertificateArgs {
    #[command(flatten)]
    output: OutputOptions,
    #[command(subcommand)]
    command: CertificateCommand,
}

#[derive(Debug, Subcommand)]
enum CertificateCommand {
    /// Create a certificate authority (CA) with a new key.
    ///
    /// Whoever can read the directory can issue any certificate, so keep it away from replicas and clients.
    #[command(after_help = "Example:\n  lockstep certificate create-ca staging-ca --lifetime 8760h")]
    CreateCa {
        /// The directory for the CA's tls.crt and tls.key. It must not hold a key yet.
        #[arg(value_name = "DIR")]
        directory: PathBuf,
        /// The time for which the CA is valid.
        #[arg(long, default_value = "87600h", value_parser = lifetime, value_name = "DURATION")]
        lifetime: Duration,
    },
    /// Issue or renew the certificate of a service's replicas, or of one of its clients.
    ///
    /// Pass the directory to a replica as --tls-dir, or to a command as --tls. Both pick up a renewed certificate
    /// without a restart.
    #[command(after_help = "\
Examples:
  lockstep certificate issue replica-tls --ca ca --name kv --role replica --host kv.example
  lockstep certificate issue app-tls --ca ca --name kv --role write --prefix orders/")]
    Issue(IssueArgs),
}

#[derive(Debug, Args)]
struct IssueArgs {
    /// The directory for tls.crt, tls.key and ca.crt. An earlier certificate for the same holder is replaced.
    #[arg(value_name = "DIR")]
    directory: PathBuf,
    /// The CA's directory.
    #[arg(long, value_name = "DIR")]
    ca: PathBuf,
    /// The service, as NAME or NAMESPACE/NAME. Use the same for all its certificates.
    #[arg(long, value_name = "NAME", value_parser = service_name)]
    name: ServiceName,
    /// What the holder may do.
    #[arg(long, value_name = "ROLE", value_parser = [REPLICA, "read", "write", "admin"])]
    role: String,
    /// The certificate's common name, which a state machine sees as the name of its caller. Defaults to the service's.
    #[arg(long, value_name = "NAME", value_parser = common_name)]
    caller: Option<String>,
    /// Limit the role read or write to the keys with this prefix. May be repeated.
    #[arg(long = "prefix", value_name = "PREFIX")]
    prefixes: Vec<String>,
    /// A DNS name or IP address of the replicas. Lockstep does not check it, but curl and gRPC libraries do. May be
    /// repeated.
    #[arg(long = "host", value_name = "HOST")]
    hosts: Vec<String>,
    /// The time for which the certificate is valid. It ends no later than the CA.
    #[arg(long, default_value = "2160h", value_parser = lifetime, value_name = "DURATION")]
    lifetime: Duration,
}

/// Runs one `certificate` command.
///
/// # Errors
/// Fails if an argument or the CA is invalid, or the directory holds another key or is not writable.
pub fn run(args: &CertificateArgs) -> Result<(), CliError> {
    let output = args.output.output;
    match &args.command {
        CertificateCommand::CreateCa { directory, lifetime } => {
            certificates::check_replaceable(directory, None)?;
            let validity = Validity::starting(SystemTime::now(), *lifetime);
            let authority = Authority::generate(validity).map_err(CliError::failed)?;
            certificates::write_authority(directory, &authority)?;
            print(output, directory, None, authority.info())
        }
        CertificateCommand::Issue(args) => issue(output, args),
    }
}

fn issue(output: Output, args: &IssueArgs) -> Result<(), CliError> {
    let identity = args.identity().map_err(|error| CliError::Usage(error.to_string()))?;
    if args.role != REPLICA && !args.hosts.is_empty() {
        return Err(CliError::Usage("--host needs --role replica".to_owned()));
    }
    certificates::check_replaceable(&args.directory, Some(&identity))?;

    let authority = certificates::read_usable_authority(&args.ca)?;
    let validity = Validity::starting(SystemTime::now(), args.lifetime);
    let name = args.caller.as_deref().unwrap_or(args.name.name());
    let issued = authority
        .issue_named(name, &identity, &args.hosts, validity)
        .map_err(|error| CliError::Usage(error.to_string()))?;
    let pem = certificates::files_of(issued, &authority);
    certificates::write_certificate(&args.directory, &pem)?;

    let chain = CertificateInfo::from_pem(CERTIFICATE_FILE, &pem.certificate).map_err(CliError::failed)?;
    print(output, &args.directory, Some(&identity), &chain[0])
}

impl IssueArgs {
    fn identity(&self) -> Result<Identity, IdentityError> {
        match self.role.as_str() {
            REPLICA if self.prefixes.is_empty() => Ok(Identity::replica(self.name.clone())),
            REPLICA => Err(IdentityError::Unlimited),
            role => {
                let grant = Grant::new(role.parse::<Role>()?, self.prefixes.clone())?;
                Ok(Identity::client(self.name.clone(), grant))
            }
        }
    }
}

fn print(
    output: Output,
    directory: &Path,
    identity: Option<&Identity>,
    info: &CertificateInfo,
) -> Result<(), CliError> {
    let directory = directory.display().to_string();
    let not_after = timestamp(info.not_after);
    let what = match identity {
        Some(identity) => format!("a certificate for {identity}"),
        None => "a CA".to_owned(),
    };
    let text = format!("{directory} holds {what}, valid until {not_after}");
    let identity = identity.map(ToString::to_string);
    output.print(text.as_bytes(), &json!({"directory": directory, "identity": identity, "notAfter": not_after}))
}

/// Formats the start or the end of a certificate's validity in RFC 3339.
pub fn timestamp(time: SystemTime) -> String {
    jiff::Timestamp::try_from(time).unwrap_or(jiff::Timestamp::MAX).to_string()
}

/// Parses the lifetime of a certificate.
pub fn lifetime(text: &str) -> Result<Duration, String> {
    let lifetime = duration(text)?;
    if !(Duration::from_secs(1)..=LIFETIME_MAX).contains(&lifetime) {
        return Err(format!("expected 1s to {}h", LIFETIME_MAX.as_secs() / 3600));
    }
    Ok(lifetime)
}

fn common_name(text: &str) -> Result<String, &'static str> {
    let is_valid = (1..=64).contains(&text.chars().count()) && !text.contains(char::is_control);
    if is_valid { Ok(text.to_owned()) } else { Err("expected 1 to 64 printable characters") }
}

fn service_name(text: &str) -> Result<ServiceName, IdentityError> {
    let (namespace, name) = text.split_once('/').unwrap_or((DEFAULT_NAMESPACE, text));
    ServiceName::new(namespace, name)
}
