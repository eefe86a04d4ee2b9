//! Splits the data of an HTTP/2 stream into gRPC messages.

use std::io;

use crate::http2::MESSAGE_HEADER;

/// The bytes of a stream's incomplete message.
#[derive(Clone, Default)]
pub(crate) struct Input(Vec<u8>);

impl Input {
    /// Takes the next bytes of the stream, and calls `on` for each message that they complete.
    pub(crate) fn feed(&mut self, bytes: &[u8], on: impl FnMut(&[u8]) -> io::Result<()>) -> io::Result<()> {
        if self.0.is_empty() {
            self.0.extend_from_slice(&bytes[split(bytes, on)?..]);
        } else {
            self.0.extend_from_slice(bytes);
            let taken = split(&self.0, on)?;
            self.0.drain(..taken);
        }
        Ok(())
    }
}

/// Passes on all complete messages and returns their total size.
fn split(input: &[u8], mut on: impl FnMut(&[u8]) -> io::Result<()>) -> io::Result<usize> {
    let mut at = 0;
    while let Some((&[compressed, a, b, c, d], rest)) = input[at..].split_first_chunk::<MESSAGE_HEADER>() {
        if compressed != 0 {
            return Err(io::Error::other("the server sent a compressed message"));
        }
        let Some(message) = rest.get(..u32::from_be_bytes([a, b, c, d]) as usize) else { break };
        on(message)?;
        at += MESSAGE_HEADER + message.len();
    }
    Ok(at)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_do_not_depend_on_the_frames() {
        let stream = b"\0\0\0\0\x03abc\0\0\0\0\0\0\0\0\0\x01d";
        for frame in 1..=stream.len() {
            let (mut input, mut seen) = (Input::default(), Vec::new());
            for bytes in stream.chunks(frame) {
                let fed = input.feed(bytes, |message| {
                    seen.push(message.to_vec());
                    Ok(())
                });
                fed.expect("no message is compressed");
            }
            assert_eq!(seen, [&b"abc"[..], b"", b"d"], "frames of {frame} bytes");
        }
    }
}
