//! Selects the CA that issues each site's certificates, and keeps a running service from getting another by mistake.
//!
//! Holders load new Secrets at different times. The issuer may therefore change only while they trust both CAs:
//!
//! | Step | Issuer | Also trusted |
//! |---|---|---|
//! | 1 | old | new |
//! | 2 | new | old |
//! | 3 | new | |
//!
//! Any other change needs `--new-ca`.

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use lockstep_api::resource::ReplicatedService;
use lockstep_tls::{Authority, Validity};

use super::record::{Ca, Record};
use super::{SitesArgs, is_byzantine, name_of, secrets, written};
use crate::CliError;
use crate::files::{certificates, input};
use crate::values::duration;

/// Ten years, as for `certificate create-ca`.
const CA_LIFETIME: Duration = Duration::from_hours(87_600);

const ROTATION_GUIDE: &str = "docs/operations/sites.md#rotate-the-ca";
const NEW_CA_ADVICE: &str = "pass --new-ca only if every holder of a certificate may be cut off until it has a new one";

/// A CA, and the sites whose Secrets it issues in this run.
pub struct Issuer {
    pub authority: Authority,
    pub directory: PathBuf,
    /// True if the CA is new, and not yet stored in its directory.
    pub is_created: bool,
    pub sites: Vec<String>,
}

impl Issuer {
    pub fn fingerprint(&self) -> &str {
        &self.authority.info().fingerprint
    }
}

/// The CA that has issued a site's present certificates.
struct InUse {
    fingerprint: String,
    /// The fingerprints of the other CAs that their holders trust.
    trusted: Vec<String>,
    /// The file that says so.
    source: PathBuf,
}

/// The inputs of the selection.
pub struct Selection<'a> {
    pub args: &'a SitesArgs,
    pub service: &'a ReplicatedService,
    /// The record before the options were applied.
    pub earlier: &'a Record,
}

