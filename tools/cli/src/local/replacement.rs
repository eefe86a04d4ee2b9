//! Builds the shell commands that replace a replica whose data is lost or unusable. `dev` and `why` print them as
//! advice.

use std::path::{Path, PathBuf};

use lockstep_types::{FaultModel, Slot};

use crate::local::directory::admin_directory;
use crate::local::proposal::NextProposal;
use crate::local::running::credentials_next_to;
use crate::text::{absolute, quoted};

/// The replacement of a replica by a new one at the same address.
#[derive(Debug)]
pub struct Replacement<'a> {
    /// The client address of the replica.
    pub address: &'a str,
    /// The client addresses of the other replicas.
    pub others: &'a [String],
    /// The admin token file, if known. Otherwise the commands need the token from the environment.
    pub token: Option<&'a Path>,
    /// The old data directory, if it must be moved away first.
    pub data: Option<&'a Path>,
    /// The member to remove once the new replica votes. `None` if it has already been removed.
    pub old: Option<Slot>,
    /// Set if a council governs the service. The commands then write the next proposal of the replacement.
    pub proposal: Option<NextProposal>,
}

impl Replacement<'_> {
    /// Returns the commands, one per line. They can be pasted together into a shell in any directory. They are joined
    /// by `&&`, so the old voter is removed only after the new one was added.
    pub fn commands(&self, model: FaultModel) -> Vec<String> {
        let command = |arguments: String| admin_command(&arguments, self.others, self.token, self.proposal);
        let mut commands = Vec::new();
        if let Some(data) = self.data {
            commands.push(move_away(data));
        }
        if let (FaultModel::Byzantine, Some(old)) = (model, self.old) {
            // This command waits for the old process to end.
            commands.push(command(format!("members replace {old} --with {}", quoted(self.address))));
        } else {
            commands.push(command(format!("members add {} --voter", self.address)));
            if let Some(old) = self.old {
                commands.push(removal(old, self.others, self.token, self.proposal));
            }
        }

        let last = commands.len() - 1;
        for command in &mut commands[..last] {
            command.push_str(" &&");
        }
        commands
    }
}

fn move_away(data: &Path) -> String {
    let data = absolute(data);
    format!("mv {} {}", quoted(data.display()), quoted(backup_path(&data).display()))
}

/// Returns the command that removes a replaced member.
pub fn removal(old: Slot, others: &[String], token: Option<&Path>, proposal: Option<NextProposal>) -> String {
    admin_command(&format!("members remove {old}"), others, token, proposal)
}

/// Returns the command that makes or proposes a change at the replicas at `others`.
fn admin_command(arguments: &str, others: &[String], token: Option<&Path>, proposal: Option<NextProposal>) -> String {
    let option = |name: &str, path: &Path| format!(" {name} {}", quoted(absolute(path).display()));
    let mut service = format!(" --endpoints {}", others.join(","));
    let mut token_file = String::new();
    let mut credentials = String::new();
    if let Some(token) = token {
        // The admin's certificate makes the token unnecessary.
        match token.parent().and_then(admin_directory) {
            Some(directory) => service += &option("--tls", &directory),
            None => token_file = option("--admin-token-file", token),
        }
        if let Some(directory) = credentials_next_to(token) {
            credentials = option("--credentials", &directory);
        }
    }

    let Some(proposal) = proposal else { return format!("lockstep {arguments}{service}{token_file}{credentials}") };
    // `council propose` locates the service, and only the proposed command takes a token.
    let arguments = proposal.arguments(&format!("{service}{credentials}"), &format!("{arguments}{token_file}"));
    format!("lockstep {arguments}")
}

/// Returns an unused path next to `data`, ending in `.old` or `.old-N`.
fn backup_path(data: &Path) -> PathBuf {
    let named = |suffix: String| {
        let mut name = data.as_os_str().to_owned();
        name.push(suffix);
        PathBuf::from(name)
    };
    let first = named(".old".to_owned());
    if !first.exists() {
        return first;
    }
    (2_u64..).map(|number| named(format!(".old-{number}"))).find(|path| !path.exists()).unwrap_or(first)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_are_quoted_and_chained() {
        let others = ["127.0.0.1:9000".to_owned(), "127.0.0.1:9020".to_owned()];
        let replacement = Replacement {
            address: "127.0.0.1:9010",
            others: &others,
            token: Some(Path::new("/nowhere/a b/admin-token")),
            data: None,
            old: Some(Slot::new(2)),
            proposal: None,
        };
        let options = "--endpoints 127.0.0.1:9000,127.0.0.1:9020 --admin-token-file '/nowhere/a b/admin-token'";
        let add = format!("lockstep members add 127.0.0.1:9010 --voter {options}");
        let remove = format!("lockstep members remove r2 {options}");
        assert_eq!(replacement.commands(FaultModel::Crash), [format!("{add} &&"), remove.clone()]);
        // Under a council, a promotion would give one owner two votes.
        let replace = format!("lockstep members replace r2 --with 127.0.0.1:9010 {options}");
        assert_eq!(replacement.commands(FaultModel::Byzantine), [replace]);
        let data = Some(Path::new("/nowhere/a b/r2"));
        let mv = "mv '/nowhere/a b/r2' '/nowhere/a b/r2.old' &&".to_owned();
        let with_data = Replacement { data, ..replacement };
        assert_eq!(with_data.commands(FaultModel::Crash), [mv.clone(), format!("{add} &&"), remove]);
        let removed_already = Replacement { old: None, ..with_data };
        assert_eq!(removed_already.commands(FaultModel::Crash), [mv, add]);
    }

    #[test]
    fn backup_path_is_unused() {
        let temp = tempfile::tempdir().expect("a temporary directory");
        let data = temp.path().join("r2");
        assert_eq!(backup_path(&data), temp.path().join("r2.old"));
        std::fs::create_dir(temp.path().join("r2.old")).expect("a writable directory");
        assert_eq!(backup_path(&data), temp.path().join("r2.old-2"));
    }
}
