//! Asks the replicas of a service's other sites for their status.
//!
//! The user's machine may not reach those sites, and the resource's status may be stale, so a pod beside the replicas
//! runs `lockstep status`. It is the only pod of a recovery that gets the admin certificate.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::Pod;
use kube::api::LogParams;
use kube::{Api, ResourceExt};
use lockstep_api::resource::{BundleKind, ReplicatedService, TrustBundle};
use lockstep_client::tls::{CA_FILE, CERTIFICATE_FILE, KEY_FILE};
use serde::Deserialize;
use serde_json::{Value, json};

use super::inspect::{self, INSPECTION, Task};
use super::{RecoverArgs, fault_model, voters};
use crate::CliError;
use crate::kubectl::k8s::access::{Access, refused};
use crate::kubectl::k8s::forward::CLIENT_PORT;
use crate::text::one_line;

/// What the replicas of all sites have said.
#[derive(Debug, Default)]
pub struct Survey {
    /// True if a local replica is ready.
    pub is_ready_here: bool,
    /// The other sites, by name.
    pub sites: BTreeMap<String, OtherSite>,
}

/// A site other than the one against which the command runs.
#[derive(Debug, Default)]
pub struct OtherSite {
    /// The client addresses of its pods. There are none if the spec does not list the site.
    addresses: Vec<String>,
    /// The number of its replicas that have responded, with or without data.
    responding: usize,
    /// Those of them that have data of the service.
    pub survivors: Vec<Row>,
    /// Why a replica did not respond.
    failure: Option<String>,
    /// True if the user has named the site in `--lost`.
    pub is_declared_lost: bool,
}

/// An entry in the JSON output of `lockstep status`.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct Row {
    address: String,
    site: Option<String>,
    /// Why the replica did not respond. All fields below but its id are then empty.
    error: Option<String>,
    pub replica: Option<String>,
    service: Option<String>,
    pub ready: bool,
    epoch: Option<u64>,
    /// The current view, which may be later than that of the last block.
    pub view: View,
    pub head: u64,
}

/// A view, in the order of elections.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct View {
    pub round: u64,
    pub leader_slot: u32,
}

impl Row {
    /// Returns true if the replica has not opened its log, so that its head says nothing about its data.
    pub fn is_head_unknown(&self) -> bool {
        self.epoch.is_none() && self.head == 0
    }
}

impl OtherSite {
    /// Returns true if a replica of the site may exist that has not responded.
    pub fn is_silent(&self) -> bool {
        self.responding < self.addresses.len().max(1)
    }

    fn describe(&self) -> String {
        let mut findings = Vec::new();
        for survivor in &self.survivors {
            let replica = survivor.replica.as_deref().unwrap_or_default();
            findings.push(format!("replica {replica:.8}, height {}", survivor.head));
        }
        match self.responding - self.survivors.len() {
            0 => {}
            1 => findings.push("1 replica responds without the service's data".to_owned()),
            empty => findings.push(format!("{empty} replicas respond without the service's data")),
        }
        if self.is_silent() {
            let cause = self.failure.as_deref().unwrap_or("no address is known to lead to it");
            let verdict = if self.is_declared_lost { "declared lost" } else { "unknown" };
            findings.push(format!("{verdict}, because a replica does not respond: {cause}"));
        }
        findings.join("; ")
    }
}

impl Survey {
    /// Returns the survey of `service` before any replica has responded. It has no sites for a service in one cluster.
    ///
    /// # Errors
    /// Fails if `lost` names anything but another site.
    pub fn new(service: &ReplicatedService, lost: &[String]) -> Result<Self, CliError> {
        let mut sites = BTreeMap::<String, OtherSite>::new();
        if let Some(own) = &service.spec.site {
            for listed in own.sites.iter().filter(|listed| listed.name != own.name) {
                let addresses = listed.endpoints().map(|(host, port)| format!("{host}:{port}")).collect();
                sites.insert(listed.name.clone(), OtherSite { addresses, ..OtherSite::default() });
            }
        }
        // A site keeps its members when it disappears from the spec.
        for member in service.status.iter().flat_map(|status| &status.members) {
            if let Some((name, _)) = member.pod.as_deref().and_then(|pod| pod.split_once('/')) {
                sites.entry(name.to_owned()).or_default();
            }
        }

        for name in lost {
            let Some(site) = sites.get_mut(name) else {
                let service = service.name_any();
                return Err(CliError::Usage(format!(
                    "--lost {name}: service {service} has no other site of that name"
                )));
            };
            site.is_declared_lost = true;
        }
        Ok(Survey { is_ready_here: false, sites })
    }

    /// Asks the replicas. If the pod cannot do that, all other sites count as silent.
    ///
    /// # Errors
    /// Fails if the API server rejects a request, or `--lost` is invalid.
    pub async fn take(access: &Access, service: &ReplicatedService, args: &RecoverArgs) -> Result<Self, CliError> {
        let mut survey = Survey::new(service, &args.lost)?;
        if survey.sites.is_empty() {
            return Ok(survey);
        }
        let rows = survey.fetch_rows(access, service, args).await;
        inspect::remove_pods(access, service).await;
        match rows? {
            Ok(rows) => survey.record(service, rows),
            Err(why) => {
                for site in survey.sites.values_mut() {
                    site.failure = Some(format!("it could not be asked: {why}"));
                }
            }
        }
        Ok(survey)
    }

