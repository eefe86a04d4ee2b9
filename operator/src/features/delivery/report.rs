//! Asks the running worker which destinations it cannot use.
//!
//! The answer is in its metrics. Their port is unauthenticated, so nothing from the page reaches the status: the names
//! come from the spec, and the texts from [`explain`].

use std::net::{IpAddr, SocketAddr};
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use lockstep_api::reason::Reason;
use lockstep_api::resource::Destination;
use lockstep_tls::ServerTrust;
use reqwest::{Client, redirect};

use crate::build::METRICS_PORT;
use crate::model::problem::Problem;
use crate::model::validate::Service;

/// The time that the worker has to send its page.
const TIMEOUT: Duration = Duration::from_secs(1);
/// The size limit of that page.
const PAGE_BYTES_MAX: usize = 1 << 20;
/// The time for which a report stands while the worker gives no other.
const VALID_FOR: Duration = Duration::from_secs(30);
/// The interval between two calls to a worker that has not answered for longer than that. Each may take [`TIMEOUT`].
const SILENT_INTERVAL: Duration = Duration::from_secs(30);

/// Every worker has this metric, which is 0 while it cannot load a destination.
const USABLE: &str = "lockstep_delivery_destination_usable";
/// A worker after release 0.1.3 also gives the cause.
const OBSTACLE: &str = "lockstep_delivery_destination_obstacle";
const CAUSES: [&str; 7] =
    ["secret_unreadable", "headers_secret", "tls_secret", "oauth_secret", "settings", "token_refused", "tls_handshake"];

/// A destination that the worker cannot use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unusable {
    pub destination: String,
    pub problem: Problem,
}

/// The calls to the worker of one service.
#[derive(Debug, Default)]
pub struct Reports {
    /// The last answer, with its time.
    last: Option<(Instant, Vec<Unusable>)>,
    /// The address and the time of the last call, if it has failed.
    failed: Option<(SocketAddr, Instant)>,
}

impl Reports {
    /// Returns what the worker at `address` reports, or `None` if there is no recent report.
    pub async fn fetch(&mut self, service: &Service, address: SocketAddr, now: Instant) -> Option<Vec<Unusable>> {
        self.last.take_if(|(at, _)| now.duration_since(*at) >= VALID_FOR);
        let has_just_failed =
            self.failed.is_some_and(|(called, at)| called == address && now.duration_since(at) < SILENT_INTERVAL);
        if self.last.is_none() && has_just_failed {
            return None;
        }

        match fetch_page(address).await {
            Some(page) => {
                self.last = Some((now, unusable(service, &page)));
                self.failed = None;
            }
            None => self.failed = Some((address, now)),
        }
        self.last.as_ref().map(|(_, unusable)| unusable.clone())
    }
}

/// Returns the address of the metrics in the pod with this IP address.
pub fn address(pod: &str) -> Option<SocketAddr> {
    let ip: IpAddr = pod.parse().ok()?;
    Some(SocketAddr::new(ip, METRICS_PORT.try_into().ok()?))
}

async fn fetch_page(address: SocketAddr) -> Option<String> {
    static CLIENT: LazyLock<Option<Client>> = LazyLock::new(|| {
        let builder = Client::builder()
            .tls_backend_preconfigured(ServerTrust::system().into_builder().with_no_client_auth())
            .no_proxy()
            .redirect(redirect::Policy::none())
            .pool_max_idle_per_host(0)
            .timeout(TIMEOUT);
        builder.build().ok()
    });

    let mut response = CLIENT.as_ref()?.get(format!("http://{address}/metrics")).send().await.ok()?;
    if !response.status().is_success() {
        return None;
    }
    let mut page = Vec::new();
    while let Some(chunk) = response.chunk().await.ok()? {
        page.extend_from_slice(&chunk);
        if page.len() > PAGE_BYTES_MAX {
            return None;
        }
    }
    String::from_utf8(page).ok()
}

