//! The administrator of a group. It uses the `lockstep` program, as a person or a script would.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use lockstep_bench::BenchError;
use lockstep_bench::process::Process;
use tokio::process::Command;
use tokio::time::{sleep, timeout};

use crate::group::RECOVERY_TIMEOUT;
use crate::service::Endpoints;

/// The pause before a failed command is repeated, which leaves CPU time for the replicas that are recovering.
const RETRY_PAUSE: Duration = Duration::from_millis(200);

#[derive(Clone)]
pub(crate) struct Admin {
    program: PathBuf,
    folder: PathBuf,
    /// The options that select the service and its credentials.
    connection: Vec<String>,
    token: String,
}

impl Admin {
    /// Saves the service's credentials in `folder`, if it has any.
    pub(crate) fn new(program: &Path, folder: &Path, endpoints: &Endpoints, token: String) -> Result<Self, BenchError> {
        let addresses: Vec<String> = endpoints.replicas.iter().map(ToString::to_string).collect();
        let mut connection = vec![format!("--endpoints={}", addresses.join(","))];
        if let Some(credentials) = &endpoints.credentials {
            let directory = folder.join("credentials");
            credentials.save(&directory).map_err(|error| BenchError::Failed(error.to_string()))?;
            connection.push(format!("--credentials={}", directory.display()));
        }
        Ok(Admin { program: program.to_owned(), folder: folder.to_owned(), connection, token })
    }

    pub(crate) fn start_gateway(&self, address: SocketAddr) -> Result<Process, BenchError> {
        let options = [&["gateway".to_owned(), format!("--listen={address}")], &self.connection[..]].concat();
        Process::start("the gateway", &self.program, &options, &self.gateway_log())
    }

    pub(crate) fn gateway_log(&self) -> PathBuf {
        self.folder.join("gateway.log")
    }

    /// Uploads and activates a guest.
    pub(crate) async fn deploy(&self, guest: &Path) -> Result<(), BenchError> {
        self.run(&["machine", "upload", &guest.to_string_lossy()]).await
    }

    /// Runs a command until it succeeds. The manual says that a repeated command resumes an interrupted one.
    pub(crate) async fn run(&self, arguments: &[&str]) -> Result<(), BenchError> {
        let failed = |reason: &str| BenchError::Failed(format!("lockstep {}: {reason}", arguments.join(" ")));
        let mut command = Command::new(&self.program);
        command.args(arguments).args(&self.connection).kill_on_drop(true);
        command.env_clear().env("LOCKSTEP_ADMIN_TOKEN", &self.token);
        let (began, mut errors) = (Instant::now(), Vec::new());
        loop {
            let output = timeout(RECOVERY_TIMEOUT, command.output()).await.map_err(|_| failed("it does not end"))?;
            let output = output.map_err(|error| failed(&error.to_string()))?;
            if output.status.success() {
                return Ok(());
            }
            errors.extend_from_slice(&output.stderr);
            fs::write(self.folder.join("admin.log"), &errors).map_err(|error| failed(&error.to_string()))?;
            if began.elapsed() > RECOVERY_TIMEOUT {
                return Err(failed(String::from_utf8_lossy(&output.stderr).trim()));
            }
            sleep(RETRY_PAUSE).await;
        }
    }
}
