//! `kubectl lockstep console`: finds a service for the web console, again and again while its pods come and go.

use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use kube::ResourceExt;
use lockstep_api::resource::FaultModel;
use tokio::sync::Mutex;

use crate::CliError;
use crate::commands::console::{ConsoleArgs, Sight, Site, serve};
use crate::connect::options::AdminOptions;
use crate::kubectl::inspection::{Connection, diagnose, known_pods};
use crate::kubectl::k8s::access::{Access, ClusterOptions};
use crate::kubectl::k8s::gather::{self, ClusterState};

/// The time after which the Kubernetes objects are read again. The replicas are asked more often.
const OBJECTS_INTERVAL: Duration = Duration::from_secs(5);

pub async fn run(cluster: &ClusterOptions, args: ConsoleArgs) -> Result<(), CliError> {
    let access = cluster.access().await?;
    let name = access.service(cluster.service.as_deref()).await?.name_any();
    serve(args.port, Box::new(ClusterSite { access, name, given: args.admin, known: Mutex::default() })).await
}

struct ClusterSite {
    access: Access,
    name: String,
    given: AdminOptions,
    known: Mutex<Option<Known>>,
}

struct Known {
    read_at: Instant,
    state: ClusterState,
    /// The pods, and the id of the service, for which `connection` is open.
    target: (Vec<String>, Option<String>),
    connection: Connection,
    admin: AdminOptions,
    lacks_admin: Option<String>,
}

impl ClusterSite {
    async fn read(&self, old: &mut Option<Known>) -> Result<Known, CliError> {
        let state = gather::gather(&self.access, self.access.service(Some(&self.name)).await?).await?;
        let service = state.resource.status.as_ref().and_then(|status| status.service_id.clone());
        let (read_at, target) = (Instant::now(), (known_pods(&state), service));
        let (connection, mut admin) = match old.take_if(|old| old.target == target && old.connection.is_open()) {
            Some(old) => (old.connection, old.admin),
            None => {
                let mut admin = self.given.clone();
                (Connection::open(&self.access, &state, &mut admin.service).await?, admin)
            }
        };
        // A user who may not read the admin's Secrets still gets the rest of the page, and may gain that right later.
        let lacks_admin = self.add_rights(&state, &mut admin).await.err().map(|error| error.to_string());
        Ok(Known { read_at, state, target, connection, admin, lacks_admin })
    }

    async fn add_rights(&self, state: &ClusterState, admin: &mut AdminOptions) -> Result<(), CliError> {
        if state.resource.spec.fault_model == FaultModel::Byzantine {
            match admin.service.credentials_dir() {
                // The admin key never changes.
                _ if admin.service.credentials.is_some() => {}
                Some(_) => admin.service.load_credentials()?,
                None => admin.service.credentials = Some(Arc::new(self.access.credentials(&self.name).await?)),
            }
        } else if admin.service.routes.tls().is_none() {
            (admin.token.admin_token_file, admin.token.admin_token) =
                (None, Some(self.access.token(&self.name).await?));
        }
        Ok(())
    }
}

impl Site for ClusterSite {
    fn look(&self) -> Pin<Box<dyn Future<Output = Result<Sight, CliError>> + Send + '_>> {
        Box::pin(async {
            let mut known = self.known.lock().await;
            if known.as_ref().is_none_or(|known| known.read_at.elapsed() >= OBJECTS_INTERVAL) {
                *known = Some(self.read(&mut known).await?);
            }
            let Known { state, connection, admin, lacks_admin, .. } = known.as_ref().expect("it was just read");
            let rows = connection.rows(&admin.service).await?;
            let diagnosis = diagnose(&self.access, state, rows.as_deref().map_err(String::as_str));
            let (name, admin, lacks_admin) = (Some(self.name.clone()), admin.clone(), lacks_admin.clone());
            Ok(Sight { name, admin, lacks_admin, rows: rows.unwrap_or_default(), diagnosis })
        })
    }
}
