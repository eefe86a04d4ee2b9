//! The reasons of conditions and events that concern certificates and network policies.

/// The reason while a Secret that the service needs is missing or holds no usable certificate.
pub const CERTIFICATE_INVALID: &str = "CertificateInvalid";
/// The reason while a certificate that the user supplies is close to its end.
pub const CERTIFICATE_EXPIRING: &str = "CertificateExpiring";
/// The reason while a running replica does not accept a certificate.
pub const CERTIFICATE_REJECTED: &str = "CertificateRejected";
/// The reason while the image of a pod predates TLS.
pub const TLS_UNSUPPORTED: &str = "TlsUnsupported";
/// The reason while a Secret or a NetworkPolicy belongs to someone else.
pub const NAME_TAKEN: &str = "NameTaken";
/// The reason of the event for a write to a certificate's Secret.
pub const CERTIFICATES_ISSUED: &str = "CertificatesIssued";
/// The reason of the event for a write to the CA's Secret.
pub const AUTHORITY_CHANGED: &str = "AuthorityChanged";
