//! Reads the API server's audit log, which records every write request. It does not record reads.

use std::io::SeekFrom;
use std::path::Path;

use serde_json::Value;
use tokio::fs::File;
use tokio::io::{AsyncReadExt, AsyncSeekExt};

use crate::Result;
use crate::cluster::text;

/// A byte offset in the audit log.
#[derive(Clone, Copy, Debug)]
pub struct Mark(u64);

/// One write request to the API server.
#[derive(Clone, Debug)]
pub struct Change {
    /// The user or service account that sent the request.
    pub user: String,
    /// The verb, such as `create`, `delete` or `patch`.
    pub verb: String,
    /// The namespace. It is empty for cluster-scoped objects.
    pub namespace: String,
    /// The resource, such as `pods`, or a subresource, such as `pods/eviction`.
    pub resource: String,
    /// True for a dry run, which changes nothing.
    pub dry_run: bool,
    line: String,
}

impl std::fmt::Display for Change {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.line)
    }
}

/// Returns the current end of the log.
pub async fn mark(log: &Path) -> Result<Mark> {
    Ok(Mark(File::open(log).await?.metadata().await?.len()))
}

/// Returns the requests that were logged after `mark`.
pub async fn since(log: &Path, mark: Mark) -> Result<Vec<Change>> {
    let mut file = File::open(log).await?;
    file.seek(SeekFrom::Start(mark.0)).await?;
    let mut lines = String::new();
    file.read_to_string(&mut lines).await?;
    // The last line may be half written.
    let whole = lines.rfind('\n').map_or("", |end| &lines[..end]);
    whole
        .lines()
        .map(|line| {
            let entry: Value = serde_json::from_str(line)?;
            let user = text(&entry, "/user/username");
            let (verb, mut resource) = (text(&entry, "/verb"), text(&entry, "/objectRef/resource"));
            let part = text(&entry, "/objectRef/subresource");
            if !part.is_empty() {
                resource = format!("{resource}/{part}");
            }
            let (namespace, name) = (text(&entry, "/objectRef/namespace"), text(&entry, "/objectRef/name"));
            let line = format!("{user}: {verb} {resource} {namespace}/{name}");
            let dry_run = text(&entry, "/requestURI").contains("dryRun=All");
            Ok(Change { user, verb, namespace, resource, dry_run, line })
        })
        .collect()
}
