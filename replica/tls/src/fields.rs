//! Finds the fields of a certificate.
//!
//! Object identifiers stay bytes, and extensions are decoded only on demand. A full X.509 decoder would reject valid
//! certificates over fields that Lockstep never reads, such as an identifier that is derived from a UUID.

use x509_cert::der::asn1::{Any, AnyRef, Ia5StringRef};
use x509_cert::der::{Decode, ErrorKind, Reader, Result, SliceReader, Tag, TagNumber, Tagged};
use x509_cert::ext::pkix::name::DirectoryString;
use x509_cert::time::Validity;

const COMMON_NAME: &[u8] = &[85, 4, 3];
const SUBJECT_ALT_NAME: &[u8] = &[85, 29, 17];
pub(crate) const NAME_CONSTRAINTS: &[u8] = &[85, 29, 30];

/// The fields of a certificate. Each slice is the contents of a DER sequence.
pub(crate) struct Fields<'a> {
    pub signature_algorithm: &'a [u8],
    pub validity: Validity,
    pub subject: &'a [u8],
    pub key_algorithm: &'a [u8],
    extensions: Vec<AnyRef<'a>>,
}

impl<'a> Fields<'a> {
    pub fn parse(der: &'a [u8]) -> Result<Self> {
        let certificate = AnyRef::from_der(der)?;
        certificate.tag().assert_eq(Tag::Sequence)?;
        let [signed, _algorithm, _signature] = elements(certificate.value())?[..] else {
            return Err(ErrorKind::Failed.into());
        };
        let mut fields = elements(signed.value())?;

        // The extensions have the tag 3. Without the tagged fields, which are optional, the rest has a fixed order.
        let extensions = match fields.iter().find(|field| context_number(field) == Some(3)) {
            Some(field) => elements(AnyRef::from_der(field.value())?.value())?,
            None => Vec::new(),
        };
        fields.retain(|field| context_number(field).is_none());
        let [_serial, algorithm, _issuer, validity, subject, key] = fields[..] else {
            return Err(ErrorKind::Failed.into());
        };
        let [key_algorithm, _] = elements(key.value())?[..] else { return Err(ErrorKind::Failed.into()) };
        Ok(Fields {
            signature_algorithm: algorithm.value(),
            validity: validity.decode_as()?,
            subject: subject.value(),
            key_algorithm: key_algorithm.value(),
            extensions,
        })
    }

    /// Returns the contents of an extension whose value is a sequence. It must not occur twice.
    pub fn extension(&self, oid: &[u8]) -> Result<Option<&'a [u8]>> {
        let mut found = None;
        for extension in &self.extensions {
            let [id, .., value] = elements(extension.value())?[..] else { continue };
            if id.value() != oid {
                continue;
            }
            let contents = AnyRef::from_der(value.value())?.value();
            if found.is_some() {
                return Err(ErrorKind::Failed.into());
            }
            found = Some(contents);
        }
        Ok(found)
    }

    /// Returns the subject alternative names.
    pub fn names(&self) -> Result<Vec<Name<'a>>> {
        let extension = self.extension(SUBJECT_ALT_NAME)?.unwrap_or_default();
        elements(extension)?.into_iter().map(Name::parse).collect()
    }

    /// Returns the last common name of the subject, which is the most specific one, or an empty string.
    pub fn common_name(&self) -> String {
        let mut attributes = directory_name(self.subject).unwrap_or_default().into_iter().flatten();
        attributes.rfind(|(oid, _)| *oid == COMMON_NAME).and_then(|(_, value)| text(value)).unwrap_or_default()
    }
}

/// A subject alternative name, or the base of a name constraint.
pub(crate) enum Name<'a> {
    Dns(&'a str),
    Directory(&'a [u8]),
    Uri(&'a str),
    Address(&'a [u8]),
    Other,
}

impl<'a> Name<'a> {
    pub fn parse(name: AnyRef<'a>) -> Result<Self> {
        let ascii = || Ia5StringRef::new(name.value()).map(|text| text.as_str());
        Ok(match context_number(&name) {
            Some(2) => Name::Dns(ascii()?),
            Some(4) => Name::Directory(AnyRef::from_der(name.value())?.value()),
            Some(6) => Name::Uri(ascii()?),
            Some(7) => Name::Address(name.value()),
            _ => Name::Other,
        })
    }
}

/// The type and the value of an attribute in a directory name.
pub(crate) type Attribute<'a> = (&'a [u8], AnyRef<'a>);

/// Splits a directory name into its components, each of which is a set of attributes.
pub(crate) fn directory_name(name: &[u8]) -> Result<Vec<Vec<Attribute<'_>>>> {
    fn attribute(pair: AnyRef<'_>) -> Result<Attribute<'_>> {
        let [oid, value] = elements(pair.value())?[..] else { return Err(ErrorKind::Failed.into()) };
        Ok((oid.value(), value))
    }
    let mut components = Vec::new();
    for set in elements(name)? {
        let attributes = elements(set.value())?.into_iter().map(attribute).collect::<Result<_>>()?;
        components.push(attributes);
    }
    Ok(components)
}

/// Decodes the value of an attribute, if it is a directory string.
pub(crate) fn text(value: AnyRef<'_>) -> Option<String> {
    DirectoryString::try_from(&Any::from(value)).ok().map(|text| text.value().into())
}

/// Splits the contents of a sequence or a set.
pub(crate) fn elements(contents: &[u8]) -> Result<Vec<AnyRef<'_>>> {
    let mut reader = SliceReader::new(contents)?;
    let mut elements = Vec::new();
    while !reader.is_finished() {
        elements.push(AnyRef::decode(&mut reader)?);
    }
    Ok(elements)
}

/// Returns the number of a context-specific tag.
pub(crate) fn context_number(value: &AnyRef<'_>) -> Option<u32> {
    match value.tag() {
        Tag::ContextSpecific { number: TagNumber(number), .. } => Some(number),
        _ => None,
    }
}
