//! Imports a state into a new service, in either fault model (`docs/internals/protocol.md#import`).
//!
//! Every step is safe to repeat, and the service reports how far it is. A restore therefore continues after a failed
//! call, and a second run continues where the first one stopped.
//!
//! Under a council, the import is a [checked](lockstep_types::checked_import) one. Its first step is a proposal, and a
//! restore sends only the other steps.

use std::fmt;
use std::time::{Duration, Instant};

use lockstep_client::{
    AdminError, AdminErrorKind, ClientOptions, Code, Credentials, ServiceAdmin, ServiceAdminError, Usage,
};
use lockstep_machine::{Executor, Export, PartChain, Stats};
use lockstep_types::checked_import::{CheckedStep, Manifest};
use lockstep_types::import::STEPS_PER_CALL_MAX;
use lockstep_types::{CodeLimits, Digest, FeatureLevel, ImportRefusal, ImportReply, ImportStep, ServiceId};
use thiserror::Error;

/// The pause before steps are sent again that have arrived out of order.
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// The least time that the replicas get to compile imported code.
const COMPILATION_TIMEOUT: Duration = Duration::from_secs(600);
/// The size of the keys, the events and the code for which any volume has room.
const TABLE_BYTES_MIN: u64 = 64 << 20;

/// The new service, and the means to make admin calls to it.
#[derive(Clone)]
pub struct Target {
    options: ClientOptions,
    token: Option<String>,
    credentials: Option<Credentials>,
}

impl Target {
    /// Creates a target without a token, which suffices if the routes have an admin certificate. A restore fails if it
    /// makes no progress within the timeout of `options`.
    pub fn new(options: ClientOptions) -> Self {
        Target { options, token: None, credentials: None }
    }

    /// Sets the admin token of a crash-tolerant service.
    #[must_use]
    pub fn with_token(self, token: impl Into<String>) -> Self {
        Target { token: Some(token.into()), ..self }
    }

    /// Sets the admin credentials of a Byzantine service.
    #[must_use]
    pub fn with_credentials(self, credentials: Credentials) -> Self {
        Target { credentials: Some(credentials), ..self }
    }

    pub(crate) fn options(&self) -> &ClientOptions {
        &self.options
    }

    pub(crate) fn token(&self) -> Option<&str> {
        self.token.as_deref()
    }

    fn connect(&self) -> Result<ServiceAdmin, RestoreError> {
        let options = self.options.clone();
        let connected = match &self.credentials {
            Some(credentials) => ServiceAdmin::connect_signed(options, credentials.clone()),
            None => ServiceAdmin::connect(options, self.token()),
        };
        connected.map_err(|error| RestoreError::Call(error.to_string()))
    }

    /// Returns who decides on a restore into this service.
    ///
    /// # Errors
    /// A Byzantine service does not answer in time.
    pub async fn governance(&self) -> Result<Governance, RestoreError> {
        let admin = self.connect()?;
        let failed = |error| RestoreError::of_call(&error, self.options.timeout);
        if !admin.has_council().await.map_err(failed)? {
            return Ok(Governance::Admin);
        }
        Ok(Governance::Council { approved: admin.approved_import().await.map_err(failed)? })
    }

    /// Returns whether the admin requests go into a proposal, so that a restore changes nothing.
    pub fn is_drafting(&self) -> bool {
        self.credentials.as_ref().is_some_and(|credentials| credentials.draft().is_some())
    }

    async fn usages(&self) -> Result<Vec<Usage>, RestoreError> {
        let reports = self.connect()?.status_reports().await;
        let reports = reports.map_err(|error| RestoreError::of_call(&error, self.options.timeout))?;
        Ok(reports.into_iter().filter_map(|report| report.usage).collect())
    }
}

impl fmt::Debug for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Target").field("options", &self.options).finish_non_exhaustive()
    }
}

/// Who decides on a restore.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Governance {
    /// The holder of the admin's token, certificate or key.
    Admin,
    /// A council.
    Council {
        /// The state whose import it has approved and begun.
        approved: Option<Manifest>,
    },
}

/// What happens to the revisions and event numbers of a state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Numbering {
    /// They continue. Only a state that no client has seen a successor of is safe to restore in this way.
    Keep,
    /// They jump ahead, so a client that resumes from the original service gets an error.
    Skip,
    /// The versions of a key-value service grow by this amount. It is opt-in, because the API defines a version as
    /// the number of writes since the key was created.
    RaiseVersions(u64),
}

/// A finished restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Restored {
    /// The id of the new service.
    pub service: ServiceId,
    /// The digest of the imported contents.
    pub source: Digest,
    /// The number of parts in which they were imported.
    pub parts: u64,
    /// Whether a council governs the new service.
    pub has_council: bool,
}

