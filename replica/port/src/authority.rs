//! Replaces an irregular `:authority` in a connection's input before h2 reads it.
//!
//! etcd's Go clients have sent values such as `#initially=[a:2379;b:2379]` and `http://a:2379`, and etcd serves them.
//! h2 resets every call whose authority is not a host and a port, and has no option to accept it.
//!
//! The replacement is a row of dashes. It has the same decoded length, so the HPACK tables of the client and of h2 stay
//! in step, and this module needs no table of its own. It is not a literal address, so it never makes an `Origin`
//! acceptable. Everything else passes unchanged, and h2 remains the judge of malformed input.

use std::borrow::Cow;

use tonic::codegen::http::uri::Authority;

const FRAME_HEADER_BYTES: usize = 9;
/// The type of a HEADERS frame, and the flags that add fields before its header block.
const HEADERS: u8 = 1;
const PADDED: u8 = 0x08;
const PRIORITY: u8 = 0x20;
const PRIORITY_BYTES: usize = 5;
/// The part of a HEADERS frame that is searched. Pseudo-headers come first.
const SEARCHED_BYTES: usize = 4 << 10;

const NAME: &[u8] = b":authority";
/// Its index in HPACK's static table.
const NAME_INDEX: usize = 1;

/// The ASCII characters of HPACK's Huffman code (RFC 7541, appendix B) by the length of their codes, from 1 to 15 bits.
/// The code is canonical, so the lengths determine it. No address has a character with a longer code.
const HUFFMAN: [&[u8]; 15] = [
    b"",
    b"",
    b"",
    b"",
    b"012aceiost",
    b" %-./3456789=A_bdfghlmnpru",
    b":BCDEFGHIJKLMNOPQRSTUVWYjkqvwxyz",
    b"&*,;XZ",
    b"",
    b"!\"()?",
    b"'+|",
    b"#>",
    b"\0$@[]~",
    b"^}",
    b"<`{",
];

/// The position in a connection's input.
pub(super) struct AuthorityFilter {
    /// The bytes before the next frame.
    passing: usize,
    /// The start of a frame that cannot be judged yet.
    held: Vec<u8>,
}

impl AuthorityFilter {
    pub fn new(preface_bytes: usize) -> Self {
        AuthorityFilter { passing: preface_bytes, held: Vec::new() }
    }

    /// Takes the next input. Returns what h2 must read in its place, unless that is the same.
    pub fn replace(&mut self, input: &[u8]) -> Option<Vec<u8>> {
        // The bytes that the last call held back come first.
        let mut joined = std::mem::take(&mut self.held);
        let input = if joined.is_empty() {
            input
        } else {
            joined.extend_from_slice(input);
            &joined
        };

        // `output` stands for the input before `copied`. The input from there to `position` passes unchanged.
        let mut output = Vec::new();
        let mut copied = 0;
        let mut position = 0;
        loop {
            let passed = self.passing.min(input.len() - position);
            position += passed;
            self.passing -= passed;

            // A frame starts with three bytes for its length, one for its type and one for its flags.
            let Some((head, rest)) = input[position..].split_first_chunk::<FRAME_HEADER_BYTES>() else { break };
            let length = u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize;
            if head[3] == HEADERS {
                let Some(payload) = rest.get(..length.min(SEARCHED_BYTES)) else { break };
                if let Some((replaced_bytes, amended)) = amend(head, length, payload) {
                    output.extend_from_slice(&input[copied..position]);
                    output.extend(amended);
                    copied = position + replaced_bytes;
                }
            }
            self.passing = FRAME_HEADER_BYTES + length;
        }

        let is_unchanged = joined.is_empty() && copied == 0 && position == input.len();
        if is_unchanged {
            return None;
        }
        output.extend_from_slice(&input[copied..position]);
        self.held = input[position..].to_vec();
        Some(output)
    }
}

