//! The cache of the backup resources of all services.

use std::sync::OnceLock;

use kube::core::DeserializeGuard;
use kube::runtime::reflector::Store;
use lockstep_api::backup::ReplicatedServiceBackup as Backup;

use crate::model::validate::Service;

/// The backups that the watch has seen. It is empty until the watch works.
#[derive(Default)]
pub struct Cache(OnceLock<Store<DeserializeGuard<Backup>>>);

impl Cache {
    /// Returns true if a backup of `service` is waiting or running.
    pub fn has_unfinished(&self, service: &Service) -> bool {
        let is_own = |backup: &Backup| {
            backup.spec.service == service.name && backup.metadata.namespace.as_ref() == Some(&service.namespace)
        };
        self.unfinished().iter().any(is_own)
    }

    /// Starts to answer from the store of a watch.
    pub fn attach(&self, store: Store<DeserializeGuard<Backup>>) {
        self.0.get_or_init(|| store);
    }

    /// Returns the backups that are waiting or running.
    pub fn unfinished(&self) -> Vec<Backup> {
        self.matching(|backup| !backup.is_finished())
    }

    /// Returns the backups for which `matches` holds.
    pub fn matching(&self, matches: impl Fn(&Backup) -> bool) -> Vec<Backup> {
        let all = self.0.get().map(Store::state).unwrap_or_default();
        all.iter().filter_map(|guard| guard.0.as_ref().ok()).filter(|backup| matches(backup)).cloned().collect()
    }
}
