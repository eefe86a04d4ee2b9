//! `lockstep token`: signs a user's token for a service that `lockstep dev` runs.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use clap::Args;
use lockstep_tester::TEST_ISSUER;
use lockstep_users::{Settings, Verifier};
use serde_json::{Value, json};

use crate::local::directory::{TEST_ISSUER_KEY, WEB_SETTINGS};
use crate::local::running::SERVICES_DIR;
use crate::local::test_issuer::{self, AUDIENCE};
use crate::output::OutputOptions;
use crate::{CliError, values};

/// Arguments of `token`.
#[derive(Debug, Args)]
pub struct TokenArgs {
    /// The user's ID at the issuer.
    #[arg(value_name = "SUBJECT")]
    subject: String,
    /// Add a claim with a text, or with any JSON value as NAME:=JSON. Repeat it for several.
    #[arg(long = "claim", value_name = "NAME=TEXT", value_parser = claim)]
    claims: Vec<(String, Value)>,
    /// Time until the token expires. With 0s, it has already expired.
    #[arg(long, default_value = "24h", value_name = "DURATION", value_parser = values::duration)]
    lifetime: Duration,
    /// Directory of the service's data. Defaults to the only one in .lockstep that has a state machine of your own.
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    #[command(flatten)]
    output: OutputOptions,
}

fn claim(text: &str) -> Result<(String, Value), String> {
    let (name, value) =
        text.split_once('=').ok_or("expected NAME=TEXT or NAME:=JSON, such as email=ada@example.com")?;
    let (name, value) = match name.strip_suffix(':') {
        Some(name) => (name, serde_json::from_str(value).map_err(|error| format!("invalid JSON after `:=`: {error}"))?),
        None => (name, Value::from(value)),
    };
    match name {
        "" => Err("the claim has no name".to_owned()),
        "iss" | "sub" | "aud" | "exp" | "nbf" => Err(format!("the claim {name} is reserved")),
        _ => Ok((name.to_owned(), value)),
    }
}

/// Prints a token.
///
/// # Errors
/// Fails if there is no such service, or it would refuse the token.
pub fn run(args: &TokenArgs) -> Result<(), CliError> {
    let directory = select_directory(args.data_dir.as_deref())?;
    let issuer = test_issuer::read(&directory)?;
    let mut claims = issuer.claims(&args.subject, AUDIENCE, args.lifetime);
    if args.lifetime.is_zero() {
        claims["exp"] = json!(1);
    }
    let selected = selected_claims(&directory);
    for (name, value) in &args.claims {
        if !selected.contains(name) {
            eprintln!(
                "lockstep: warning: the state machine will not see the claim {name}; pass `--claim {name}` to \
                 `lockstep dev`"
            );
        }
        claims[name] = value.clone();
    }
    let token = issuer.sign(&claims);

    let selected: Vec<&str> = selected.iter().map(String::as_str).collect();
    let settings = Settings { issuers: vec![issuer.issuer(AUDIENCE, &selected)], ..Settings::default() };
    // This checks the sizes. The time is one at which even an expired token was valid.
    let verified = Verifier::new(&settings).verify_at(&token, UNIX_EPOCH);
    verified.map_err(|error| CliError::Usage(error.to_string()))?;
    args.output.output.print(token.as_bytes(), &json!({"token": token, "claims": claims}))
}

/// Returns the claims that the service passes to its state machine.
fn selected_claims(directory: &Path) -> Vec<String> {
    let settings = fs::read(directory.join(WEB_SETTINGS)).ok().and_then(|bytes| Settings::parse(&bytes).ok());
    let issuer = settings.unwrap_or_default().issuers.into_iter().find(|issuer| issuer.url == TEST_ISSUER);
    issuer.unwrap_or_default().claims
}

fn select_directory(given: Option<&Path>) -> Result<PathBuf, CliError> {
    let mut found: Vec<PathBuf> = match given {
        Some(given) => vec![given.to_owned()],
        None => fs::read_dir(SERVICES_DIR).into_iter().flatten().flatten().map(|entry| entry.path()).collect(),
    };
    found.retain(|directory| directory.join(TEST_ISSUER_KEY).exists());
    found.sort();
    match &found[..] {
        [only] => Ok(only.clone()),
        [] => Err(CliError::Usage(format!(
            "{} holds no service with a test issuer; start `lockstep dev` with your own state machine first, or select \
             its directory with --data-dir",
            given.unwrap_or(Path::new(SERVICES_DIR)).display()
        ))),
        _ => {
            let names: Vec<String> = found.iter().map(|path| path.display().to_string()).collect();
            Err(CliError::Usage(format!("found several services: {}; select one with --data-dir", names.join(", "))))
        }
    }
}
