//! Prefixes for the commands that are printed as advice.
//!
//! Each prefix carries the `--context` and `--kubeconfig` flags that the user gave. Without them, a pasted command
//! could delete something in a different cluster.

use std::path::Path;

use crate::text::quoted;

/// The shell-quoted command prefix of each tool.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tools {
    /// The prefix for `kubectl`.
    pub kubectl: String,
    /// The prefix for `kubectl lockstep`.
    pub lockstep: String,
    /// The prefix for `helm`.
    pub helm: String,
}

impl Tools {
    /// Builds the prefixes. An omitted flag falls back to the user's environment, as it did for this command.
    pub fn new(context: Option<&str>, kubeconfig: Option<&Path>) -> Self {
        let prefix = |program: &str, context_flag: &str| {
            let context = context.map(|context| format!(" {context_flag} {}", quoted(context)));
            let file = kubeconfig.map(|file| format!(" --kubeconfig {}", quoted(file.display())));
            [program.to_owned(), context.unwrap_or_default(), file.unwrap_or_default()].concat()
        };
        Tools {
            kubectl: prefix("kubectl", "--context"),
            lockstep: prefix("kubectl lockstep", "--context"),
            helm: prefix("helm", "--kube-context"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefixes_include_quoted_flags() {
        let tools = Tools::new(Some("prod eu"), Some(Path::new("my config")));
        assert_eq!(tools.kubectl, "kubectl --context 'prod eu' --kubeconfig 'my config'");
        assert_eq!(tools.lockstep, "kubectl lockstep --context 'prod eu' --kubeconfig 'my config'");
        assert_eq!(tools.helm, "helm --kube-context 'prod eu' --kubeconfig 'my config'");
        let bare = Tools::new(None, None);
        assert_eq!((bare.kubectl.as_str(), bare.lockstep.as_str()), ("kubectl", "kubectl lockstep"));
    }
}
