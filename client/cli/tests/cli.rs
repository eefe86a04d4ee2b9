//! Tests of the binary that need no running service.

use std::process::{Command, Output};

fn lockstep(args: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_lockstep"));
    for name in ["LOCKSTEP_ENDPOINTS", "LOCKSTEP_ADMIN_TOKEN", "LOCKSTEP_ADMIN_TOKEN_FILE"] {
        command.env_remove(name);
    }
    command.args(args).output().unwrap()
}

fn stderr(output: &Output) -> String {
    String::from_utf8(output.stderr.clone()).unwrap()
}

#[test]
fn kv_without_service_lists_what_was_tried() {
    let output = lockstep(&["kv", "get", "a", "--endpoints", "127.0.0.1:1", "--timeout", "300ms"]);
    assert_eq!(output.status.code(), Some(1));
    let text = stderr(&output);
    assert!(text.starts_with("lockstep: no replica answered the read within 300ms; tried 127.0.0.1:1 ("), "{text}");
}

/// Returns a command that writes the manifests of one site in `directory`.
fn sites(directory: &tempfile::TempDir) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_lockstep"));
    command.current_dir(directory).arg("sites").arg(lockstep_tidy::root().join("examples/kv.yaml"));
    command.args(["--site", "a=a0", "--ca", "site-ca"]);
    command
}

#[test]
fn sites_finishes_its_files_and_does_not_panic_if_its_outputs_are_closed() {
    let directory = tempfile::tempdir().unwrap();
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    let status = sites(&directory).stdout(writer.try_clone().unwrap()).stderr(writer).status().unwrap();
    assert_eq!(status.code(), Some(141));
    assert!(directory.path().join("sites/a.secrets.yaml").exists());
}

#[test]
fn failure_keeps_its_exit_code_if_standard_error_is_closed() {
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    let mut command = Command::new(env!("CARGO_BIN_EXE_lockstep"));
    let status = command.args(["kv", "get", "a", "--endpoints", "here"]).stderr(writer).status().unwrap();
    assert_eq!(status.code(), Some(2));
}

#[test]
fn sites_warns_of_host_names_until_it_knows_the_namespace() {
    let directory = tempfile::tempdir().unwrap();
    let warning = stderr(&sites(&directory).output().unwrap());
    assert!(warning.contains("no namespace is set for site a") && warning.contains("kv.default.svc"), "{warning}");

    let record = "sites: [{name: a, addresses: [a0], namespace: shop}]";
    std::fs::write(directory.path().join("sites/kv.sites"), record).unwrap();
    assert_eq!(stderr(&sites(&directory).output().unwrap()), "");
}

#[test]
fn malformed_endpoint_is_a_usage_error() {
    let output = lockstep(&["kv", "get", "a", "--endpoints", "here"]);
    assert_eq!(output.status.code(), Some(2));
    assert_eq!(
        stderr(&output),
        "lockstep: endpoint \"here\" is not host:port: the port is missing; the default client port is 7400\n"
    );
}

#[test]
fn invalid_port_is_a_usage_error() {
    let output = lockstep(&["kv", "get", "a", "--endpoints", "127.0.0.1:99999"]);
    assert_eq!(output.status.code(), Some(2));
    let expected = "port 99999 is not in the range 1 to 65535; the default client port is 7400\n";
    assert!(stderr(&output).ends_with(expected), "{}", stderr(&output));
}

#[test]
fn empty_variable_counts_as_unset() {
    let mut command = Command::new(env!("CARGO_BIN_EXE_lockstep"));
    command.args(["transfer", "--timeout", "300ms"]);
    for name in ["LOCKSTEP_ENDPOINTS", "LOCKSTEP_ADMIN_TOKEN", "LOCKSTEP_ADMIN_TOKEN_FILE"] {
        command.env(name, "");
    }
    let output = command.output().unwrap();
    assert!(stderr(&output).starts_with("lockstep: this command needs the service's admin token"), "{output:?}");
}

#[test]
fn usage_line_omits_options_from_the_environment() {
    let mut command = Command::new(env!("CARGO_BIN_EXE_lockstep"));
    let output = command.args(["kv", "put"]).env("LOCKSTEP_ENDPOINTS", "127.0.0.1:1").output().unwrap();
    assert_eq!(output.status.code(), Some(2));
    assert!(stderr(&output).contains("Usage: lockstep kv put <KEY>"), "{output:?}");
}

#[test]
fn empty_token_file_is_a_usage_error() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let output = lockstep(&["snapshot", "--admin-token-file", file.path().to_str().unwrap()]);
    assert_eq!(output.status.code(), Some(2));
    let expected = format!("lockstep: the admin token file {} is empty; ", file.path().display());
    assert!(stderr(&output).starts_with(&expected), "{}", stderr(&output));
}

#[test]
fn value_must_be_given_exactly_once() {
    for args in [&["kv", "put", "a"][..], &["kv", "put", "a", "b", "--value-file", "c"]] {
        assert_eq!(lockstep(args).status.code(), Some(2), "{args:?}");
    }
    let output = lockstep(&["kv", "put", "a", "--value-file", "/nowhere/value"]);
    assert_eq!(output.status.code(), Some(2));
    assert!(stderr(&output).starts_with("lockstep: failed to read the value from /nowhere/value: "), "{output:?}");
}

