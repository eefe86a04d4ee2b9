//! Plans the writes to the Secrets of the operator's CA and its certificates.
//!
//! [`plan`] does no I/O and has no memory. The CA's Secret determines what every other Secret should hold, and it is
//! always written first and alone. The operator can therefore be restarted between any two writes.
//!
//! Holders load their files at different times, so each step stays compatible with the one before it:
//!
//! | Step | Trusted CAs | Certificate |
//! |---|---|---|
//! | Before | old | from the old CA |
//! | [`Phase::Trusting`], only if the old key is lost | both | unchanged |
//! | [`Phase::Replacing`] | both | from the new CA, which the old one has cross-signed |
//! | After | new | unchanged |

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use k8s_openapi::jiff::Timestamp;
use lockstep_api::reason::Reason;
use lockstep_tls::{CertificateInfo, Pem, TlsError, Validity};

use super::authority::{Ca, Phase, Rotation, State};
use super::check::{Holder, is_expiring};
use super::leaves::{Leaf, leaves};
use super::store::{Entries, Secrets, entry, ownership};
use crate::decide::hold::HoldCause;
use crate::model::object::Ownership;
use crate::model::problem::{Problem, quoted};
use crate::model::validate::Service;

const END_OF_CERTIFICATE: &str = "-----END CERTIFICATE-----";

/// The files that a replica has loaded. The fields are empty if it has not responded.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Loaded {
    /// The name of its pod.
    pub pod: String,
    /// The fingerprint of its certificate.
    pub certificate: String,
    /// The fingerprints of the CAs that it trusts.
    pub authorities: Vec<String>,
}

/// The new contents of a Secret.
pub struct Write {
    /// The name of the Secret.
    pub secret: String,
    /// Its entries.
    pub entries: Entries,
    /// The change to the CA, for an event. `None` for the Secret of a holder.
    pub change: Option<&'static str>,
}

/// The next writes, and the state of the certificates.
#[derive(Default)]
pub struct Plan {
    /// Either one write to the CA's Secret, or any number to the others. Plan again after them.
    pub writes: Vec<Write>,
    /// What an administrator must correct.
    pub problems: Vec<Problem>,
    /// Set if the replicas or the admin cannot have their Secret.
    pub hold_cause: Option<HoldCause>,
    /// What the rotation is waiting for.
    pub rotation: Option<String>,
    /// The generation of the CA, unless a rotation is in progress.
    pub generation: Option<i64>,
    /// True if an earlier reconcile has checked the same Secrets for the same pods.
    pub is_verified: bool,
}

/// Returns the next writes for `service`, whose Secrets are `secrets`.
pub fn plan(service: &Service, secrets: &Secrets, replicas: &[Loaded], now: SystemTime) -> Plan {
    let planner = Planner { service, secrets, replicas, now };
    let plan = match planner.plan() {
        Ok(plan) => plan,
        Err(error) => Plan { problems: vec![invalid(error.to_string())], ..Plan::default() },
    };
    let writes_ca = plan.writes.iter().any(|write| write.change.is_some());
    debug_assert!(!writes_ca || plan.writes.len() == 1, "the CA's Secret must be written alone");
    plan
}

fn invalid(message: String) -> Problem {
    Problem { reason: Reason::CertificateInvalid, message }
}

fn taken(secret: &str, remedy: &str) -> Problem {
    let message = format!(
        "Secret {secret} exists and does not belong to this resource; {remedy}, or delete it if nothing needs it"
    );
    Problem { reason: Reason::NameTaken, message }
}

struct Planner<'a> {
    service: &'a Service,
    secrets: &'a Secrets,
    replicas: &'a [Loaded],
    now: SystemTime,
}

