//! A store of backups: an S3 bucket or a directory, behind the few operations that both provide.
//!
//! A put is atomic and durable. A get or a listing reflects every put and delete that completed before it began.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::ops::Range;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path as FilePath, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use lockstep_types::{ServiceId, causes};
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{GetOptions, ObjectStore, ObjectStoreExt, PutMode, PutOptions, PutPayload};

use crate::BackupError;
use crate::s3::{self, Environment, Failure, Lock};

/// The number of requests that one operation keeps in flight.
pub(crate) const CONCURRENCY: usize = 8;

/// A bucket with a prefix, or a directory. Cloning is cheap.
#[derive(Clone)]
pub struct Store {
    objects: Arc<dyn ObjectStore>,
    prefix: Path,
    url: String,
    /// The path of a directory, and a handle that keeps its inode number from changing.
    directory: Option<(PathBuf, Arc<File>)>,
    keeps_versions: Arc<AtomicBool>,
}

/// What lies directly below a store.
#[derive(Default)]
pub(crate) struct Contents {
    pub services: Vec<ServiceId>,
    /// The directories that a site could have, as stores of their own.
    pub directories: Vec<Store>,
}

/// An entry of a listing.
pub(crate) struct Listed {
    pub name: String,
    pub bytes: u64,
    /// The time of the last put, by the store's clock.
    pub modified: SystemTime,
}

/// The objects of one kind that belong to one service.
#[derive(Clone)]
pub(crate) struct Folder {
    store: Store,
    path: Path,
    /// The path below the store's prefix.
    relative: String,
}

impl Store {
    /// Opens `s3://BUCKET/PREFIX` or an existing directory. This sends no request.
    ///
    /// # Errors
    /// The URL or a setting is invalid, the credentials are missing, or the directory does not exist.
    pub fn open(url: &str, environment: Environment<'_>) -> Result<Self, BackupError> {
        Store::connect(url, environment, false).map_err(BackupError::Settings)
    }

    /// Like [`Store::open`], but creates a missing directory.
    ///
    /// # Errors
    /// As for [`Store::open`].
    pub fn open_or_create(url: &str, environment: Environment<'_>) -> Result<Self, BackupError> {
        Store::connect(url, environment, true).map_err(BackupError::Settings)
    }

    fn connect(url: &str, environment: Environment<'_>, create: bool) -> Result<Self, String> {
        match url.split_once("://") {
            Some((scheme, rest)) if scheme.eq_ignore_ascii_case("s3") => {
                let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
                let prefix = Path::parse(prefix).map_err(|error| format!("the prefix of {url} is invalid: {error}"))?;
                let (objects, keeps_versions) = s3::connect(bucket, environment)?;
                Ok(Store { prefix, keeps_versions, ..Store::of(objects, url) })
            }
            None if !url.is_empty() && !url.starts_with("s3:") => {
                let unusable = |cause: String| format!("failed to open the directory {url}: {cause}");
                let directory = prepare(FilePath::new(url), create).map_err(|error| unusable(error.to_string()))?;
                let files = LocalFileSystem::new_with_prefix(&directory).map_err(|error| unusable(describe(&error)))?;
                let opened = File::open(&directory).map_err(|error| unusable(error.to_string()))?;
                Ok(Store { directory: Some((directory, opened.into())), ..Store::of(files.with_fsync(true), url) })
            }
            _ => Err(format!(
                "{url:?} is not a store; use s3://BUCKET/PREFIX or a directory, and put a server's address in \
                 AWS_ENDPOINT_URL"
            )),
        }
    }

    pub(crate) fn of(objects: impl ObjectStore, url: &str) -> Self {
        let url = url.trim_end_matches('/').to_owned();
        Store {
            objects: Arc::new(objects),
            prefix: Path::default(),
            url,
            directory: None,
            keeps_versions: Arc::default(),
        }
    }

    /// Returns the URL or the directory, as given.
    pub fn url(&self) -> &str {
        &self.url
    }

    /// Returns the absolute path of the store, unless it is a bucket.
    pub fn directory(&self) -> Option<&FilePath> {
        self.directory.as_ref().map(|(path, _)| path.as_path())
    }

    /// Returns true if a deletion has only hidden an object, as in a bucket with versioning or Object Lock.
    pub(crate) fn keeps_versions(&self) -> bool {
        self.keeps_versions.load(Ordering::Relaxed)
    }

    /// Returns the services that have objects in the store.
    pub(crate) async fn services(&self) -> Result<Vec<ServiceId>, BackupError> {
        Ok(self.contents().await?.services)
    }

    /// Lists what lies directly below the store, in one request.
    pub(crate) async fn contents(&self) -> Result<Contents, BackupError> {
        let mut names = self.entries().await?;
        names.sort_unstable();
        let mut contents = Contents::default();
        for name in names {
            match ServiceId::parse(&name) {
                Some(service) => contents.services.push(service),
                None if is_site_name(&name) => contents.directories.push(self.below(&name)),
                None => {}
            }
        }
        Ok(contents)
    }

