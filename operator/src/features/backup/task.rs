//! The commands that backup pods run, and the access that each needs.

use lockstep_api::resource::{Restore, Store, SurvivingVolume};

/// The directory at which the volume of a store, or a surviving volume, is mounted.
pub const VOLUME: &str = "/volume";

/// One command of `lockstep`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Task<'a> {
    /// Take the backup `name`.
    Create { store: &'a Store, name: &'a str },
    /// Restore the backup `name` in memory, and compare it with `digest`.
    Verify { store: &'a Store, name: &'a str, digest: &'a str },
    /// Execute the archived blocks after the backup `from` in memory.
    Replay { store: &'a Store, service: &'a str, from: &'a str },
    /// List what the store has of `service`.
    List { store: &'a Store, service: &'a str },
    /// Sum up what the store and the directories of its sites have, of `service` or of any.
    Search { store: &'a Store, service: Option<&'a str> },
    /// Remove the backups of `service` with this `prefix` that are neither among the newest `keep` nor recent.
    Prune { store: &'a Store, service: &'a str, prefix: String, keep: usize, keep_for: Option<&'a str> },
    /// Copy committed blocks until stopped, and with `chain` also their certificates.
    Archive { store: &'a Store, chain: bool },
    /// Import a state into the new service.
    Restore(&'a Restore),
}

impl Task<'_> {
    /// Returns the store that the command uses.
    pub fn store(&self) -> Option<&Store> {
        match self {
            Task::Create { store, .. }
            | Task::Verify { store, .. }
            | Task::Prune { store, .. }
            | Task::Replay { store, .. }
            | Task::List { store, .. }
            | Task::Search { store, .. }
            | Task::Archive { store, .. } => Some(store),
            Task::Restore(restore) => restore.store.as_ref(),
        }
    }

    /// Returns the replica's volume that the command reads.
    pub fn surviving_volume(&self) -> Option<&SurvivingVolume> {
        if let Task::Restore(restore) = self { restore.volume.as_ref() } else { None }
    }

    /// Returns true if the command calls the replicas, for which it needs the admin's credentials.
    pub fn calls_replicas(&self) -> bool {
        matches!(self, Task::Create { .. } | Task::Archive { .. } | Task::Restore(_))
    }

    /// Returns true if the command holds the whole state, in its memory or else in a temporary file.
    pub fn holds_state(&self) -> bool {
        matches!(self, Task::Verify { .. } | Task::Replay { .. } | Task::Restore(_))
    }

    /// Returns the arguments, apart from those that reach the replicas.
    pub fn arguments(&self) -> Vec<String> {
        let given = |text: &str| Some(text.to_owned());
        let (words, options) = match self {
            Task::Create { name, .. } => (vec!["backup", "create"], vec![("name", given(name))]),
            Task::Verify { name, digest, .. } => (vec!["backup", "verify", name], vec![("expect", given(digest))]),
            Task::Replay { service, from, .. } => {
                (vec!["backup", "verify", from, "--replay"], vec![("service", given(service))])
            }
            Task::List { service, .. } => (vec!["backup", "list"], vec![("service", given(service))]),
            Task::Search { service, .. } => (vec!["backup", "list"], vec![("service", service.and_then(given))]),
            Task::Prune { service, prefix, keep, keep_for, .. } => {
                let options = vec![
                    ("service", given(service)),
                    ("name-prefix", given(prefix)),
                    ("keep", Some(keep.to_string())),
                    ("keep-for", keep_for.map(str::to_owned)),
                ];
                (vec!["backup", "prune"], options)
            }
            // A chain that cannot start at the genesis must not stop the archive. The status shows where it starts.
            Task::Archive { chain: true, .. } => (vec!["backup", "archive", "--chain", "--allow-incomplete"], vec![]),
            Task::Archive { .. } => (vec!["backup", "archive"], vec![]),
            Task::Restore(Restore { volume: Some(volume), .. }) => {
                (vec!["recover", VOLUME, "--yes"], vec![("expect-block", given(&volume.block))])
            }
            Task::Restore(restore) => {
                let options = vec![
                    ("name", restore.backup.clone()),
                    ("service", restore.service_id.clone()),
                    ("to-height", restore.to_height.map(|height| height.to_string())),
                    ("to-time", restore.to_time.clone()),
                ];
                let mut words = vec!["backup", "restore"];
                if restore.allow_incomplete {
                    words.push("--allow-incomplete");
                }
                (words, options)
            }
        };
        let raise = if let Task::Restore(restore) = self { restore.raise_versions } else { None };
        let common = [
            ("raise-versions", raise.map(|by| by.to_string())),
            ("store", self.store().and_then(url)),
            ("report", given("/dev/termination-log")),
        ];
        let mut arguments: Vec<String> = words.into_iter().map(str::to_owned).collect();
        for (name, value) in options.into_iter().chain(common) {
            if let Some(value) = value {
                arguments.push(format!("--{name}={value}"));
            }
        }
        arguments
    }
}

/// Returns the store as a pod addresses it.
fn url(store: &Store) -> Option<String> {
    let (root, path) = match (&store.s3, &store.volume) {
        (Some(s3), _) => (format!("s3://{}", s3.bucket), &s3.prefix),
        (None, Some(volume)) => (VOLUME.to_owned(), &volume.path),
        (None, None) => return None,
    };
    Some(match path {
        Some(path) => format!("{root}/{}", path.trim_end_matches('/')),
        None => root,
    })
}
