//! Checks that every command's help has examples that parse. `dev/examples.rs` runs them.

use clap::{Command, CommandFactory, Parser};
use lockstep_cli::Cli;

/// Returns each visible command with its full name.
fn shown(command: &Command, path: &str) -> Vec<(String, Command)> {
    let path = if path.is_empty() { command.get_name().to_owned() } else { format!("{path} {}", command.get_name()) };
    let inner = command.get_subcommands().filter(|inner| !inner.is_hide_set());
    let below = inner.flat_map(|inner| shown(inner, &path)).collect::<Vec<_>>();
    [vec![(path, command.clone())], below].concat()
}

fn examples(command: &Command) -> Vec<String> {
    let text = command.get_after_help().map(ToString::to_string).unwrap_or_default();
    let lines = text.lines().skip_while(|line| !line.starts_with("Example")).filter_map(|line| line.strip_prefix("  "));
    lines.filter(|line| line.starts_with("lockstep ")).map(str::to_owned).collect()
}

#[test]
fn every_command_has_its_own_example() {
    let commands = shown(&Cli::command(), "");
    assert!(commands.len() > 15, "{}", commands.len());
    for (path, command) in commands {
        let examples = examples(&command);
        assert!(!examples.is_empty(), "{path} has no example");
        let others: Vec<_> = examples.iter().filter(|example| !example.starts_with(&path)).collect();
        assert!(others.is_empty(), "{path} shows another command: {others:?}");
    }
}

#[test]
fn help_examples_parse() {
    for (path, command) in shown(&Cli::command(), "") {
        for example in examples(&command) {
            let line = example.split_once(" > ").map_or(&*example, |(line, _)| line);
            let words = shlex::split(line).expect("balanced quotes");
            if let Err(error) = Cli::try_parse_from(words) {
                panic!("{path}: {example}: {error}");
            }
        }
    }
}

#[test]
fn every_argument_has_help() {
    for (path, command) in shown(&Cli::command(), "") {
        for argument in command.get_arguments().filter(|argument| !argument.is_hide_set()) {
            assert!(argument.get_help().is_some(), "{path}: {} has no help", argument.get_id());
        }
    }
}

#[test]
fn usage_lists_positionals_in_the_order_of_parsing() {
    let mut root = Cli::command();
    root.build();
    let mut checked = 0;
    for (path, mut command) in shown(&root, "") {
        let usage = command.render_usage().to_string();
        let mut positionals: Vec<_> = command.get_positionals().collect();
        positionals.sort_by_key(|positional| positional.get_index());
        let names = positionals.iter().map(|positional| &positional.get_value_names().expect("a name")[0]);
        let names: Vec<String> = names.map(ToString::to_string).collect();
        let words: Vec<&str> = usage
            .split(' ')
            .map(|word| word.trim_matches(['<', '>', '[', ']', '.']))
            .filter(|word| *word != "--")
            .collect();
        assert_eq!(words[words.len() - names.len()..], names, "{path}: {usage}");
        checked += names.len();
    }
    assert!(checked > 15, "{checked}");
}

#[test]
fn error_for_zero_quotes_no_largest_integer() {
    let mut refused = 0;
    for (path, command) in shown(&Cli::command(), "") {
        for option in command.get_arguments().filter_map(|option| option.get_long()) {
            let Err(error) = Cli::try_parse_from(path.split(' ').chain([&*format!("--{option}=0")])) else { continue };
            let error = error.to_string();
            assert!(!error.contains(&u64::MAX.to_string()) && !error.contains(&u32::MAX.to_string()), "{error}");
            refused += usize::from(error.contains("invalid value '0'"));
        }
    }
    assert!(refused > 10, "{refused}");
}
