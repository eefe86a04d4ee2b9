//! The idempotency key of a message.

use alloc::string::ToString;
use core::fmt;
use core::str::FromStr;

use crate::codec::{DecodeError, Reader, Writer};
use crate::ids::{Digest, ServiceId};

/// The number of messages that can be on their way to one Lockstep destination.
pub const LANES: usize = 256;

const PREFIX: &str = "ls1-";

/// A service's secret, which makes its streams unpredictable. A receiver gives a stream to the first caller that uses
/// it. Without the salt, another client could derive it from the public service id and block the sender's messages.
pub type Salt = [u8; 16];

/// Identifies the messages of one service to one destination. A restored service has new streams.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Stream([u8; 12]);

impl Stream {
    /// Returns the stream of a service's destination.
    pub fn of(service: ServiceId, salt: Option<&Salt>, destination: &str) -> Self {
        let salt = salt.map_or(&[][..], |salt| salt);
        let digest = Digest::of_parts(&[b"lockstep stream", service.as_bytes(), salt, destination.as_bytes()]);
        Stream(*digest.as_bytes().first_chunk().expect("a digest has 32 bytes"))
    }

    /// Returns the stream with this encoding.
    pub fn from_bytes(bytes: [u8; 12]) -> Self {
        Stream(bytes)
    }

    /// Returns the canonical encoding.
    pub fn as_bytes(&self) -> &[u8; 12] {
        &self.0
    }
}

impl fmt::Display for Stream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl FromStr for Stream {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let problem = "a stream consists of 24 hexadecimal digits";
        // `from_str_radix` would accept a plus sign.
        if text.len() != 24 || text.starts_with('+') {
            return Err(problem);
        }
        let number = u128::from_str_radix(text, 16).map_err(|_| problem)?;
        let bytes = *number.to_be_bytes().last_chunk().ok_or(problem)?;
        Ok(Stream(bytes))
    }
}

/// Displays as `ls1-STREAM-ID` or `ls1-STREAM-ID-LANE`. It is fixed when the message is sent, so it is the same for
/// every worker and after a restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct DeliveryKey {
    /// The sender and the destination.
    pub stream: Stream,
    /// The message's id. A service counts its messages from 1.
    pub id: u64,
    /// The lane of a message to another Lockstep service. A lane carries one message at a time, in the order of their
    /// ids. The receiver therefore needs only the last result of each lane, and can keep it for any length of time.
    pub lane: Option<u8>,
}

impl DeliveryKey {
    /// Returns a key.
    pub fn new(stream: Stream, id: u64, lane: Option<u8>) -> Self {
        DeliveryKey { stream, id, lane }
    }

    /// Returns the key that displays as exactly this text.
    pub fn parse(text: &[u8]) -> Option<Self> {
        let fields = text.strip_prefix(PREFIX.as_bytes())?;
        let mut fields = str::from_utf8(fields).ok()?.split('-');
        let stream = fields.next()?.parse().ok()?;
        let id = fields.next()?.parse().ok()?;
        let lane = fields.next().and_then(|lane| lane.parse().ok());
        let key = DeliveryKey { stream, id, lane };
        // The comparison refuses other spellings, an invalid lane and further fields.
        if key.to_string().as_bytes() == text { Some(key) } else { None }
    }

    pub(crate) fn write<'a>(&self, out: &'a mut Writer) -> &'a mut Writer {
        out.raw(&self.stream.0).u64(self.id).option(self.lane, |lane, out| out.u8(lane))
    }

    pub(crate) fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        let stream = Stream(reader.array("stream")?);
        let id = reader.u64("message id")?;
        Ok(DeliveryKey { stream, id, lane: reader.option(|reader| reader.u8("lane"))? })
    }
}

impl fmt::Display for DeliveryKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{PREFIX}{}-{}", self.stream, self.id)?;
        if let Some(lane) = self.lane {
            write!(f, "-{lane}")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_has_one_text() {
        let stream = "00ab00000000000000000001";
        for rest in ["7", "7-0", "7-255"] {
            let text = format!("ls1-{stream}-{rest}");
            assert_eq!(DeliveryKey::parse(text.as_bytes()).unwrap().to_string(), text);
        }
        for rest in ["", "07", "+7", "7-", "7-256", "7-1-1"] {
            assert_eq!(DeliveryKey::parse(format!("ls1-{stream}-{rest}").as_bytes()), None, "{rest}");
        }
    }
}
