//! Reads the file of `--web-config`, and reads it again when it changes.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use lockstep_users::{Settings, Verifier};

use super::Web;

/// The interval at which the file is read. Polling also works where the kubelet replaces it through a symlink.
const INTERVAL: Duration = Duration::from_secs(1);

/// One version of the file.
#[derive(Debug)]
pub(super) struct Loaded {
    pub settings: Settings,
    pub verifier: Verifier,
}

impl Default for Loaded {
    fn default() -> Self {
        Settings::default().into()
    }
}

impl From<Settings> for Loaded {
    fn from(settings: Settings) -> Self {
        Loaded { verifier: Verifier::new(&settings), settings }
    }
}

/// Loads the file, and starts a thread that follows it until `web` is dropped.
pub(super) fn follow(web: &Arc<Web>, path: PathBuf) -> Result<(), String> {
    let mut last = read(&path);
    apply(web, &path, &last)?;
    let web = Arc::downgrade(web);
    let run = move || {
        loop {
            std::thread::sleep(INTERVAL);
            let Some(web) = web.upgrade() else { return };
            let content = read(&path);
            if content != last
                && let Err(error) = apply(&web, &path, &content)
            {
                tracing::warn!(%error, "failed to reload the web settings; keeping the previous ones");
            }
            last = content;
        }
    };
    let thread = std::thread::Builder::new().name("web-settings".to_owned()).spawn(run);
    thread.map_err(|error| format!("cannot start a thread: {error}"))?;
    Ok(())
}

fn read(path: &Path) -> Result<Vec<u8>, String> {
    std::fs::read(path).map_err(|error| format!("cannot read {}: {error}", path.display()))
}

fn apply(web: &Web, path: &Path, content: &Result<Vec<u8>, String>) -> Result<(), String> {
    let settings = Settings::parse(content.as_ref()?).map_err(|error| format!("{}: {error}", path.display()))?;
    tracing::info!(issuers = settings.issuers.len(), origins = settings.origins.len(), "loaded the web settings");
    web.current.send_replace(Arc::new(settings.into()));
    Ok(())
}