    /// Runs the pod, and returns what it has printed or the reason why it has no result.
    async fn fetch_rows(
        &self,
        access: &Access,
        service: &ReplicatedService,
        args: &RecoverArgs,
    ) -> Result<Result<Vec<Row>, String>, CliError> {
        let Some(certificate) = admin_certificate(service) else {
            return Ok(Err("the resource names no admin certificate".to_owned()));
        };
        // The local replicas also relay the statuses of the members to which they are connected.
        let name = service.name_any();
        let mut endpoints = vec![format!("{name}-peers.{}.svc:{CLIENT_PORT}", access.namespace)];
        endpoints.extend(self.sites.values().flat_map(|site| site.addresses.iter().cloned()));
        let endpoints = format!("--endpoints={}", endpoints.join(","));
        let task = Task {
            subject: format!("{name}-sites"),
            arguments: &["status", &endpoints, "--tls=/volume", "--output=json"],
            volume: certificate,
            node: None,
        };
        let template = inspect::template(access, service).await?;
        let ended = match inspect::run(access, &inspect::pod(service, &template, task, args)?, args).await? {
            Ok(ended) => ended,
            Err(why) => return Ok(Err(why)),
        };

        // The statuses exceed the size of a termination message. The log has them on one line, beside any error.
        let api: Api<Pod> = Api::namespaced(access.client.clone(), &access.namespace);
        let container = LogParams { container: Some(INSPECTION.to_owned()), ..LogParams::default() };
        let log = api.logs(&ended.pod, &container).await;
        let log = log.map_err(|error| refused("get pods/log", &access.namespace, &error))?;
        let rows = log.lines().find_map(|line| serde_json::from_str(line).ok());
        Ok(rows.ok_or(ended.message))
    }

    /// Assigns each row to its site.
    pub fn record(&mut self, service: &ReplicatedService, rows: Vec<Row>) {
        let recorded_id = service.status.as_ref().and_then(|status| status.service_id.as_ref());
        for row in rows {
            // A resource that has not recorded its service cannot rule out any.
            let has_data = row.service.as_ref().is_some_and(|id| recorded_id.is_none_or(|recorded| recorded == id));

            // The address decides before the name that a replica gives, because a Byzantine one can give any.
            let listed = self.sites.iter().find(|(_, site)| site.addresses.contains(&row.address));
            let name = match listed {
                Some((name, _)) => name.clone(),
                None if is_local(service, &row) => {
                    self.is_ready_here |= has_data && row.ready;
                    continue;
                }
                None => row.site.clone().unwrap_or_else(|| row.address.clone()),
            };
            // The service may have gained a site of which this resource has not heard.
            if !has_data && !self.sites.contains_key(&name) {
                continue;
            }

            let site = self.sites.entry(name).or_default();
            if let Some(error) = row.error {
                site.failure.get_or_insert(error);
                continue;
            }
            site.responding += 1;
            if has_data {
                site.survivors.push(row);
            }
        }
        self.discard_liars(service);
    }

    /// Forgets what the sites in `--lost` have claimed, if all of those replicas may be faulty. A Byzantine site could
    /// otherwise prevent a recovery for ever, by claiming to be ready or ahead.
    fn discard_liars(&mut self, service: &ReplicatedService) {
        let model = fault_model(service);
        if model != lockstep_types::FaultModel::Byzantine {
            return;
        }
        let declared = self.sites.values().filter(|site| site.is_declared_lost);
        let claims: usize = declared.map(|site| site.survivors.len()).sum();
        if claims > model.tolerated(voters(service).max(1)) {
            return;
        }
        for site in self.sites.values_mut().filter(|site| site.is_declared_lost && !site.survivors.is_empty()) {
            site.survivors.clear();
            site.responding = 0;
            site.failure = Some("its answer is not believed".to_owned());
        }
    }

    /// Returns the replicas of other sites that have data of the service, each with the name of its site.
    pub fn survivors(&self) -> impl Iterator<Item = (&str, &Row)> {
        self.sites.iter().flat_map(|(name, site)| site.survivors.iter().map(move |row| (name.as_str(), row)))
    }

    /// Describes each other site on a line.
    pub fn describe(&self) -> String {
        let mut text = "Other sites\n".to_owned();
        for (name, site) in &self.sites {
            text += &format!("  {}\n", one_line(format!("{name}: {}", site.describe())));
        }
        text
    }
}

/// Returns true if the row is about one of the resource's own replicas.
fn is_local(service: &ReplicatedService, row: &Row) -> bool {
    let mut members = service.status.iter().flat_map(|status| &status.members);
    let member = members.find(|member| row.replica.as_ref() == Some(&member.replica_id));
    match member.and_then(|member| member.pod.as_ref()) {
        Some(pod) => !pod.contains('/'),
        None => service.spec.site.as_ref().is_some_and(|own| row.site.as_ref() == Some(&own.name)),
    }
}

/// Returns the source of a volume with the admin certificate.
fn admin_certificate(service: &ReplicatedService) -> Option<Value> {
    if let Some(status) = service.status.as_ref().and_then(|status| status.tls.as_ref())
        && let Some(secret) = &status.admin_secret
    {
        return Some(certificate_volume(secret, status.trust_bundle.as_ref()));
    }
    let settings = service.spec.tls.as_ref()?;
    Some(certificate_volume(&settings.secrets.as_ref()?.admin, settings.trust_bundle.as_ref()))
}

/// Returns the source of a volume with the certificate in `secret`, and with the CAs of `bundle` if there is one.
fn certificate_volume(secret: &str, bundle: Option<&TrustBundle>) -> Value {
    let Some(bundle) = bundle else { return json!({"secret": {"secretName": secret}}) };
    let own_files = [CERTIFICATE_FILE, KEY_FILE].map(|file| json!({"key": file, "path": file}));
    let kind = if bundle.kind == BundleKind::Secret { "secret" } else { "configMap" };
    let authorities = json!({kind: {"name": bundle.name, "items": [{"key": bundle.key, "path": CA_FILE}]}});
    json!({"projected": {"sources": [{"secret": {"name": secret, "items": own_files}}, authorities]}})
}
