//! The certificates that a process currently uses, and their replacement when the files change.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::SystemTime;

use crate::error::TlsError;
use crate::identity::Principal;
use crate::material::{Material, Pem};

/// A process's certificate, key and trusted CAs. Clones share them, and only clones compare as equal.
#[derive(Clone)]
pub struct Certificates(Arc<Shared>);

struct Shared {
    directory: Option<PathBuf>,
    current: Mutex<(Pem, Arc<Material>)>,
}

impl Certificates {
    /// Loads `tls.crt`, `tls.key` and `ca.crt` from a directory, such as a mounted Secret.
    ///
    /// # Errors
    /// A file is missing or malformed, or the certificate is not usable now.
    pub fn from_directory(directory: impl Into<PathBuf>) -> Result<Self, TlsError> {
        let directory = directory.into();
        Self::new(read_settled(&directory)?, Some(directory))
    }

    /// Uses certificates that are held in memory.
    ///
    /// # Errors
    /// They are malformed, or the certificate is not usable now.
    pub fn from_pem(pem: Pem) -> Result<Self, TlsError> {
        Self::new(pem, None)
    }

    fn new(pem: Pem, directory: Option<PathBuf>) -> Result<Self, TlsError> {
        let material = usable(&pem)?;
        Ok(Certificates(Arc::new(Shared { directory, current: Mutex::new((pem, material)) })))
    }

    /// Returns the directory from which the certificates were loaded.
    pub fn directory(&self) -> Option<&Path> {
        self.0.directory.as_deref()
    }

    /// Returns the certificates for the next handshake.
    pub fn current(&self) -> Arc<Material> {
        Arc::clone(&self.lock().1)
    }

    /// Reads the directory again, and returns true if the certificates have changed. This blocks on the file system.
    ///
    /// # Errors
    /// As for [`Self::replace`], or a file cannot be read.
    pub fn reload(&self) -> Result<bool, TlsError> {
        let Some(directory) = self.directory() else { return Ok(false) };
        self.replace(read_settled(directory)?)
    }

    /// Uses `pem` from now on, and returns true if it differs from what was in use.
    ///
    /// # Errors
    /// It is not usable now, or is for another service or kind of holder. The previous certificates stay in use.
    pub fn replace(&self, pem: Pem) -> Result<bool, TlsError> {
        if self.lock().0 == pem {
            return Ok(false);
        }
        let old = self.current();
        let new = usable(&pem)?;
        let holder = |material: &Material| {
            let identity = material.identity();
            (identity.service.clone(), identity.principal == Principal::Replica)
        };
        if holder(&old) != holder(&new) {
            return Err(TlsError::OtherHolder {
                old: old.identity().clone().into(),
                new: new.identity().clone().into(),
            });
        }
        *self.lock() = (pem, new);
        Ok(true)
    }

    fn lock(&self) -> MutexGuard<'_, (Pem, Arc<Material>)> {
        self.0.current.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn usable(pem: &Pem) -> Result<Arc<Material>, TlsError> {
    let material = Material::new(pem)?;
    material.check(SystemTime::now())?;
    Ok(Arc::new(material))
}

/// Reads the files twice. The kubelet replaces them together, but that may happen between two of the first reads.
fn read_settled(directory: &Path) -> Result<Pem, TlsError> {
    let first = Pem::read(directory)?;
    let second = Pem::read(directory)?;
    if first == second { Ok(first) } else { Pem::read(directory) }
}

impl PartialEq for Certificates {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for Certificates {}

impl fmt::Debug for Certificates {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Certificates").field(&self.current().identity().to_string()).finish()
    }
}
