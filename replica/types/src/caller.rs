//! The verified sender of a request (`docs/internals/protocol.md#callers`).
//!
//! In the crash model, the replica that checked the certificate puts the caller in front of the encoded command, so
//! that every replica and every replay sees the same one. A frame of the Byzantine model already has its signer.

use alloc::sync::Arc;

use bytes::Bytes;

use crate::codec::{Reader, Writer};
use crate::command::WITH_CALLER;
use crate::ids::Digest;
use crate::source::Source;

/// What Lockstep knows about the rights of a [`Caller`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum CallerRole {
    /// A client without a certificate or a key.
    #[default]
    Anonymous = 0,
    /// A certificate with the role read.
    Read = 1,
    /// A certificate with the role write, or a client key.
    Write = 2,
    /// A certificate with the role admin, or the admin key.
    Admin = 3,
    /// Lockstep itself, for timers, answers and migrations.
    System = 4,
}

impl CallerRole {
    /// The roles that a client can have.
    pub const OF_CLIENTS: [CallerRole; 4] = [Self::Anonymous, Self::Read, Self::Write, Self::Admin];

    /// Returns the name that a machine sees.
    pub fn name(self) -> &'static str {
        match self {
            CallerRole::Anonymous => "anonymous",
            CallerRole::Read => "read",
            CallerRole::Write => "write",
            CallerRole::Admin => "admin",
            CallerRole::System => "system",
        }
    }
}

/// A name and a role. The default is anonymous, and a clone shares the name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Caller {
    name: Option<Arc<str>>,
    role: CallerRole,
}

impl Caller {
    /// The maximum size of a name. X.509 allows a common name 64 characters.
    pub const NAME_BYTES_MAX: usize = 256;
    /// A client without a certificate or a key.
    pub const ANONYMOUS: Caller = Caller { name: None, role: CallerRole::Anonymous };
    /// The holder of the admin token.
    pub const ADMIN: Caller = Caller { name: None, role: CallerRole::Admin };
    /// Lockstep itself.
    pub const SYSTEM: Caller = Caller { name: None, role: CallerRole::System };

    /// Returns a caller. A name that is too long counts as none, because a shortened one could be somebody else's.
    pub fn new(name: &str, role: CallerRole) -> Self {
        Caller { name: (1..=Self::NAME_BYTES_MAX).contains(&name.len()).then(|| name.into()), role }
    }

    /// Returns the common name of the certificate, or the signing key in hexadecimal. It is empty if there is none.
    pub fn name(&self) -> &str {
        self.name.as_deref().unwrap_or_default()
    }

    /// Returns the role.
    pub fn role(&self) -> CallerRole {
        self.role
    }

    /// Returns the value by which the state remembers whose reply it holds.
    pub fn digest(&self) -> Digest {
        Digest::of_parts(&[b"lockstep caller", &[self.role as u8], self.name().as_bytes()])
    }

    /// Puts this caller in front of an encoded command. A command without a caller is anonymous.
    pub fn wrap(&self, command: Bytes) -> Bytes {
        if self.role == CallerRole::Anonymous {
            return command;
        }
        let mut out = Writer::with_capacity(6 + self.name().len() + command.len());
        out.u8(WITH_CALLER).u8(self.role as u8).bytes(self.name().as_bytes()).raw(&command);
        out.finish().into()
    }
}

/// Splits what [`Caller::wrap`] has joined into the name, the role and the command. Other input is an anonymous command.
/// It skips a [`Source`].
#[inline]
pub fn split(command: &[u8]) -> (&str, CallerRole, &[u8]) {
    let (_, command) = Source::split(command);
    command.strip_prefix(&[WITH_CALLER]).and_then(split_fields).unwrap_or(("", CallerRole::Anonymous, command))
}

fn split_fields(fields: &[u8]) -> Option<(&str, CallerRole, &[u8])> {
    let mut reader = Reader::new(fields);
    let role = *CallerRole::OF_CLIENTS.get(usize::from(reader.u8("role").ok()?))?;
    let name = str::from_utf8(reader.bytes("name").ok()?).ok()?;
    Some((name, role, &fields[fields.len() - reader.remaining()..]))
}

/// Returns an encoded command without its caller and its source.
#[inline]
pub fn without_caller(command: &[u8]) -> &[u8] {
    split(command).2
}
