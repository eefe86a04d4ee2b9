//! Fetches code from its source. ConfigMaps and Secrets are read by name, and only in the resource's namespace.

use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use kube::{Api, Client};
use lockstep_api::resource::{ConfigMapKey, Oci};
use lockstep_types::CodeId;

use super::credentials::{self, Credentials};
use super::oci::{Pull, parse_reference};
use super::pack::Packer;
use super::problem::{Cause, Problem, quote};
use super::puller;
use crate::cluster::context::Context;
use crate::cluster::error::Error;
use crate::model::code::Source;
use crate::model::consent::{self, Shared};
use crate::model::validate::Service;

const PULL_SECRET_TYPE: &str = "kubernetes.io/dockerconfigjson";
const PULL_SECRET_KEY: &str = ".dockerconfigjson";

/// Fetches code for one service.
pub struct Fetcher {
    client: Client,
    service: Service,
    allowed_registries: Vec<String>,
}

impl Fetcher {
    pub fn new(context: &Context, service: &Service) -> Self {
        let allowed_registries = context.allowed_registries.clone();
        Fetcher { client: context.client.clone(), service: service.clone(), allowed_registries }
    }

    /// Returns the file at `source` in gzip form, if it has the hash `id`.
    pub async fn fetch(&self, source: &Source, id: CodeId) -> Result<Vec<u8>, Problem> {
        match source {
            Source::ConfigMap(key) => {
                let file = self.value(key).await?;
                let mut packer = Packer::new(source.to_string());
                // The operator has one thread, and decompression may take a second.
                let packed = tokio::task::spawn_blocking(move || packer.push(&file).and_then(|()| packer.finish(id)));
                packed.await.map_err(|error| Cause::Interrupted.because(quote(error)))?
            }
            Source::Oci(oci) => puller::run(&self.pull(oci, id).await?).await,
        }
    }

    /// Reads an entry of a ConfigMap.
    async fn value(&self, ConfigMapKey { name, key, .. }: &ConfigMapKey) -> Result<Vec<u8>, Problem> {
        let api: Api<ConfigMap> = Api::namespaced(self.client.clone(), &self.service.namespace);
        let Some(map) = api.get_opt(name).await.map_err(unreadable("ConfigMap", name))? else {
            let message = format!("ConfigMap {name} does not exist in namespace {}; create it", self.service.namespace);
            return Err(Cause::ConfigMapMissing.because(message));
        };
        // kubectl stores a file in `data` if it happens to be valid UTF-8.
        let mut binary = map.binary_data.unwrap_or_default();
        let mut text = map.data.unwrap_or_default();
        let value = binary.remove(key).map(|bytes| bytes.0).or_else(|| text.remove(key).map(String::into_bytes));
        value.ok_or_else(|| {
            let keys: Vec<String> = binary.into_keys().chain(text.into_keys()).collect();
            let message = format!("ConfigMap {name} has no key {key}; its keys are [{}]", quote(keys.join(", ")));
            Cause::ConfigMapKeyMissing.because(message)
        })
    }

    /// Gathers what the child process needs for a pull.
    async fn pull(&self, oci: &Oci, id: CodeId) -> Result<Pull, Problem> {
        self.check_registry(&oci.reference)?;
        let credentials = match &oci.pull_secret {
            Some(name) => Some(self.credentials(name, &oci.reference).await?),
            None => None,
        };
        let authorities = match &oci.ca_config_map {
            Some(key) => Some(self.value(key).await?),
            None => None,
        };
        Ok(Pull {
            reference: oci.reference.clone(),
            sha256: id.0,
            plain_http: oci.plain_http,
            credentials,
            authorities,
        })
    }

    /// Fails if the operator's flags do not allow pulling `reference`.
    fn check_registry(&self, reference: &str) -> Result<(), Problem> {
        let reference = parse_reference(reference)?;
        let repository = format!("{}/{}/", reference.registry(), reference.repository()).to_ascii_lowercase();
        let covers = |allowed: &String| repository.starts_with(&format!("{}/", allowed.to_ascii_lowercase()));
        if self.allowed_registries.is_empty() || self.allowed_registries.iter().any(covers) {
            return Ok(());
        }
        let allowed = self.allowed_registries.join(", ");
        Err(Cause::RegistryNotAllowed.because(format!("the operator pulls code only from {}", quote(allowed))))
    }

    /// Reads the credentials for `reference` from the pull secret `name`.
    async fn credentials(&self, name: &str, reference: &str) -> Result<Credentials, Problem> {
        let invalid = |why: &str| {
            let advice = "create it with kubectl create secret docker-registry";
            Cause::PullSecretInvalid.because(format!("Secret {name} {why}; {advice}"))
        };
        let api: Api<Secret> = Api::namespaced(self.client.clone(), &self.service.namespace);
        let secret = api.get_opt(name).await.map_err(unreadable("Secret", name))?;
        let service = &self.service;
        let shared = Shared::Secret(name);
        let may_use = |secret: &Secret| consent::is_given(&service.name, &secret.metadata) || shared.is_exempt(service);
        // A missing Secret gets the same message as one that does not consent.
        let Some(secret) = secret.filter(may_use) else {
            return Err(Cause::PullSecretInvalid.because(shared.problem(service).message));
        };

        let has_type = secret.type_.as_deref() == Some(PULL_SECRET_TYPE);
        let config = match secret.data.unwrap_or_default().remove(PULL_SECRET_KEY) {
            Some(config) if has_type => config,
            _ => return Err(invalid(&format!("is not of type {PULL_SECRET_TYPE}"))),
        };
        let reference = parse_reference(reference)?;
        credentials::find(&config.0, reference.registry(), reference.repository()).map_err(|why| invalid(&why))
    }
}

