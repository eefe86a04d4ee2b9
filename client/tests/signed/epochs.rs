//! The membership changes that credentials keep, and the offline verification of receipts against them.

use std::fs;
use std::time::Duration;

use lockstep_client::proof::{ProofError, Signer};
use lockstep_client::{AdminClient, Client, Credentials, CredentialsError, Epochs, ReceiptError, SavedReceipt};
use lockstep_fixtures::Fixtures;
use lockstep_types::{Change, Epoch, Genesis, ServiceId};

use crate::ADD;
use crate::fake::Fake;
use crate::service::{ADMIN, Service, key};

async fn receipt(fake: &Fake) -> SavedReceipt {
    fake.client(ADMIN).read_with_receipt(ADD).await.unwrap().1
}

async fn epochs(fakes: &[&Fake]) -> Result<Epochs, ProofError> {
    let replicas: Vec<_> = fakes.iter().map(|fake| AdminClient::connect(&fake.addresses[0], None).unwrap()).collect();
    let mut epochs = Epochs::new(&Service::new().genesis);
    epochs.update(&replicas).await.map(|()| epochs)
}

#[tokio::test]
async fn stored_changes_protect_the_next_process_from_all_old_keys() {
    let (fake, directory) = (Fake::start().await, tempfile::tempdir().unwrap());
    fake.credentials(ADMIN).save(&directory).unwrap();
    fake.state().service.replace_voter();
    let connect = || Client::connect_signed(fake.options(), Credentials::load(&directory).unwrap()).unwrap();
    let change = Change::AddStandby { replica: key(6).public_key().replica_id() };
    connect().signed_admin().unwrap().change_members(change, Epoch::new(4)).await.unwrap();
    fake.credentials(ADMIN).save(&directory).unwrap();
    assert_eq!(Credentials::load(&directory).unwrap().epochs().newest(), Epoch::new(5));

    fake.state().service = Service::new();
    let client = connect();
    let all_refused = async {
        while client.invalid_receipts().len() < 4 {
            tokio::task::yield_now().await;
        }
    };
    tokio::select! {
        result = client.read(ADD) => panic!("the read ended with {result:?}"),
        () = all_refused => {}
    }
}

#[tokio::test]
async fn credentials_that_cannot_be_written_keep_the_changes_in_memory() {
    let (fake, not_a_directory) = (Fake::start().await, tempfile::NamedTempFile::new().unwrap());
    fake.state().service.replace_voter();
    let credentials = fake.credentials(ADMIN).storing_epochs_in(&not_a_directory);
    Client::connect_signed(fake.options(), credentials.clone()).unwrap().read(ADD).await.unwrap();
    assert_eq!(credentials.epochs().newest(), Epoch::new(4));
}

#[tokio::test]
async fn frozen_file_is_read_and_a_damaged_one_is_refused() {
    let (fake, directory) = (Fake::start().await, tempfile::tempdir().unwrap());
    fake.state().service.replace_voter();
    let current = epochs(&[&fake]).await.unwrap();
    let json = Fixtures::of("v7", "credentials").read_or_write(Credentials::EPOCHS_FILE, || current.to_json());
    fake.credentials(ADMIN).save(&directory).unwrap();
    let load = |json: &str| {
        fs::write(directory.path().join(Credentials::EPOCHS_FILE), json).unwrap();
        Credentials::load(&directory).map(|credentials| credentials.epochs().newest())
    };
    assert_eq!(load(&format!("\u{feff}{}", json.replace('\n', "\r\n"))).unwrap(), Epoch::new(4));
    let first = json.lines().nth(4).unwrap();
    let unsigned = format!("{}00000000\",", &first[..first.len() - 10]);
    for damaged in
        [String::new(), json.replace(first, ""), json.replace(first, &unsigned), json.replace(": 1,", ": 2,")]
    {
        assert!(matches!(load(&damaged), Err(CredentialsError::Epochs(_))), "{damaged}");
    }
    let other = Genesis { service: ServiceId::from_bytes([1; 16]), ..Service::new().genesis };
    assert_eq!(Epochs::from_json(&other, json).unwrap().newest(), Epoch::FIRST);
}

