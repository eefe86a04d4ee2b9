//! Makes the replicas compile code before it is activated.
//!
//! A replica that reaches an activation stalls until it has compiled the code, and for ever if it cannot. Its answers
//! are only hints, so one replica can neither prevent an activation nor bring it about while others are reachable.

use std::time::Duration;

use futures::future::join_all;
use lockstep_types::{CodeId, CodeLimits, Configuration};
use lockstep_wire::machine::code_id_bytes;
use lockstep_wire::v1;
use lockstep_wire::v1::byzantine_client::ByzantineClient;
use lockstep_wire::v1::prepare_code_response::State;
use tokio::time::{Instant, sleep, timeout};

use crate::connection::describe_status;
use crate::rotation::Replica;
use crate::{Activation, Client, ClientError};

/// The time for which one call waits for the compilers, and for one replica's answer.
const COMPILE_WAIT: Duration = Duration::from_secs(2);
/// The pause between two rounds of questions to the replicas.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The number of characters of a replica's explanation that are shown.
const MESSAGE_CHARACTERS_MAX: usize = 512;

/// Returns the reason why the code cannot be activated yet, if there is one.
pub(super) async fn prepare(
    client: &Client,
    configuration: &Configuration,
    id: CodeId,
    limits: CodeLimits,
) -> Result<Option<Activation>, ClientError> {
    let request =
        v1::PrepareCodeRequest { sha256: code_id_bytes(id), limits: Some(limits.into()), ..Default::default() };
    let deadline = Instant::now() + COMPILE_WAIT;
    loop {
        let replicas = client.replicas().await.ok_or(ClientError::Closed)?.connected;
        let answers = join_all(replicas.iter().map(|replica| ask(replica, request.clone()))).await;
        match decide(&answers, configuration.liars_max()) {
            Some(Activation::Compiling { .. }) if Instant::now() < deadline => sleep(POLL_INTERVAL).await,
            decision => return Ok(decision),
        }
    }
}

/// Returns a replica's state and a description of it.
async fn ask(replica: &Replica, request: v1::PrepareCodeRequest) -> (State, String) {
    let mut client = ByzantineClient::new(replica.channel.clone());
    let (state, text) = match timeout(COMPILE_WAIT, client.prepare_code(request)).await {
        Ok(Ok(response)) => match response.get_ref().state() {
            State::Failed => (State::Failed, format!("cannot run the code: {}", response.get_ref().message)),
            State::NotStored => (State::NotStored, "has not received the code yet".to_owned()),
            state => (state, "is compiling the code".to_owned()),
        },
        Ok(Err(status)) => (State::Unspecified, format!("is unavailable: {}", describe_status(&status))),
        Err(_) => (State::Unspecified, "does not answer".to_owned()),
    };
    // A faulty replica can send any text, so it is shortened and loses its control characters.
    let text: String =
        text.chars().take(MESSAGE_CHARACTERS_MAX).map(|c| if c.is_control() { ' ' } else { c }).collect();
    (state, format!("{} {text}", replica.name))
}

/// Returns `None` if enough replicas are ready for the activation, and otherwise the reason why it must wait or fail.
fn decide(answers: &[(State, String)], liars_max: usize) -> Option<Activation> {
    let count = |wanted| answers.iter().filter(|(state, _)| *state == wanted).count();
    // More than f replicas include a correct one. A client that reaches fewer needs all of them to agree.
    let credible = answers.len().clamp(1, liars_max + 1);
    let all_but_liars = answers.len().saturating_sub(liars_max);
    if count(State::Ready) >= credible.max(all_but_liars) {
        return None;
    }

    let not_ready: Vec<&str> =
        answers.iter().filter(|(state, _)| *state != State::Ready).map(|(_, text)| text.as_str()).collect();
    let message = if answers.is_empty() { "no replica is connected".to_owned() } else { not_ready.join("; ") };
    if count(State::Failed) >= credible {
        Some(Activation::CompilationFailed { message })
    } else {
        Some(Activation::Compiling { message })
    }
}

#[cfg(test)]
mod tests {
    use State::{Compiling, Failed, Ready};

    use super::*;

    #[test]
    fn one_replica_of_several_decides_nothing() {
        let decide =
            |states: &[State]| match decide(&states.iter().map(|state| (*state, String::new())).collect::<Vec<_>>(), 1)
            {
                None => Ready,
                Some(Activation::CompilationFailed { .. }) => Failed,
                Some(_) => Compiling,
            };
        assert_eq!(decide(&[Ready, Ready, Ready, Failed]), Ready);
        assert_eq!(decide(&[Ready, Ready, Compiling, Failed]), Compiling);
        assert_eq!(decide(&[Ready, Compiling, Failed, Failed]), Failed);
        assert_eq!(decide(&[Ready, Failed]), Compiling);
        assert_eq!([decide(&[Ready]), decide(&[Failed]), decide(&[])], [Ready, Failed, Compiling]);
    }
}
