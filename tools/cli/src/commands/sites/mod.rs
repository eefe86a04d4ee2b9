//! `lockstep sites`: turns the resource of a service into one for each of its sites, with their [`secrets`].

mod secrets;

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use lockstep_api::resource::{self, ReplicatedService, Site};
use lockstep_client::genesis_to_json;
use lockstep_types::FaultModel;
use serde_json::{Value, json};

use crate::CliError;
use crate::commands::certificate::{DEFAULT_NAMESPACE, lifetime};
use crate::files::{certificates, input, resource::read_required, trust};

/// Arguments of `sites`.
#[derive(Debug, Args)]
pub struct SitesArgs {
    /// The resource of the service, as you would apply it to one cluster.
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// A site, with the HOST or HOST:PORT at which all sites reach each of its replicas. Repeat the option for each
    /// site. The first one founds the service.
    #[arg(long = "site", value_name = "NAME=ADDRESS,...", required = true, value_parser = site)]
    sites: Vec<Site>,
    /// Run fewer replicas at a site than it has addresses. Use it to scale down before you remove an address. May be
    /// repeated.
    #[arg(long, value_name = "NAME=COUNT", value_parser = count)]
    replicas: Vec<(String, usize)>,
    /// A site that hands its votes to the others. May be repeated.
    #[arg(long, value_name = "NAME")]
    leaving: Vec<String>,
    /// The type of the Service that exposes each replica.
    #[arg(long, value_name = "TYPE", default_value = "LoadBalancer", value_parser = ["LoadBalancer", "NodePort", "ClusterIP"])]
    service_type: String,
    /// An annotation for these Services, in which $(HOST) stands for the replica's host. May be repeated.
    #[arg(long = "annotation", value_name = "KEY=VALUE", value_parser = annotation)]
    annotations: Vec<(String, String)>,
    /// The directory of the CA that issues the certificates. A new CA is created if the directory does not exist. Omit
    /// the option if the resource names your own certificates in spec.tls.secrets.
    #[arg(long, value_name = "DIR")]
    ca: Option<PathBuf>,
    /// Write the Secrets of only this site. A Byzantine service needs it with --ca, because each site has its own CA.
    #[arg(long, value_name = "NAME", requires = "ca")]
    own: Option<String>,
    /// The certificate of another site's CA, which these Secrets should trust too. May be repeated.
    #[arg(long, value_name = "FILE", requires = "ca")]
    trust: Vec<PathBuf>,
    /// The genesis of a Byzantine service, once the sites have agreed on it.
    #[arg(long, value_name = "FILE")]
    genesis: Option<PathBuf>,
    /// The time for which the certificates are valid.
    #[arg(long, default_value = "8760h", value_parser = lifetime, value_name = "DURATION", requires = "ca")]
    lifetime: Duration,
    /// The directory for the manifests.
    #[arg(long, value_name = "DIR", default_value = "sites")]
    output_dir: PathBuf,
}

impl SitesArgs {
    fn sites_with_secrets(&self) -> impl Iterator<Item = &Site> {
        self.sites.iter().filter(|site| self.own.as_ref().is_none_or(|own| *own == site.name))
    }

    fn replicas_at(&self, site: &Site) -> usize {
        match self.replicas.iter().rfind(|(name, _)| *name == site.name) {
            Some((_, count)) => *count,
            None => site.addresses.len(),
        }
    }
}

/// Writes the manifests.
///
/// # Errors
/// Fails without writing anything if the resource, a site or the CA is invalid.
pub fn run(args: &SitesArgs) -> Result<(), CliError> {
    let service = read_required(&args.file)?;
    check(args, &service).map_err(CliError::Usage)?;
    let genesis = match args.genesis.as_deref() {
        Some(file) => Some(genesis_to_json(&trust::read(file)?)),
        None => None,
    };
    let trusted = secrets::trusted(&args.trust)?;

    let mut files = Vec::new();
    for site in &args.sites {
        let manifest = yaml(&resource_of(args, &service, site, genesis.as_deref()))?;
        let invalid = |errors: Vec<String>| CliError::Usage(format!("site {}: {}", site.name, errors.join("; ")));
        resource::parse(&manifest).map_err(invalid)?;
        files.push((format!("{}.yaml", site.name), manifest));
    }
    if let Some(directory) = &args.ca {
        let holders = secrets::holders(&service, &certificate_name(&service), &args.sites)?;
        let authority = secrets::authority(directory)?;
        for site in args.sites_with_secrets() {
            let mut documents = Vec::new();
            for holder in &holders {
                let secret = holder.issue(&service, &authority, &trusted, args.lifetime)?;
                documents.push(yaml(&secret)?);
            }
            files.push((format!("{}.secrets.yaml", site.name), documents.join("---\n")));
        }
    }

    let written: Vec<_> = files.iter().map(|(name, text)| (name.as_str(), text.as_bytes())).collect();
    certificates::write(&args.output_dir, &written)?;
    for (name, _) in &files {
        println!("wrote {}", args.output_dir.join(name).display());
    }
    Ok(())
}

