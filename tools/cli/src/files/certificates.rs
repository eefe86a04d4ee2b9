//! The directories that hold a CA or a certificate. They have the layout of a mounted Kubernetes Secret.

use std::fs::{self, DirBuilder};
use std::io::{self, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::time::SystemTime;

use lockstep_tls::{Authority, CERTIFICATE_FILE, CertificateInfo, Identity, Issued, KEY_FILE, Pem};
use tempfile::NamedTempFile;

use crate::CliError;
use crate::files::input;

/// Reads a CA's directory.
///
/// # Errors
/// Fails if a file is missing, or does not belong to a CA that [`write_authority`] has written.
pub fn read_authority(directory: &Path) -> Result<Authority, CliError> {
    let unusable = |cause: String| CliError::Usage(format!("cannot use the CA in {}: {cause}", directory.display()));
    let read = |name: &str| input::text(&directory.join(name)).map_err(|error| unusable(format!("{name}: {error}")));
    Authority::from_pem(&read(CERTIFICATE_FILE)?, &read(KEY_FILE)?).map_err(|error| unusable(error.to_string()))
}

/// Like [`read_authority`], but also fails if the CA is not valid now.
///
/// # Errors
/// As above.
pub fn read_usable_authority(directory: &Path) -> Result<Authority, CliError> {
    let authority = read_authority(directory)?;
    let unusable = |error| CliError::Usage(format!("cannot use the CA in {}: {error}", directory.display()));
    authority.info().check_time(SystemTime::now()).map_err(unusable)?;
    Ok(authority)
}

/// Returns the files of a holder that trusts only the CA that has issued its certificate.
pub fn files_of(Issued { certificate, key }: Issued, authority: &Authority) -> Pem {
    Pem { certificate: certificate.into(), key: key.into(), ca: authority.certificate().into() }
}

/// Writes a CA's certificate and key.
///
/// # Errors
/// Fails if the directory is not writable.
pub fn write_authority(directory: &Path, authority: &Authority) -> Result<(), CliError> {
    let key = authority.key();
    write(directory, &[(KEY_FILE, key.as_bytes()), (CERTIFICATE_FILE, authority.certificate().as_bytes())])
}

/// Writes a certificate, its key and the trusted CAs, in place of any earlier ones.
///
/// # Errors
/// Fails if the directory is not writable.
pub fn write_certificate(directory: &Path, pem: &Pem) -> Result<(), CliError> {
    write(directory, &pem.files())
}

/// Checks that a write to `directory` would destroy no key, except that of an earlier certificate for `identity`.
///
/// # Errors
/// Fails if the directory holds another certificate or key.
pub fn check_replaceable(directory: &Path, identity: Option<&Identity>) -> Result<(), CliError> {
    let is_absent = |name: &&str| directory.join(name).symlink_metadata().is_err();
    if [CERTIFICATE_FILE, KEY_FILE].iter().all(is_absent) {
        return Ok(());
    }

    let holder = || {
        let pem = fs::read(directory.join(CERTIFICATE_FILE)).ok()?;
        CertificateInfo::from_pem(CERTIFICATE_FILE, &pem).ok()?.first()?.identity().ok()
    };
    let held = match holder() {
        Some(holder) if Some(&holder) == identity => return Ok(()),
        Some(holder) => format!("the certificate of {holder}"),
        None => "a CA or another key".to_owned(),
    };
    Err(CliError::Usage(format!("{} already holds {held}; choose another directory", directory.display())))
}

/// Replaces each file atomically. Only the owner can read them.
///
/// # Errors
/// Fails if the directory is not writable.
pub fn write(directory: &Path, files: &[(&str, &[u8])]) -> Result<(), CliError> {
    let write_all = || -> io::Result<()> {
        DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
        // All files are complete before the first one appears, so a full disk leaves the old ones usable.
        let mut written = Vec::new();
        for (name, content) in files {
            let mut file = NamedTempFile::new_in(directory)?;
            file.write_all(content)?;
            file.as_file().sync_all()?;
            written.push((file, directory.join(name)));
        }
        for (file, path) in written {
            file.persist(path)?;
        }
        Ok(())
    };
    write_all().map_err(|error| CliError::Failed(format!("failed to write to {}: {error}", directory.display())))
}