#[test]
fn cas_without_an_expectation_is_a_usage_error() {
    let output = lockstep(&["kv", "cas", "a", "b"]);
    assert_eq!(output.status.code(), Some(2));
    assert!(stderr(&output).contains("--expect-absent"));
}

#[test]
fn malformed_txn_or_scan_is_a_usage_error() {
    for (args, expected) in [
        (&["kv", "txn"][..], "--if <CONDITION>|--then <OPERATION>|--else <OPERATION>"),
        (
            &["kv", "txn", "--if", "lock"],
            "\"lock\" is not a valid condition; use KEY=version:3, KEY=value:x, KEY=exists or KEY=missing",
        ),
        (&["kv", "txn", "--if", "lock=version:x"], "\"x\" is not a valid version; expected a whole number"),
        (
            &["kv", "txn", "--then", "take lock"],
            "\"take lock\" is not a valid operation; use 'put KEY VALUE', 'get KEY'",
        ),
        (&["kv", "txn", "--else", "get 'k"], "unbalanced quotes in \"get 'k\""),
        (
            &["kv", "scan", "--limit", "0"],
            "invalid value '0' for '--limit <COUNT>': expected a whole number of at least 1",
        ),
    ] {
        let output = lockstep(args);
        assert_eq!(output.status.code(), Some(2), "{args:?}");
        assert!(stderr(&output).contains(expected), "{}", stderr(&output));
    }
}

#[test]
fn usage_line_shows_key_before_value() {
    for command in ["put", "cas"] {
        let help = String::from_utf8(lockstep(&["kv", command, "--help"]).stdout).unwrap();
        let usage = help.lines().find(|line| line.starts_with("Usage:")).unwrap();
        assert!(usage.ends_with(" <KEY> [VALUE]"), "{usage}");
    }
}

#[test]
fn kv_commands_show_an_example_in_their_help() {
    for command in ["put", "get", "delete", "cas", "scan", "count", "txn"] {
        let output = lockstep(&["kv", command, "--help"]);
        let help = String::from_utf8(output.stdout).unwrap();
        assert!(help.contains(&format!("\n  lockstep kv {command} ")), "{help}");
    }
}

#[test]
fn status_without_service_shows_the_cause() {
    let output = lockstep(&["status", "--endpoints", "127.0.0.1:1"]);
    assert_eq!(output.status.code(), Some(1));
    let table = String::from_utf8(output.stdout.clone()).unwrap();
    assert!(table.contains("127.0.0.1:1") && table.contains("unreachable: Connection refused"), "{table}");
    assert!(stderr(&output).starts_with("lockstep: no replica is reachable at 127.0.0.1:1; "));
    assert!(stderr(&output).contains("`lockstep dev` starts a local one"));
}

#[test]
fn malformed_timeout_is_a_usage_error() {
    let output = lockstep(&["status", "--timeout", "soon"]);
    assert_eq!(output.status.code(), Some(2));
    assert!(stderr(&output).contains("such as 500ms, 10s, 2m or 1h"));
}

#[test]
fn snapshot_and_transfer_without_a_token_are_usage_errors() {
    for command in ["snapshot", "transfer"] {
        let output = lockstep(&[command, "--endpoints", "127.0.0.1:1"]);
        assert_eq!(output.status.code(), Some(2));
        assert_eq!(
            stderr(&output),
            "lockstep: this command needs the service's admin token: pass --admin-token-file or set \
             LOCKSTEP_ADMIN_TOKEN_FILE; `lockstep dev` stores it in .lockstep/NAME/admin-token, \
             and the operator in the Secret NAME-admin; an admin certificate in --tls replaces it\n"
        );
    }
}

#[test]
fn missing_token_file_is_a_usage_error() {
    let output = lockstep(&["snapshot", "--admin-token-file", "/nowhere/token"]);
    assert_eq!(output.status.code(), Some(2));
    assert_eq!(
        stderr(&output),
        "lockstep: failed to read the admin token from /nowhere/token: No such file or directory (os error 2); check \
         --admin-token-file\n"
    );
}

#[test]
fn token_given_twice_is_a_usage_error() {
    // One of the two may come from a forgotten environment variable, so neither takes precedence.
    let output = lockstep(&["snapshot", "--admin-token-file", "/nowhere/token", "--admin-token", "any"]);
    assert_eq!(output.status.code(), Some(2));
    assert!(stderr(&output).starts_with("lockstep: two admin tokens were given: the file /nowhere/token "));
}

#[test]
fn snapshot_and_transfer_report_unreachable_service() {
    for command in ["snapshot", "transfer"] {
        let output = lockstep(&[command, "--endpoints", "127.0.0.1:1", "--admin-token", "any"]);
        assert_eq!(output.status.code(), Some(1));
        assert!(
            stderr(&output).starts_with("lockstep: no replica is reachable at 127.0.0.1:1; "),
            "{}",
            stderr(&output)
        );
    }
}

