//! Lets a log filter name a layer of the replica as a module of `lockstep_replica`.
//!
//! An event's target is its module's path, such as `lockstep_replica_runtime::peers`. A filter matches by prefix, so
//! `lockstep_replica` covers all of the replica's crates. Resources written for release 0.1.2 may name the same module
//! as `lockstep_replica::runtime::peers`, and must keep their effect.

/// The names below `lockstep_replica::`, and the targets after `lockstep_replica_` for which they stand.
const ALIASES: [(&str, &str); 12] = [
    ("api::admin", "grpc::admin"),
    ("api::admin::members", "runtime::host::members"),
    ("api::etcd", "etcd"),
    ("api::grpc", "grpc"),
    ("api::http_api", "http"),
    ("api::port", "port"),
    ("ingress", "ingress"),
    ("net", "net"),
    ("runtime", "runtime"),
    ("startup", "runtime::lifecycle"),
    ("startup::servers", "runtime::lifecycle::peer_port"),
    ("startup::servers", "port::scrape"),
];

/// Adds a directive for each target that the filter names by an alias.
pub(super) fn expand(filter: &str) -> String {
    let mut aliased: Vec<(&str, &str)> = filter
        .split(',')
        .filter_map(|directive| directive.strip_prefix("lockstep_replica::")?.split_once('='))
        .collect();
    // Of two directives for one target, the later one wins.
    aliased.sort_by_key(|(name, _)| name.len());
    let mut expanded = String::new();
    for (name, level) in aliased {
        for (alias, target) in ALIASES {
            let rest = match name.strip_prefix(alias) {
                // The filter names the alias, or a module below it.
                Some(rest) => rest,
                // The filter names a prefix of the alias, and so covers the whole target.
                None if alias.starts_with(name) => "",
                None => continue,
            };
            expanded += &format!("lockstep_replica_{target}{rest}={level},");
        }
    }
    expanded + filter
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn alias_selects_its_targets() {
        let filter = "info,lockstep_replica::runtime::peers=debug";
        assert_eq!(expand(filter), format!("lockstep_replica_runtime::peers=debug,{filter}"));
        let expanded = expand("lockstep_replica::api::etcd=off,lockstep_replica::api=debug");
        assert!(expanded.contains("lockstep_replica_port=debug,lockstep_replica_etcd=off,"), "{expanded}");
        for filter in ["info", "info,lockstep_replica=debug", "info,lockstep_replica::trace=debug"] {
            assert_eq!(expand(filter), filter);
        }
    }
}
