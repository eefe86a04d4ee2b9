//! Problems, and the foreign text that their messages quote.

use lockstep_api::reason::Reason;

/// The condition for giving up a volume. Without a quorum, no replica replaces it, and a recovery may need its data.
pub const WHILE_AVAILABLE: &str = "while the condition Available is true";

/// Something that is wrong, whatever the operator has decided.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    /// The reason for the Degraded condition.
    pub reason: Reason,
    /// The cause and the remedy.
    pub message: String,
}

/// The length at which a message from Kubernetes is truncated.
const QUOTE_BYTES_MAX: usize = 700;

/// Returns a message from Kubernetes on one line, and with a bounded length.
pub fn quoted(message: &str) -> String {
    let words = message.split(|letter: char| letter.is_whitespace() || letter.is_control());
    let line = words.filter(|word| !word.is_empty()).collect::<Vec<_>>().join(" ");
    line[..line.floor_char_boundary(QUOTE_BYTES_MAX)].trim_end_matches('.').to_owned()
}

/// Quotes a rejection and adds its remedy.
pub fn explain(rejection: &str) -> String {
    let mentions = |phrases: &[&str]| phrases.iter().any(|phrase| rejection.contains(phrase));
    let field = if mentions(&["persistentvolumeclaims"]) { "spec.storage" } else { "spec.pod.resources" };
    let remedy = if mentions(&["exceeded quota", "failed quota", "insufficient quota"]) {
        format!("set {field} to fit the ResourceQuota, or change the quota")
    } else if mentions(&["usage per ", "ratio per "]) {
        format!("set {field} to fit the namespace's LimitRange")
    } else if mentions(&["failed calling webhook"]) {
        "repair that admission webhook".to_owned()
    } else if mentions(&["PriorityClass"]) {
        "correct spec.pod.priorityClassName, or create the class".to_owned()
    } else {
        "change the resource or the policy; spec.pod.securityContext sets user and group ids, and {} leaves them to \
         the platform"
            .to_owned()
    };
    format!("{}; {remedy}", quoted(rejection))
}
