//! Groups the commands by task in `--help`. Clap has headings only for options.

use std::fmt::Write as _;

use clap::Command;

/// The commands that only make sense without a cluster. The plugin hides them, and its advice leaves them to
/// `lockstep`.
pub const LOCAL_COMMANDS: [&str; 10] =
    ["bootstrap", "certificate", "completion", "deliver", "dev", "gateway", "replica", "sites", "token", "web-config"];

/// The commands of `lockstep` and of the plugin, by task.
pub const GROUPS: [(&str, &[&str]); 10] = [
    ("Develop", &["dev", "machine", "token"]),
    ("Call a service", &["call", "query", "watch", "kv"]),
    ("Call the outside", &["outbox", "deliver"]),
    ("Inspect", &["list", "status", "why", "console", "bundle"]),
    ("Debug a state machine", &["state", "timers", "schedules", "replay"]),
    (
        "Administer",
        &["members", "transfer", "snapshot", "quota", "credentials", "certificate", "sites", "bootstrap", "web-config"],
    ),
    ("Back up and recover", &["backup", "recover", "import"]),
    ("Byzantine services", &["key", "council", "genesis", "gateway", "receipt", "chain", "evidence"]),
    ("Measure", &["bench", "load"]),
    ("Other", &["completion"]),
];

/// Makes the help of `program` list its visible commands under the headings of [`GROUPS`].
pub fn grouped(program: Command) -> Command {
    let heading = program.get_styles().get_header();
    let literal = program.get_styles().get_literal();
    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n".to_owned();
    for (title, names) in GROUPS {
        let shown =
            names.iter().filter_map(|name| program.find_subcommand(name)).filter(|command| !command.is_hide_set());
        for (index, command) in shown.enumerate() {
            if index == 0 {
                let _ = writeln!(template, "\n{heading}{title}:{heading:#}");
            }
            let name = command.get_name();
            let about = command.get_about().unwrap_or_default();
            let _ = writeln!(template, "  {literal}{name:<12}{literal:#} {about}");
        }
    }
    let _ = write!(template, "\n{heading}Options:{heading:#}\n{{options}}{{after-help}}");
    program.help_template(template)
}