/// Checks what no single resource shows.
fn check(args: &SitesArgs, service: &ReplicatedService) -> Result<(), String> {
    let mut named = args.leaving.iter().chain(&args.own).chain(args.replicas.iter().map(|(name, _)| name));
    if let Some(unknown) = named.find(|name| args.sites.iter().all(|site| site.name != **name)) {
        return Err(format!("site {unknown:?} is not among --site"));
    }
    if service.spec.site.is_some() {
        return Err(format!("{} has spec.site already; pass the resource without it", input::name(&args.file)));
    }

    let has_secrets = service.spec.tls.as_ref().is_some_and(|tls| tls.secrets.is_some());
    if has_secrets == args.ca.is_some() {
        return Err("the sites need certificates from one CA: either pass --ca DIR, or set spec.tls.secrets".to_owned());
    }
    let is_byzantine = service.spec.fault_model == resource::FaultModel::Byzantine;
    if is_byzantine && args.ca.is_some() && args.own.is_none() {
        return Err(
            "a site's CA grants admin access to its replicas; pass --own SITE, and --trust for the others".into()
        );
    }
    let lacks_other_cas = args.trust.len() + 1 < args.sites.len();
    if is_byzantine && args.own.is_some() && lacks_other_cas {
        return Err("pass the certificate of each other site's CA with --trust".to_owned());
    }
    let is_written = |site: &Site| args.output_dir.join(format!("{}.secrets.yaml", site.name)).exists();
    if let Some(ca) = &args.ca
        && !ca.exists()
        && args.sites_with_secrets().any(is_written)
    {
        return Err(format!(
            "{} does not exist, and a new CA would not match the Secrets in {}; correct --ca, or remove them",
            ca.display(),
            args.output_dir.display()
        ));
    }

    let endpoints: Vec<_> = args.sites.iter().flat_map(Site::endpoints).collect();
    if let Some((host, port)) = endpoints.iter().find(|(host, port)| endpoints.contains(&(host, port.wrapping_add(1))))
    {
        return Err(format!("{host}:{port} also needs the next port, for its peers; leave a gap of two"));
    }

    check_voters(args, is_byzantine)
}

/// Checks the number of voters and their spread over the sites that stay. It only warns, unless one site could stop a
/// Byzantine service.
fn check_voters(args: &SitesArgs, is_byzantine: bool) -> Result<(), String> {
    let staying = args.sites.iter().filter(|site| !args.leaving.contains(&site.name));
    let voters_by_site: Vec<usize> = staying.map(|site| args.replicas_at(site)).collect();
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

/// Returns the NAMESPACE/NAME in the certificates.
fn certificate_name(service: &ReplicatedService) -> String {
    let namespace = service.metadata.namespace.as_deref().unwrap_or(DEFAULT_NAMESPACE);
    format!("{namespace}/{}", service.metadata.name.as_deref().unwrap_or_default())
}

/// Returns the resource that `site` applies to its cluster.
fn resource_of(args: &SitesArgs, service: &ReplicatedService, site: &Site, genesis: Option<&str>) -> Value {
    let mut spec = json!(service.spec);
    spec["replicas"] = args.replicas_at(site).into();
    spec["site"] = json!({"name": site.name, "sites": args.sites, "service": {"type": args.service_type}});
    if args.leaving.contains(&site.name) {
        spec["site"]["leaving"] = true.into();
    }
    if let Some(genesis) = genesis {
        spec["site"]["genesis"] = genesis.into();
    }
    if !args.annotations.is_empty() {
        spec["site"]["service"]["annotations"] = args.annotations.iter().cloned().collect();
    }
    if args.ca.is_some() {
        spec["tls"] = json!({"secrets": secrets::names(service), "serviceName": certificate_name(service)});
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
    let version = format!("{}/{}", lockstep_api::GROUP, lockstep_api::VERSION);
    json!({"apiVersion": version, "kind": lockstep_api::KIND, "metadata": metadata, "spec": spec})
}

fn yaml(object: &Value) -> Result<String, CliError> {
    serde_saphyr::to_string(object).map_err(CliError::failed)
}

fn site(text: &str) -> Result<Site, &'static str> {
    let (name, addresses) = text.split_once('=').ok_or("expected NAME=ADDRESS,..., such as a=kv.a.example")?;
    let mut site = Site::default();
    site.name = name.to_owned();
    site.addresses = addresses.split(',').map(|address| address.trim().to_owned()).collect();
    Ok(site)
}

fn count(text: &str) -> Result<(String, usize), &'static str> {
    text.split_once('=')
        .and_then(|(name, count)| Some((name.to_owned(), count.parse().ok()?)))
        .ok_or("expected NAME=COUNT")
}

