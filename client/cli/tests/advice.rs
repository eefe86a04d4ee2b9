//! Checks that the commands and options that messages, alerts and documents advise exist.

use clap::{Command, CommandFactory};
use lockstep_cli::{Cli, normalize};
use lockstep_tidy::{files, read, root};
use regex::Regex;

/// The options that only the kubectl plugin has.
const PLUGIN_OPTIONS: [&str; 4] = ["namespace", "service", "context", "kubeconfig"];

fn has_option(command: &Command, name: &str) -> bool {
    command.get_arguments().any(|option| option.get_long() == Some(name))
}

/// Returns what is wrong with a command line. Its values may be placeholders, so they are not checked.
fn fault(root: &Command, line: &str) -> Option<String> {
    let words = normalize(root, line.split_whitespace().map(Into::into));
    let mut words = words.iter().skip(1).filter_map(|word| word.to_str()).peekable();
    let mut command = root;
    let is_name = |word: &&str| word.starts_with(|letter: char| letter.is_ascii_lowercase());
    while let Some(name) = words.next_if(|word| command.has_subcommands() && is_name(word)) {
        match command.find_subcommand(name) {
            Some(inner) => command = inner,
            // Only the plugin has these commands.
            None if ["list", "credentials"].contains(&name) && std::ptr::eq(command, root) => return None,
            None => return Some(format!("no command {name}")),
        }
    }
    let options = words.filter_map(|word| word.strip_prefix("--")?.split('=').next()).filter(is_name);
    let mut unknown = options.filter(|name| !has_option(command, name) && !PLUGIN_OPTIONS.contains(name));
    unknown.next().map(|name| format!("no option --{name}"))
}

fn built() -> Command {
    let mut root = Cli::command();
    root.build();
    root
}

/// Returns the paths and texts of the files that users read, or whose messages they see, with wrapped lines joined.
fn texts() -> Vec<(String, String)> {
    let (wrapping, root) = (Regex::new(r"\\?\n\s*(//[/!]\s*)?").unwrap(), root());
    let texts = files(&[".rs", ".md", ".yaml", ".txt", ".proto", ".in"]).into_iter().map(|file| {
        let text = read(&file);
        let product = text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
        (file.strip_prefix(&root).unwrap().display().to_string(), wrapping.replace_all(product, " ").into_owned())
    });
    texts.filter(|(path, _)| !path.contains("tests")).collect()
}

#[test]
fn advised_commands_exist() {
    let (root, advice) = (built(), Regex::new(r#"`(?:kubectl )?(lockstep [^`|"]+)"#).unwrap());
    let (mut checked, mut faults) = (0, Vec::new());
    for (path, text) in texts() {
        for found in advice.captures_iter(&text) {
            faults.extend(fault(&root, &found[1]).map(|fault| format!("{path}: {}: {fault}", &found[1])));
            checked += 1;
        }
    }
    assert!(faults.is_empty(), "{}", faults.join("\n"));
    assert!(checked > 100, "only {checked} commands were found");
}

#[test]
fn options_that_the_command_line_mentions_exist() {
    fn is_known(command: &Command, name: &str) -> bool {
        has_option(command, name) || command.get_subcommands().any(|inner| is_known(inner, name))
    }
    let (root, option) = (built(), Regex::new(r#"(?:[ `(]|\\n)--([a-z][a-z-]+)"#).unwrap());
    // The options of kubectl and Cargo in the commands that a message advises.
    let kubectl = Regex::new(r#"(?:\{kubectl\}|\{\} (?:patch|wait)|`kubectl|`cargo) [^"`]*"#).unwrap();
    // The plugin has a command tree of its own.
    let is_own = |path: &str| path.starts_with("tools/cli/src/") && !path.contains("/kubectl/");
    let own = texts().into_iter().filter(|(path, _)| is_own(path));
    let mut faults = Vec::new();
    // `why` builds kubectl commands from parts, and `tools` has their prefixes.
    for (path, text) in own.filter(|(path, _)| !path.contains("/why/") && !path.ends_with("/tools.rs")) {
        let text = kubectl.replace_all(&text, "");
        let unknown = option.captures_iter(&text).filter(|found| !is_known(&root, &found[1]));
        faults.extend(unknown.map(|found| format!("{path}: --{}", &found[1])));
    }
    assert!(faults.is_empty(), "{}", faults.join("\n"));
}

#[test]
fn missing_command_or_option_is_noticed() {
    let root = built();
    assert_eq!(fault(&root, "lockstep kv delete --prefix=a --timeout 1s"), None);
    assert_eq!(fault(&root, "lockstep kv resolve t7"), Some("no command resolve".to_owned()));
    assert_eq!(fault(&root, "lockstep status --raw"), Some("no option --raw".to_owned()));
}