/// Takes the start of a HEADERS frame. If its authority is irregular, returns the number of bytes up to the end of that
/// value, and their replacement.
fn amend(head: &[u8; FRAME_HEADER_BYTES], length: usize, payload: &[u8]) -> Option<(usize, Vec<u8>)> {
    // The header block lies between two optional fields and the padding.
    let flags = head[4];
    let mut block_start = 0;
    let mut padding = 0;
    if flags & PADDED != 0 {
        padding = usize::from(*payload.first()?);
        block_start += 1;
    }
    if flags & PRIORITY != 0 {
        block_start += PRIORITY_BYTES;
    }
    let block_end = length.checked_sub(padding)?.min(payload.len());
    let mut block = payload.get(block_start..block_end)?;

    skip_to_authority(&mut block)?;
    let value_start = block_end - block.len();
    let value = Literal::take(&mut block)?.decode()?;
    let value_end = block_end - block.len();
    if Authority::try_from(&*value).is_ok() {
        return None;
    }

    let dashes = dashes(value.len());
    debug_assert_eq!(
        Literal::take(&mut &dashes[..]).map(|literal| literal.bytes.len()),
        Some(value.len()),
        "the replacement must have the decoded length of the authority, or the HPACK tables diverge"
    );

    // The dashes have no Huffman code, so the frame's length may change. It must still fit in three bytes.
    let new_length = u32::try_from(length - (value_end - value_start) + dashes.len()).ok()?;
    let [0, length_field @ ..] = new_length.to_be_bytes() else { return None };
    let amended = [&length_field, &head[length_field.len()..], &payload[..value_start], &dashes].concat();
    Some((FRAME_HEADER_BYTES + value_end, amended))
}

/// Advances a header block to the literal value of its authority. A value from the table was judged when it was added.
fn skip_to_authority(block: &mut &[u8]) -> Option<()> {
    loop {
        let (prefix_bits, has_value) = match block.first()? {
            0x80.. => (7, false), // An indexed field.
            0x40.. => (6, true),  // A literal that is added to the table.
            0x20.. => (5, false), // A new size of the table.
            _ => (4, true),       // A literal that is not added.
        };
        let index = take_integer(block, prefix_bits)?;
        if !has_value {
            continue;
        }
        // The index 0 means that the name follows as a literal.
        let is_authority = if index == 0 { Literal::take(block)?.is_authority() } else { index == NAME_INDEX };
        if is_authority {
            return Some(());
        }
        let _other_value = Literal::take(block)?;
    }
}

/// Takes an HPACK integer that starts in the low bits of the first byte.
fn take_integer(block: &mut &[u8], prefix_bits: u8) -> Option<usize> {
    let full = (1 << prefix_bits) - 1;
    let mut value = usize::from(*block.split_off_first()?) & full;
    if value < full {
        return Some(value);
    }
    // The rest follows in groups of seven bits. The highest bit of a byte says whether another one follows.
    for shift in [0, 7, 14, 21] {
        let byte = block.split_off_first()?;
        value += usize::from(byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Some(value);
        }
    }
    None
}

/// Returns the HPACK string of this many dashes.
fn dashes(count: usize) -> Vec<u8> {
    // The length comes first, in the form that `take_integer` reads, with a prefix of seven bits.
    let mut string = vec![count.min(0x7f) as u8];
    if let Some(mut rest) = count.checked_sub(0x7f) {
        while rest >= 0x80 {
            string.push(rest as u8 | 0x80);
            rest >>= 7;
        }
        string.push(rest as u8);
    }
    string.resize(string.len() + count, b'-');
    string
}

/// An HPACK string.
struct Literal<'a> {
    is_huffman: bool,
    bytes: &'a [u8],
}

impl<'a> Literal<'a> {
    fn take(block: &mut &'a [u8]) -> Option<Self> {
        let is_huffman = block.first()? & 0x80 != 0;
        let length = take_integer(block, 7)?;
        Some(Literal { is_huffman, bytes: block.split_off(..length)? })
    }

    fn is_authority(&self) -> bool {
        self.bytes.len() <= NAME.len() && self.decode().is_some_and(|name| name == NAME)
    }

    /// Returns `None` if the code is invalid or has a character that [`HUFFMAN`] lacks.
    fn decode(&self) -> Option<Cow<'a, [u8]>> {
        if !self.is_huffman {
            return Some(Cow::Borrowed(self.bytes));
        }

        let mut text = Vec::new();
        // The number of bits since the last character.
        let mut bits = 0;
        // The position of those bits among the codes and prefixes of their length. The codes come first.
        let mut rank = 0;
        let mut are_all_ones = true;
        for bit in self.bytes.iter().flat_map(|byte| (0..8).rev().map(move |shift| (byte >> shift) & 1)) {
            let characters = HUFFMAN.get(bits)?;
            rank = 2 * rank + usize::from(bit);
            if let Some(character) = characters.get(rank) {
                text.push(*character);
                bits = 0;
                rank = 0;
                are_all_ones = true;
            } else {
                bits += 1;
                rank -= characters.len();
                are_all_ones &= bit == 1;
            }
        }

        // Only padding may be left, which is up to seven ones.
        if bits < 8 && are_all_ones { Some(Cow::Owned(text)) } else { None }
    }
}
