//! Fetches the chain from the replicas. Everything is verified on arrival, and a replica that fails is skipped.

use std::collections::BTreeSet;

use lockstep_client::proof::{Body, CertifiedBlock};
use lockstep_client::{AdminClient, AdminError, Code};
use lockstep_types::{Genesis, Height};

use super::audit::Audit;
use crate::CliError;
use crate::connect::options::{ServiceOptions, known_epochs};
use crate::connect::survey;
use crate::text::one_line;
use crate::view::{Row, agreement};

/// The reachable replicas of a Byzantine service, and what they have delivered.
pub struct Source {
    replicas: Vec<AdminClient>,
    /// The heights up to which the replicas say that their logs are compacted.
    bases: BTreeSet<Height>,
    /// The last block that f+1 replicas have.
    pub head: Height,
    pub audit: Audit,
}

impl Source {
    /// Fetches the membership changes. Only [`Self::blocks`] needs the token.
    ///
    /// # Errors
    /// Fails if too few replicas agree, or their membership does not follow from `genesis`.
    pub async fn open(
        service: &ServiceOptions,
        rows: &[Row],
        genesis: &Genesis,
        token: Option<&str>,
    ) -> Result<Self, CliError> {
        let epoch = agreement::require_membership(rows)?.configuration.epoch();
        let mut source = Source {
            replicas: Vec::new(),
            bases: rows.iter().filter_map(|row| Some(row.status()?.snapshots.log_begins_above)).collect(),
            head: agreement::head(rows).unwrap_or_default(),
            audit: Audit::new(genesis),
        };
        source.audit.known = known_epochs(service, genesis).history().clone();
        // The replicas that respond may lag behind an epoch that an earlier command has verified.
        let epoch = epoch.max(source.audit.known.newest().epoch());
        for row in rows.iter().filter(|row| row.status().is_some_and(|status| status.genesis.is_some())) {
            let replica = service.admin(&row.address, token).map_err(CliError::failed)?;
            source.replicas.push(replica.with_timeout(service.timeout));
        }

        // Each replica continues where the one before it has stopped, until the changes reach the wanted epoch.
        let mut errors = Vec::new();
        for replica in &source.replicas {
            let fetched = fetch_changes(replica, &mut source.audit).await;
            let proven = source.audit.history().newest().epoch();
            if proven >= epoch {
                return Ok(source);
            }
            let cause = match fetched {
                Ok(()) => format!("its changes end at epoch {proven}, before epoch {epoch}"),
                Err(cause) => one_line(cause),
            };
            errors.push(format!("{} ({cause})", replica.address()));
        }
        Err(CliError::Failed(format!("no replica proved the membership changes; tried {}", errors.join(", "))))
    }

    /// Passes the blocks from `from` to `to` to `sink`. If no replica retains `from`, it starts at the oldest block.
    ///
    /// # Errors
    /// Fails if no replica delivers the next block, or `sink` fails.
    pub async fn blocks(
        &mut self,
        from: Height,
        to: Height,
        mut sink: impl FnMut(CertifiedBlock, Body) -> Result<(), CliError>,
    ) -> Result<(), CliError> {
        // The last block that has been delivered or skipped.
        let mut after = from.prev();
        // One error for each replica that has failed to deliver the next block. The next replica in the list is asked.
        let mut errors = Vec::new();
        while after < to {
            let Some(replica) = self.replicas.get(errors.len()) else {
                // All have failed, so skip to the next height at which a log begins. Such a gap is acceptable only
                // before the first block.
                let has_started = self.audit.heights().is_some();
                match self.bases.range(after.next()..).next() {
                    Some(base) if !has_started => after = *base,
                    _ => return Err(undelivered(after.next(), &errors)),
                }
                errors.clear();
                continue;
            };

            let asked_after = after;
            let mut cause = "it does not have the block".to_owned();
            match replica.blocks(after).await {
                Err(error) => cause = describe(error),
                Ok(page) => {
                    for certified in page.blocks.into_iter().take(to.above(after) as usize) {
                        let verified = if certified.block.height() == after.next() {
                            self.audit.add_block(&certified)
                        } else {
                            Err(format!("it sent block {}", certified.block.height()))
                        };
                        match verified {
                            Ok(body) => sink(certified, body)?,
                            Err(invalid) => {
                                warn_of_invalid_data(replica, &invalid);
                                cause = invalid;
                                break;
                            }
                        }
                        after = after.next();
                    }
                }
            }

            if after == asked_after {
                errors.push(format!("{} ({})", replica.address(), one_line(cause)));
            } else {
                // Stay with the replica that delivers, by moving those that have failed to the end of the list.
                self.replicas.rotate_left(errors.len());
                errors.clear();
            }
        }
        Ok(())
    }
}

async fn fetch_changes(replica: &AdminClient, audit: &mut Audit) -> Result<(), String> {
    loop {
        let changes = replica.epochs(audit.history().newest().epoch()).await.map_err(describe)?;
        if changes.is_empty() {
            return Ok(());
        }
        for change in &changes {
            audit.add_change(change)?;
        }
    }
}

fn describe(error: AdminError) -> String {
    match error {
        AdminError::Refused { code: Code::Unauthenticated, .. } => "it rejects the admin token".to_owned(),
        error => survey::error_message(error),
    }
}

fn warn_of_invalid_data(replica: &AdminClient, cause: &str) {
    eprintln!("lockstep: warning: replica {} sent invalid data: {cause}", replica.address());
}

fn undelivered(height: Height, errors: &[String]) -> CliError {
    CliError::Failed(format!("no replica delivered block {height}; tried {}", errors.join(", ")))
}
