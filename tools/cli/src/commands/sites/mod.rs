//! `lockstep sites`: turns the resource of a service into one for each of its sites, with their [`secrets`].
//!
//! A run reads the [`record`] of the last one, applies its options to it, selects the [`issuers`], and writes the
//! manifests, the Secrets and the record. A run without options therefore changes nothing but the certificates.

mod issuers;
mod record;
mod secrets;
#[cfg(test)]
mod tests;
mod written;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::SystemTime;

use clap::Args;
use lockstep_api::resource::{self, ReplicatedService, Site};
use lockstep_client::genesis_to_json;
use lockstep_tls::ServiceName;
use lockstep_types::FaultModel;
use serde_json::{Value, json};

use self::issuers::{Issuer, Selection};
use self::record::{Record, SiteRecord};
use crate::CliError;
use crate::commands::certificate::{DEFAULT_NAMESPACE, lifetime, timestamp};
use crate::files::{certificates, input, resource::read_required, trust};
use crate::output::print_raw;

const DEFAULT_SERVICE_TYPE: &str = "LoadBalancer";
const DEFAULT_LIFETIME: &str = "8760h";

/// Arguments of `sites`.
#[derive(Debug, Args)]
pub struct SitesArgs {
    /// The resource of the service, as you would apply it to one cluster.
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// A site, with the HOST or HOST:PORT at which all sites reach each of its replicas. Repeat the option for each
    /// site. The first one founds the service. The list replaces the recorded one, and resets --replicas and
    /// --leaving. Together with --ca, it also resets --trust.
    #[arg(long = "site", value_name = "NAME=ADDRESS,...", value_parser = site)]
    sites: Vec<SiteRecord>,
    /// Run fewer replicas at a site than it has addresses. Use it to scale down before you remove an address. May be
    /// repeated.
    #[arg(long, value_name = "NAME=COUNT", value_parser = count)]
    replicas: Vec<(String, usize)>,
    /// A site that hands its votes to the others. May be repeated.
    #[arg(long, value_name = "NAME")]
    leaving: Vec<String>,
    /// The type of the Service that exposes each replica. The first run defaults to LoadBalancer.
    #[arg(long, value_name = "TYPE", value_parser = ["LoadBalancer", "NodePort", "ClusterIP"])]
    service_type: Option<String>,
    /// An annotation for these Services, in which $(HOST) stands for the replica's host. May be repeated.
    #[arg(long = "annotation", value_name = "KEY=VALUE", value_parser = annotation)]
    annotations: Vec<(String, String)>,
    /// The directory of the CA that issues the certificates. A new service gets a new CA if the directory does not
    /// exist. Omit the option if the resource names your own certificates in spec.tls.secrets.
    #[arg(long, value_name = "DIR")]
    ca: Option<PathBuf>,
    /// Give an existing service a CA that it does not trust, and create that CA if its directory does not exist. Sites
    /// and clients reject each other until all have their new Secrets.
    #[arg(long)]
    new_ca: bool,
    /// Write the Secrets of only this site. A Byzantine service needs it with its first --ca, because each site has its
    /// own CA.
    #[arg(long, value_name = "NAME")]
    own: Option<String>,
    /// The certificate of another CA that the Secrets should trust too, such as another site's or the next one. May be
    /// repeated.
    #[arg(long, value_name = "FILE")]
    trust: Vec<PathBuf>,
    /// The certificate of a CA that the Secrets should stop trusting. May be repeated.
    #[arg(long, value_name = "FILE")]
    distrust: Vec<PathBuf>,
    /// The genesis of a Byzantine service, once the sites have agreed on it.
    #[arg(long, value_name = "FILE")]
    genesis: Option<PathBuf>,
    /// The time for which the certificates are valid. The first run defaults to 8760h.
    #[arg(long, value_parser = lifetime_text, value_name = "DURATION")]
    lifetime: Option<String>,
    /// The directory for the manifests and the record.
    #[arg(long, value_name = "DIR", default_value = "sites")]
    output_dir: PathBuf,
}

impl SitesArgs {
    fn record_path(&self, service: &ReplicatedService) -> PathBuf {
        self.output_dir.join(record_name(service))
    }