fn unreadable(kind: &str, name: &str) -> impl Fn(kube::Error) -> Problem + use<> {
    let explain = Error::kube(&format!("failed to read {kind} {name}"));
    move |error| Cause::SourceUnreadable.because(quote(explain(error)))
}

#[cfg(test)]
mod tests {
    use k8s_openapi::ByteString;
    use serde_json::{Value, json};

    use super::*;
    use crate::cluster::fake_api::{FakeApi, Reply};
    use crate::features::code::pack::tests::{FILE, gunzip, gzip, id};

    fn fetcher() -> Fetcher {
        let config = json!({"auths": {"example.com": {"username": "ann", "password": "secret"}}});
        let secret = move |type_: &str, user: &str| {
            let data = json!({PULL_SECRET_KEY: ByteString(config.to_string().into_bytes())});
            let labels = json!({format!("allow.lockstep.dev/{user}"): "true"});
            Reply::Ok(json!({"metadata": {"labels": labels}, "type": type_, "data": data}))
        };
        let api = FakeApi::new(move |_: &str, path: &str| match path.trim_start_matches("/api/v1/namespaces/apps/") {
            "configmaps/code" => Reply::Ok(json!({
                "metadata": {},
                "binaryData": {"gzip": ByteString(gzip(FILE)), "raw": ByteString(FILE.to_vec())},
                "data": {"text": str::from_utf8(FILE).unwrap()},
            })),
            "configmaps/forbidden" => Reply::Forbidden,
            "secrets/pull" => secret(PULL_SECRET_TYPE, "kv"),
            "secrets/theirs" => secret(PULL_SECRET_TYPE, "shop"),
            "secrets/opaque" => secret("Opaque", "kv"),
            _ => Reply::NotFound,
        });
        Fetcher::new(&api.context(), &crate::model::validate::tests::example())
    }

    async fn from_config_map(name: &str, key: &str) -> Result<Vec<u8>, Problem> {
        let source = Source::ConfigMap(serde_json::from_value(json!({"name": name, "key": key})).unwrap());
        fetcher().fetch(&source, id(FILE)).await
    }

    async fn pull(oci: Value) -> Result<Pull, Problem> {
        fetcher().pull(&serde_json::from_value(oci).unwrap(), id(FILE)).await
    }

    #[tokio::test]
    async fn config_map_may_hold_the_code_in_any_form() {
        for key in ["gzip", "raw", "text"] {
            assert_eq!(gunzip(&from_config_map("code", key).await.unwrap()), FILE, "{key}");
        }
    }

    #[tokio::test]
    async fn unusable_config_map_names_the_cause() {
        for (name, cause, message) in [
            ("absent", Cause::ConfigMapMissing, "ConfigMap absent does not exist in namespace apps; create it"),
            ("code", Cause::ConfigMapKeyMissing, "ConfigMap code has no key typo; its keys are [gzip, raw, text]"),
            ("forbidden", Cause::SourceUnreadable, "failed to read ConfigMap forbidden: Forbidden"),
        ] {
            assert_eq!(from_config_map(name, "typo").await, Err(cause.because(message)));
        }
    }

    #[tokio::test]
    async fn pull_gets_the_credentials_and_the_authorities() {
        let authorities = json!({"name": "code", "key": "text"});
        let pull = pull(json!({"reference": "example.com/a", "pullSecret": "pull", "caConfigMap": authorities})).await;
        let Pull { credentials, authorities, plain_http, .. } = pull.unwrap();
        assert_eq!(credentials.map(|it| it.username).as_deref(), Some("ann"));
        assert_eq!((authorities.as_deref(), plain_http), (Some(FILE), false));
    }

    #[tokio::test]
    async fn unusable_pull_secret_names_the_cause() {
        for (secret, why) in [
            ("absent", "secret/absent is missing, or does not allow"),
            ("theirs", "secret/theirs is missing, or does not allow"),
            ("opaque", "Secret opaque is not of type"),
            ("pull", "Secret pull has no entry for"),
        ] {
            let problem = pull(json!({"reference": "other.test/a", "pullSecret": secret})).await.err().unwrap();
            assert_eq!(problem.cause, Cause::PullSecretInvalid);
            assert!(problem.message.starts_with(why), "{problem:?}");
        }
    }

    #[tokio::test]
    async fn pull_secret_from_before_the_labels_still_works() {
        let mut fetcher = fetcher();
        fetcher.service.status.consent.get_or_insert_default().exempt = vec!["secret/theirs".to_owned()];
        assert!(fetcher.credentials("theirs", "example.com/a").await.is_ok());
    }

    #[tokio::test]
    async fn only_allowed_registries_are_contacted() {
        let fetcher = Fetcher { allowed_registries: vec!["a.test".into(), "b.test:5000/team".into()], ..fetcher() };
        for (reference, is_allowed) in [
            ("A.test/bank:1", true),
            ("b.test:5000/team/bank", true),
            ("b.test:5000/team:1", true),
            ("a.test.other.test/bank", false),
            ("a.test:5000/bank", false),
            ("b.test:5000/teammate/bank", false),
        ] {
            let pull = fetcher.pull(&serde_json::from_value(json!({"reference": reference})).unwrap(), id(FILE)).await;
            assert_eq!(
                pull.err().map(|it| it.cause),
                (!is_allowed).then_some(Cause::RegistryNotAllowed),
                "{reference}"
            );
        }
    }
}