/// The reason why a restore failed. It is safe to repeat it.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum RestoreError {
    /// The service cannot take this state.
    #[error("failed to restore: {0}")]
    Refused(#[from] ImportRefusal),
    /// The service runs another state machine than the one that wrote the state.
    #[error("failed to restore: the service runs the state machine {service:?}, but the state belongs to {state:?}")]
    OtherMachine {
        /// The service's machine.
        service: String,
        /// The state's machine.
        state: String,
    },
    /// The state is that of a service whose own restore had not finished.
    #[error("failed to restore: the state is incomplete, because its service was still being restored itself")]
    Incomplete,
    /// The service is below feature level 5.
    #[error(
        "failed to restore: the service cannot make old watches fail, because a replica runs a release before 0.1.2; \
         upgrade it, or pass --keep-revisions and restart all clients"
    )]
    CannotSkip,
    /// The state has no versions to raise.
    #[error("failed to restore: only the versions of a key-value service can be raised")]
    NoVersions,
    /// One call of the state's code could exhaust a replica, and would do so again after each restart.
    #[error(
        "failed to restore: a replica has {} MiB of memory, but the restored code needs {} MiB, or one request could \
         get every replica killed; raise the replicas' memory limit",
        available_bytes >> 20,
        needed_bytes.div_ceil(1 << 20)
    )]
    TooLittleMemory {
        /// The memory of that replica.
        available_bytes: u64,
        /// The memory that it needs.
        needed_bytes: u64,
    },
    /// The idempotency keys and events, which do not count against the quota, would fill a volume.
    #[error(
        "failed to restore: with its idempotency keys and events, the state has {} MiB, but a replica can hold only \
         {} MiB; give the new service volumes of {} MiB, and the memory limit of the original",
        bytes >> 20,
        capacity_bytes >> 20,
        bytes.div_ceil(1 << 20) * 4
    )]
    TooLittleSpace {
        /// The size of a snapshot of the state.
        bytes: u64,
        /// The capacity of that replica.
        capacity_bytes: u64,
    },
    /// The service has a council, and is below feature level 7.
    #[error(
        "failed to restore: a council's restore needs feature level 7, but the service has level {0}; upgrade all \
         replicas, and remove --compatible-with or spec.upgrade.compatibleWith"
    )]
    LevelTooLow(FeatureLevel),
    /// The council has approved the import of another state.
    #[error(
        "failed to restore: the council has approved {}, but this is {}; restore that height, with the \
         --keep-revisions or --raise-versions of the proposal",
        describe(approved),
        describe(own)
    )]
    OtherState {
        /// The approved state.
        approved: Box<Manifest>,
        /// The state that was to be restored.
        own: Box<Manifest>,
    },
    /// The certificate does not permit an import, or the council has not approved it.
    #[error("failed to restore: {0}")]
    NotPermitted(String),
    /// A call failed, and repeating it would not help.
    #[error("failed to restore: {0}")]
    Call(String),
    /// The service made no progress in time.
    #[error("the restore made no progress for {waited:?}: {reason}; repeat the command to continue it")]
    Stalled {
        /// The timeout.
        waited: Duration,
        /// The last error.
        reason: String,
    },
}

impl RestoreError {
    /// Converts the error of a call that was repeated for up to `timeout`.
    fn of_call(error: &ServiceAdminError, timeout: Duration) -> Self {
        if let ServiceAdminError::Replica(AdminError::Refused { code: Code::PermissionDenied, .. }) = error {
            return RestoreError::NotPermitted(error.to_string());
        }
        match error.kind() {
            AdminErrorKind::Unavailable => RestoreError::Stalled { waited: timeout, reason: error.to_string() },
            AdminErrorKind::Unsupported => {
                RestoreError::Call("the replicas run a release that cannot restore; upgrade them".to_owned())
            }
            _ => RestoreError::Call(error.to_string()),
        }
    }
}

fn describe(manifest: &Manifest) -> String {
    let Manifest { service, height, .. } = manifest;
    format!("the state of service {service} at height {height} with the digest {}", manifest.digest().to_hex())
}