    /// Returns `true` if an option concerns the certificates that the command issues.
    fn concerns_certificates(&self) -> bool {
        let changes_trust = !self.trust.is_empty() || !self.distrust.is_empty();
        self.ca.is_some() || self.new_ca || self.own.is_some() || self.lifetime.is_some() || changes_trust
    }
}

/// Writes the manifests.
///
/// # Errors
/// Fails without writing anything if the resource, the record, a site or the CA is invalid.
pub fn run(args: &SitesArgs) -> Result<(), CliError> {
    // Printing comes last, so that a closed output cannot leave some of the files unwritten.
    let report = write(args)?;
    print_raw(format!("{}\n", report.join("\n")).as_bytes())
}

/// Writes all files, and returns the lines that report it.
fn write(args: &SitesArgs) -> Result<Vec<String>, CliError> {
    let service = read_required(&args.file)?;
    if service.spec.site.is_some() {
        let file = input::name(&args.file);
        return Err(CliError::Usage(format!("{file} has spec.site already; pass the resource without it")));
    }
    let stored = Record::read(&args.record_path(&service))?;
    let earlier = stored.clone().or_else(|| written::record(&args.output_dir, &service, &args.sites));

    let mut record = earlier.clone().unwrap_or_default();
    apply_site_options(args, &service, &mut record).map_err(CliError::Usage)?;
    if let Some(file) = &args.genesis {
        record.genesis = Some(genesis_to_json(&trust::read(file)?));
    }
    check(&service, &record).map_err(CliError::Usage)?;
    let issuers = apply_certificate_options(args, &service, &mut record)?;

    let mut files = Vec::new();
    let mut backups = Vec::new();
    for site in &record.sites {
        let resource = resource_of(&service, &record, site);
        let manifest = yaml(&resource)?;
        let invalid = |errors: Vec<String>| CliError::Usage(format!("site {}: {}", site.name, errors.join("; ")));
        resource::parse(&manifest).map_err(invalid)?;
        files.push((written::manifest_name(&site.name), manifest));
        if let Some(place) = backup_place(&resource) {
            backups.push(format!("site {} keeps its backups in {place}", site.name));
        }
    }
    for issuer in &issuers {
        files.extend(secrets_of(&service, &record, issuer)?);
    }
    // An unchanged record keeps its user's comments and layout.
    if stored.as_ref() != Some(&record) {
        files.push((record_name(&service), record.to_text()?));
    }

    let mut report = Vec::new();
    for Issuer { authority, directory, .. } in issuers.iter().filter(|issuer| issuer.is_created) {
        certificates::write_authority(directory, authority)?;
        report.push(format!("created a CA in {}; keep it secret, and keep it for later runs", directory.display()));
    }
    let contents: Vec<_> = files.iter().map(|(name, text)| (name.as_str(), text.as_bytes())).collect();
    certificates::write(&args.output_dir, &contents)?;

    if let Some(earlier) = &earlier {
        report.extend(record.changes_since(earlier));
    }
    for (name, _) in &files {
        report.push(format!("wrote {}", args.output_dir.join(name).display()));
    }
    report.extend(backups);
    for certificate in &record.trust {
        let fingerprint = secrets::fingerprint(certificate);
        if issuers.iter().all(|issuer| issuer.fingerprint() != fingerprint) {
            report.push(format!("the Secrets also trust the CA {fingerprint}"));
        }
    }
    warn_of_unknown_namespaces(args, &service, &record, &issuers);
    Ok(report)
}

/// Enters the options for the sites and their Services into the record.
fn apply_site_options(args: &SitesArgs, service: &ReplicatedService, record: &mut Record) -> Result<(), String> {
    if !args.sites.is_empty() {
        // A site keeps the settings that only the record can state.
        let with_recorded_settings = |given: &SiteRecord| {
            let recorded = record.site(&given.name).cloned().unwrap_or_default();
            SiteRecord { namespace: recorded.namespace, service: recorded.service, ca: recorded.ca, ..given.clone() }
        };
        record.sites = args.sites.iter().map(with_recorded_settings).collect();
    }
    if record.sites.is_empty() {
        let path = args.record_path(service);
        return Err(format!("no sites are recorded in {}; pass --site, or correct --output-dir", path.display()));
    }

    for (name, count) in &args.replicas {
        let site = record.site_mut(name)?;
        site.replicas = if *count == site.addresses.len() { None } else { Some(*count) };
    }
    if !args.leaving.is_empty() {
        record.sites.iter_mut().for_each(|site| site.leaving = false);
    }
    for name in &args.leaving {
        record.site_mut(name)?.leaving = true;
    }
    if let Some(own) = &args.own {
        record.site_mut(own)?;
    }

    if args.service_type.is_some() {
        record.service.type_.clone_from(&args.service_type);
        record.sites.iter_mut().for_each(|site| site.service.type_ = None);
    }
    record.service.type_.get_or_insert_with(|| DEFAULT_SERVICE_TYPE.to_owned());
    if !args.annotations.is_empty() {
        record.service.annotations = args.annotations.iter().cloned().collect();
    }
    Ok(())
}

