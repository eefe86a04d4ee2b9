//! The thread that reloads the certificate files and reviews the [leases](super::lease) of open connections.

use std::sync::atomic::Ordering;
use std::sync::{Arc, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use lockstep_tls::{CertificateInfo, Material, TlsError};

use super::certificates::Tls;

/// The interval at which the files are read. Polling also works where the kubelet replaces them through symlinks.
const INTERVAL: Duration = Duration::from_secs(1);

/// Starts the thread. It ends when `tls` is dropped.
pub(super) fn start(tls: &Arc<Tls>) -> std::io::Result<()> {
    let tls = Arc::downgrade(tls);
    let run = move || {
        loop {
            std::thread::sleep(INTERVAL);
            let Some(tls) = tls.upgrade() else { return };
            reload(&tls);
            review(&tls);
        }
    };
    std::thread::Builder::new().name("certificates".to_owned()).spawn(run).map(drop)
}

/// Checks the replica's own chain, and the chains of all open connections.
fn review(tls: &Tls) {
    let material = tls.certificates.current();
    let time = SystemTime::now();
    let validity = check_chain(&material, time);
    let was_valid = tls.is_valid.swap(validity.is_ok(), Ordering::Relaxed);
    if was_valid && let Err(error) = &validity {
        tracing::error!(%error, "this replica's certificate is not valid; replace the files in --tls-dir");
    }

    let errors = tls.leases.review(&material, time, Instant::now());
    if let Some(error) = errors.first() {
        tracing::info!(connections = errors.len(), %error, "closing connections with invalid certificates");
    }
}

/// Checks a chain that was valid when it was loaded. Only time can change that, so the signatures are rarely verified.
fn check_chain(material: &Material, time: SystemTime) -> Result<(), TlsError> {
    let is_current = |der| CertificateInfo::from_der(der).is_ok_and(|info| info.check_time(time).is_ok());
    if material.chain().iter().all(|der| is_current(der)) { Ok(()) } else { material.check(time) }
}

/// Loads the files if they have changed. Logs only the first of a series of failures.
fn reload(tls: &Tls) {
    let result = tls.certificates.reload();
    let text = result.as_ref().err().map(ToString::to_string);
    let previous = std::mem::replace(&mut *tls.reload_error.lock().unwrap_or_else(PoisonError::into_inner), text);
    match result {
        Ok(true) => tls.announce(),
        Ok(false) => {}
        // The status shows the latest error.
        Err(_) if previous.is_some() => {}
        Err(error) => {
            tls.metrics.reload_failures.inc();
            tracing::warn!(%error, "failed to reload the certificates; keeping the previous ones");
        }
    }
}
