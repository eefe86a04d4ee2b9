//! Upgrades from the releases that have both fault models.

use lockstep_client::Credentials;
use lockstep_proof::{AdminPin, SecretKey, Signer};

use super::*;

/// Starts replicas of the release. Also returns this release's executable.
pub fn start(release: &str, count: usize, fault_model: Option<&str>) -> (Service, PathBuf) {
    let mut service = Service::stopped(count);
    let new = service.replicas[0].program.clone();
    for replica in &mut service.replicas {
        replica.program = released(release);
        if let Some(fault_model) = fault_model {
            replica.option(&format!("--fault-model={fault_model}"));
        }
        replica.start();
    }
    (service, new)
}

pub fn options(service: &Service) -> ClientOptions {
    ClientOptions::new(service.replicas.iter().map(Replica::client_address)).with_timeout(TIMEOUT)
}

pub async fn level(service: &Service) -> Option<FeatureLevel> {
    Some(service.replicas[0].status_report().await?.machine?.feature_level)
}

async fn roll_crash_service_forward_and_back(release: &str) {
    let (mut service, new) = start(release, 3, Some("crash"));
    service.bootstrap().await;
    let client = Client::connect(options(&service)).expect("valid addresses");
    under_load(&client, async |written| {
        for program in [new, released(release)] {
            for index in 0..3 {
                restart(&mut service, index, &program).await;
                lead(&mut service, index).await;
                makes_progress(written).await;
            }
        }
    })
    .await;
    service.digests_agree().await;
}

#[tokio::test]
async fn crash_service_of_0_1_1_rolls_forward_and_back_under_load() {
    roll_crash_service_forward_and_back("0_1_1").await;
}

#[tokio::test]
async fn crash_service_of_0_1_2_rolls_forward_and_back_under_load() {
    roll_crash_service_forward_and_back("0_1_2").await;
}

#[tokio::test]
async fn crash_service_of_0_1_3_rolls_forward_and_back_under_load() {
    roll_crash_service_forward_and_back("0_1_3").await;
}

async fn bootstrap_signed(service: &mut Service) -> Client {
    let key = SecretKey::from_seed([1; 32]);
    service.bootstrap_with(|genesis| *genesis = AdminPin::seal(genesis.clone(), &key.public_key())).await;
    let credentials = Credentials::new(service.genesis.clone().expect("a genesis"), key);
    Client::connect_signed(options(service), credentials).expect("valid addresses")
}

/// Checks that the service keeps the level of `release` until its last replica is upgraded, and that the release then
/// refuses the data with `refusal`.
async fn roll_byzantine_service_forward(release: &str, old_level: FeatureLevel, refusal: &str) {
    let ((mut service, new), old) = (start(release, 4, Some("byzantine")), released(release));
    let client = bootstrap_signed(&mut service).await;
    under_load(&client, async |written| {
        for (index, program) in [(0, &new), (1, &new), (2, &new), (2, &old), (2, &new), (3, &new)] {
            makes_progress(written).await;
            assert_eq!(level(&service).await, Some(old_level));
            restart(&mut service, index, program).await;
        }
        eventually("the level rises", || async { level(&service).await.filter(|it| *it == FeatureLevel::LATEST) })
            .await;
        makes_progress(written).await;
    })
    .await;
    service.digests_agree().await;
    check_refusal(&mut service, 3, old, refusal).await;
}

#[tokio::test]
async fn byzantine_service_of_0_1_1_raises_its_level_after_the_last_replica() {
    roll_byzantine_service_forward("0_1_1", FeatureLevel::QUOTAS, "note").await;
}

#[tokio::test]
async fn byzantine_service_of_0_1_2_raises_its_level_after_the_last_replica() {
    roll_byzantine_service_forward("0_1_2", FeatureLevel::CLOCKS, "version 7").await;
}

#[tokio::test]
async fn byzantine_service_of_0_1_3_raises_its_level_after_the_last_replica() {
    roll_byzantine_service_forward("0_1_3", FeatureLevel::DEADLINES, "version 7").await;
}

#[tokio::test]
async fn held_byzantine_service_of_0_1_3_rolls_forward_and_back_under_load() {
    let (mut service, new) = start("0_1_3", 4, Some("byzantine"));
    let client = bootstrap_signed(&mut service).await;
    // As on Kubernetes, the setting is a variable, which the old release ignores.
    for replica in &mut service.replicas {
        replica.variables.push(("LOCKSTEP_COMPATIBLE_WITH", "0.1.3".into()));
    }
    under_load(&client, async |written| {
        // The second pass gives the upgraded replicas time in which they would raise the level.
        for program in [new.clone(), new, released("0_1_3")] {
            for index in 0..4 {
                restart(&mut service, index, &program).await;
                makes_progress(written).await;
                assert_eq!(level(&service).await, Some(FeatureLevel::DEADLINES));
            }
        }
    })
    .await;
    service.digests_agree().await;
}
