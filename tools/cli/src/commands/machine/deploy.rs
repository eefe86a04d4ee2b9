//! Uploads and activates code, and tells the user what takes long. `lockstep machine` and `lockstep dev` share this.

use std::cell::RefCell;
use std::time::Duration;

use lockstep_client::{Activation, ServiceAdmin};
use lockstep_wasm::Module;
use tokio::time::{Instant, sleep, sleep_until};

use crate::CliError;
use crate::files::module::{Target, short};
use crate::text::one_line;

/// The time after which a compilation is reported.
const NOTICE_DELAY: Duration = Duration::from_secs(2);
/// The time after which the activation names what it waits for. It repeats that whenever the time has doubled.
const EXPLANATION_DELAY: Duration = Duration::from_secs(15);
/// The time for which the voters may compile.
pub const COMPILE_TIMEOUT: Duration = Duration::from_secs(600);

/// Changes the code of one service.
pub struct Deployer {
    /// The client for that service.
    pub admin: ServiceAdmin,
}

impl Deployer {
    /// Stores the module in the service.
    ///
    /// # Errors
    /// Fails if a replica rejects the module or the token, or none accepts the call in time.
    pub async fn upload(&self, module: &Module) -> Result<(), CliError> {
        Ok(self.admin.upload_code(module.id(), module.packed()).await?)
    }

    /// Waits for the voters to compile the code, and activates it. Returns false if the service does not have the code.
    /// If that takes long, `notice` receives messages.
    ///
    /// # Errors
    /// Fails if the compilation or the migration fails, or no replica accepts the call in time.
    pub async fn activate(&self, Target { id, limits }: Target, notice: impl Fn(String)) -> Result<bool, CliError> {
        let name = short(id);
        let explanation = RefCell::new(None);
        let remember = |message: &str| *explanation.borrow_mut() = Some(one_line(message));
        let activation = tokio::select! {
            activation = self.admin.activate_code(id, limits, remember) => Some(activation?),
            () = self.report_until_timeout(&name, &explanation, notice) => None,
        };
        let message = match activation {
            Some(Activation::Active) => return Ok(true),
            Some(Activation::NotStored { .. }) => return Ok(false),
            Some(Activation::CompilationFailed { message } | Activation::MigrationFailed { message }) => message,
            Some(other) => format!("{other:?}"),
            None => {
                let cause = explanation.take().unwrap_or_else(|| "the service did not answer".to_owned());
                format!("timed out after {COMPILE_TIMEOUT:?}: {cause}; the service may still activate it")
            }
        };
        Err(CliError::Failed(format!("code {name} was not activated: {}", one_line(message))))
    }

    /// Tells the user what an activation waits for, and returns after [`COMPILE_TIMEOUT`]. `explanation` holds the last
    /// reason that the service has given.
    async fn report_until_timeout(&self, name: &str, explanation: &RefCell<Option<String>>, notice: impl Fn(String)) {
        let started = Instant::now();
        sleep(NOTICE_DELAY).await;
        // A Byzantine service compiles during the first call. Any other one that has not answered may just be down.
        if self.admin.signed().is_some() || explanation.borrow().is_some() {
            notice(format!("waiting for the replicas to compile code {name}"));
        }

        let mut delay = EXPLANATION_DELAY;
        while delay < COMPILE_TIMEOUT {
            sleep_until(started + delay).await;
            let latest = explanation.borrow().clone();
            if let Some(message) = latest {
                notice(message);
            }
            delay *= 2;
        }
        sleep_until(started + COMPILE_TIMEOUT).await;
    }

    /// Uploads and activates the module.
    ///
    /// # Errors
    /// As for [`Self::upload`] and [`Self::activate`].
    pub async fn deploy(&self, module: &Module, target: Target, notice: impl Fn(String)) -> Result<(), CliError> {
        self.upload(module).await?;
        let is_stored = self.activate(target, notice).await?;
        if !is_stored {
            return Err(CliError::Failed(format!(
                "another upload replaced code {} before it was activated; try again",
                short(target.id)
            )));
        }
        Ok(())
    }
}
