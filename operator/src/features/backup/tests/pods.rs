//! Tests of what the pods get, and of what they do not.

use serde_json::{Value, json};

use super::*;
use crate::build;
use crate::features::backup::pod;
use crate::features::backup::task::Task;

/// Returns the templates of the pods that create and that verify a backup.
fn create_and_verify(service: &Service) -> [Value; 2] {
    let store = &service.backup.as_ref().expect("settings").store;
    [Task::Create { store, name: "n" }, Task::Verify { store, name: "n", digest: "d" }]
        .map(|task| json!(pod::template(service, &task)))
}

fn mounted_secrets(template: &Value) -> Vec<&str> {
    let volumes = template["spec"]["volumes"].as_array().into_iter().flatten();
    volumes.filter_map(|volume| volume["secret"]["secretName"].as_str()).collect()
}

#[test]
fn backups_change_no_object_of_the_service() {
    let with_backups = with("backup: {S3, schedule: '@daily', archive: true}");
    assert_eq!(build::tests::objects(&with_backups), build::tests::objects(&with("")));
}

#[test]
fn pod_is_as_restricted_as_a_replica_but_is_not_selected_as_one() {
    let service = with("backup: {S3}\n  pod: {imagePullSecrets: [{name: registry}], affinity: {podAntiAffinity: {}}}");
    let replica = json!(build::pod_template(&service));
    for pod in create_and_verify(&service) {
        for field in ["securityContext", "imagePullSecrets", "containers/0/securityContext", "containers/0/image"] {
            let pointer = format!("/spec/{field}");
            assert!(pod.pointer(&pointer).is_some() && pod.pointer(&pointer) == replica.pointer(&pointer), "{field}");
        }
        assert_eq!(pod["spec"]["automountServiceAccountToken"], false);
        assert_eq!(pod["spec"]["affinity"], json!({}));
        let labels = &pod["metadata"]["labels"];
        assert!(labels["lockstep.dev/backup-of"] == "kv" && labels["app.kubernetes.io/component"] != "replica");
        assert_eq!(labels["app.kubernetes.io/instance"], Value::Null);
        let key = &pod["spec"]["containers"][0]["env"][1]["valueFrom"]["secretKeyRef"];
        assert_eq!(*key, json!({"name": "keys", "key": "AWS_SECRET_ACCESS_KEY", "optional": false}));
    }
}

#[test]
fn only_a_pod_that_calls_the_replicas_gets_their_secrets() {
    let mut service = with("backup: {S3}");
    assert_eq!(mounted_secrets(&create_and_verify(&service)[0]), ["kv-admin"]);
    service.status.tls.get_or_insert_default().admin_secret = Some("kv.lockstep-admin".into());
    service.fault_model = lockstep_types::FaultModel::Byzantine;
    let [create, verify] = create_and_verify(&service);
    assert_eq!(
        (mounted_secrets(&create), mounted_secrets(&verify)),
        (vec!["kv.lockstep-admin", "kv-admin-key"], vec![])
    );
}

#[test]
fn only_verification_reserves_the_memory_of_a_replica() {
    let store = "store: {volume: {claimName: c, path: kv}}";
    let service = with(&format!("backup: {{{store}}}\n  pod: {{resources: {{limits: {{memory: 4Gi}}}}}}"));
    let [create, verify] = create_and_verify(&service).map(|mut template| template["spec"].take());
    let limits = json!({"memory": "4Gi"});
    assert_eq!(create["containers"][0]["resources"], json!({"limits": limits, "requests": {"memory": "128Mi"}}));
    assert_eq!(verify["containers"][0]["resources"], json!({"limits": limits}));
    assert_eq!(
        [&create, &verify].map(|pod| pod["volumes"][0]["persistentVolumeClaim"]["readOnly"] == true),
        [false, false]
    );
    assert_eq!(verify["containers"][0]["args"][4], "--store=/volume/kv");
}