fn unusable(service: &Service, page: &str) -> Vec<Unusable> {
    let has_sample = |sample: String| page.lines().any(|line| line == sample);
    let mut found = Vec::new();
    for destination in &service.destinations {
        let name = &destination.name;
        let is_cause = |cause: &&str| has_sample(format!(r#"{OBSTACLE}{{destination="{name}",cause="{cause}"}} 1"#));
        let cause = CAUSES.into_iter().find(is_cause);
        if cause.is_none() && !has_sample(format!(r#"{USABLE}{{destination="{name}"}} 0"#)) {
            continue;
        }

        let message = format!(
            "the messages to {name} wait, because {}; for the details, run: kubectl logs deployment/{}-delivery -n {}",
            explain(destination, cause),
            service.name,
            service.namespace
        );
        // A handshake also fails if the destination's own certificate has expired, which no Secret corrects.
        let reason = match cause {
            Some("settings" | "tls_handshake") => Reason::DestinationUnusable,
            Some(_) | None => Reason::DestinationSecretUnusable,
        };
        found.push(Unusable { destination: name.clone(), problem: Problem { reason, message } });
    }
    found
}

fn explain(destination: &Destination, cause: Option<&str>) -> String {
    let headers = destination.headers_secret.as_deref().unwrap_or_default();
    let tls = destination.tls_secret.as_deref().unwrap_or_default();
    let oauth = destination.oauth.as_ref().map_or("", |oauth| &oauth.secret);
    let all = destination.secrets().collect::<Vec<_>>().join(" or ");
    match cause {
        Some("secret_unreadable") => format!("the worker cannot read Secret {all}"),
        Some("headers_secret") => {
            format!("a key of Secret {headers} is not a permitted header, or its value is not one line of text")
        }
        Some("tls_secret") => format!("Secret {tls} has no usable ca.crt, or an unusable tls.crt or tls.key"),
        Some("oauth_secret") => format!("Secret {oauth} has no usable client-id and client-secret"),
        Some("token_refused") => format!("the token endpoint refuses the credentials in Secret {oauth}"),
        Some("tls_handshake") => "the TLS handshake fails; check the URL and the tlsSecret".to_owned(),
        None if !all.is_empty() => format!("the worker cannot use Secret {all}, or the destination's settings"),
        Some(_) | None => "the worker cannot use the destination's settings".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;
    use crate::cluster::fake_server::{body, serve_with, status};
    use crate::features::code::fixtures::wasm_service;

    fn sender() -> Service {
        let oauth = "{secret: client, tokenUrl: 'https://t'}";
        let pay = format!("{{name: pay, url: 'https://a', headersSecret: key, tlsSecret: ca, oauth: {oauth}}}");
        wasm_service(&format!("destinations: [{pay}, {{name: payments, url: 'https://b'}}]"))
    }

    /// The page of release 0.1.3, on which only the destination pay is unusable.
    const OLD_PAGE: &str = "lockstep_delivery_destination_usable{destination=\"pay\"} 0\n\
                            lockstep_delivery_destination_usable{destination=\"payments\"} 1\n";

    fn only_problem(page: &str) -> Problem {
        let [found] = &unusable(&sender(), page)[..] else { panic!("not one destination in {page}") };
        assert_eq!(found.destination, "pay");
        found.problem.clone()
    }

    #[test]
    fn each_cause_of_the_worker_has_its_own_message() {
        let worker = include_str!("../../../../tools/delivery/src/obstacle.rs");
        assert_eq!(worker.matches("=> \"").count(), CAUSES.len());
        let mut messages = std::collections::BTreeSet::from([only_problem(OLD_PAGE).message]);
        for cause in CAUSES {
            assert!(worker.contains(&format!("=> \"{cause}\"")), "{cause}");
            let sample = format!("{OBSTACLE}{{destination=\"pay\",cause=\"{cause}\"}}");
            assert!(messages.insert(only_problem(&format!("{sample} 1\n")).message), "{cause}");
            assert_eq!(unusable(&sender(), &format!("{sample} 0\n")), []);
        }
    }

    #[test]
    fn page_cannot_put_text_into_the_status() {
        let unknown = format!("{OBSTACLE}{{destination=\"pay\",cause=\"hunter2\"}} 1\n");
        let foreign = format!("{USABLE}{{destination=\"hunter2\"}} 0\n");
        assert_eq!(only_problem(&format!("{OLD_PAGE}{unknown}{foreign}")), only_problem(OLD_PAGE));
    }

    #[tokio::test]
    async fn report_outlasts_a_failed_call_and_a_silent_worker_is_called_rarely() {
        let calls = Arc::new(AtomicUsize::new(0));
        let counted = calls.clone();
        let answer =
            move |_: &_| if counted.fetch_add(1, Ordering::SeqCst) == 0 { body(OLD_PAGE) } else { status(503) };
        let address = serve_with(None, answer).parse().expect("an address");

        let start = Instant::now();
        let service = sender();
        let mut reports = Reports::default();
        for (second, unusable, total_calls) in [(0, Some(1), 1), (29, Some(1), 2), (30, None, 2), (59, None, 3)] {
            let report = reports.fetch(&service, address, start + Duration::from_secs(second)).await;
            assert_eq!((report.map(|found| found.len()), calls.load(Ordering::SeqCst)), (unusable, total_calls));
        }
    }
}
