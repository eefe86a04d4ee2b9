//! Keeps the issuers' keys in a file of settings current, as the operator does on Kubernetes.

use std::convert::Infallible;
use std::fs::{self, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use lockstep_users::{DOCUMENT_BYTES_MAX, Settings};
use serde_json::Value;
use tempfile::NamedTempFile;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::WebOptions;
use super::fetch::{KeyLimits, Provider};
use crate::CliError;
use crate::files::{directory_of, input};
use crate::text::one_line;

const REFRESH: Duration = Duration::from_secs(300);
/// A provider on this machine is probably a developer's, which makes new keys at each start.
const REFRESH_LOCAL: Duration = Duration::from_secs(2);
/// The longest pause after a failure.
const RETRY: Duration = Duration::from_secs(15);

/// A file of settings, and the sources of its keys.
pub struct SettingsFile {
    path: PathBuf,
    settings: Settings,
    /// The first issuers of the settings, in their order. Any further issuers have fixed keys.
    sources: Vec<Source>,
}

struct Source {
    provider: Provider,
    interval: Duration,
    /// The last reported failure, kept to suppress repeats.
    failure: Option<String>,
}

/// The index of a source, and the result of a fetch.
type Fetched = (usize, Result<Value, String>);

/// Fails if `path` holds something else than settings, which a slip of the hand would destroy.
pub fn check_replaceable(path: &Path) -> Result<(), CliError> {
    let refused = |why: &str| Err(CliError::Usage(format!("cannot write {}: {why}", path.display())));
    if input::is_standard_input(path) || path.exists() && !path.is_file() {
        return refused("expected the name of a file");
    }
    let text = match input::text(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return refused(&error.to_string()),
        Ok(text) => text,
    };
    let is_setting = |name: &String| ["origins", "requestsPerSecond", "issuers"].contains(&name.as_str());
    match serde_json::from_str(&text) {
        Ok(Value::Object(fields)) if fields.is_empty() || fields.keys().any(is_setting) => Ok(()),
        _ if text.trim().is_empty() => Ok(()),
        _ => refused("it holds something else than the settings of a web port; remove it, or choose another name"),
    }
}

impl SettingsFile {
    /// Checks `settings`, whose first issuers must be those of `options`. Until a fetch succeeds, each of these keeps
    /// the keys that the file has for it, so that tokens stay valid during an outage of a provider.
    pub fn new(path: &Path, settings: Settings, options: &WebOptions, limits: KeyLimits) -> Result<Self, CliError> {
        let mut settings = settings.checked().map_err(CliError::Usage)?;
        let before = input::bytes(path, DOCUMENT_BYTES_MAX).ok().and_then(|bytes| Settings::parse(&bytes).ok());
        let before = before.unwrap_or_default().issuers;
        let mut sources = Vec::new();
        for issuer in settings.issuers.iter_mut().take(options.issuers.len()) {
            let earlier = before.iter().find(|earlier| earlier.url == issuer.url);
            issuer.keys = earlier.map(|earlier| earlier.keys.clone()).unwrap_or_default();
            let provider = Provider::new(&issuer.url, options.issuer_ca.as_deref(), limits)?;
            let interval = options.refresh.unwrap_or(if provider.is_local { REFRESH_LOCAL } else { REFRESH });
            sources.push(Source { provider, interval, failure: None });
        }
        Ok(SettingsFile { path: path.to_owned(), settings, sources })
    }

    /// Fetches all keys and writes the file. Returns a message for each fetch that failed.
    pub async fn update(&mut self) -> Result<Vec<String>, CliError> {
        let mut fetches = JoinSet::new();
        for index in 0..self.sources.len() {
            self.fetch_after(Duration::ZERO, index, &mut fetches);
        }
        for (index, fetched) in fetches.join_all().await {
            match fetched {
                Ok(keys) => {
                    self.settings.issuers[index].keys = keys;
                    self.sources[index].failure = None;
                }
                Err(why) => self.sources[index].failure = Some(self.describe_failure(index, &why)),
            }
        }
        self.write().map_err(CliError::Failed)?;
        Ok(self.sources.iter().filter_map(|source| source.failure.clone()).collect())
    }

    /// Fetches each issuer's keys at its interval, and reports each change and each new failure.
    pub async fn follow(&mut self, report: impl Fn(&str)) -> Infallible {
        let mut fetches = JoinSet::new();
        for index in 0..self.sources.len() {
            self.schedule(index, &mut fetches);
        }
        while let Some(joined) = fetches.join_next().await {
            let (index, fetched) = joined.expect("a fetch does not panic");
            let earlier_failure = self.sources[index].failure.take();
            match fetched.and_then(|keys| self.replace_keys(index, keys)) {
                Ok(has_changed) => {
                    if has_changed || earlier_failure.is_some() {
                        report(&format!("updated the keys of {}", self.settings.issuers[index].url));
                    }
                }
                Err(why) => {
                    let failure = self.describe_failure(index, &why);
                    if earlier_failure.as_ref() != Some(&failure) {
                        report(&failure);
                    }
                    self.sources[index].failure = Some(failure);
                }
            }
            self.schedule(index, &mut fetches);
        }
        // Only a file without sources gets here.
        std::future::pending().await
    }

    fn schedule(&self, index: usize, fetches: &mut JoinSet<Fetched>) {
        let Source { interval, failure, .. } = &self.sources[index];
        let pause = if failure.is_some() { RETRY.min(*interval) } else { *interval };
        self.fetch_after(pause, index, fetches);
    }

    fn fetch_after(&self, pause: Duration, index: usize, fetches: &mut JoinSet<Fetched>) {
        let provider = self.sources[index].provider.clone();
        fetches.spawn(async move {
            sleep(pause).await;
            (index, provider.keys().await)
        });
    }

    /// Returns whether the keys have changed.
    fn replace_keys(&mut self, index: usize, keys: Value) -> Result<bool, String> {
        if self.settings.issuers[index].keys == keys {
            return Ok(false);
        }
        let before = std::mem::replace(&mut self.settings.issuers[index].keys, keys);
        if let Err(why) = self.write() {
            // With the earlier keys back in place, the next fetch sees a change again and repeats the write.
            self.settings.issuers[index].keys = before;
            return Err(why);
        }
        Ok(true)
    }

    fn describe_failure(&self, index: usize, why: &str) -> String {
        let issuer = &self.settings.issuers[index];
        let effect = if issuer.keys.is_null() { "its tokens are refused" } else { "its earlier keys stay in use" };
        format!("failed to update the keys of {}: {}; {effect}", issuer.url, one_line(why))
    }

    /// Replaces the file atomically. It holds no secret, and the replica may run as another user, so all can read it.
    fn write(&self) -> Result<(), String> {
        let failed = |why: String| format!("failed to write {}: {why}", self.path.display());
        let text = serde_json::to_string_pretty(&self.settings).expect("settings are JSON") + "\n";
        // A replica would ignore a file that does not parse.
        Settings::parse(text.as_bytes()).map_err(failed)?;
        // If the path is a symbolic link, its target is replaced and the link stays.
        let path = fs::canonicalize(&self.path).unwrap_or_else(|_| self.path.clone());
        let directory = directory_of(&path);
        let replace = || -> io::Result<()> {
            let mut temporary = NamedTempFile::new_in(directory)?;
            temporary.write_all(text.as_bytes())?;
            temporary.as_file().set_permissions(Permissions::from_mode(0o644))?;
            temporary.as_file().sync_all()?;
            temporary.persist(&path).map(drop).map_err(io::Error::from)
        };
        // The message of the error would name the temporary file.
        replace().map_err(|error| failed(error.kind().to_string()))
    }
}