/// Enters the options for the certificates into the record, and returns the CAs that issue them. There are none if the
/// resource names its own certificates.
fn apply_certificate_options(
    args: &SitesArgs,
    service: &ReplicatedService,
    record: &mut Record,
) -> Result<Vec<Issuer>, CliError> {
    if has_own_certificates(service) {
        if args.concerns_certificates() {
            let message = "the sites need certificates from one CA: either pass --ca DIR and the options for its \
                           certificates, or set spec.tls.secrets";
            return Err(CliError::Usage(message.to_owned()));
        }
        record.sites.iter_mut().for_each(|site| site.ca = None);
        record.ca = None;
        record.service_name = None;
        record.lifetime = None;
        record.trust.clear();
        return Ok(Vec::new());
    }

    let earlier = record.clone();
    let trusted = secrets::read_certificates("--trust", &args.trust).map_err(CliError::Usage)?;
    let distrusted = secrets::read_certificates("--distrust", &args.distrust).map_err(CliError::Usage)?;
    // A command with --site and --ca states the trusted CAs in full, so one that it omits is revoked. Byzantine sites
    // cannot do without the CAs of the others, and keep them unless the command names any.
    let is_in_full = !args.sites.is_empty() && args.ca.is_some();
    let keeps_trust = !is_in_full || (is_byzantine(service) && trusted.is_empty());
    if keeps_trust {
        let added = trusted.into_iter().filter(|certificate| !earlier.trust.contains(certificate));
        record.trust.extend(added);
    } else {
        record.trust = trusted;
    }
    record.trust.retain(|certificate| !distrusted.contains(certificate));

    let namespace = service.metadata.namespace.as_deref().unwrap_or(DEFAULT_NAMESPACE);
    record.service_name.get_or_insert_with(|| format!("{namespace}/{}", name_of(service)));
    if args.lifetime.is_some() {
        record.lifetime.clone_from(&args.lifetime);
    }
    record.lifetime.get_or_insert_with(|| DEFAULT_LIFETIME.to_owned());

    let issuers = Selection { args, service, earlier: &earlier }.issuers(record)?;
    for certificate in &distrusted {
        let fingerprint = secrets::fingerprint(certificate);
        if issuers.iter().any(|issuer| issuer.fingerprint() == fingerprint) {
            let message = format!("--distrust names the CA {fingerprint}, which issues the certificates");
            return Err(CliError::Usage(format!("{message}; change to another with --ca first")));
        }
        if !earlier.trust.contains(certificate) {
            eprintln!("lockstep: warning: --distrust names the CA {fingerprint}, which the Secrets did not trust");
        }
    }
    Ok(issuers)
}

/// Checks what no single resource shows.
fn check(service: &ReplicatedService, record: &Record) -> Result<(), String> {
    let sites = record.listed_sites();
    let endpoints: Vec<_> = sites.iter().flat_map(Site::endpoints).collect();
    if let Some((host, port)) = endpoints.iter().find(|(host, port)| endpoints.contains(&(host, port.wrapping_add(1))))
    {
        return Err(format!("{host}:{port} also needs the next port, for its peers; leave a gap of two"));
    }

    for site in &record.sites {
        if let Some(namespace) = &site.namespace
            && ServiceName::new(namespace, name_of(service)).is_err()
        {
            return Err(format!("site {}: {namespace:?} is not the name of a namespace", site.name));
        }
    }
    let namespaces: BTreeSet<&str> = record.sites.iter().filter_map(|site| namespace_of(service, site)).collect();
    let has_service_name = service.spec.tls.as_ref().is_some_and(|tls| tls.service_name.is_some());
    if namespaces.len() > 1 && has_own_certificates(service) && !has_service_name {
        return Err("the sites have different namespaces; set spec.tls.serviceName to that of the certificates".into());
    }

    check_voters(record, is_byzantine(service))
}

