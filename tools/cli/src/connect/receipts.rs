//! The `--receipt` option, which saves the proof of a reply.

use std::path::PathBuf;

use clap::Args;
use lockstep_client::Client;

use crate::CliError;
use crate::connect::credentials;
use crate::files::new_file::NewFile;

/// The option of the commands that make one request.
#[derive(Debug, Args)]
pub struct ReceiptOption {
    /// Save the proof of the reply in FILE, for `lockstep receipt verify`. It needs a Byzantine service, and a command
    /// that makes one request.
    #[arg(long, global = true, value_name = "FILE")]
    receipt: Option<PathBuf>,
}

impl ReceiptOption {
    pub fn is_set(&self) -> bool {
        self.receipt.is_some()
    }

    /// Returns the handle through which to send the request.
    ///
    /// # Errors
    /// Fails if the file cannot be created, or the service gives no receipts.
    pub fn prepare(&self, client: Client) -> Result<(Client, PendingReceipt), CliError> {
        let Some(path) = &self.receipt else { return Ok((client, PendingReceipt(None))) };
        let client = client.keeping_receipts().ok_or_else(|| credentials::not_byzantine("--receipt"))?;
        Ok((client, PendingReceipt(Some(NewFile::reserve(path)?))))
    }
}

/// The file for the receipt of a request that is about to be sent.
pub struct PendingReceipt(Option<NewFile>);

impl PendingReceipt {
    /// Writes the receipt if the service has answered. A rejection has one, too.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn save(self, client: &Client) -> Result<(), CliError> {
        let receipt = client.take_receipt();
        let Some(file) = self.0 else { return Ok(()) };
        let Some(receipt) = receipt else { return Ok(()) };
        let lost = |error| CliError::Failed(format!("the request was executed, but its receipt is lost: {error}"));
        file.write(&receipt.to_json()).map_err(lost)
    }
}