/// Imports `state` into the new service at `target`, and returns once that service executes requests. `progress`
/// receives the number of imported parts and their total number.
///
/// # Errors
/// See [`RestoreError`]. A service that has data, another machine, another import, or too little memory or space is
/// left unchanged.
pub async fn restore(
    state: &Executor,
    target: &Target,
    numbering: Numbering,
    mut progress: impl FnMut(u64, u64),
) -> Result<Restored, RestoreError> {
    if state.import_state().is_running() {
        return Err(RestoreError::Incomplete);
    }
    check_resources(state, target).await?;

    // A machine of the base level has no watches, so it can also be restored into an older release.
    let skips = numbering == Numbering::Skip && state.machine().initial_level() > FeatureLevel::BASE;
    let export = match numbering {
        Numbering::RaiseVersions(by) => Export::with_raised_versions(state, by).ok_or(RestoreError::NoVersions)?,
        _ if skips => Export::renumbered(state),
        _ => Export::new(state),
    };

    let timeout = target.options.timeout;
    let parts = export.part_count();
    let mut importer = Importer { admin: target.connect()?, parts, service: target.options.service_id, chain: None };
    let mut done = match target.governance().await? {
        Governance::Admin => importer.begin(&export, skips, timeout).await?,
        Governance::Council { approved } => {
            let chain = export.chain();
            check_approval(&importer.admin, target, chain.manifest(), approved).await?;
            importer.chain = Some(chain);
            // The reply to the first parts tells how many the service has already.
            0
        }
    };
    progress(done, parts);

    let mut remaining = export.parts();
    let mut batch = Vec::new();
    while done < parts {
        // The batch keeps the parts that the service has not accepted, and is filled up with the next ones.
        let is_missing = |step: &ImportStep| matches!(step, ImportStep::Part { index, .. } if *index >= done);
        batch.retain(is_missing);
        let room = STEPS_PER_CALL_MAX - batch.len();
        batch.extend(remaining.by_ref().filter(is_missing).take(room));
        done = importer.commit(&batch, timeout).await?;
        progress(done, parts);
    }

    // The replicas may have to compile code before they execute the block after the last step. That is also the case
    // for a retry of that step.
    let timeout = if state.machine().runs_code() { timeout.max(COMPILATION_TIMEOUT) } else { timeout };
    for _ in 0..2 {
        importer.commit(&[export.finish()], timeout).await?;
    }
    let service = importer.service.expect("a reply names the service");
    let source = match &importer.chain {
        Some(chain) => chain.manifest().digest(),
        None => export.source(),
    };
    Ok(Restored { service, source, parts, has_council: importer.chain.is_some() })
}

/// Succeeds only if the council has approved the state `own`, and the import may go on. A drafting target gets the
/// request that the council must approve.
async fn check_approval(
    admin: &ServiceAdmin,
    target: &Target,
    own: &Manifest,
    approved: Option<Manifest>,
) -> Result<(), RestoreError> {
    match approved {
        Some(approved) if target.is_drafting() => {
            let cause = format!("the council has approved {} already", describe(&approved));
            return Err(RestoreError::Call(format!("{cause}; run the command without `council propose`")));
        }
        Some(approved) if approved == *own => return Ok(()),
        Some(approved) => {
            return Err(RestoreError::OtherState { approved: Box::new(approved), own: Box::new(own.clone()) });
        }
        None => {}
    }

    // The members should not be asked to approve what the service would refuse.
    let signed = admin.signed().expect("only a Byzantine service has a council");
    let machine = &signed.genesis().machine;
    if *machine != own.machine {
        return Err(RestoreError::OtherMachine { service: machine.clone(), state: own.machine.clone() });
    }
    let status = signed.machine_status().await.map_err(|error| RestoreError::Call(error.to_string()))?;
    if status.feature_level < FeatureLevel::CHECKED_IMPORTS {
        return Err(RestoreError::LevelTooLow(status.feature_level));
    }

    if target.is_drafting() {
        // The call fails, because the request goes into the draft instead of to the service.
        let _ = signed.import_checked(CheckedStep::Begin(own.clone())).await;
    }
    Err(RestoreError::NotPermitted(format!(
        "a council governs the service, and has not approved {}; propose it with `lockstep council propose FILE -- \
         COMMAND`, where COMMAND is this command without `lockstep`, and the options that locate the service go before \
         `--`; repeat this command after `lockstep council submit FILE`",
        describe(own)
    )))
}

/// Refuses what the service itself does not check: keys and events that would fill a volume, and code that the replicas
/// would not activate for lack of memory. Restored timers may call it at once.
async fn check_resources(state: &Executor, target: &Target) -> Result<(), RestoreError> {
    let stats = state.stats();
    let has_code = state.machine_status().deployment.active.is_some();
    // A state that fits even with a capacity of 0 fits any volume, so the replicas need not be asked.
    if !has_code && check_space(&stats, 0).is_ok() {
        return Ok(());
    }

    let usages = target.usages().await?;
    let least = |field: fn(&Usage) -> Option<u64>| {
        let mut limits: Vec<u64> = usages.iter().filter_map(field).collect();
        limits.sort_unstable();
        // A faulty replica must not prevent the restore.
        let liars = if target.credentials.is_some() { limits.len().saturating_sub(1) / 3 } else { 0 };
        limits.get(liars).copied()
    };

    let needed_bytes = CodeLimits::replica_bytes(state.instance_memory_bytes());
    if has_code
        && let Some(available_bytes) = least(|usage| usage.memory_bytes)
        && available_bytes < needed_bytes
    {
        return Err(RestoreError::TooLittleMemory { available_bytes, needed_bytes });
    }
    match least(|usage| usage.capacity_bytes) {
        Some(capacity_bytes) => check_space(&stats, capacity_bytes),
        None => Ok(()),
    }
}