impl Selection<'_> {
    /// Returns the issuers, and enters them into `record`. It writes nothing.
    pub fn issuers(&self, record: &mut Record) -> Result<Vec<Issuer>, CliError> {
        let mut issuers = Vec::new();
        for (owner, directory) in self.directories(record).map_err(CliError::Usage)? {
            let sites = match owner.as_ref().or(self.args.own.as_ref()) {
                Some(site) => vec![site.clone()],
                None => record.sites.iter().map(|site| site.name.clone()).collect(),
            };
            let issuer = self.load(directory, sites)?;
            if !issuer.is_created && !self.args.new_ca {
                self.check_continuity(&issuer, record).map_err(CliError::Usage)?;
            }

            let entry = match &owner {
                Some(site) => &mut record.site_mut(site).map_err(CliError::Usage)?.ca,
                None => {
                    record.sites.iter_mut().for_each(|site| site.ca = None);
                    &mut record.ca
                }
            };
            // Another clone may keep the same CA elsewhere, which must not change the record.
            let recorded = entry.as_ref().and_then(|ca| ca.fingerprint.as_deref());
            if recorded != Some(issuer.fingerprint()) {
                let fingerprint = Some(issuer.fingerprint().to_owned());
                *entry = Some(Ca { directory: issuer.directory.clone(), fingerprint });
            }
            issuers.push(issuer);
        }
        Ok(issuers)
    }

    /// Returns the directory of each CA, after the site that owns it. A CA that the sites share has no owner.
    fn directories(&self, record: &Record) -> Result<Vec<(Option<String>, PathBuf)>, String> {
        let args = self.args;
        let is_byzantine = is_byzantine(self.service);
        let mut owned = Vec::new();
        for site in &record.sites {
            let is_selected = args.own.as_ref().is_none_or(|own| *own == site.name);
            if is_selected && let Some(ca) = &site.ca {
                owned.push((Some(site.name.clone()), ca.directory.clone()));
            }
        }

        let directories = match (&args.ca, &record.ca) {
            (None, None) => owned,
            (None, Some(shared)) => vec![(None, shared.directory.clone())],
            (Some(given), Some(_)) => vec![(None, given.clone())],
            (Some(given), None) => {
                // Sites that trust no further CA can reach each other only if they share one.
                let has_several_cas = is_byzantine || !record.trust.is_empty();
                let owner = match (&args.own, &owned[..]) {
                    _ if !has_several_cas => None,
                    (Some(own), _) => Some(own.clone()),
                    (None, [(only_owner, _)]) if is_byzantine || args.sites.is_empty() => only_owner.clone(),
                    (None, _) => None,
                };
                vec![(owner, given.clone())]
            }
        };

        if directories.is_empty() {
            return Err("the sites need certificates from one CA: either pass --ca DIR, or set spec.tls.secrets".into());
        }
        if is_byzantine && directories.iter().any(|(owner, _)| owner.is_none()) {
            return Err(
                "a site's CA grants admin access to its replicas; pass --own SITE, and --trust for the others".into()
            );
        }
        if is_byzantine && record.trust.len() + 1 < record.sites.len() {
            return Err("pass the certificate of each other site's CA with --trust".to_owned());
        }
        Ok(directories)
    }

    /// Reads the CA. If its directory does not exist, a new service gets a new one.
    fn load(&self, directory: PathBuf, sites: Vec<String>) -> Result<Issuer, CliError> {
        if directory.symlink_metadata().is_ok() {
            let authority = certificates::read_usable_authority(&directory)?;
            return Ok(Issuer { authority, directory, is_created: false, sites });
        }
        if !self.args.new_ca
            && let Some(evidence) = self.evidence_of_service(&sites)
        {
            return Err(CliError::Usage(format!(
                "{} does not exist, and a new CA would not match the certificates of the service ({evidence}); {}; \
                 {NEW_CA_ADVICE}",
                directory.display(),
                self.how_to_get_the_ca()
            )));
        }
        let validity = Validity::starting(SystemTime::now(), CA_LIFETIME);
        let authority = Authority::generate(validity).map_err(CliError::failed)?;
        Ok(Issuer { authority, directory, is_created: true, sites })
    }

    /// Returns what shows that the service may run already.
    fn evidence_of_service(&self, sites: &[String]) -> Option<String> {
        let directory = &self.args.output_dir;
        for site in sites {
            if let Some(InUse { fingerprint, source, .. }) = self.in_use(site) {
                return Some(format!("{} has the CA {fingerprint}", source.display()));
            }
            let secrets = directory.join(written::secrets_name(site));
            if secrets.exists() {
                return Some(format!("{} exists", secrets.display()));
            }
            if written::manifest(directory, self.service, site).is_some() {
                return Some(format!("{} exists", directory.join(written::manifest_name(site)).display()));
            }
        }
        let field = self.service_id_field()?;
        Some(format!("{} has {field}", input::name(&self.args.file)))
    }

    /// Returns the field in which the resource names a service that exists.
    fn service_id_field(&self) -> Option<&'static str> {
        let is_exported = self.service.status.as_ref().is_some_and(|status| status.service_id.is_some());
        if is_exported {
            return Some("status.serviceId");
        }
        self.service.spec.service_id.as_ref().map(|_| "spec.serviceId")
    }

    fn how_to_get_the_ca(&self) -> String {
        let advice = "pass the directory of the service's CA with --ca";
        if self.service_id_field().is_none() {
            return advice.to_owned();
        }
        let name = name_of(self.service);
        format!(
            "{advice}, or export the operator's from the Secret {name}.lockstep-ca (docs/operations/move.md#prepare)"
        )
    }

    fn in_use(&self, site: &str) -> Option<InUse> {
        // The record decides, because Git does not update the Secrets that a clone has from before a rotation.
        if let Some(fingerprint) = self.earlier.ca_of(site).and_then(|ca| ca.fingerprint.clone()) {
            let trusted = self.earlier.trust.iter().map(|certificate| secrets::fingerprint(certificate)).collect();
            return Some(InUse { fingerprint, trusted, source: self.args.record_path(self.service) });
        }
        let cas = written::trusted_cas(&self.args.output_dir, self.service, site)?;
        let (issuer, others) = cas.split_first()?;
        let source = self.args.output_dir.join(written::secrets_name(site));
        Some(InUse { fingerprint: issuer.clone(), trusted: others.to_vec(), source })
    }

    /// Checks that the holders of the present certificates and those of the new ones accept each other.
    fn check_continuity(&self, issuer: &Issuer, record: &Record) -> Result<(), String> {
        let directory = issuer.directory.display();
        let in_use: Vec<InUse> = issuer.sites.iter().filter_map(|site| self.in_use(site)).collect();
        if in_use.is_empty() {
            return self.check_unrecorded(&issuer.authority, &issuer.directory);
        }

        for InUse { fingerprint, trusted, source } in &in_use {
            if fingerprint == issuer.fingerprint() {
                continue;
            }
            if !trusted.iter().any(|other| other == issuer.fingerprint()) {
                return Err(format!(
                    "the service does not trust the CA in {directory} ({} has the CA {fingerprint}); pass the \
                     directory of that CA with --ca, or rotate it ({ROTATION_GUIDE}); {NEW_CA_ADVICE}",
                    source.display()
                ));
            }
            if !record.trust.iter().any(|certificate| secrets::fingerprint(certificate) == *fingerprint) {
                return Err(format!(
                    "the Secrets must trust the former CA {fingerprint} until every holder has a certificate from \
                     {directory}; pass its tls.crt with --trust ({ROTATION_GUIDE})"
                ));
            }
        }
        Ok(())
    }

    /// Checks a CA that no file confirms. The status of a resource does not name the operator's CA, but it shows when
    /// the oldest certificate was issued, and a CA that was created later cannot be its issuer.
    fn check_unrecorded(&self, authority: &Authority, directory: &Path) -> Result<(), String> {
        let directory = directory.display();
        // Certificates state their times in whole seconds.
        let created = authority.info().not_before + Validity::BACKDATING - Duration::from_secs(1);
        if time_of_operators_ca(self.service).is_some_and(|existed| created > existed) {
            return Err(format!(
                "the CA in {directory} is newer than the certificates of the service, according to status.tls in {}; \
                 {}; {NEW_CA_ADVICE}",
                input::name(&self.args.file),
                self.how_to_get_the_ca()
            ));
        }
        Ok(())
    }
}

/// Returns a time at which the operator's present CA existed, according to the status of an exported resource.
fn time_of_operators_ca(service: &ReplicatedService) -> Option<SystemTime> {
    let status = service.status.as_ref()?;
    let tls = status.tls.as_ref()?;
    let has_one_issuer = tls.ca_generation.is_some() && tls.rotation.is_none();
    if !has_one_issuer {
        return None;
    }
    let settings = service.spec.tls.clone().unwrap_or_default();
    let lifetime = duration(&settings.certificate_lifetime).ok()?;
    let expiry = SystemTime::from(tls.not_after.as_ref()?.0);
    let oldest_issue = expiry.checked_sub(lifetime)?;

    // The operator keeps its certificates when the lifetime is raised, and that time is then too early. Any later time
    // in the status is still one before the export.
    let transitions = status.conditions.iter().map(|condition| SystemTime::from(condition.last_transition_time.0));
    transitions.chain([oldest_issue]).max()
}
