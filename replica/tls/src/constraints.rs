//! Name constraints on URIs and directory names (RFC 5280, section 4.2.1.10).
//!
//! webpki checks the constraints on host names and addresses, but rejects every chain with one of these two kinds. They
//! are therefore removed from a trusted CA, and checked here. They cannot be removed from an intermediate certificate,
//! because its signature covers them.

use x509_cert::der::asn1::AnyRef;
use x509_cert::der::{Encode, Result, Tagged};

use crate::fields::{Attribute, Fields, NAME_CONSTRAINTS, Name, context_number, directory_name, elements, text};

/// The constraints of one CA that webpki does not check.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Constraints {
    permitted: Subtrees,
    excluded: Subtrees,
}

#[derive(Debug, Default, PartialEq, Eq)]
struct Subtrees {
    uri_hosts: Vec<String>,
    directories: Vec<Vec<u8>>,
}

impl Constraints {
    /// Splits the contents of a name constraints extension. The second part is the extension that remains for webpki.
    pub fn split(extension: &[u8]) -> Result<(Self, Vec<u8>)> {
        let mut own = Constraints::default();
        let mut remainder = Vec::new();
        for list in elements(extension)? {
            // The list with the tag 0 holds the permitted subtrees.
            let subtrees = if context_number(&list) == Some(0) { &mut own.permitted } else { &mut own.excluded };
            let mut others = Vec::new();
            for subtree in elements(list.value())? {
                // A subtree with a minimum or a maximum is invalid, and webpki rejects it.
                let base = if let [base] = elements(subtree.value())?[..] { Name::parse(base)? } else { Name::Other };
                match base {
                    Name::Uri(host) => subtrees.uri_hosts.push(host.to_ascii_lowercase()),
                    Name::Directory(name) => {
                        // This only checks that the name is well-formed.
                        directory_name(name)?;
                        subtrees.directories.push(name.to_vec());
                    }
                    _ => others.extend(subtree.to_der()?),
                }
            }
            if !others.is_empty() {
                remainder.extend(AnyRef::new(list.tag(), &others)?.to_der()?);
            }
        }
        Ok((own, remainder))
    }

    /// Returns true if a CA certificate has such constraints.
    pub fn are_in(certificate: &Fields<'_>) -> bool {
        let Ok(Some(extension)) = certificate.extension(NAME_CONSTRAINTS) else { return false };
        let Ok((own, _)) = Self::split(extension) else { return false };
        !own.is_empty()
    }

    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Returns true if the constraints allow all names in a certificate.
    pub fn allow(&self, certificate: &[u8]) -> bool {
        let Ok(fields) = Fields::parse(certificate) else { return false };
        let Ok(mut names) = fields.names() else { return false };
        if !fields.subject.is_empty() {
            names.push(Name::Directory(fields.subject));
        }
        names.into_iter().all(|name| self.allow_name(name))
    }

    fn allow_name(&self, name: Name<'_>) -> bool {
        let Constraints { permitted, excluded } = self;
        match name {
            Name::Uri(uri) => {
                allows(&permitted.uri_hosts, &excluded.uri_hosts, uri_host(uri), |host, base| is_in_domain(host, base))
            }
            Name::Directory(name) => {
                let is_below =
                    |name: &Vec<_>, base: &Vec<u8>| normalized(base).is_some_and(|base| name.starts_with(&base));
                allows(&permitted.directories, &excluded.directories, normalized(name), is_below)
            }
            _ => true,
        }
    }
}

/// Applies the constraints of one kind to a name. Any constraint rules out a name that could not be parsed.
fn allows<B, N>(permitted: &[B], excluded: &[B], name: Option<N>, is_within: impl Fn(&N, &B) -> bool) -> bool {
    let Some(name) = name else { return permitted.is_empty() && excluded.is_empty() };
    let matches = |bases: &[B]| bases.iter().any(|base| is_within(&name, base));
    (permitted.is_empty() || matches(permitted)) && !matches(excluded)
}

/// Returns the host of a URI in lower case, if it is a plain domain name.
fn uri_host(uri: &str) -> Option<String> {
    // A URI has the form scheme://user@host:port/path?query#fragment.
    let (_scheme, rest) = uri.split_once(':')?;
    let authority = rest.strip_prefix("//")?.split(['/', '?', '#']).next()?;
    let host_and_port = authority.rsplit('@').next()?;
    let host = host_and_port.split(':').next()?;

    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
    let is_label = |label: &str| !label.is_empty() && label.bytes().all(is_allowed);
    if host.split('.').all(is_label) { Some(host.to_ascii_lowercase()) } else { None }
}

/// A base with a leading period stands for its subdomains, an empty one for all hosts, and any other for one host.
fn is_in_domain(host: &str, base: &str) -> bool {
    if base.is_empty() || base.starts_with('.') { host.ends_with(base) } else { host == base }
}

/// The sorted attributes of one component of a directory name.
type Component = Vec<(Vec<u8>, Vec<u8>)>;

/// Returns a form of a directory name in which string types, case and repeated spaces make no difference.
fn normalized(name: &[u8]) -> Option<Vec<Component>> {
    let attribute = |(oid, value): Attribute<'_>| {
        let text = text(value).or_else(|| String::from_utf8(value.value().to_vec()).ok());
        let folded = match text {
            Some(text) => text.to_lowercase().split_whitespace().collect::<Vec<_>>().join(" ").into_bytes(),
            None => value.value().to_vec(),
        };
        (oid.to_vec(), folded)
    };
    let component = |attributes: Vec<Attribute<'_>>| {
        let mut component: Component = attributes.into_iter().map(attribute).collect();
        component.sort();
        component
    };
    let components = directory_name(name).ok()?;
    Some(components.into_iter().map(component).collect())
}
