//! The admin token, which a caller without a certificate needs for all mutating admin calls.

use std::path::PathBuf;

use lockstep_types::Digest;
use tonic::Status;
use tonic::metadata::MetadataMap;

use crate::access::Access;

/// The source of the admin token.
pub enum AdminToken {
    /// There is no token, so only a certificate makes an admin.
    None,
    /// The token itself.
    Value(String),
    /// A file, which is read for each call so that the token can be rotated.
    File(PathBuf),
}

impl AdminToken {
    /// Checks that a call has an admin certificate or the token. The router has already
    /// [denied](Access::admit) other certificates, so the token is of no use to them.
    pub(crate) async fn authorize(&self, metadata: &MetadataMap) -> Result<(), Status> {
        if Access::is_admin(metadata) {
            return Ok(());
        }
        let header = metadata.get("authorization").and_then(|value| value.to_str().ok());
        let token = header.and_then(|value| value.strip_prefix("Bearer ")).unwrap_or_default();
        match self.matches(token).await {
            Ok(true) => Ok(()),
            Ok(false) if token.is_empty() => Err(Status::unauthenticated(
                "this call needs the service's admin token in the metadata key authorization, as `Bearer TOKEN`",
            )),
            Ok(false) => Err(Status::unauthenticated("invalid admin token")),
            Err(reason) => Err(Status::unauthenticated(reason)),
        }
    }

    /// Compares `given` with the admin token in constant time. Fails if the token is not configured or unreadable.
    pub(crate) async fn matches(&self, given: &str) -> Result<bool, String> {
        let expected = match self {
            AdminToken::None => {
                return Err("this replica has no admin token; start it with --admin-token-file".to_owned());
            }
            AdminToken::Value(token) => token.clone(),
            AdminToken::File(path) => tokio::fs::read_to_string(path).await.map_err(|error| {
                format!("this replica cannot read its admin token from {}: {error}", path.display())
            })?,
        };
        // Some editors start a file with a byte order mark.
        let expected = expected.trim_start_matches('\u{feff}').trim();
        // Compare digests, so that the time does not depend on the token's length.
        let given = Digest::of(given.trim().as_bytes());
        let ours = Digest::of(expected.as_bytes());
        // The fold visits every byte, so the time does not reveal the position of the first difference.
        let byte_pairs = given.as_bytes().iter().zip(ours.as_bytes());
        let differing_bits = byte_pairs.fold(0, |bits, (given, ours)| bits | (given ^ ours));
        Ok(!expected.is_empty() && differing_bits == 0)
    }
}
