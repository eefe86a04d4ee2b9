//! The validation rules of backups and restores.
//!
//! The values become arguments and variables of containers, in which Kubernetes expands `$(NAME)`. No pattern here
//! allows a dollar sign.

use super::Rule;

/// Requires exactly one kind of store.
pub const STORE_KIND: Rule = ("has(self.s3) != has(self.volume)", "a store needs exactly one of s3 and volume");
/// Checks the name of a bucket.
pub const BUCKET: Rule = (
    "self.matches('^[a-z0-9][-._a-z0-9]*$')",
    "bucket must be a bucket's name without s3:// or a path: use lower-case letters, digits, '-', '_' and '.'",
);
/// Checks a path within a bucket or a volume. It cannot lead out of either.
pub const PATH: Rule = (
    "self.matches('^[-_a-zA-Z0-9][-._a-zA-Z0-9]*(/[-_a-zA-Z0-9][-._a-zA-Z0-9]*)*/?$')",
    "the path must be relative, such as team/kv: use letters, digits, '-', '_' and '.', and start no part with '.'",
);
/// Checks the URL of S3-compatible storage.
pub const ENDPOINT: Rule = (
    r"self.matches('^https?://([-._a-zA-Z0-9]+|\\[[0-9a-fA-F:]+\\])(:[0-9]+)?(/[-._/a-zA-Z0-9]*)?$')",
    "endpoint must be a URL without credentials, such as https://s3.example.com",
);
/// Checks the name of a region.
pub const REGION: Rule = ("self.matches('^[-_a-zA-Z0-9]+$')", "region must be a name such as eu-west-1");
/// Requires exactly one source of S3 credentials.
pub const CREDENTIALS: Rule = (
    "has(self.credentialsSecret) != has(self.workloadIdentity)",
    "an S3 store needs exactly one of credentialsSecret and workloadIdentity",
);
/// Keeps a token that is meant for another provider from going to AWS.
pub const STS_NAMED: Rule = (
    "!has(self.endpoint) || !has(self.workloadIdentity) || has(self.workloadIdentity.stsEndpoint)",
    "a store with an endpoint also needs workloadIdentity.stsEndpoint, which is often the same URL",
);
/// Allows virtual-hosted addresses only with a host name.
pub const VIRTUAL_HOST: Rule = (
    "!has(self.virtualHosted) || !self.virtualHosted || !has(self.endpoint) || \
     self.endpoint.matches('^https?://[.0-9]*[-_a-zA-Z]')",
    "virtualHosted needs an endpoint with a host name, not an IP address",
);
/// Checks the ARN of a role.
pub const ROLE: Rule = (
    "self.matches('^arn:[-+=,.@:/_a-zA-Z0-9]+$')",
    "roleArn must be an ARN such as arn:aws:iam::123456789012:role/backups",
);
/// Checks the audience of a token.
pub const AUDIENCE: Rule =
    ("self.matches('^[-.@:/_a-zA-Z0-9]+$')", "audience must be a name or a URL, such as sts.amazonaws.com");
/// Checks the kind of server-side encryption.
pub const ALGORITHM: Rule = ("self in ['AES256', 'aws:kms']", "algorithm must be AES256 or aws:kms");
/// Checks the name of an encryption key.
pub const KMS_KEY: Rule = ("self.matches('^[-.:/_a-zA-Z0-9]+$')", "kmsKeyId must be the id, alias or ARN of a key");
/// Allows the settings of a key service only with that kind of encryption.
pub const KMS_ONLY: Rule = (
    "self.algorithm == 'aws:kms' || !(has(self.kmsKeyId) || has(self.bucketKey))",
    "kmsKeyId and bucketKey need the algorithm aws:kms",
);
/// Checks the shape of `spec.backup.schedule`. The operator checks the ranges of its fields.
pub const SCHEDULE: Rule = (
    "self.matches('^[[:space:]]*(@(hourly|daily|midnight|weekly|monthly|yearly|annually)|@every [.0-9hms]+|\
     [-*,/?0-9]+([[:space:]]+[-*,/?0-9a-zA-Z]+){4})[[:space:]]*$')",
    "schedule must be a cron expression with five fields in UTC and without a time zone, such as \"0 3 * * *\", a \
     macro such as @daily, or an interval such as \"@every 6h\"",
);
/// Limits the range of `spec.backup.keep`.
pub const KEEP: Rule = ("self >= 1 && self <= 1000", "keep must be from 1 to 1000");
/// Requires `spec.backup.keepFor` to be a duration with one unit.
pub const KEEP_FOR: Rule = (
    "self.matches('^[1-9][0-9]{0,3}(min|[mhd])$')",
    "keepFor must be a whole number of minutes, hours or days up to 9999, such as 90min, 12h or 30d",
);
/// Allows retention and archiving only with a schedule, because pruning follows each scheduled backup.
pub const NEEDS_SCHEDULE: Rule = (
    "has(self.schedule) || (!has(self.keep) && !has(self.keepFor) && (!has(self.archive) || !self.archive))",
    "keep, keepFor and archive need a schedule, because the store is pruned after each scheduled backup",
);
/// Allows `spec.backup.chain` only where an archiver reads certified blocks.
pub const CHAIN: Rule = (
    "!has(self.spec.backup) || !has(self.spec.backup.chain) || !self.spec.backup.chain || \
     (self.spec.faultModel == 'Byzantine' && has(self.spec.backup.archive) && self.spec.backup.archive)",
    "spec.backup.chain needs faultModel Byzantine and archive: true",
);