#[tokio::test]
async fn verifier_holds_a_receipt_against_the_changes_that_it_knows() {
    let (real, forger, genesis) = (Fake::start().await, Fake::start().await, Service::new().genesis);
    let old = receipt(&real).await;
    for (voters, has_current_signers) in [(7, true), (10, false)] {
        real.state().service.grow_to(voters);
        let proven = old.verify_with(&genesis, &epochs(&[&real]).await.unwrap()).unwrap();
        assert_eq!(
            (proven.epoch, proven.has_quorum, proven.has_current_signers),
            (Epoch::FIRST, true, has_current_signers)
        );
    }
    let known = epochs(&[&forger, &real]).await.unwrap();
    assert!(receipt(&real).await.verify_with(&genesis, &known).unwrap().has_current_signers);

    while forger.state().service.executor.applied() < known.history().end_of(Epoch::FIRST).unwrap().header.height.prev()
    {
        receipt(&forger).await;
    }
    for late in [receipt(&forger).await, receipt(&forger).await] {
        let result = late.verify_with(&genesis, &known);
        assert!(matches!(result, Err(ReceiptError::Invalid(ProofError::OutsideEpoch { .. }))), "{result:?}");
    }
    forger.state().service.replace_voter();
    let result = receipt(&forger).await.verify_with(&genesis, &known);
    assert!(matches!(result, Err(ReceiptError::Change { error: ProofError::Fork { .. }, .. })), "{result:?}");
    assert!(matches!(epochs(&[&forger, &real]).await, Err(ProofError::Fork { .. })));
}

#[tokio::test]
async fn frozen_receipt_of_a_quorum_has_its_own_version() {
    let current = receipt(&Fake::start().await).await.to_json();
    assert!(current.contains("\"version\": 2"), "{current}");
    let json = Fixtures::of("v7", "credentials").read_or_write("receipt.json", || current);
    assert!(SavedReceipt::from_json(json).unwrap().verify(&Service::new().genesis).unwrap().has_quorum);
}

#[tokio::test]
async fn replica_that_starts_faster_does_not_end_an_update() {
    let fake = Fake::start().await;
    fake.state().service.replace_voter();
    // The first replica delivers two changes at once and then none. The second delivers one at a time.
    fake.state().epoch_page = Some(|replica, from| [if from == 1 { 2 } else { 0 }, 1][replica]);
    let replicas = [0, 1].map(|index| AdminClient::connect(&fake.addresses[index], None).unwrap());
    let mut epochs = Epochs::new(&Service::new().genesis);
    epochs.update(&replicas).await.unwrap();
    assert_eq!(epochs.newest(), Epoch::new(4));
}

#[tokio::test]
async fn proven_height_is_that_of_a_new_block() {
    let fake = Fake::start().await;
    let before = fake.state().service.executor.applied();
    let height = fake.client(ADMIN).signed_admin().unwrap().height().await.unwrap();
    assert!(before < height && height <= fake.state().service.executor.applied());
}

#[tokio::test]
async fn announcement_reaches_the_credentials_without_a_further_request() {
    // A client ignores announcements two seconds after its last call, which a loaded machine can exceed.
    for _ in 0..5 {
        let fake = Fake::start().await;
        let credentials = fake.credentials(ADMIN);
        let client = Client::connect_signed(fake.options(), credentials.clone()).unwrap();
        client.read(ADD).await.unwrap();
        fake.state().announce_epoch();
        fake.state().service.replace_voter();
        fake.state().announce_epoch();
        let learned = async {
            while credentials.epochs().newest() != Epoch::new(4) {
                tokio::task::yield_now().await;
            }
        };
        if tokio::time::timeout(Duration::from_secs(3), learned).await.is_ok() {
            return;
        }
    }
    panic!("no client has learned of the changes");
}
