//! `lockstep dev --watch`: builds the project whenever its source changes, and activates the result.
//!
//! The files are polled. A scan finds them by name, so it does not matter whether an editor overwrites a file or
//! renames another one to it.

mod build;

use std::convert::Infallible;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use lockstep_project::Language;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use self::build::Builder;
use super::code::{CodeSource, has_code};
use super::console::print_event;
use super::delivery::Delivery;
use crate::CliError;
use crate::commands::machine::deploy::Deployer;
use crate::commands::machine::project::RESOURCE;
use crate::files::sources::{Snapshot, Sources};
use crate::text::one_line;

/// The shortest pause between two scans. The files must stay the same for that long before a build starts.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A large project is scanned less often, so that the pauses are this many times as long as the scans.
const PAUSE_PER_SCAN_TIME: u32 = 5;

/// A project that is built at each change.
pub struct Watcher {
    /// The canonical path of the project.
    directory: PathBuf,
    sources: Arc<Mutex<Sources>>,
    builder: Builder,
    /// The source at the end of the last build.
    built_sources: Snapshot,
    /// The content of the resource that the last attempt has used. Every build writes that file, so its modification
    /// time means nothing.
    built_resource: Option<Vec<u8>>,
    has_built: bool,
}

impl Watcher {
    /// Prepares to watch the project that has this resource file. `outputs` are the paths that `dev` itself writes.
    pub fn new(resource: &Path, mut outputs: Vec<PathBuf>) -> Result<Self, CliError> {
        if resource.file_name() != Some(RESOURCE.as_ref()) {
            let message = format!("--watch needs the project's {RESOURCE}, because a build updates only that file");
            return Err(CliError::Usage(message));
        }
        let parent = Path::new(".").join(resource.with_file_name(""));
        let unreadable = |error| CliError::Usage(format!("failed to open {}: {error}", parent.display()));
        let directory = parent.canonicalize().map_err(unreadable)?;
        let language = Language::detect(&directory).map_err(|error| CliError::Usage(error.to_string()))?;
        outputs.push(resource.to_owned());
        Ok(Watcher {
            sources: Arc::new(Mutex::new(Sources::new(&directory, language, outputs))),
            builder: Builder::new(&directory)?,
            directory,
            built_sources: Snapshot::default(),
            built_resource: None,
            has_built: false,
        })
    }

    /// Builds and activates the project. Returns once the service has code, which may be that of an earlier run.
    pub async fn start(&mut self, code: &mut CodeSource, deployer: &Deployer, delivery: &mut Delivery) {
        print_event!("building {}", self.directory.display());
        while !self.update(code, deployer, delivery).await {
            self.wait_for_change().await;
        }
    }

    /// Does that again after each change.
    pub async fn follow(&mut self, code: &mut CodeSource, deployer: &Deployer, delivery: &mut Delivery) -> Infallible {
        loop {
            self.wait_for_change().await;
            self.update(code, deployer, delivery).await;
        }
    }

    /// Builds and activates the project, and prints any failure. Returns whether the service has code afterwards.
    async fn update(&mut self, code: &mut CodeSource, deployer: &Deployer, delivery: &mut Delivery) -> bool {
        let result = match self.build_newest_source().await {
            Ok(()) => code.upgrade(deployer, delivery).await,
            Err(error) => Err(error),
        };
        let Err(error) = result else { return true };
        let is_serving = has_code(deployer).await;
        if is_serving {
            print_event!("{error}; the old code keeps serving");
        } else {
            print_event!("{error}; the service has no code until you save a correction");
        }
        is_serving
    }

    /// Repeats the build until the source stays the same throughout. Otherwise the module could mix two versions, and
    /// its migration cannot be undone.
    async fn build_newest_source(&mut self) -> Result<(), CliError> {
        let mut before = self.scan().await;
        loop {
            self.built_resource = self.read_resource();
            let started = Instant::now();
            let result = tokio::select! {
                result = self.builder.run() => Some(result),
                // The first build may be installing tools, which is slow to repeat.
                () = self.wait_for_edit(&before), if self.has_built => None,
            };
            self.has_built = true;
            self.built_sources = self.scan().await;

            if let Some(path) = self.built_sources.edited_since(&before) {
                print_event!("{} changed during the build; building again", self.shown(path));
            } else if let Some(result) = result {
                result?;
                self.built_resource = self.read_resource();
                print_event!("built in {:.1} s", started.elapsed().as_secs_f64());
                return Ok(());
            }
            before = self.scan_until_stable().await;
        }
    }

    /// Waits until a file has been saved since the last build, even with the same content. That is how a user retries.
    async fn wait_for_change(&self) {
        loop {
            let sources = self.scan_until_stable().await;
            if let Some(path) = sources.saved_since(&self.built_sources) {
                return print_event!("{} changed; building", self.shown(path));
            }
            if self.read_resource().is_some_and(|resource| Some(resource) != self.built_resource) {
                return print_event!("{RESOURCE} changed; building");
            }
        }
    }

    async fn wait_for_edit(&self, before: &Snapshot) {
        while self.scan_until_stable().await.edited_since(before).is_none() {}
    }

    /// Scans until the result repeats, because an editor or `git` may be halfway through its writes.
    async fn scan_until_stable(&self) -> Snapshot {
        let mut previous = None;
        loop {
            let started = Instant::now();
            let current = self.scan().await;
            if previous.as_ref() == Some(&current) {
                return current;
            }
            previous = Some(current);
            sleep(POLL_INTERVAL.max(started.elapsed() * PAUSE_PER_SCAN_TIME)).await;
        }
    }

    async fn scan(&self) -> Snapshot {
        let sources = Arc::clone(&self.sources);
        let scanned = spawn_blocking(move || sources.lock().unwrap_or_else(PoisonError::into_inner).scan());
        scanned.await.expect("a scan does not panic")
    }

    fn read_resource(&self) -> Option<Vec<u8>> {
        fs::read(self.directory.join(RESOURCE)).ok()
    }

    fn shown(&self, path: &Path) -> String {
        let relative = path.strip_prefix(&self.directory).unwrap_or(path);
        one_line(relative.as_os_str().as_encoded_bytes())
    }
}