/// Requires exactly one source in `spec.restore`.
pub const RESTORE_SOURCE: Rule = (
    "(has(self.manual) && self.manual) ? !has(self.store) && !has(self.volume) : has(self.store) != has(self.volume)",
    "restore needs exactly one of store, volume and manual: true",
);
/// Allows at most one end point in `spec.restore`.
pub const RESTORE_POINT: Rule =
    ("!has(self.toHeight) || !has(self.toTime)", "a restore can have only one end: remove either toHeight or toTime");
/// Allows the fields that select a backup only with a store.
pub const RESTORE_VOLUME: Rule = (
    "has(self.store) || !(has(self.backup) || has(self.serviceId) || has(self.toHeight) || has(self.toTime))",
    "backup, serviceId, toHeight and toTime apply only to a store: remove them",
);
/// Checks `spec.restore.backup`.
pub const BACKUP_NAME: Rule = (
    "self.matches('^[a-zA-Z0-9][-._a-zA-Z0-9]*$')",
    "backup must be a name in the store: copy it from status.backupName of a ReplicatedServiceBackup, or from \
     lockstep backup list",
);
/// Checks `spec.restore.serviceId`.
pub const SOURCE_ID: Rule =
    (super::SERVICE_ID.0, "serviceId must be 32 lower-case hexadecimal digits: copy it from lockstep backup list");
/// Limits the range of `spec.restore.toHeight`.
pub const HEIGHT: Rule = ("self >= 1", "toHeight must be positive");
/// Checks `spec.backup.chainFromHeight`.
pub const CHAIN_HEIGHT: Rule = ("self >= 1", "chainFromHeight must be positive");
/// Checks `spec.restore.raiseVersions`.
pub const RAISE_VERSIONS: Rule = ("self >= 1 && self <= 1000000000000", "raiseVersions must be 1 to 1000000000000");
/// Checks the format of `spec.restore.toTime`.
pub const TIME: Rule = (
    "self.matches('^[0-9]{4}-[0-9]{2}-[0-9]{2}T[0-9]{2}:[0-9]{2}:[0-9]{2}([.][0-9]{1,9})?(Z|[-+][0-9]{2}:[0-9]{2})$')",
    "toTime must be an RFC 3339 time with a zone, such as 2027-01-15T08:00:00Z",
);
/// Checks the format of `spec.restore.volume.block`.
pub const BLOCK: Rule = (
    "self.matches('^[0-9a-f]{64}$')",
    "block must be 64 lower-case hexadecimal digits: let kubectl lockstep recover create the resource",
);
/// The rule with which releases up to 0.1.2 forbade `spec.restore` beside `spec.serviceId`. The CRD does not have it.
pub const RESTORE_OR_ADOPT: Rule = (
    "!has(self.spec.restore) || !has(self.spec.serviceId)",
    "spec.restore creates a new service, and spec.serviceId adopts an old one: remove one of them; \
     spec.restore.serviceId selects a service in the store",
);
/// Allows adding `spec.restore` to an existing service only as a revert, or to prepare for the loss of its volumes.
pub const RESTORE_AT_CREATION: Rule = (
    "!has(self.spec.restore) || has(oldSelf.spec.restore) || !has(self.status) || !has(self.status.genesis) || \
     has(self.status.restore) || ((has(self.spec.backup) || has(self.spec.serviceId)) && \
     has(self.spec.restore.store) && !has(self.spec.restore.backup) && !has(self.spec.restore.toHeight) && \
     !has(self.spec.restore.toTime)) || \
     (self.spec.faultModel == 'Byzantine' && has(self.spec.restore.manual) && self.spec.restore.manual)",
    "spec.restore cannot be added to an existing service, unless it names only the store of spec.backup, or is manual \
     in a Byzantine service: create a new resource with another name",
);
/// Keeps `spec.restore` unchanged during the import, which cannot switch to another state.
pub const RESTORE_FIXED: Rule = (
    "!has(self.spec.restore) || !has(oldSelf.spec.restore) || self.spec.restore == oldSelf.spec.restore || \
     !has(self.status) || !has(self.status.restore) || self.status.restore.phase != 'Running'",
    "spec.restore cannot change while the state is being imported: wait until the restore has completed or failed",
);
/// Keeps `spec.restore` for as long as the replicas wait for it.
pub const RESTORE_KEPT: Rule = (
    "has(self.spec.restore) || !has(oldSelf.spec.restore) || !has(self.status) || !has(self.status.genesis) || \
     (has(self.status.restore) && self.status.restore.phase in ['Completed', 'Refused'])",
    "spec.restore cannot be removed while the replicas wait for it: correct it, or wait until it has completed",
);

/// Makes the spec of a `ReplicatedServiceBackup` immutable.
pub const SPEC_FIXED: Rule = ("self.spec == oldSelf.spec", "the spec of a backup cannot change: create another backup");
/// Limits the name of a `ReplicatedServiceBackup`, which becomes part of the name in the store.
pub const NAME_LENGTH: Rule =
    ("self.metadata.name.size() <= 100", "metadata.name is too long for a backup: use at most 100 characters");
