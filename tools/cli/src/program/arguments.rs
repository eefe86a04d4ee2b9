//! Accepts the command lines that users of etcdctl and kubectl type from habit, by rewriting them before parsing.

use std::ffi::OsString;

use clap::error::{ContextKind, Error};
use clap::{Arg, Command};

/// The `kv` commands that also work without `kv`.
const SHORTCUTS: [&str; 4] = ["put", "get", "del", "txn"];

/// Moves the options that precede the command behind it, expands `put` to `kv put`, and `version` to `--version`.
///
/// ```text
/// lockstep --endpoints a:7400 put colour blue   becomes   lockstep kv put --endpoints a:7400 colour blue
/// ```
///
/// clap's global options would not do, because each command would then accept and list them, even if it is local.
pub fn normalize(root: &Command, arguments: impl IntoIterator<Item = OsString>) -> Vec<OsString> {
    let mut rest = arguments.into_iter().peekable();
    // The new line starts with the name of the program.
    let mut line: Vec<OsString> = rest.next().into_iter().collect();

    // Set aside the options that precede the command.
    let mut options = Vec::new();
    while let Some(words) = rest.peek().and_then(|word| option_words(root, &word.to_string_lossy())) {
        options.extend(rest.by_ref().take(words));
    }

    let mut command = root;
    if rest.next_if(|word| word == "version").is_some() {
        line.push("--version".into());
    } else if rest.peek().is_some_and(|word| SHORTCUTS.iter().any(|shortcut| word == shortcut)) {
        line.push("kv".into());
        command = root.find_subcommand("kv").unwrap_or(root);
    }

    // Copy the names of the command and its subcommands. The options go behind the last of them.
    while let Some(inner) = rest.peek().and_then(|word| command.find_subcommand(word)) {
        command = inner;
        line.extend(rest.next());
    }
    line.into_iter().chain(options).chain(rest).collect()
}

/// Corrects the usage line of an error, in which clap lists options from the environment as if they were required.
pub fn with_typed_usage(mut error: Error, root: Command, line: &[OsString]) -> Error {
    // Without the environment, the same mistake gives a usage line with only what the user has typed.
    if let Err(typed) = without_environment(root).try_get_matches_from(line)
        && typed.kind() == error.kind()
        && let Some(usage) = typed.get(ContextKind::Usage)
    {
        error.insert(ContextKind::Usage, usage.clone());
    }
    error
}

fn without_environment(command: Command) -> Command {
    command.mut_args(|option| option.env(None)).mut_subcommands(without_environment)
}

/// Returns the number of words that an option and its value take, or `None` if no command has such an option.
fn option_words(root: &Command, word: &str) -> Option<usize> {
    // The value can be part of the same word, as in `--output=json` and `-ojson`.
    let (option, has_inline_value) = match word.strip_prefix("--") {
        Some(long) => {
            let name = long.split('=').next();
            let option = find(root, &|option| option.get_long() == name)?;
            (option, long.contains('='))
        }
        None => {
            let mut letters = word.strip_prefix('-')?.chars();
            let letter = letters.next()?;
            let option = find(root, &|option| option.get_short() == Some(letter))?;
            (option, letters.next().is_some())
        }
    };
    let takes_next_word = option.get_action().takes_values() && !has_inline_value;
    Some(if takes_next_word { 2 } else { 1 })
}

/// Returns the first matching option of `command`, or else of any command below it.
fn find<'a>(command: &'a Command, matches: &dyn Fn(&Arg) -> bool) -> Option<&'a Arg> {
    let own = command.get_arguments().find(|option| matches(option));
    own.or_else(|| command.get_subcommands().find_map(|inner| find(inner, matches)))
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::Cli;

    fn normalized(line: &str) -> OsString {
        let words = ["lockstep"].into_iter().chain(line.split(' ')).map(OsString::from);
        normalize(&Cli::command(), words)[1..].join(" ".as_ref())
    }

    #[test]
    fn habits_are_rewritten() {
        for (typed, meant) in [
            ("version", "--version"),
            ("put k v", "kv put k v"),
            ("--endpoints a:1 del -- -k", "kv del --endpoints a:1 -- -k"),
            ("--timeout=1s -ojson --hex kv get get", "kv get --timeout=1s -ojson --hex get"),
            ("-o json --admin-token t members remove r2", "members remove -o json --admin-token t r2"),
            ("--endpoints status why", "why --endpoints status"),
        ] {
            assert_eq!(normalized(typed), meant);
        }
    }

    #[test]
    fn other_lines_are_unchanged() {
        for line in ["--help", "-V", "--unknown status", "--endpoints", "kv -o json put version get", "help kv"] {
            assert_eq!(normalized(line), line);
        }
    }
}
