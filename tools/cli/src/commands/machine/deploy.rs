//! Uploads and activates code through any replica. `lockstep machine` and `lockstep dev` share this module.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::time::Duration;

use lockstep_client::{Activation, AdminClient, AdminError, Code, SignedAdmin, SignedAdminError};
use lockstep_wasm::Module;
use tokio::time::{Instant, sleep};

use crate::CliError;
use crate::connect::survey;
use crate::files::module::{Target, short};
use crate::text::one_line;

/// The delay before a call is repeated.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// The time after which a compilation is reported.
const NOTICE_DELAY: Duration = Duration::from_secs(2);
/// The time after which the signed activation names what it waits for. It repeats that whenever the time has doubled.
const EXPLANATION_DELAY: Duration = Duration::from_secs(15);
/// The time for which the voters may compile.
pub const COMPILE_TIMEOUT: Duration = Duration::from_secs(600);

/// The replicas of a service, in the order in which they are tried.
pub struct Deployer {
    /// Clients that have the admin token.
    pub admins: Vec<AdminClient>,
    /// Replaces `admins` for the calls to a Byzantine service.
    pub signed: Option<SignedAdmin>,
    /// The time after which a call that keeps failing is not repeated.
    pub timeout: Duration,
}

impl Deployer {
    /// Stores the module in the service.
    ///
    /// # Errors
    /// Fails if a replica rejects the module or the token, or none accepts the call in time.
    pub async fn upload(&self, module: &Module) -> Result<(), CliError> {
        if let Some(signed) = &self.signed {
            return signed.upload_code(module.id(), module.packed()).await.map_err(CliError::failed);
        }
        self.on_any(&Cell::new(Instant::now()), |admin| admin.upload_code(module.id(), module.packed())).await
    }

    /// Waits for the voters to compile the code, and activates it. Returns false if the service does not have the code.
    /// If the compilation takes long, `notice` receives one message.
    ///
    /// # Errors
    /// Fails if the compilation or the migration fails, or no replica accepts the call in time.
    pub async fn activate(&self, Target { id, limits }: Target, notice: impl Fn(String)) -> Result<bool, CliError> {
        let (started, has_noticed, name) = (Instant::now(), Cell::new(false), short(id));
        let answered = Cell::new(started);
        let keep_waiting = || {
            answered.set(Instant::now());
            if started.elapsed() >= NOTICE_DELAY && !has_noticed.replace(true) {
                notice(format!("waiting for the replicas to compile code {name}"));
            }
            started.elapsed() < COMPILE_TIMEOUT
        };
        let activation = match &self.signed {
            Some(signed) => activate_signed(signed, Target { id, limits }, keep_waiting, &notice).await?,
            None => self.on_any(&answered, |admin| admin.activate_code_and_wait(id, limits, keep_waiting)).await?,
        };
        let message = match activation {
            Activation::Active => return Ok(true),
            Activation::NotStored { .. } => return Ok(false),
            Activation::Compiling { message } => format!("timed out after {COMPILE_TIMEOUT:?}: {message}"),
            Activation::CompilationFailed { message } | Activation::MigrationFailed { message } => message,
            other => format!("{other:?}"),
        };
        Err(CliError::Failed(format!("code {name} was not activated: {}", one_line(message))))
    }

    /// Uploads and activates the module.
    ///
    /// # Errors
    /// As for [`Self::upload`] and [`Self::activate`].
    pub async fn deploy(&self, module: &Module, target: Target, notice: impl Fn(String)) -> Result<(), CliError> {
        self.upload(module).await?;
        match self.activate(target, notice).await? {
            true => Ok(()),
            false => Err(CliError::Failed(format!(
                "another upload replaced code {} before it was activated; try again",
                short(target.id)
            ))),
        }
    }

    /// Makes an idempotent call on each replica in turn, until one succeeds or refuses it permanently. The timeout
    /// counts from `since`, which a call that makes progress may advance.
    async fn on_any<'a, T, F>(
        &'a self,
        since: &Cell<Instant>,
        call: impl Fn(&'a AdminClient) -> F,
    ) -> Result<T, CliError>
    where
        F: Future<Output = Result<T, AdminError>>,
    {
        let mut errors = BTreeMap::new();
        loop {
            for admin in &self.admins {
                match call(admin).await {
                    Ok(result) => return Ok(result),
                    Err(error @ AdminError::Refused { code: Code::PermissionDenied, .. }) => return Err(error.into()),
                    Err(error) if is_final(&error) => return Err(CliError::Failed(one_line(error.to_string()))),
                    Err(error) => errors.insert(admin.address(), survey::error_message(error)),
                };
            }
            if since.get().elapsed() >= self.timeout {
                let tried: Vec<String> = errors.iter().map(|(address, why)| format!("{address} ({why})")).collect();
                return Err(CliError::Failed(format!("no replica accepted the request; tried {}", tried.join(", "))));
            }
            sleep(RETRY_DELAY).await;
        }
    }
}

/// Activates code in a Byzantine service. It answers nothing during a migration, so a timeout is not final.
async fn activate_signed(
    admin: &SignedAdmin,
    Target { id, limits }: Target,
    keep_waiting: impl Fn() -> bool,
    notice: impl Fn(String),
) -> Result<Activation, CliError> {
    let attempts = async {
        let (started, mut explain_after, mut is_submitted) = (Instant::now(), EXPLANATION_DELAY, false);
        loop {
            match admin.activate_code(id, limits).await {
                Ok(Activation::Compiling { message }) if started.elapsed() >= explain_after => {
                    notice(one_line(message));
                    explain_after *= 2;
                }
                Ok(Activation::Compiling { .. }) => {}
                Err(SignedAdminError::Unconfirmed { .. }) => is_submitted = true,
                Err(SignedAdminError::Client(_)) if is_submitted => {}
                result => return result.map_err(CliError::failed),
            }
            // Each attempt adds blocks to the chain, and a council's activation can wait for minutes.
            sleep(RETRY_DELAY.max(started.elapsed() / 16)).await;
        }
    };
    let timed_out = async {
        while keep_waiting() {
            sleep(RETRY_DELAY).await;
        }
    };
    tokio::select! {
        result = attempts => result,
        () = timed_out => Ok(Activation::Compiling { message: "the service may still activate it".to_owned() }),
    }
}

fn is_final(error: &AdminError) -> bool {
    matches!(error, AdminError::Refused { code: Code::InvalidArgument | Code::Unauthenticated, .. })
}