    pub(crate) fn below(&self, name: &str) -> Store {
        let prefix = self.prefix.clone().join(name);
        Store { prefix, url: format!("{}/{name}", self.url), ..self.clone() }
    }

    /// Returns the names of the folders and directories directly below the store.
    async fn entries(&self) -> Result<Vec<String>, BackupError> {
        let folders = match self.objects.list_with_delimiter(Some(&self.prefix)).await {
            Ok(listed) => listed.common_prefixes,
            Err(error) if lacks_permission(&error) => {
                let advice = "check the owner and the mode of the directory";
                let object = self.url.clone();
                return Err(BackupError::Denied { action: "list", object, advice, cause: describe(&error) });
            }
            Err(error) => return Err(failed("list", self.url.clone(), &error)),
        };
        Ok(folders.iter().filter_map(|folder| Some(folder.filename()?.to_owned())).collect())
    }

    /// Fails if the store's directory is gone or was replaced. A put would start a new store there unnoticed.
    fn check_directory(&self) -> Result<(), BackupError> {
        let Some((directory, opened)) = &self.directory else { return Ok(()) };
        let is_gone = match directory.metadata() {
            Ok(found) => opened.metadata().is_ok_and(|opened| opened.ino() != found.ino()),
            Err(error) => error.kind() == io::ErrorKind::NotFound,
        };
        if is_gone {
            return Err(BackupError::Refused(format!(
                "the directory {} and its backups were moved or removed",
                self.url
            )));
        }
        Ok(())
    }

    pub(crate) fn folder(&self, service: ServiceId, kind: &str) -> Folder {
        let path = self.prefix.clone().join(service.to_string()).join(kind);
        Folder { store: self.clone(), path, relative: format!("{service}/{kind}") }
    }
}

/// Returns true if `name` has the characters that `spec.site.name` allows.
fn is_site_name(name: &str) -> bool {
    let is_allowed = |letter: char| letter.is_ascii_lowercase() || letter.is_ascii_digit() || letter == '-';
    name.starts_with(|first: char| first.is_ascii_lowercase()) && name.chars().all(is_allowed)
}

/// Returns the absolute path of a directory, which it creates durably if `create` is set.
fn prepare(directory: &FilePath, create: bool) -> io::Result<PathBuf> {
    let missing = directory.ancestors().take_while(|path| !path.as_os_str().is_empty() && !path.exists()).count();
    if create {
        // Backups hold all data of a service, so other users get no access.
        DirBuilder::new().recursive(true).mode(0o770).create(directory)?;
    }
    let directory = directory.canonicalize()?;
    // A new directory is durable only once its parent is synced.
    for parent in directory.ancestors().skip(1).take(missing) {
        File::open(parent)?.sync_all()?;
    }
    // This fails if the path is not a directory, or is unreadable.
    fs::read_dir(&directory)?;
    Ok(directory)
}

impl Folder {
    /// Returns the location of an object, for messages.
    pub fn locate(&self, name: &str) -> String {
        format!("{}/{}/{name}", self.store.url, self.relative)
    }

    fn path(&self, name: &str) -> Path {
        self.path.clone().join(name)
    }

    /// Lists the objects, in any order.
    pub async fn list(&self) -> Result<Vec<Listed>, BackupError> {
        let entries = self.store.objects.list(Some(&self.path)).try_filter_map(|entry| {
            // The listing is recursive, and only the objects directly in this folder count.
            let name = entry.location.filename().filter(|name| entry.location == self.path(name)).map(str::to_owned);
            let modified = entry.last_modified.into();
            std::future::ready(Ok(name.map(|name| Listed { name, bytes: entry.size, modified })))
        });
        entries.try_collect().await.map_err(|error| failed("list", self.locate(""), &error))
    }

    /// Returns an object, or `None` if it does not exist.
    pub async fn get(&self, name: &str) -> Result<Option<Bytes>, BackupError> {
        let read = async { self.store.objects.get(&self.path(name)).await?.bytes().await };
        match read.await {
            Ok(bytes) => Ok(Some(bytes)),
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            Err(error) => Err(failed("read", self.locate(name), &error)),
        }
    }

    /// Creates or replaces an object.
    pub async fn put(&self, name: &str, bytes: Bytes) -> Result<(), BackupError> {
        self.store.check_directory()?;
        let put = self.store.objects.put(&self.path(name), bytes.into()).await;
        put.map(drop).map_err(|error| failed("write", self.locate(name), &error))
    }

    /// Creates an object unless it exists, and returns the contents that it has now. A store without conditional writes
    /// gets a get and a put, which can race with another process.
    pub async fn put_if_absent(&self, name: &str, bytes: Bytes) -> Result<Bytes, BackupError> {
        self.store.check_directory()?;
        if self.store.objects.put_opts(&self.path(name), bytes.clone().into(), PutMode::Create.into()).await.is_ok() {
            return Ok(bytes);
        }
        // The object exists, or the store has no conditional writes, or it has failed.
        if let Some(existing) = self.get(name).await? {
            return Ok(existing);
        }
        self.put(name, bytes.clone()).await?;
        Ok(bytes)
    }

