//! A service that runs the guest for applications, and the commands that reach it.

use std::fs;
use std::process::Command;

use lockstep_guests::application;
use rustix::process::Signal;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::machine::{fails, hash};
use crate::support::*;

/// A directory from which `lockstep dev` runs the guest [`application`].
pub struct App {
    pub dir: TempDir,
    pub base: u16,
    pub spec: Value,
}

pub fn single() -> Value {
    json!({"replicas": 1})
}

pub fn byzantine() -> Value {
    json!({"replicas": 4, "faultModel": "Byzantine"})
}

pub fn with_certificate(name: &str) -> Value {
    json!({"replicas": 1, "tls": {"clientCertificates": [{"secretName": name, "role": "write"}]}})
}

/// Returns a destination with quick retries.
pub fn destination(name: &str, url: &str) -> Value {
    json!({"name": name, "url": url, "retry": {"initialDelay": "20ms", "maxDelay": "200ms"}})
}

pub fn stop(mut process: Dev) {
    process.signal(Signal::TERM);
    assert_eq!(process.exit_code(), Some(0));
}

impl App {
    pub fn new(spec: Value, destinations: &[Value]) -> Self {
        let app = App { dir: TempDir::new().unwrap(), base: ports_for(4), spec };
        app.write("app.wasm", application());
        app.set_destinations(destinations);
        app
    }

    pub fn write(&self, name: &str, bytes: impl AsRef<[u8]>) {
        let path = self.dir.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, bytes).unwrap();
    }

    pub fn set_destinations(&self, destinations: &[Value]) {
        self.set_state_machine(json!({"wasm": {"sha256": hash(&application()), "destinations": destinations}}));
    }

    pub fn set_state_machine(&self, machine: Value) {
        let mut spec = self.spec.clone();
        spec["stateMachine"] = machine;
        spec["storage"] = json!({"size": "1Gi"});
        let (version, kind) = ("lockstep.dev/v1alpha1", "ReplicatedService");
        let resource = json!({"apiVersion": version, "kind": kind, "metadata": {"name": "app"}, "spec": spec});
        self.write("service.yaml", resource.to_string());
    }

    pub fn dev(&self, options: &[&str]) -> Dev {
        let mut command = command_of("service.yaml".as_ref(), &self.dir, self.base, options);
        // Nothing listens there, so a worker that used the proxy would deliver nothing.
        command.env("ALL_PROXY", format!("http://127.0.0.1:{}", self.base + 9));
        for name in ["NO_PROXY", "no_proxy", "HTTP_PROXY", "http_proxy", "HTTPS_PROXY", "https_proxy"] {
            command.env_remove(name);
        }
        Dev::run(&mut command)
    }

    pub fn start(&self) -> Dev {
        let mut dev = self.dev(&[]);
        dev.wait_for("ready after");
        dev
    }

    pub fn command(&self, line: &str) -> Command {
        let mut command = crate::program();
        command.args(shlex::split(line).unwrap()).current_dir(self.dir.path());
        command.env("LOCKSTEP_ENDPOINTS", format!("127.0.0.1:{}", self.base));
        if self.spec == byzantine() {
            // A command finds these by itself only while a replica responds.
            command.env("LOCKSTEP_CREDENTIALS", ".lockstep/app/credentials");
        }
        command
    }

    #[track_caller]
    pub fn ok(&self, line: &str) -> String {
        fails(&mut self.command(line), 0, "").trim_end().to_owned()
    }

    #[track_caller]
    pub fn json(&self, line: &str) -> Value {
        serde_json::from_str(&self.ok(&format!("{line} -o json"))).unwrap()
    }

    #[track_caller]
    pub fn call(&self, request: &str) -> String {
        self.ok(&format!("call '{request}' --timeout 60s"))
    }

    /// Waits for the first `count` answers, and returns them by id, each as `ID STATUS BODY`.
    pub fn answers(&self, count: usize) -> Vec<String> {
        let mut watch = Dev::run(&mut self.command("watch --after 0 --topic answer --timeout 60s"));
        let mut answers: Vec<String> = (0..count).map(|_| watch.next_line().split('\t').skip(2).collect()).collect();
        answers.sort();
        answers
    }

    /// Waits until `why` gives this reason, and returns the finding's text.
    pub fn finding(&self, reason: &str) -> String {
        until(reason, || {
            let found: Value = serde_json::from_slice(&self.command("why -o json").output().unwrap().stdout).ok()?;
            found["findings"]
                .as_array()?
                .iter()
                .find(|it| it["reason"] == reason)
                .map(|it| it["says"].as_str().unwrap().to_owned())
        })
    }
}
