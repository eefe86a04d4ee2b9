//! `lockstep completion`: prints a shell completion script.

use std::io::Write;

use clap::{Args, Command};
use clap_complete::{Shell, generate};

use crate::CliError;

/// Arguments of `completion`.
#[derive(Debug, Args)]
pub struct CompletionArgs {
    /// The shell to generate the script for.
    #[arg(value_enum)]
    shell: Shell,
}

/// Prints the completion script for `command`.
///
/// # Errors
/// Fails if standard output cannot be written.
pub fn run(args: &CompletionArgs, command: Command) -> Result<(), CliError> {
    let mut out = std::io::stdout().lock();
    out.write_all(&script(args.shell, command))?;
    Ok(out.flush()?)
}

fn script(shell: Shell, mut command: Command) -> Vec<u8> {
    let name = command.get_name().to_owned();
    let mut script = Vec::new();
    generate(shell, &mut command, name, &mut script);
    script
}

#[cfg(test)]
mod tests {
    use clap::{CommandFactory, ValueEnum};

    use super::*;
    use crate::Cli;

    /// Returns the names of all visible subcommands, recursively.
    fn names(command: &Command) -> Vec<String> {
        let shown = command.get_subcommands().filter(|inner| !inner.is_hide_set());
        shown.flat_map(|inner| [vec![inner.get_name().to_owned()], names(inner)].concat()).collect()
    }

    #[test]
    fn bash_script_names_every_command() {
        let script = String::from_utf8(script(Shell::Bash, Cli::command())).expect("text");
        let names = names(&Cli::command());
        assert!(names.len() > 15 && names.contains(&"promote".to_owned()), "{names:?}");
        for name in names {
            assert!(
                script.split(|c: char| !c.is_alphanumeric() && c != '-').any(|word| word == name),
                "{name} is missing"
            );
        }
    }

    #[test]
    fn every_shell_has_a_script() {
        for shell in Shell::value_variants() {
            let script = String::from_utf8(script(*shell, Cli::command())).expect("text");
            assert!(script.contains("lockstep") && script.contains("snapshot"), "{shell}");
        }
    }
}