    /// Returns the lock of an object that is not empty, and downloads `range` or all of it for that. Only a bucket with
    /// Object Lock has any.
    pub async fn lock_of(&self, name: &str, range: Option<Range<u64>>) -> Result<Option<Lock>, BackupError> {
        // Unlike a HEAD request, a get explains its errors, such as an expired token.
        let read = async {
            let found = self.store.objects.get_opts(&self.path(name), GetOptions::new().with_range(range)).await?;
            let lock = found.extensions.get().copied();
            found.bytes().await.map(|_| lock)
        };
        read.await.map_err(|error| failed("read", self.locate(name), &error))
    }

    /// Protects an object at least as well as `lock` does, which must come from [`Folder::lock_of`] in this store.
    pub async fn extend_lock(&self, name: &str, lock: Lock) -> Result<(), BackupError> {
        assert!(self.store.directory.is_none(), "a directory would take the request for an empty object");
        // A blind request could shorten the lock, where the credentials may do that.
        if self.lock_of(name, Some(0..1)).await?.is_some_and(|own| own.covers(lock)) {
            return Ok(());
        }
        let mut options = PutOptions::default();
        options.extensions.insert(lock);
        let put = self.store.objects.put_opts(&self.path(name), PutPayload::new(), options).await;
        put.map(drop).map_err(|error| failed("extend the retention of", self.locate(name), &error))
    }

    /// Durably deletes objects. Missing ones are ignored.
    pub async fn delete(&self, names: &[String]) -> Result<(), BackupError> {
        let delete = |name: String| async move {
            match self.store.objects.delete(&self.path(&name)).await {
                Ok(()) | Err(object_store::Error::NotFound { .. }) => Ok(()),
                Err(error) => Err(failed("delete", self.locate(&name), &error)),
            }
        };
        stream::iter(names.iter().cloned()).map(Ok).try_for_each_concurrent(CONCURRENCY, delete).await?;
        if names.is_empty() {
            return Ok(());
        }
        // `object_store` does not sync deletes. After a power failure, a record could return without its chunks.
        self.in_directory("sync", |directory| File::open(directory)?.sync_all()).await
    }

    /// Deletes the temporary files of puts that were killed more than `age` ago. Listings do not show them.
    pub async fn delete_partial(&self, age: Duration) -> Result<(), BackupError> {
        let clean = move |directory: &FilePath| {
            for entry in fs::read_dir(directory)? {
                let entry = entry?;
                // `object_store` writes an object to `NAME#NUMBER` first, and no name in a store has that character.
                let is_temporary = entry.file_name().as_encoded_bytes().contains(&b'#');
                if !is_temporary {
                    continue;
                }
                let modified = entry.metadata().and_then(|metadata| metadata.modified());
                if modified.is_ok_and(|modified| modified + age < SystemTime::now()) {
                    fs::remove_file(entry.path())?;
                }
            }
            Ok(())
        };
        self.in_directory("clean", clean).await
    }

    /// Runs blocking work on the folder's directory, if the store is a directory and the folder exists.
    async fn in_directory(
        &self,
        action: &'static str,
        work: impl FnOnce(&FilePath) -> io::Result<()> + Send + 'static,
    ) -> Result<(), BackupError> {
        let Some((root, _)) = &self.store.directory else { return Ok(()) };
        let directory = root.join(self.path.as_ref());
        let joined = tokio::task::spawn_blocking(move || work(&directory)).await;
        match joined.unwrap_or_else(|error| Err(error.into())) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                Err(BackupError::Store { action, object: self.locate(""), cause: error.to_string() })
            }
            _ => Ok(()),
        }
    }
}

fn failed(action: &'static str, object: String, error: &object_store::Error) -> BackupError {
    match causes::innermost(error).downcast_ref() {
        Some(Failure::Denied { advice, cause }) => BackupError::Denied { action, object, advice, cause: cause.clone() },
        Some(Failure::Final(cause)) => BackupError::Refused(format!("failed to {action} {object}: {cause}")),
        Some(Failure::Transient(cause)) => BackupError::Store { action, object, cause: cause.clone() },
        None => BackupError::Store { action, object, cause: describe(error) },
    }
}

/// Returns true if the file system has forbidden the request.
fn lacks_permission(error: &object_store::Error) -> bool {
    let cause = causes::innermost(error).downcast_ref::<io::Error>();
    cause.is_some_and(|cause| cause.kind() == io::ErrorKind::PermissionDenied)
}

/// Describes the innermost cause of an error. An S3 error document is reduced to its code and its message.
pub(crate) fn describe(error: &(dyn std::error::Error + 'static)) -> String {
    let cause = causes::innermost(error).to_string();
    let document_start = cause.find('<').unwrap_or(cause.len());
    let (status, document) = cause.split_at(document_start);
    s3::summary(status.trim_end_matches([':', ' ', '\n']), document)
}