/// Beside a state at its quota, a volume has room for tables of a quarter of that size. The service checks the state,
/// whose explicit quota may exceed the capacity.
fn check_space(stats: &Stats, capacity_bytes: u64) -> Result<(), RestoreError> {
    let bytes = stats.snapshot_bytes - stats.reply_bytes;
    let quota_bytes = capacity_bytes.max(stats.state_bytes);
    let room_bytes = quota_bytes.saturating_add(quota_bytes / 4 + TABLE_BYTES_MIN);
    if bytes > room_bytes {
        return Err(RestoreError::TooLittleSpace { bytes, capacity_bytes });
    }
    Ok(())
}

/// Returns the quota of the new service, or the largest number if it reports none.
pub(crate) async fn quota_of(target: &Target) -> Result<u64, RestoreError> {
    let usages = target.usages().await?;
    Ok(usages.first().and_then(|usage| usage.quota_bytes).unwrap_or(u64::MAX))
}

/// Sends the steps of one import.
struct Importer {
    admin: ServiceAdmin,
    parts: u64,
    /// The first reply sets it, so that all steps go to one service.
    service: Option<ServiceId>,
    /// The links with which the steps are sent, if the import is a checked one.
    chain: Option<PartChain>,
}

impl Importer {
    /// Sends the first step as the admin, and returns the number of imported parts. `skips` says whether the export
    /// skips numbers.
    async fn begin(&mut self, export: &Export, skips: bool, timeout: Duration) -> Result<u64, RestoreError> {
        match self.commit(&[export.begin()], timeout).await {
            Err(RestoreError::Refused(ImportRefusal::OtherMachine { machine })) => {
                Err(RestoreError::OtherMachine { service: machine, state: export.machine().to_owned() })
            }
            Err(RestoreError::Refused(ImportRefusal::Malformed)) if skips => Err(RestoreError::CannotSkip),
            Err(RestoreError::Refused(refusal @ ImportRefusal::OtherImport)) if skips => {
                let advice = "to continue, repeat the first command's options, or pass --keep-revisions to a restore \
                              that 0.1.1 began";
                Err(RestoreError::Call(format!("{refusal}; {advice}")))
            }
            begun => begun,
        }
    }

    /// Sends steps until the first one is in effect, and returns the number of imported parts.
    async fn commit(&mut self, steps: &[ImportStep], timeout: Duration) -> Result<u64, RestoreError> {
        let started = Instant::now();
        loop {
            let admin = self.admin.clone().with_timeout(timeout.saturating_sub(started.elapsed()));
            let imported = match &self.chain {
                Some(chain) => {
                    let checked: Vec<CheckedStep> = steps.iter().map(|step| chain.checked(step)).collect();
                    admin.import_checked(&checked).await
                }
                None => admin.import(self.service, steps).await,
            };
            let (service, replies) = imported.map_err(|error| RestoreError::of_call(&error, timeout))?;
            self.service = Some(service);
            if let Some(done) = self.parts_done(replies)? {
                return Ok(done);
            }
            if started.elapsed() >= timeout {
                let reason = "the steps arrived out of order".to_owned();
                return Err(RestoreError::Stalled { waited: timeout, reason });
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    /// Returns the progress that the replies show, or `None` if the service accepted no step.
    fn parts_done(&self, replies: Vec<ImportReply>) -> Result<Option<u64>, ImportRefusal> {
        let mut done = None;
        for reply in replies {
            match reply {
                ImportReply::Accepted { parts_done } => done = done.max(Some(parts_done)),
                ImportReply::Finished => done = Some(self.parts),
                // A change of the leader can lose or reorder steps.
                ImportReply::Refused(ImportRefusal::Gap { .. }) => {}
                ImportReply::Refused(refusal) => return Err(refusal),
            }
        }
        Ok(done)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_and_events_need_space_beside_the_state() {
        let check = |state_mib: u64, snapshot_mib: u64| {
            let stats = Stats { state_bytes: state_mib << 20, snapshot_bytes: snapshot_mib << 20, ..Stats::default() };
            check_space(&stats, 1000 << 20).map_err(|error| error.to_string())
        };
        assert_eq!([check(1000, 1300), check(10, 1300), check(4000, 4100)], [Ok(()), Ok(()), Ok(())]);
        let refusal = check(10, 2000).unwrap_err();
        assert!(refusal.contains("only 1000 MiB; give the new service volumes of 8000 MiB"), "{refusal}");
    }
}
