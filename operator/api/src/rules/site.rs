//! The validation rules of `spec.site`.

use super::Rule;

/// Allows a genesis only in the Byzantine model. The rule applies to the whole object, as do the next six.
pub const GENESIS: Rule = (
    "!has(self.spec.site) || !has(self.spec.site.genesis) || self.spec.faultModel == 'Byzantine'",
    "spec.site.genesis needs faultModel Byzantine: remove it, because the first site founds a crash service",
);
/// Requires certificates that all sites can share, and no plaintext on the ports that they expose.
pub const TLS: Rule = (
    "!has(self.spec.site) || (has(self.spec.tls) && has(self.spec.tls.secrets) && \
     self.spec.tls.clients == 'Required' && self.spec.tls.peers == 'Required')",
    "spec.site needs spec.tls with clients and peers Required, and with secrets from a CA that all sites trust: \
     lockstep sites writes both",
);
/// Requires the site to be listed, with an address for each pod.
pub const LISTED: Rule = (
    "!has(self.spec.site) || self.spec.site.sites.exists(site, site.name == self.spec.site.name && \
     site.addresses.size() >= self.spec.replicas) && self.spec.replicas >= 0",
    "spec.site.sites must list this site under spec.site.name, with an address for each of its spec.replicas",
);
/// Keeps a site in touch with the service while other sites have voters, whose pods are named SITE/POD. One of those
/// sites is enough, so that a lost one can be replaced. An update that leaves the list alone always passes.
pub const OTHERS_KEPT: Rule = (
    "!has(oldSelf.spec.site) || !has(oldSelf.status) || !has(oldSelf.status.members) || \
     (has(self.spec.site) && self.spec.site.sites == oldSelf.spec.site.sites) || \
     !oldSelf.status.members.exists(member, !(has(member.standby) && member.standby) && has(member.pod) && \
     member.pod.contains('/')) || \
     (has(self.spec.site) && oldSelf.status.members.exists(member, !(has(member.standby) && member.standby) && \
     has(member.pod) && self.spec.site.sites.exists(site, member.pod.startsWith(site.name + '/'))))",
    "other sites have voters, so spec.site must stay and list them: apply this site's own manifest from lockstep \
     sites; to do without another site, first set spec.site.leaving there, or remove its voters if it is lost",
);
/// Keeps the address of a pod that may still vote. A site that was taken out of its service may have gained pods, and
/// needs addresses only for its members to return.
pub const ADDRESSES_KEPT: Rule = (
    "!has(self.spec.site) || !has(oldSelf.status) || !has(oldSelf.status.replicas) || \
     (has(oldSelf.spec.site) && self.spec.site.sites == oldSelf.spec.site.sites) || \
     self.spec.site.sites.all(site, site.name != self.spec.site.name || site.addresses.size() >= \
     oldSelf.status.replicas) || \
     ((!has(oldSelf.spec.site) || oldSelf.spec.site.sites.size() == 1) && has(oldSelf.status.members) && \
     oldSelf.status.members.exists(member, has(member.pod) && member.pod.contains('/')) && \
     self.spec.site.sites.all(site, site.name != self.spec.site.name || site.addresses.size() >= \
     oldSelf.status.members.filter(member, has(member.pod) && !member.pod.contains('/')).size()))",
    "each pod of this site needs its address: lower spec.replicas first, and remove the address once its pod is gone",
);
/// The rule with which release 0.1.3 forbade `spec.restore` beside `spec.site`. The CRD does not have it.
pub const NO_RESTORE: Rule = (
    "!has(self.spec.site) || !has(self.spec.restore)",
    "spec.site cannot be combined with spec.restore: restore the service in one cluster, and then replace the field",
);
/// Forbids a preferred zone, because zones of different clusters can share a name.
pub const NO_LEADER_ZONE: Rule = (
    "!has(self.spec.site) || !has(self.spec.consensus) || !has(self.spec.consensus.preferredLeaderZone)",
    "spec.site cannot be combined with preferredLeaderZone: remove that, and move the leader with lockstep transfer",
);
/// Checks the name of a site.
pub const NAME: Rule = (
    "self.matches('^[a-z]([-a-z0-9]{0,30}[a-z0-9])?$')",
    "the name of a site must be at most 32 lower-case letters, digits and '-', and start with a letter",
);
/// Makes `spec.site.name` immutable.
pub const NAME_FIXED: Rule =
    ("self == oldSelf", "the name of a site cannot change: the other sites know its members by it");
/// Limits the number of sites, and requires them to differ.
pub const SITES: Rule = (
    "self.size() <= 8 && self.all(a, self.exists_one(b, a.name == b.name))",
    "sites must have at most 8 entries with different names",
);
/// Requires all addresses to differ.
pub const ADDRESSES_UNIQUE: Rule = (
    "self.size() > 8 || self.all(a, a.addresses.all(x, a.addresses.exists_one(y, x == y) && \
     self.all(b, b.name == a.name || !(x in b.addresses))))",
    "an address is listed twice: each pod needs its own",
);
/// Checks the addresses of one site.
pub const ADDRESSES: Rule = (
    concat!(
        r"self.size() >= 1 && self.size() <= 7 && self.all(it, it.matches('^([a-z0-9][-.a-z0-9]*|\\[[0-9a-f:]+\\])",
        "(:([1-9][0-9]{0,3}|[1-5][0-9]{4}|6[0-4][0-9]{3}))?$'))",
    ),
    "addresses must be 1 to 7 lower-case hosts, such as kv-0.example or 192.0.2.7:30400, without a scheme and with a \
     port below 65000",
);
/// Checks `spec.tls.serviceName`.
pub const SERVICE_NAME: Rule = (
    "self.matches('^[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?/[a-z]([-a-z0-9]{0,48}[a-z0-9])?$')",
    "serviceName must be NAMESPACE/NAME, as in the URIs of the certificates",
);
/// Allows `spec.tls.serviceName` only with the user's own certificates.
pub const SERVICE_NAME_OWN: Rule = (
    "!has(self.serviceName) || has(self.secrets)",
    "serviceName applies only to your own certificates: set secrets too, or remove it",
);