#[test]
fn snapshot_and_transfer_help_has_examples() {
    for command in ["snapshot", "transfer"] {
        let output = lockstep(&[command, "--help"]);
        let text = String::from_utf8(output.stdout).unwrap();
        let example = format!("lockstep {command} --admin-token-file .lockstep/kv/admin-token");
        assert!(output.status.success() && text.contains(&example), "{text}");
    }
}

#[test]
fn members_reports_missing_token_or_service() {
    for args in [["add", "127.0.0.1:1"], ["promote", "r4"], ["remove", "r2"]] {
        let [command, target] = args;
        let output = lockstep(&["members", command, target, "--endpoints", "127.0.0.1:1"]);
        assert_eq!(output.status.code(), Some(2));
        assert!(stderr(&output).starts_with("lockstep: this command needs the service's admin token"), "{output:?}");
    }
    let output = lockstep(&["members", "list", "--endpoints", "127.0.0.1:1"]);
    assert_eq!(output.status.code(), Some(1));
    assert!(stderr(&output).starts_with("lockstep: no replica is reachable at 127.0.0.1:1; "), "{output:?}");
    let output = lockstep(&["members", "add", "127.0.0.1:1", "--admin-token", "any", "--timeout", "300ms"]);
    assert_eq!(output.status.code(), Some(1));
    let text = stderr(&output);
    assert!(
        text.ends_with("start the replica first, with an empty data directory and the service's admin token\n"),
        "{text}"
    );
}

#[test]
fn members_help_has_examples() {
    for command in ["list", "add", "promote", "remove"] {
        let output = lockstep(&["members", command, "--help"]);
        let help = String::from_utf8(output.stdout).unwrap();
        assert!(help.contains(&format!("\n  lockstep members {command}")), "{help}");
    }
}

#[test]
fn ambiguous_kv_arguments_are_usage_errors() {
    for (args, expected) in [
        (&["delete"][..], "no key was given"),
        (&["delete", "--prefix"], "--prefix needs a value"),
        (&["delete", "--prefix", ""], "to delete all keys, use --all"),
        (&["delete", "--from", "a", "--to", ""], "must not be empty"),
        (&["delete", "a", "--prefix", "b"], "either a key or a prefix"),
        (&["delete", "a", "--from", "b"], "cannot be combined"),
        (&["get", "a", "--raw", "-o", "json"], "--raw cannot be combined"),
        (&["get", "--hex", "abc"], "\"abc\" is not hexadecimal"),
        (&["cas", "a", "--expect-value-file", "-"], "only one of the two values"),
        (&["get", "a", "--endpoints", "https://127.0.0.1:1"], "remove the scheme; a client uses TLS if"),
    ] {
        // If a mistake were accepted, the command must not reach a service at the default address.
        let mut command = Command::new(env!("CARGO_BIN_EXE_lockstep"));
        let output = command.env("LOCKSTEP_ENDPOINTS", "127.0.0.1:1").arg("kv").args(args).output().unwrap();
        assert_eq!(output.status.code(), Some(2), "{args:?}");
        assert!(stderr(&output).contains(expected), "{}", stderr(&output));
    }
}

#[test]
fn put_without_a_value_does_not_hang_on_a_silent_pipe() {
    let (silent, _open) = std::io::pipe().unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_lockstep"));
    command.args(["put", "a", "--timeout", "0.1s", "--endpoints", "127.0.0.1:1"]);
    let output = command.stdin(silent).output().unwrap();
    assert_eq!(output.status.code(), Some(2));
    assert!(stderr(&output).starts_with("lockstep: no value was given; "), "{output:?}");
}

#[test]
fn link_with_the_name_of_the_replica_has_its_command_line() {
    let dir = tempfile::tempdir().unwrap();
    let link = dir.path().join("lockstep-replica");
    std::os::unix::fs::symlink(env!("CARGO_BIN_EXE_lockstep"), &link).unwrap();

    let version = Command::new(&link).arg("--version").output().unwrap().stdout;
    assert_eq!(String::from_utf8(version).unwrap(), format!("lockstep-replica {}\n", env!("CARGO_PKG_VERSION")));
    let output = Command::new(&link).env_clear().output().unwrap();
    assert_eq!(output.status.code(), Some(2));
    assert!(stderr(&output).contains("Usage: lockstep-replica --data-dir"), "{}", stderr(&output));
}

#[test]
fn link_with_the_name_of_the_plugin_has_its_commands() {
    let dir = tempfile::tempdir().unwrap();
    for (name, is_plugin) in [("kubectl-lockstep", true), ("kubectl-ls", true), ("lockstep-old", false)] {
        let link = dir.path().join(name);
        std::os::unix::fs::symlink(env!("CARGO_BIN_EXE_lockstep"), &link).unwrap();
        let help = Command::new(&link).args(["status", "--help"]).output().unwrap().stdout;
        let usage = if is_plugin { "Usage: kubectl lockstep status" } else { "--endpoints" };
        assert!(String::from_utf8(help).unwrap().contains(usage), "{name}");
    }
}