/// Checks the number of voters and their spread over the sites that stay. It only warns, unless one site could stop a
/// Byzantine service.
fn check_voters(record: &Record, is_byzantine: bool) -> Result<(), String> {
    let staying = record.sites.iter().filter(|site| !site.leaving);
    let voters_by_site: Vec<usize> = staying.map(SiteRecord::replica_count).collect();
    let voters: usize = voters_by_site.iter().sum();
    let most_at_one_site = voters_by_site.iter().copied().max().unwrap_or(0);
    let model = if is_byzantine { FaultModel::Byzantine } else { FaultModel::Crash };
    let sizes = if is_byzantine { "4, 7 or 10" } else { "1, 3, 5 or 7" };

    if !model.sizes().contains(&voters) {
        eprintln!(
            "lockstep: warning: the sites ask for {voters} voters; new replicas stay standbys until that is {sizes}"
        );
    } else if is_byzantine {
        // Beyond four voters, a site has one more vote while it replaces a replica.
        let most = (model.tolerated(voters) - 1).max(1);
        if most_at_one_site > most {
            return Err(format!("one site could stop the service; give each at most {most} of the {voters} voters"));
        }
    } else if voters_by_site.len() > 1 && most_at_one_site > model.tolerated(voters) {
        eprintln!("lockstep: warning: one site has most of the voters, so the service does not survive its loss");
    }
    Ok(())
}

/// Warns if the command has issued certificates without knowing the namespace in which they will be used.
fn warn_of_unknown_namespaces(args: &SitesArgs, service: &ReplicatedService, record: &Record, issuers: &[Issuer]) {
    let issued = issuers.iter().flat_map(|issuer| &issuer.sites).filter_map(|name| record.site(name));
    let unplaced = issued.filter(|site| namespace_of(service, site).is_none());
    let names: Vec<&str> = unplaced.map(|site| site.name.as_str()).collect();
    if names.is_empty() {
        return;
    }
    eprintln!(
        "lockstep: warning: no namespace is set for site {}, so the certificates have host names such as \
         {}.{DEFAULT_NAMESPACE}.svc; for another namespace, set metadata.namespace in {}, or each site's namespace in \
         {}, and run the command again",
        names.join(", "),
        name_of(service),
        input::name(&args.file),
        args.record_path(service).display()
    );
}

fn name_of(service: &ReplicatedService) -> &str {
    service.metadata.name.as_deref().unwrap_or_default()
}

fn record_name(service: &ReplicatedService) -> String {
    format!("{}.sites", name_of(service))
}

fn namespace_of<'a>(service: &'a ReplicatedService, site: &'a SiteRecord) -> Option<&'a str> {
    site.namespace.as_deref().or(service.metadata.namespace.as_deref())
}

fn is_byzantine(service: &ReplicatedService) -> bool {
    service.spec.fault_model == resource::FaultModel::Byzantine
}

fn has_own_certificates(service: &ReplicatedService) -> bool {
    service.spec.tls.as_ref().is_some_and(|tls| tls.secrets.is_some())
}

/// Returns the name and the text of the file with the Secrets, for each of the issuer's sites.
fn secrets_of(
    service: &ReplicatedService,
    record: &Record,
    issuer: &Issuer,
) -> Result<Vec<(String, String)>, CliError> {
    let certificate_name = record.service_name.as_deref().expect("a record with a CA has the name");
    let lifetime = lifetime(record.lifetime.as_deref().unwrap_or(DEFAULT_LIFETIME)).map_err(CliError::Usage)?;
    let ca_expiry = issuer.authority.info().not_after;
    if ca_expiry < SystemTime::now() + lifetime {
        eprintln!(
            "lockstep: warning: the CA in {} expires at {}, and the certificates with it; rotate it before then",
            issuer.directory.display(),
            timestamp(ca_expiry)
        );
    }

    let listed_sites = record.listed_sites();
    let mut files = Vec::new();
    for site in record.sites.iter().filter(|site| issuer.sites.contains(&site.name)) {
        let mut documents = Vec::new();
        for holder in secrets::holders(service, certificate_name, &listed_sites, namespace_of(service, site))? {
            let secret = holder.issue(&issuer.authority, &record.trust, lifetime)?;
            documents.push(yaml(&secret)?);
        }
        files.push((written::secrets_name(&site.name), documents.join("---\n")));
    }
    Ok(files)
}