impl Planner<'_> {
    const OTHER_NAME: &'static str = "give the resource another name, set spec.tls.secrets";

    fn plan(&self) -> Result<Plan, TlsError> {
        let name = &self.service.tls.ca_secret;
        let generation = self.service.tls.generation;
        let only_problem = |problem: Problem| Ok(Plan { problems: vec![problem], ..Plan::default() });
        let Some(secret) = self.secrets.get(name) else {
            let ca = Ca::generate(generation, self.now)?;
            return Ok(self.write_ca(&ca, &ca.state, "created a CA"));
        };
        match (ownership(self.service, secret), Ca::read(secret)) {
            (Ownership::Former, _) => Ok(Plan { hold_cause: Some(HoldCause::Former(name.clone())), ..Plan::default() }),
            (Ownership::Foreign, _) => only_problem(taken(name, Self::OTHER_NAME)),
            (_, Err(cause)) => only_problem(invalid(format!(
                "Secret {name} holds no usable CA, so no certificate is renewed: {}; restore it, or delete it to get a \
                 new CA",
                quoted(&cause)
            ))),
            (Ownership::Orphan, Ok(ca)) => Ok(self.write_ca(&ca, &ca.state, "adopted the CA")),
            (Ownership::Ours, Ok(ca)) => match &ca.state.rotation {
                None => match self.start_rotation(&ca)? {
                    Some(plan) => Ok(plan),
                    None => self.steady(&ca),
                },
                Some(rotation) => self.continue_rotation(&ca, rotation),
            },
        }
    }

    /// Returns the plan that only writes the CA's Secret. `change` is the text of its event.
    fn write_ca(&self, ca: &Ca, state: &State, change: &'static str) -> Plan {
        let write =
            Write { secret: self.service.tls.ca_secret.clone(), entries: ca.entries(state), change: Some(change) };
        Plan { writes: vec![write], ..Plan::default() }
    }

    /// Returns the write that starts a rotation or records a lowered generation, if one is needed.
    fn start_rotation(&self, ca: &Ca) -> Result<Option<Plan>, TlsError> {
        let generation = self.service.tls.generation;
        if let Some(previous) = self.lost_authorities(ca) {
            let rotation = Rotation { phase: Phase::Trusting, previous, cross_signed: String::new(), since: None };
            let state = State { rotation: Some(rotation), ..ca.state.clone() };
            let change = "started a rotation, because the CA of the certificates is lost";
            return Ok(Some(self.write_ca(ca, &state, change)));
        }
        if generation > ca.state.generation || self.now >= renewal(ca.authority.info()) {
            let next = ca.successor(generation, self.now)?;
            return Ok(Some(self.write_ca(&next, &next.state, "started a rotation")));
        }
        // The next increase must rotate the CA, even if it only returns to an earlier number.
        if generation < ca.state.generation {
            let lowered = State { generation, rotation: None };
            return Ok(Some(self.write_ca(ca, &lowered, "recorded a lower generation")));
        }
        Ok(None)
    }

    /// Returns the CAs that the holders trust, if their certificates do not come from `ca`. That happens after the CA's
    /// Secret was deleted, or restored from an old backup.
    fn lost_authorities(&self, ca: &Ca) -> Option<String> {
        let settings = &self.service.tls;
        let holders = [self.own_holder(&settings.replica_secret), self.own_holder(&settings.admin_secret)];
        let valid = holders.into_iter().flatten().find(|holder| holder.material.check(self.now).is_ok())?;
        if valid.is_issued_by(ca.authority.certificate(), self.now) {
            return None;
        }
        Some(String::from_utf8_lossy(&valid.pem.ca).into_owned())
    }

    /// Parses the Secret `name`, if the resource owns it or may adopt it.
    fn own_holder(&self, name: &str) -> Option<Holder> {
        let secret = self.secrets.get(name)?;
        match ownership(self.service, secret) {
            Ownership::Ours | Ownership::Orphan => Holder::read(secret).ok(),
            Ownership::Former | Ownership::Foreign => None,
        }
    }

    /// Plans the holders' Secrets outside a rotation. The last one has finished once the replicas trust only `ca`.
    fn steady(&self, ca: &Ca) -> Result<Plan, TlsError> {
        let own = &ca.authority.info().fingerprint;
        let behind = self.replicas.iter().find(|replica| replica.authorities.iter().any(|other| other != own));
        Ok(Plan {
            rotation: behind.map(|replica| format!("waiting until {} no longer trusts the old CA", replica.pod)),
            generation: behind.is_none().then_some(ca.state.generation),
            ..self.holders(ca)?
        })
    }

    /// Advances a phase in three steps: writes the holders' Secrets, records the start of the overlap, and ends the
    /// phase once there is nothing left to wait for.
    fn continue_rotation(&self, ca: &Ca, rotation: &Rotation) -> Result<Plan, TlsError> {
        let plan = self.holders(ca)?;
        let write_rotation =
            |rotation: Option<Rotation>, change| self.write_ca(ca, &State { rotation, ..ca.state.clone() }, change);
        // A Secret that cannot be created has no holder, and must not hold up the rotation.
        if let Some(write) = plan.writes.iter().find(|write| self.secrets.contains_key(&write.secret)) {
            return Ok(Plan { rotation: Some(format!("updating Secret {}", write.secret)), ..plan });
        }
        let Some(since) = rotation.since else {
            // Rounding up keeps the overlap from falling short.
            let since = self.now.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs() + 1;
            let overlapping = Rotation { since: Some(since), ..rotation.clone() };
            return Ok(write_rotation(Some(overlapping), "started the overlap"));
        };
        if let Some(wait) = self.wait(ca, rotation.phase, since) {
            return Ok(Plan { rotation: Some(wait), ..plan });
        }
        Ok(match rotation.phase {
            Phase::Trusting => {
                let replacing = Rotation { phase: Phase::Replacing, since: None, ..rotation.clone() };
                write_rotation(Some(replacing), "started to replace the certificates")
            }
            Phase::Replacing => write_rotation(None, "dropped the old CA"),
        })
    }

    /// Returns what keeps the phase from ending.
    fn wait(&self, ca: &Ca, phase: Phase, since: u64) -> Option<String> {
        let holder = self.own_holder(&self.service.tls.replica_secret);
        let fingerprint = holder.map(|holder| holder.material.certificate().fingerprint.clone());
        let has_loaded = |replica: &&Loaded| match phase {
            Phase::Trusting => replica.authorities.contains(&ca.authority.info().fingerprint),
            Phase::Replacing => Some(&replica.certificate) == fingerprint.as_ref(),
        };
        if let Some(replica) = self.replicas.iter().find(|replica| !has_loaded(replica)) {
            return Some(format!("waiting until {} has loaded its new files", replica.pod));
        }
        let end = UNIX_EPOCH.checked_add(Duration::from_secs(since).saturating_add(self.service.tls.overlap))?;
        let shown = Timestamp::try_from(end).ok()?;
        (self.now < end).then(|| format!("waiting until {shown} for clients to load their new files"))
    }

    /// Plans the Secrets of the replicas, the admin and the clients.
    fn holders(&self, ca: &Ca) -> Result<Plan, TlsError> {
        let (leaves, messages) = leaves(self.service);
        let mut plan = Plan { problems: messages.into_iter().map(invalid).collect(), ..Plan::default() };
        for leaf in &leaves {
            let name = &leaf.secret;
            let settings = &self.service.tls;
            let secret = self.secrets.get(name);
            let is_essential = [&settings.replica_secret, &settings.admin_secret].contains(&name);
            match secret.map(|secret| ownership(self.service, secret)) {
                Some(Ownership::Former) if is_essential => plan.hold_cause = Some(HoldCause::Former(name.clone())),
                Some(Ownership::Former) => {
                    let message = format!("waiting until the former Secret {name} is gone");
                    plan.problems.push(Problem { reason: Reason::WaitingForDeletion, message });
                }
                Some(Ownership::Foreign) if is_essential => {
                    plan.hold_cause = Some(HoldCause::Problem(taken(name, Self::OTHER_NAME)));
                }
                Some(Ownership::Foreign) => plan.problems.push(taken(name, "choose another secretName")),
                owner @ (Some(Ownership::Ours | Ownership::Orphan) | None) => {
                    let pem = self.files(ca, leaf)?;
                    let holds = |(file, bytes)| secret.is_some_and(|secret| entry(secret, file) == Ok(bytes));
                    // An orphan is written even if it has the files, because the write adopts it.
                    let is_current = owner == Some(Ownership::Ours) && pem.files().into_iter().all(holds);
                    if !is_current {
                        let entries = pem.files().into_iter().map(|(file, bytes)| (file, bytes.to_vec())).collect();
                        plan.writes.push(Write { secret: name.clone(), entries, change: None });
                    }
                }
            }
        }
        Ok(plan)
    }

    /// Returns the files that a holder should have. It keeps its key and certificate for as long as possible.
    fn files(&self, ca: &Ca, leaf: &Leaf) -> Result<Pem, TlsError> {
        if let Some(holder) = self.own_holder(&leaf.secret).filter(|holder| self.matches(holder, leaf)) {
            let certificate = holder.material.certificate();
            // Nobody would accept a new certificate yet, so a renewal waits for as long as it safely can.
            if ca.phase() == Some(Phase::Trusting) && !is_expiring(certificate, self.now) {
                return Ok(Pem { ca: ca.bundle(), ..holder.pem });
            }
            if self.now < renewal(certificate) && holder.is_issued_by(ca.authority.certificate(), self.now) {
                // The certificate stays. The rest of its chain and the trusted CAs follow the rotation.
                let chain = String::from_utf8_lossy(&holder.pem.certificate);
                let own = chain.split(END_OF_CERTIFICATE).next().unwrap_or_default();
                let certificate = ca.chain(&format!("{own}{END_OF_CERTIFICATE}\n"));
                return Ok(Pem { certificate, key: holder.pem.key.clone(), ca: ca.bundle() });
            }
        }
        let validity = Validity::starting(self.now, self.service.tls.lifetime);
        let issued = ca.authority.issue_named(&leaf.name, &leaf.identity, &leaf.hosts, validity)?;
        Ok(Pem { certificate: ca.chain(&issued.certificate), key: issued.key.into(), ca: ca.bundle() })
    }

    /// Returns true if a certificate is valid and says what the spec asks for.
    fn matches(&self, holder: &Holder, leaf: &Leaf) -> bool {
        let certificate = holder.material.certificate();
        *holder.material.identity() == leaf.identity
            && certificate.common_name == leaf.name
            && certificate.hosts == leaf.hosts
            && certificate.check_time(self.now).is_ok()
            && lifetime(certificate) <= self.service.tls.lifetime
    }
}

/// Returns the time from a certificate's issue to its end.
fn lifetime(certificate: &CertificateInfo) -> Duration {
    certificate.not_after.duration_since(certificate.not_before + Validity::BACKDATING).unwrap_or_default()
}

/// Returns the time at which two thirds of a certificate's lifetime have passed.
pub fn renewal(certificate: &CertificateInfo) -> SystemTime {
    certificate.not_after - lifetime(certificate) / 3
}

#[cfg(test)]
mod tests;
