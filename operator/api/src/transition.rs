//! The destinations that are in force while a service changes its code, for both the operator and `lockstep dev`.
//!
//! The new code can send as soon as its migration runs, but it may also fail to start, and then the old code keeps
//! serving. So a new destination takes effect at once, while a change or a removal waits until the new code is active:
//!
//! | Destination | Old code | New code | In between |
//! |---|---|---|---|
//! | `mail` | `https://a` | | `https://a` |
//! | `pay` | `https://b` | `https://c` | `https://b` |
//! | `audit` | | `https://d` | `https://d` |

use crate::resource::Destination;

/// The most destinations that a service can have.
pub const DESTINATIONS_MAX: usize = 32;

/// How the destinations in force differ from those of the spec.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[expect(clippy::exhaustive_enums, reason = "not part of the stable API")]
pub enum Transition {
    /// They are the same.
    #[default]
    Complete,
    /// The earlier ones are in force beside the new ones. These destinations of the spec keep their earlier settings.
    Retaining(Vec<String>),
    /// Only the earlier ones are in force, because both together would be too many.
    Overfull,
}

/// Returns the destinations that serve both the active code, which has the `earlier` ones, and the code of a spec with
/// the `wanted` ones.
pub fn between(earlier: &[Destination], wanted: &[Destination]) -> (Vec<Destination>, Transition) {
    // The order is that of the earlier list, so that a mere removal does not restart the worker.
    let mut both = earlier.to_vec();
    let added = wanted.iter().filter(|new| earlier.iter().all(|old| old.name != new.name));
    both.extend(added.cloned());
    if both.len() > DESTINATIONS_MAX {
        return (earlier.to_vec(), Transition::Overfull);
    }
    let withheld = wanted.iter().filter(|new| !both.contains(new)).map(|new| new.name.clone()).collect();
    (both, Transition::Retaining(withheld))
}

/// Explains [`Transition::Overfull`], and the way out of it.
pub fn overfull_message() -> String {
    format!(
        "the destinations of the active code and of the spec are more than {DESTINATIONS_MAX} together; first remove \
         some in a spec that names the active code"
    )
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn list(entries: &[(&str, &str)]) -> Vec<Destination> {
        let destination = |(name, url): &(&str, &str)| serde_json::from_value(json!({"name": name, "url": url}));
        entries.iter().map(|entry| destination(entry).unwrap()).collect()
    }

    #[test]
    fn only_a_new_destination_takes_effect_at_once() {
        let earlier = list(&[("mail", "https://a"), ("pay", "https://b")]);
        // The second URL also changes the destination's type.
        for changed in ["https://c", "https://c/v1/call"] {
            let wanted = list(&[("pay", changed), ("audit", "https://d")]);
            let in_force = list(&[("mail", "https://a"), ("pay", "https://b"), ("audit", "https://d")]);
            assert_eq!(between(&earlier, &wanted), (in_force, Transition::Retaining(vec!["pay".to_owned()])));
        }
    }
}