/// Returns the variables of a pod's container as words. One from a Secret has only its name.
fn variables(pod: &Value) -> String {
    let word = |it: &Value| [&it["name"], &it["value"]].map(|part| part.as_str().unwrap_or_default()).join("=");
    pod["containers"][0]["env"].as_array().expect("variables").iter().map(word).collect::<Vec<_>>().join(" ")
}

#[test]
fn store_with_released_fields_gives_the_released_pod() {
    let [_, verify] = create_and_verify(&with("backup: {S3}"));
    assert_eq!(
        variables(&verify["spec"]),
        "AWS_ACCESS_KEY_ID= AWS_SECRET_ACCESS_KEY= AWS_SESSION_TOKEN= AWS_ENDPOINT_URL=http://s3:8333 \
         AWS_REGION=us-east-1"
    );
    let arguments =
        json!(["backup", "verify", "n", "--expect=d", "--store=s3://b/team/kv", "--report=/dev/termination-log"]);
    let scratch = json!([{"name": "scratch", "emptyDir": {}}]);
    assert_eq!((&verify["spec"]["containers"][0]["args"], &verify["spec"]["volumes"]), (&arguments, &scratch));
}

#[test]
fn backups_the_archiver_and_restores_get_the_role_the_encryption_and_the_addressing() {
    let store = "store: {s3: {bucket: b, virtualHosted: true, \
                 workloadIdentity: {roleArn: 'arn:r', audience: store, stsEndpoint: 'https://sts'}, \
                 encryption: {algorithm: 'aws:kms', kmsKeyId: alias/k, bucketKey: false}}}";
    let service = with(&format!("backup: {{{store}}}\n  restore: {{{store}}}"));
    let (store, restore) = (&service.backup.as_ref().unwrap().store, service.restore.as_ref().unwrap());
    for task in [Task::Create { store, name: "n" }, Task::Archive { store, chain: false }, Task::Restore(restore)] {
        let pod = json!(pod::template(&service, &task).spec);
        let own = if matches!(task, Task::Restore(_)) { " LOCKSTEP_FOLLOW_SUCCESSORS=true" } else { "" };
        assert_eq!(
            variables(&pod),
            "LOCKSTEP_S3_WORKLOAD_IDENTITY=true AWS_ROLE_ARN=arn:r \
             AWS_WEB_IDENTITY_TOKEN_FILE=/etc/lockstep/s3-identity/token AWS_ENDPOINT_URL_STS=https://sts \
             AWS_REGION=us-east-1 LOCKSTEP_S3_VIRTUAL_HOSTED=true LOCKSTEP_S3_ENCRYPTION=aws:kms \
             LOCKSTEP_S3_KMS_KEY_ID=alias/k LOCKSTEP_S3_BUCKET_KEY=false"
                .to_owned()
                + own
        );
        let token = json!({"serviceAccountToken": {"audience": "store", "expirationSeconds": 3600, "path": "token"}});
        assert_eq!(pod["volumes"][0]["projected"]["sources"], json!([token]));
        assert_eq!(pod["containers"][0]["volumeMounts"][0]["mountPath"], "/etc/lockstep/s3-identity");
        assert_eq!((&pod["serviceAccountName"], &pod["automountServiceAccountToken"]), (&json!("kv"), &json!(false)));
    }
}

#[test]
fn image_that_would_ignore_a_setting_gets_an_option_that_it_rejects() {
    for fields in [
        "credentialsSecret: s, virtualHosted: true",
        "credentialsSecret: s, encryption: {algorithm: AES256}",
        "workloadIdentity: {roleArn: 'arn:r'}",
    ] {
        for pod in create_and_verify(&with(&format!("backup: {{store: {{s3: {{bucket: b, {fields}}}}}}}"))) {
            let arguments = pod["spec"]["containers"][0]["args"].as_array().expect("arguments");
            assert!(arguments.contains(&json!("--s3-settings=2")), "{fields}");
        }
    }
}
