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
    let mut own_rows = rows.iter().filter(|row| row.replica == Some(replica));
    if let Some(own_site) = own_rows.find_map(|row| row.site.as_ref()) {
        return Some(one_line(&own_site.name));
    }
    // The statements that other replicas hold name each member as SITE/POD.
    let id = replica.to_string();
    let (site, _pod) = statements(rows).find_map(|statement| statement.members.get(&id)?.split_once('/'))?;
    Some(one_line(site))
}

/// Lists each site with its members.
pub fn summary(rows: &[Row]) -> Option<String> {
    let statement = statements(rows).next()?;
    let members: Vec<_> = match membership(rows) {
        Some(membership) => membership.configuration.members().collect(),
        None => Vec::new(),
    };
    let mut sites = Vec::new();
    for site in &statement.sites {
        let name = one_line(&site.name);
        let at_site = members.iter().filter(|(_, replica)| site_of(rows, *replica).as_ref() == Some(&name));
        let slots: Vec<String> = at_site.map(|(slot, _)| slot.to_string()).collect();
        let listed = if slots.is_empty() { "no member".to_owned() } else { slots.join(" ") };
        sites.push(format!("{name} ({listed})"));
    }
    Some(format!("sites: {}", sites.join(", ")))
}

/// Returns the site of a leader that the reachable replicas follow.
pub fn of_leader(rows: &[Row]) -> Option<String> {
    let mut ready = rows.iter().filter_map(Row::status).filter(|status| status.is_ready());
    let leader = ready.find_map(|status| status.leader)?;
    site_of(rows, leader)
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