fn annotation(text: &str) -> Result<(String, String), &'static str> {
    text.split_once('=').map(|(key, value)| (key.to_owned(), value.to_owned())).ok_or("expected KEY=VALUE")
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;

    use clap::Parser;

    use super::*;
    use crate::{Cli, Command};

    const BACKUP: &str = "  backup: {store: {s3: {bucket: backups, prefix: team/, credentialsSecret: s3}}}\n";

    fn sites(directory: &Path, more: &str, options: &str) -> Result<(), CliError> {
        let file = directory.join("kv.yaml");
        fs::write(&file, format!("{}{more}", include_str!("../../../../../examples/kv.yaml"))).unwrap();
        let line = format!("lockstep sites DIR/kv.yaml --output-dir DIR/out {options}");
        let Command::Sites(args) = Cli::parse_from(line.replace("DIR", directory.to_str().unwrap()).split(' ')).command
        else {
            panic!("another command")
        };
        run(&args)
    }

    #[test]
    fn each_site_gets_its_resource_its_prefix_and_keys_from_one_ca() {
        let directory = tempfile::tempdir().unwrap();
        let read = |name: &str| fs::read_to_string(directory.path().join(name)).unwrap();
        let more = format!("{BACKUP}  tls: {{clientCertificates: [{{secretName: app-tls, role: write}}]}}\n");
        let options = "--site a=a0,a1 --site b=b0,b1 --site c=c0:30400 --ca DIR/ca";
        sites(directory.path(), &more, options).unwrap();
        let (authority, first) = (read("ca/tls.crt"), read("out/c.secrets.yaml"));
        sites(directory.path(), &more, &format!("{options} --leaving c")).unwrap();
        assert!(read("ca/tls.crt") == authority && read("out/c.secrets.yaml") != first);
        assert!(first.contains("name: app-tls") && first != read("out/a.secrets.yaml"), "{first}");

        let [a, c] = ["out/a.yaml", "out/c.yaml"].map(|name| json!(resource::parse(&read(name)).unwrap().spec));
        assert_eq!((&a["replicas"], &c["replicas"], &c["site"]["leaving"]), (&json!(2), &json!(1), &json!(true)));
        assert_eq!(a["site"]["sites"], c["site"]["sites"]);
        assert_eq!(c["backup"]["store"]["s3"]["prefix"], "team/c");
    }

    #[test]
    fn byzantine_site_must_have_room_for_a_replacement() {
        let yaml = include_str!("../../../../../examples/byzantine.yaml");
        let service = resource::parse(&format!("{yaml}  tls: {{secrets: {{replica: r, admin: a}}}}\n")).unwrap();
        let checked = |sizes: &[usize]| {
            let site = |(site, size): (usize, &usize)| {
                let addresses: Vec<_> = (0..*size).map(|ordinal| format!("s{site}-{ordinal}")).collect();
                format!("--site=s{site}={}", addresses.join(","))
            };
            let words = ["lockstep", "sites", "file"].map(str::to_owned).into_iter();
            let Command::Sites(args) = Cli::parse_from(words.chain(sizes.iter().enumerate().map(site))).command else {
                panic!("another command")
            };
            check(&args, &service)
        };
        assert_eq!([&[1; 4][..], &[1; 7], &[2; 5]].map(checked), [Ok(()), Ok(()), Ok(())]);
        for sizes in [&[2, 1, 1][..], &[2, 2, 2, 1], &[3, 3, 2, 2]] {
            assert!(checked(sizes).is_err_and(|error| error.contains("one site could stop")), "{sizes:?}");
        }
    }

    #[test]
    fn mistake_is_named_and_writes_nothing() {
        for (options, cause) in [
            ("--site a=a0", "either pass --ca"),
            ("--site a=a0 --site a=a1 --ca DIR/ca", "different names"),
            ("--site ../a=a0 --ca DIR/ca", "the name of a site must be"),
            ("--site a=a0 --site b=a0 --ca DIR/ca", "listed twice"),
            ("--site a=n:30400,n:30401 --ca DIR/ca", "leave a gap"),
            ("--site a=https://a0 --ca DIR/ca", "without a scheme"),
            ("--site a=a0 --replicas a=3 --ca DIR/ca", "an address for each"),
            ("--site a=a0 --leaving b --ca DIR/ca", "not among --site"),
        ] {
            let directory = tempfile::tempdir().unwrap();
            let error = sites(directory.path(), "", options).unwrap_err().to_string();
            assert!(error.contains(cause), "{options}: {error}");
            assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1, "{options}");
        }
    }
}
