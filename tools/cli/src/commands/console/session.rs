//! The console's connection to its service. All browser tabs share it.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use lockstep_client::outbox::Outbox;
use lockstep_client::state::State;
use lockstep_client::{AdminClient, Client};
use lockstep_machine::MachineKind;

use super::{Faults, Sight, Site};
use crate::CliError;
use crate::connect::credentials;
use crate::view::agreement;

/// The age up to which statuses are shared between requests.
const FRESH: Duration = Duration::from_millis(250);

pub(super) struct Session {
    site: Box<dyn Site>,
    pub faults: Option<Faults>,
    /// Held during a look, with the time at which the last one began.
    looking: tokio::sync::Mutex<Option<Instant>>,
    known: Mutex<Known>,
}

#[derive(Default)]
struct Known {
    sight: Option<Arc<Sight>>,
    /// The kind of machine, which stays known while no replica answers.
    machine: Option<MachineKind>,
    client: Option<Client>,
    replicas: BTreeMap<String, AdminClient>,
}

impl Session {
    pub fn new(site: Box<dyn Site>, faults: Option<Faults>) -> Self {
        Session { site, faults, looking: tokio::sync::Mutex::default(), known: Mutex::default() }
    }

    fn known(&self) -> MutexGuard<'_, Known> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the present statuses.
    pub async fn look(&self) -> Result<Arc<Sight>, CliError> {
        let (asked, mut began) = (Instant::now(), self.looking.lock().await);
        if let Some(sight) = self.known().sight.clone().filter(|_| began.is_some_and(|began| began + FRESH > asked)) {
            return Ok(sight);
        }
        let (now, sight) = (Instant::now(), Arc::new(self.site.look().await?));
        *began = Some(now);
        let mut known = self.known();
        let way = |sight: &Sight| {
            let service = &sight.admin.service;
            (service.endpoints(), service.routes.clone(), service.credentials.is_some())
        };
        // A client stays with the service that it has met first, but `lockstep dev` may since run a new one.
        let ids = [known.sight.as_deref(), Some(&sight)].map(|sight| Some(sight?.genesis()?.service));
        let is_other = matches!(ids, [Some(old), Some(new)] if old != new) || matches!(ids, [None, Some(_)]);
        if is_other || known.sight.as_deref().map(way) != Some(way(&sight)) {
            (known.client, known.replicas) = Default::default();
        }
        known.machine = sight.genesis().and_then(|genesis| genesis.machine.parse().ok()).or(known.machine);
        known.sight = Some(Arc::clone(&sight));
        Ok(sight)
    }

    /// Returns the last statuses, without waiting for a frozen replica.
    pub async fn last(&self) -> Result<Arc<Sight>, CliError> {
        let last = self.known().sight.clone();
        if let Some(sight) = last { Ok(sight) } else { self.look().await }
    }

    pub async fn machine(&self) -> Result<MachineKind, CliError> {
        self.last().await?;
        self.known().machine.ok_or_else(|| CliError::failed("no replica has answered yet"))
    }

    pub async fn client(&self) -> Result<Client, CliError> {
        let sight = self.last().await?;
        if agreement::is_byzantine(&sight.rows) && sight.admin.service.credentials.is_none() {
            return Err(sight.lacks_admin.clone().map_or_else(credentials::missing, CliError::Denied));
        }
        let mut known = self.known();
        if let Some(client) = &known.client {
            return Ok(client.clone());
        }
        Ok(known.client.insert(sight.admin.service.client()?).clone())
    }

    /// Returns the client of a user's machine. A built-in machine would take its requests for its own.
    pub async fn wasm_client(&self) -> Result<Client, CliError> {
        match self.machine().await? {
            MachineKind::Wasm => self.client().await,
            _ => Err(CliError::Usage("this needs a WebAssembly state machine".to_owned())),
        }
    }

    pub async fn token(&self) -> Result<String, CliError> {
        let sight = self.last().await?;
        sight.lacks_admin.clone().map_or_else(|| sight.admin.bearer(), |reason| Err(CliError::Denied(reason)))
    }

    pub async fn state(&self) -> Result<State, CliError> {
        Ok(self.wasm_client().await?.machine().state().with_admin_token(&self.token().await?))
    }

    pub async fn outbox(&self) -> Result<Outbox, CliError> {
        Ok(self.wasm_client().await?.machine().outbox().with_admin_token(&self.token().await?))
    }

    /// Returns a lasting connection to each replica.
    pub async fn replicas(&self) -> Result<Vec<AdminClient>, CliError> {
        let sight = self.last().await?;
        let replicas = &mut self.known().replicas;
        replicas.retain(|address, _| sight.rows.iter().any(|row| row.address == *address));
        for row in sight.rows.iter().filter(|row| row.status().is_some()) {
            if let (false, Ok(client)) =
                (replicas.contains_key(&row.address), sight.admin.service.admin(&row.address, None))
            {
                replicas.insert(row.address.clone(), client);
            }
        }
        Ok(replicas.values().cloned().collect())
    }
}
