//! Derives findings about the members at other sites.
//!
//! A command often reaches those only through a local replica. A member that it cannot reach may therefore be healthy,
//! and lack nothing but the link to that replica. The operator's statement tells the cases apart: it lists the replicas
//! that respond on their client ports.

use lockstep_types::{Configuration, ReplicaId};

use super::context::Context;
use super::finding::{Finding, Reason, Severity};
use crate::text::one_line;
use crate::view::Row;

/// Returns true if a member has not answered this command, but responds to the operator of a site that has.
pub fn runs_elsewhere(rows: &[Row], replica: ReplicaId) -> bool {
    let has_answered = rows.iter().filter_map(Row::status).any(|status| status.replica == replica);
    let id = replica.to_string();
    !has_answered && rows.iter().filter_map(|row| row.site.as_ref()).any(|statement| statement.reached.contains(&id))
}

/// Returns the advice for a member that [runs elsewhere](runs_elsewhere).
pub fn link_advice(rows: &[Row], replica: ReplicaId) -> String {
    let address = peer_address(rows, replica).unwrap_or_else(|| "its peer port".to_owned());
    format!(
        "let this site's replicas reach {address}, and that site's replicas reach the peer ports here; do not replace \
         the member"
    )
}

/// Returns the finding for a site that reaches only `reachable` voters, if a quorum is running nevertheless.
pub fn cut_off(rows: &[Row], configuration: &Configuration, reachable: usize, context: &Context) -> Option<Finding> {
    let voters = configuration.voters();
    let elsewhere = voters.values().filter(|voter| runs_elsewhere(rows, **voter)).count();
    if reachable + elsewhere < configuration.quorum() {
        return None;
    }
    let message = format!(
        "this site is connected to {reachable} of {} voters, although a quorum responds to its operator; reads and \
         writes are blocked here, but other sites may serve",
        voters.len()
    );
    let next = "open the peer ports between the sites; do not recover the service while those voters run";
    Some(Finding::new(Severity::Down, Reason::QuorumLost, &context.service, message, next))
}

/// Returns the peer address of a member. Its port follows the client port in the list of sites.
fn peer_address(rows: &[Row], replica: ReplicaId) -> Option<String> {
    let id = replica.to_string();
    let mut statements = rows.iter().filter_map(|row| row.site.as_ref());
    let (statement, pod) = statements.find_map(|statement| Some((statement, statement.members.get(&id)?)))?;
    let (site_name, pod) = pod.split_once('/')?;
    let (_, ordinal) = pod.rsplit_once('-')?;

    let site = statement.sites.iter().find(|site| site.name == site_name)?;
    let (host, client_port) = site.addresses.get(ordinal.parse::<usize>().ok()?)?.rsplit_once(':')?;
    let peer_port = client_port.parse::<u16>().ok()?.checked_add(1)?;
    Some(format!("{}:{peer_port}", one_line(host)))
}

#[cfg(test)]
mod tests {
    use lockstep_client::{ListedSite, SiteStatement};

    use super::*;
    use crate::commands::why::of_replicas;
    use crate::fixtures::{context, first, id, replica, unreachable};

    /// Returns what `why` sees at site a, whose operator reaches these members.
    fn at_site_a(reached: &[u8]) -> [Row; 3] {
        let site = |name: &str| ListedSite { name: name.into(), addresses: vec![format!("{name}.example:30400")] };
        let members = [(1, "a/kv-0"), (2, "b/kv-0"), (3, "c/kv-0")];
        let statement = SiteStatement {
            name: "a".into(),
            sites: ["a", "b", "c"].map(site).into(),
            members: members.map(|(number, pod)| (id(number).to_string(), pod.to_owned())).into(),
            reached: reached.iter().map(|number| id(*number).to_string()).collect(),
            ..Default::default()
        };
        [Row { site: Some(statement), ..replica(1) }, unreachable(2), unreachable(3)]
    }

    #[test]
    fn site_that_only_lacks_links_is_not_advised_to_recover_or_replace() {
        let mut context = context(true);
        context.pods = [(id(2), "b/kv-0".to_owned()), (id(3), "c/kv-0".to_owned())].into();
        let text = of_replicas(&at_site_a(&[2, 3]), &context).text();
        assert!(text.contains("b.example:30401") && text.contains("c.example:30401"), "{text}");
        assert!(!text.contains("recovery.md") && !text.contains("replace-a-lost-site"), "{text}");

        let lost = of_replicas(&at_site_a(&[]), &context);
        assert!(first(&lost, Severity::Down, Reason::QuorumLost).next.contains("recovery.md"));
    }

    #[test]
    fn lost_site_is_left_to_its_operator_only_while_a_quorum_remains() {
        let mut context = context(true);
        context.pods = [(id(2), "b/kv-0".to_owned()), (id(3), "c/kv-0".to_owned())].into();
        let advice = |rows: &[Row]| {
            let mut findings = of_replicas(rows, &context).findings.into_iter();
            findings.find(|finding| finding.about == "c/kv-0").expect("a finding about site c").next
        };

        let mut rows = at_site_a(&[]);
        let without_quorum = advice(&rows);
        assert!(without_quorum.ends_with("recovery.md#recover-from-a-surviving-site"), "{without_quorum}");
        rows[1] = replica(2);
        assert!(advice(&rows).contains("its own operator repairs it"), "{}", advice(&rows));
    }

    #[test]
    fn volume_of_a_retired_replica_is_deleted_at_its_own_site() {
        let mut context = context(true);
        context.pods = [(id(3), "c/kv-0".to_owned())].into();
        let retired = crate::fixtures::with(3, |status| status.retired = Some("rolled back".to_owned()));
        let diagnosis = of_replicas(&[replica(1), replica(2), retired], &context);
        let next = first(&diagnosis, Severity::Wrong, Reason::Retired).next;
        assert!(next.starts_with("at site c, delete its volume claim"), "{next}");
    }
}
