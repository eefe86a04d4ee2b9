//! The sites of a service that spans several clusters, as their operators have stated them to the replicas.

use lockstep_client::SiteStatement;
use lockstep_types::ReplicaId;

use crate::text::one_line;
use crate::view::{Row, membership};

fn statements(rows: &[Row]) -> impl Iterator<Item = &SiteStatement> {
    rows.iter().filter_map(|row| row.site.as_ref())
}

/// Returns the site of a replica, even if it is unreachable.
pub fn site_of(rows: &[Row], replica: ReplicaId) -> Option<String> {
    let own = rows.iter().filter(|row| row.replica == Some(replica)).find_map(|row| Some(&*row.site.as_ref()?.name));
    let told = || statements(rows).find_map(|it| it.members.get(&replica.to_string())?.split_once('/'));
    own.or_else(|| Some(told()?.0)).map(one_line)
}

/// Lists each site with its members.
pub fn summary(rows: &[Row]) -> Option<String> {
    let members: Vec<_> = membership(rows).into_iter().flat_map(|it| it.configuration.members()).collect();
    let sites = statements(rows).next()?.sites.iter().map(|site| {
        let name = one_line(&site.name);
        let here = members.iter().filter(|(_, replica)| site_of(rows, *replica).as_ref() == Some(&name));
        let slots = Vec::from_iter(here.map(|(slot, _)| slot.to_string())).join(" ");
        format!("{name} ({})", if slots.is_empty() { "no member" } else { &slots })
    });
    Some(format!("sites: {}", Vec::from_iter(sites).join(", ")))
}

/// Returns the site of a leader that the reachable replicas follow.
pub fn of_leader(rows: &[Row]) -> Option<String> {
    site_of(rows, rows.iter().filter_map(Row::status).filter(|it| it.is_ready()).find_map(|it| it.leader)?)
}

#[cfg(test)]
mod tests {
    use lockstep_client::{ListedSite, Membership, SnapshotsStatus};
    use lockstep_types::Height;

    use super::*;
    use crate::fixtures::{genesis, row};

    #[test]
    fn unreachable_member_is_shown_at_its_site() {
        let mut rows = [row(1, SnapshotsStatus::default())];
        assert_eq!(summary(&rows), None);
        let sites = ["a", "b", "c"].map(|name| ListedSite { name: name.into(), addresses: vec![] }).into();
        let members = [2, 3].map(|number| (ReplicaId::from_bytes([number; 16]).to_string(), format!("b/kv-{number}")));
        rows[0].site = Some(SiteStatement { name: "a".into(), sites, members: members.into(), ..Default::default() });
        let status = rows[0].response.as_mut().unwrap();
        status.membership =
            Some(Membership { configuration: genesis().configuration(), height: Height::ZERO, settled: true });
        status.leader = Some(ReplicaId::from_bytes([2; 16]));
        assert_eq!(summary(&rows).as_deref(), Some("sites: a (r1), b (r2 r3), c (no member)"));
        let error = crate::view::require_leader(&rows).err().expect("it is unreachable").to_string();
        assert!(error.starts_with("the leader is at site b,"), "{error}");
    }
}