/// Returns the resource that `site` applies to its cluster.
fn resource_of(service: &ReplicatedService, record: &Record, site: &SiteRecord) -> Value {
    let mut spec = json!(service.spec);
    spec["replicas"] = site.replica_count().into();
    spec["site"] = json!({"name": site.name, "sites": record.listed_sites(), "service": record.exposure_at(site)});
    if site.leaving {
        spec["site"]["leaving"] = true.into();
    }
    if let Some(genesis) = &record.genesis {
        spec["site"]["genesis"] = genesis.as_str().into();
    }
    if let Some(certificate_name) = &record.service_name {
        spec["tls"] = json!({"secrets": secrets::names(service), "serviceName": certificate_name});
    }
    spec["tls"]["clients"] = "Required".into();
    spec["tls"]["peers"] = "Required".into();

    // Each site backs up by itself, and the replicas tell archivers apart by the location of their stores.
    for (store, field) in [("/backup/store/s3", "prefix"), ("/backup/store/volume", "path")] {
        if let Some(store) = spec.pointer_mut(store) {
            let location = match store[field].as_str() {
                Some(parent) => format!("{}/{}", parent.trim_end_matches('/'), site.name),
                None => site.name.clone(),
            };
            store[field] = location.into();
        }
    }

    // The file may be the output of `kubectl get`, whose other metadata belongs to one cluster.
    let mut metadata = json!(service.metadata);
    let fields = metadata.as_object_mut().expect("metadata is an object");
    fields.retain(|field, _| ["name", "namespace", "labels", "annotations"].contains(&field.as_str()));
    if let Some(Value::Object(annotations)) = fields.get_mut("annotations") {
        annotations.remove("kubectl.kubernetes.io/last-applied-configuration");
    }
    if let Some(namespace) = &site.namespace {
        metadata["namespace"] = namespace.as_str().into();
    }
    let version = format!("{}/{}", lockstep_api::GROUP, lockstep_api::VERSION);
    json!({"apiVersion": version, "kind": lockstep_api::KIND, "metadata": metadata, "spec": spec})
}

/// Describes where the backups of a site's resource go.
fn backup_place(resource: &Value) -> Option<String> {
    let store = &resource["spec"]["backup"]["store"];
    let (s3, volume) = (&store["s3"], &store["volume"]);
    if let Some(bucket) = s3["bucket"].as_str() {
        return Some(format!("s3://{bucket}/{}", s3["prefix"].as_str()?));
    }
    Some(format!("the directory {} of the volume claim {}", volume["path"].as_str()?, volume["claimName"].as_str()?))
}

fn yaml(object: &Value) -> Result<String, CliError> {
    serde_saphyr::to_string(object).map_err(CliError::failed)
}

fn site(text: &str) -> Result<SiteRecord, &'static str> {
    let (name, addresses) = text.split_once('=').ok_or("expected NAME=ADDRESS,..., such as a=kv.a.example")?;
    let addresses = addresses.split(',').map(|address| address.trim().to_owned()).collect();
    Ok(SiteRecord { name: name.to_owned(), addresses, ..SiteRecord::default() })
}

/// Checks a lifetime, and keeps it as the user wrote it.
fn lifetime_text(text: &str) -> Result<String, String> {
    lifetime(text)?;
    Ok(text.to_owned())
}

fn count(text: &str) -> Result<(String, usize), &'static str> {
    text.split_once('=')
        .and_then(|(name, count)| Some((name.to_owned(), count.parse().ok()?)))
        .ok_or("expected NAME=COUNT")
}

fn annotation(text: &str) -> Result<(String, String), &'static str> {
    text.split_once('=').map(|(key, value)| (key.to_owned(), value.to_owned())).ok_or("expected KEY=VALUE")
}
