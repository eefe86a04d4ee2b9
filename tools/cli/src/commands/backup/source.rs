//! Gives a backup the replicas of the service at the endpoints.

use std::collections::BTreeMap;

use lockstep_backup::{BackupError, Service, Survey};
use lockstep_client::{AdminClient, ReplicaStatus};
use lockstep_types::{Genesis, Height, ServiceId};
use tokio::time::timeout;

use crate::CliError;
use crate::connect::options::{ServiceOptions, TokenOptions, known_epochs};
use crate::connect::survey::{self, STATUS_TIMEOUT};
use crate::view::{self, Row, agreement};

/// A running service.
pub struct Source {
    options: ServiceOptions,
    token: String,
    /// True if the replicas at the endpoints are the caller's own, and the only ones to read from.
    pub trusts_endpoints: bool,
}

impl Source {
    pub fn new(options: &ServiceOptions, token: &TokenOptions) -> Result<Self, CliError> {
        Ok(Source { token: token.token()?, options: options.clone(), trusts_endpoints: false })
    }

    async fn find_voters(&self) -> Result<Survey, CliError> {
        let (rows, genesis) = find(&self.options).await?;
        let configuration = agreement::require_membership(&rows)?.configuration.clone();
        // A faulty replica may be posing as other voters. A signed read settles that, but costs a block.
        let is_contested = rows.iter().any(|row| row.is_contested);
        let admin = if is_contested { self.options.signed_admin()? } else { None };

        let mut voters = Vec::new();
        let mut times = BTreeMap::new();
        for Row { address, response, time, .. } in rows {
            let Ok(status) = response else { continue };
            if let Some(time) = time {
                times.insert(status.replica, time);
            }
            let client = self.options.admin(&address, Some(&self.token)).map_err(CliError::failed)?;
            voters.push((client, status));
        }
        let epochs = known_epochs(&self.options, &genesis);
        let survey = Survey::new(genesis, configuration, voters).with_epochs(epochs).with_times(&times);

        let Some(admin) = admin else { return Ok(survey) };
        // A service that commits nothing still has blocks to read.
        let proven_height = timeout(STATUS_TIMEOUT, admin.height()).await.ok().and_then(Result::ok);
        Ok(survey.with_proven_height(proven_height))
    }

    /// Surveys the service for a caller that trusts the endpoints. The other voters only show how current an archive
    /// is, so a backup can do without them, as it must through the kubectl plugin.
    async fn find_with_own_replicas(&self) -> Result<Survey, CliError> {
        let own_replicas = self.find_own_replicas().await?;
        let survey = match self.find_voters().await {
            Err(shortage @ CliError::Failed(_)) => self.survey_of(&own_replicas).ok_or(shortage)?,
            surveyed => surveyed?,
        };
        Ok(survey.with_own_replicas(own_replicas))
    }

    /// Returns the survey in which only these replicas have responded, if one of them runs the expected service.
    fn survey_of(&self, replicas: &[(AdminClient, ReplicaStatus)]) -> Option<Survey> {
        let expected = expected_service(&self.options);
        let mut statuses = replicas.iter().map(|(_, status)| status);
        let status = statuses.find(|status| status.is_ready() && (expected.is_none() || status.service == expected))?;
        let genesis = status.genesis.clone()?;
        let configuration = status.membership.as_ref()?.configuration.clone();
        let epochs = known_epochs(&self.options, &genesis);
        Some(Survey::new(genesis, configuration, replicas.to_vec()).with_epochs(epochs))
    }

    /// Returns the replicas at the endpoints that respond. The survey cannot tell them, because it also follows the
    /// addresses of the other members, and one of those may pose as ours.
    async fn find_own_replicas(&self) -> Result<Vec<(AdminClient, ReplicaStatus)>, CliError> {
        let (addresses, _) = survey::resolve(&self.options).await?;
        let mut replicas = Vec::new();
        for address in addresses {
            let client = self.options.admin(&address, Some(&self.token)).map_err(CliError::failed)?;
            if let Ok(Ok(status)) = timeout(STATUS_TIMEOUT, client.status()).await {
                replicas.push((client, status));
            }
        }
        Ok(replicas)
    }

    async fn commit_snapshot_point(&self) -> Result<Height, CliError> {
        // A signed request finds its replica itself.
        let rows = if self.options.credentials.is_some() { Vec::new() } else { find(&self.options).await?.0 };
        let admin = self.options.service_admin(&rows, || Ok(self.token.clone()))?;
        Ok(admin.take_snapshot().await?)
    }
}

impl Service for Source {
    async fn survey(&self) -> Result<Survey, BackupError> {
        let survey = if self.trusts_endpoints { self.find_with_own_replicas().await } else { self.find_voters().await };
        survey.map_err(convert)
    }

    async fn request_snapshot(&self) -> Result<Height, BackupError> {
        self.commit_snapshot_point().await.map_err(convert)
    }
}

/// Surveys the replicas, and returns those of the service with its genesis.
pub async fn find(options: &ServiceOptions) -> Result<(Vec<Row>, Genesis), CliError> {
    select(options, survey(options).await?)
}

pub async fn survey(options: &ServiceOptions) -> Result<Vec<Row>, CliError> {
    // A backup surveys many times and has a long timeout, which a hung replica must not multiply.
    survey::survey_patiently(options, options.timeout.min(STATUS_TIMEOUT)).await
}

/// Returns the rows of the service, and its genesis.
pub fn select(options: &ServiceOptions, mut rows: Vec<Row>) -> Result<(Vec<Row>, Genesis), CliError> {
    view::check_reachable(&rows, &options.endpoints())?;
    view::check_any_service_id(&rows, options.service_id)?;

    if let Some(expected) = expected_service(options) {
        rows.retain(|row| row.status().and_then(|status| status.service) == Some(expected));
    }
    let unknown = || CliError::failed("too few replicas report the service's genesis; run `lockstep why` for details");
    let genesis = agreement::genesis(&rows).ok_or_else(unknown)?;

    // The credentials, and not the replicas, say which fault model protects the backup.
    let credentials_differ = options.credentials.as_ref().is_some_and(|credentials| credentials.genesis() != genesis);
    let mut reported = rows.iter().filter_map(|row| row.status()?.genesis.as_ref());
    if credentials_differ || reported.any(|other| other != genesis) {
        return Err(CliError::Usage(
            "the endpoints and credentials name more than one service; pass --service-id".to_owned(),
        ));
    }
    let genesis = genesis.clone();
    Ok((rows, genesis))
}

fn expected_service(options: &ServiceOptions) -> Option<ServiceId> {
    options.credentials.as_ref().map(|credentials| credentials.genesis().service).or(options.service_id)
}

fn convert(error: CliError) -> BackupError {
    match error {
        CliError::Usage(message) => BackupError::Settings(message),
        CliError::Denied(message) => BackupError::NotPermitted(message),
        error => BackupError::Unavailable(error.to_string()),
    }
}
