//! Compares the books of a machine with those of a [provider](super::provider).

use std::collections::BTreeMap;
use std::fs;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use lockstep_client::Client;
use rustix::process::{Signal, kill_process};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::runtime::Runtime;

use super::mock::{HANG_UP, Mock, response};
use super::provider::{Entry, Like, Provider, Rules};
use crate::app::*;
use crate::support::*;

fn write_client(app: &App, secrets: &str) {
    app.write(&format!("{secrets}/client/client-id"), "shop\n");
    app.write(&format!("{secrets}/client/client-secret"), "\u{feff}s3cret/+\r\n");
}

fn connect(runtime: &Runtime, app: &App) -> Client {
    let _context = runtime.enter();
    Client::builder([format!("127.0.0.1:{}", app.base)]).connect().unwrap().with_timeout(Duration::from_secs(60))
}

/// The guest is built for the world of release 0.1.2, so it knows nothing about uncertain answers.
#[test]
fn answers_agree_with_the_books_of_each_kind_of_provider() {
    const ORDERS: usize = 30;
    let (key_lifetime, token_lifetime) = (Duration::from_secs(3600), Duration::from_millis(300));
    let providers = [Like::Stripe, Like::PayPal, Like::Square, Like::GitHub].map(|like| {
        Provider::new(Rules { like, key_lifetime, token_lifetime, slow: Duration::from_millis(60), fault_percent: 20 })
    });
    let destinations: Vec<_> =
        providers.iter().enumerate().map(|(index, it)| it.destination(&format!("p{index}"))).collect();
    let (app, runtime) = (App::new(single(), &destinations), Runtime::new().unwrap());
    write_client(&app, ".lockstep/app/secrets");
    let _dev = app.start();
    let machine = connect(&runtime, &app).machine();
    for id in 1..=ORDERS * providers.len() {
        let request = format!(r#"send p{} /charges - {{"order":"{id}"}}"#, id % providers.len());
        assert_eq!(runtime.block_on(machine.call(request)).unwrap(), id.to_string());
    }
    let mut seen = BTreeMap::new();
    for answer in app.answers(ORDERS * providers.len()) {
        let [id, status, _] = answer.splitn(3, ' ').collect::<Vec<_>>()[..] else { panic!("{answer}") };
        let books = providers[id.parse::<usize>().unwrap() % providers.len()].books();
        let possible: &[u32] = match status {
            "201" => &[1],
            "402" | "403" => &[0],
            "0" => &[0, 1],
            _ => &[],
        };
        let entry = books.orders.get(id).copied().unwrap_or_default();
        assert!(possible.contains(&entry.charges), "{answer}, but {entry:?}");
        *seen.entry(status.to_owned()).or_insert(0) += 1;
    }
    assert!(seen.len() == 4 && seen["201"] > ORDERS, "{seen:?}");
}

#[test]
fn next_worker_knows_that_a_killed_one_may_have_charged() {
    let mock = Mock::new(|request| if request.attempt == 1 { String::new() } else { response(403, &[], "no") });
    let (mut pay, mut brief) = (destination("pay", &mock.url), destination("brief", &mock.url));
    (pay["timeout"], brief["timeout"], brief["idempotency"]) = (json!("2s"), json!("2s"), json!({"lifetime": "0s"}));
    let app = App::new(single(), &[]);
    let _dev = app.start();
    app.write("list.json", json!([pay, brief]).to_string());
    app.ok("outbox declare list.json");
    let deliver =
        || Dev::run(&mut app.command("deliver --destinations list.json --admin-token-file .lockstep/app/admin-token"));
    assert_eq!(["pay", "brief"].map(|name| app.call(&format!("send {name} - - x"))), ["1", "2"]);
    let killed = deliver();
    mock.requests(2);
    drop(killed);
    let _worker = deliver();
    let answers = app.answers(2);
    assert_eq!(answers[0], "1 0 status 403, but an earlier attempt may have acted");
    assert!(answers[1].starts_with("2 0 gave up") && answers[1].contains("may forget its key"), "{answers:?}");
    assert_eq!(mock.requests(0).len(), 3);
}

#[test]
fn token_is_renewed_under_the_same_key_and_never_shown() {
    let tokens = std::sync::Arc::new(AtomicUsize::new(0));
    let mock = Mock::new(move |request| match (&*request.path, &*request.header("authorization")) {
        ("/token", _) => match tokens.fetch_add(1, Ordering::SeqCst) {
            0 => response(400, &[], r#"{"error":"invalid_client s3cret/+"}"#),
            count => response(200, &[], &format!(r#"{{"access_token":"token-{count}","expires_in":"3600"}}"#)),
        },
        (_, "Bearer token-1") if request.attempt == 1 => HANG_UP.to_owned(),
        (_, "Bearer token-1") => response(401, &[], ""),
        (_, token) => response(200, &[], token),
    });
    let mut pay = destination("pay", &mock.url);
    pay["oauth"] = json!({"tokenUrl": format!("{}/token", mock.url), "secret": "client", "authentication": "Form"});
    let app = App::new(single(), &[pay]);
    write_client(&app, ".lockstep/app/secrets");
    let mut dev = app.start();
    app.call("header Authorization forged pay /charges - x");
    dev.wait_for("cannot get an OAuth token: status 400 (invalid_client [redacted])");
    assert_eq!(app.answers(1), ["1 200 Bearer [redacted]"]);
    let (tokens, charges): (Vec<_>, Vec<_>) = mock.requests(0).into_iter().partition(|it| it.path == "/token");
    assert_eq!(tokens[0].body, "grant_type=client_credentials&client_id=shop&client_secret=s3cret%2F%2B");
    assert_eq!((tokens.len(), charges.last().unwrap().attempt), (3, charges.len()));
    assert_eq!(charges[0].header("authorization"), "Bearer token-1");
}

/// Returns a service that runs the order example.
fn shop() -> App {
    let app = App { dir: TempDir::new().unwrap(), base: ports_for(4), spec: json!({}) };
    app.ok("machine new app --language rust --example orders");
    let build = app.command("machine build").current_dir(app.dir.path().join("app")).output().unwrap();
    assert!(build.status.success(), "{}", String::from_utf8_lossy(&build.stderr));
    // The test runs the worker, so that it can kill it.
    let resource = fs::read_to_string(app.dir.path().join("app/service.yaml")).unwrap();
    let (before, after) = (resource.find("      destinations:").unwrap(), resource.find("  storage:").unwrap());
    app.write("app/service.yaml", [&resource[..before], &resource[after..]].concat());
    app
}

fn kill_leader(app: &App, dev: &Dev) {
    let address = until("the service has a leader", || {
        let rows: Value = serde_json::from_slice(&app.command("status -o json").output().unwrap().stdout).ok()?;
        Some(rows.as_array()?.iter().find(|row| row["role"] == "leader")?["address"].as_str()?.to_owned())
    });
    let listens = |pid: &_| {
        let arguments = fs::read_to_string(format!("/proc/{}/cmdline", rustix::process::Pid::as_raw_nonzero(*pid)));
        arguments.is_ok_and(|text| text.split(['\0', '=']).any(|argument| argument == address))
    };
    kill_process(dev.children().into_iter().find(listens).expect("a replica has the leader's address"), Signal::KILL)
        .unwrap();
}

#[test]
#[ignore = "slow, and needs the wasm32 target: tests/run payments"]
fn long_payments_of_the_order_example_agree_with_the_provider() {
    const ORDERS: usize = 10_000;
    const KILLS: usize = 10;
    let (key_lifetime, token_lifetime) = (Duration::from_secs(8), Duration::from_secs(3));
    let rules = Rules { like: Like::All, key_lifetime, token_lifetime, slow: Duration::from_secs(2), fault_percent: 5 };
    let (app, provider) = (shop(), Provider::new(rules));
    let mut dev = Dev::run(&mut command_of("app/service.yaml".as_ref(), &app.dir, app.base, &[]));
    dev.wait_for("ready after");
    write_client(&app, "secrets");
    let mut payments = provider.destination("payments");
    payments["timeout"] = json!("3s");
    app.write("list.json", json!([payments]).to_string());
    app.ok("outbox declare list.json");
    let line = "deliver --destinations list.json --secrets secrets --admin-token-file .lockstep/app/admin-token";
    let (runtime, mut worker) = (Runtime::new().unwrap(), Dev::run(&mut app.command(line)));
    let machine = connect(&runtime, &app).machine();
    runtime
        .block_on(machine.call(json!({"restock": {"item": "tea", "quantity": ORDERS, "price": 4}}).to_string()))
        .unwrap();

    let placed = std::sync::Arc::new(AtomicUsize::new(0));
    let customers: Vec<_> = (0..16)
        .map(|first| {
            let (machine, placed) = (machine.clone(), placed.clone());
            runtime.spawn(async move {
                for id in (first..ORDERS).step_by(16) {
                    let order = json!({"order": {"id": id.to_string(), "item": "tea", "quantity": 1}});
                    machine.call(order.to_string()).await.unwrap();
                    placed.fetch_add(1, Ordering::Relaxed);
                }
            })
        })
        .collect();
    for kill in 0..KILLS {
        let reached =
            |count| until("more orders are placed", || (placed.load(Ordering::Relaxed) >= count).then_some(()));
        reached((4 * kill + 1) * ORDERS / (4 * KILLS));
        kill_leader(&app, &dev);
        reached((4 * kill + 3) * ORDERS / (4 * KILLS));
        drop(worker);
        let killed = Instant::now();
        if kill % 5 == 1 {
            until("the provider has forgotten the keys of that worker", || {
                (killed.elapsed() > key_lifetime).then_some(())
            });
        }
        worker = Dev::run(&mut app.command(line));
    }
    customers.into_iter().for_each(|customer| runtime.block_on(customer).unwrap());
    let backlog = || runtime.block_on(machine.outbox().status()).unwrap().backlogs.first().map_or(0, |it| it.messages);
    while let left @ 1.. = backlog() {
        until("the backlog shrinks", || (backlog() < left).then_some(()));
    }

    let query = |request: Value| -> Value {
        serde_json::from_slice(&runtime.block_on(machine.query(request.to_string())).unwrap()).unwrap()
    };
    let (books, mut statuses) = (provider.books(), BTreeMap::new());
    for id in (0..ORDERS).map(|id| id.to_string()) {
        let status = query(json!({"status": {"id": id}}))["status"].as_str().unwrap().to_owned();
        let entry @ Entry { charges, refunds } = books.orders.get(&id).copied().unwrap_or_default();
        let agrees = match &*status {
            "paid" => (charges, refunds) == (1, 0),
            "declined" | "expired" => (charges, refunds) == (0, 0),
            "refunded" => (charges, refunds) == (1, 1),
            "unresolved" => refunds <= charges && charges <= 1,
            _ => false,
        };
        assert!(agrees, "order {id} is {status}, but the provider has {entry:?}");
        *statuses.entry(status).or_insert(0) += 1;
    }
    println!("orders: {statuses:?}; faults: {:?}", books.faults);
    assert_eq!(query(json!({"stock": {"item": "tea"}}))["available"], ORDERS - statuses["paid"]);
    assert!(statuses["paid"] > ORDERS / 2 && statuses["refunded"] > 0, "{statuses:?}");
    assert!(books.faults.values().all(|count| *count > 0), "{:?}", books.faults);
}
