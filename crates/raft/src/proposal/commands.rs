//! The framed commands of one log entry. The batcher frames them once. The log, the followers and
//! the state machine get the same bytes without a copy.
//!
//! ```text
//!  ┌─────────────────┬────────────┬───────────────┐
//!  │ request_id: u64 │ length: u32│ command bytes │ … repeated, integers little-endian
//!  └─────────────────┴────────────┴───────────────┘
//! ```
//! Example: request 7 with the command `ab` is `07 00 00 00 00 00 00 00  02 00 00 00  61 62`.

use std::fmt;

use bytes::{Buf, BufMut, Bytes, BytesMut};

/// Size of the header before each command in an entry: an 8-byte request ID and a 4-byte length.
pub(crate) const FRAME_HEADER_BYTES: usize = 8 + 4;

/// The commands of one log entry, in the order in which they were proposed. Each is stored as a frame: a
/// request ID, a length and the command's bytes.
///
/// [`Commands::decode`] validates the frames of untrusted bytes, so iterating never fails.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Commands {
    framed: Bytes,
}

impl Commands {
    /// Reads framed bytes from a peer or the log. Returns `None` if the frames do not fill the
    /// bytes exactly.
    pub fn decode(framed: Bytes) -> Option<Commands> {
        let mut rest: &[u8] = &framed;
        while !rest.is_empty() {
            if rest.len() < FRAME_HEADER_BYTES {
                return None;
            }
            rest.advance(8);
            let length = rest.get_u32_le() as usize;
            if rest.len() < length {
                return None;
            }
            rest.advance(length);
        }
        Some(Commands { framed })
    }

    /// The framed bytes, as they are stored and sent.
    pub fn as_bytes(&self) -> &Bytes {
        &self.framed
    }

    /// Iterates over request IDs and commands. The commands are slices of the entry's bytes.
    pub fn iter(&self) -> CommandIter {
        CommandIter { rest: self.framed.clone() }
    }

    pub(crate) fn is_single(&self) -> bool {
        let mut commands = self.iter();
        commands.next().is_some() && commands.next().is_none()
    }

    /// Returns the first request ID, which identifies the batch, or `None` if there is no command.
    pub(crate) fn first_id(&self) -> Option<u64> {
        self.framed.first_chunk().copied().map(u64::from_le_bytes)
    }

    pub fn request_ids(&self) -> Vec<u64> {
        self.iter().map(|(request_id, _)| request_id).collect()
    }

    /// Removes the commands whose request IDs `is_removed` selects, and returns those IDs.
    pub(crate) fn remove(&mut self, is_removed: impl Fn(u64) -> bool) -> Vec<u64> {
        let ids: Vec<u64> = self.iter().map(|(id, _)| id).filter(|id| is_removed(*id)).collect();
        if !ids.is_empty() {
            let mut builder = CommandsBuilder::default();
            let mut ids_to_skip = ids.iter().peekable();
            for (id, command) in self.iter() {
                if ids_to_skip.next_if_eq(&&id).is_none() {
                    builder.push(id, &command);
                }
            }
            *self = builder.finish();
        }
        ids
    }
}

impl IntoIterator for &Commands {
    type Item = (u64, Bytes);
    type IntoIter = CommandIter;

    fn into_iter(self) -> CommandIter {
        self.iter()
    }
}

impl fmt::Debug for Commands {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes of commands", self.framed.len())
    }
}

impl fmt::Display for Commands {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// Yields `(request_id, command)`; see [`Commands::iter`].
pub struct CommandIter {
    rest: Bytes,
}

impl Iterator for CommandIter {
    type Item = (u64, Bytes);

    fn next(&mut self) -> Option<(u64, Bytes)> {
        if self.rest.len() < FRAME_HEADER_BYTES {
            debug_assert!(self.rest.is_empty(), "the frames were not validated");
            return None;
        }
        let request_id = self.rest.get_u64_le();
        let length = (self.rest.get_u32_le() as usize).min(self.rest.len());
        Some((request_id, self.rest.split_to(length)))
    }
}

#[derive(Default)]
pub(crate) struct CommandsBuilder {
    framed: BytesMut,
    count: usize,
}

impl CommandsBuilder {
    pub(crate) fn with_capacity(bytes: usize) -> CommandsBuilder {
        CommandsBuilder { framed: BytesMut::with_capacity(bytes), count: 0 }
    }

    /// Appends a command. The server limits commands to far less than 4 GiB.
    pub(crate) fn push(&mut self, request_id: u64, command: &[u8]) {
        let length = u32::try_from(command.len()).expect("a command is far below 4 GiB");
        self.framed.put_u64_le(request_id);
        self.framed.put_u32_le(length);
        self.framed.put_slice(command);
        self.count += 1;
    }

    pub(crate) fn count(&self) -> usize {
        self.count
    }

    pub(crate) fn finish(self) -> Commands {
        Commands { framed: self.framed.freeze() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn framed(commands: &[(u64, &[u8])]) -> Commands {
        let mut builder = CommandsBuilder::with_capacity(64);
        for (request_id, command) in commands {
            builder.push(*request_id, command);
        }
        builder.finish()
    }

    #[test]
    fn framing_is_as_documented_and_reads_back() {
        let commands = framed(&[(7, b"ab")]);
        assert_eq!(commands.as_bytes().as_ref(), b"\x07\0\0\0\0\0\0\0\x02\0\0\0ab");
        let commands = framed(&[(1, b""), (2, b"x"), (u64::MAX, &[9; 300])]);
        let back = Commands::decode(commands.as_bytes().clone()).expect("whole frames");
        let pairs: Vec<_> = back.iter().collect();
        assert_eq!(pairs.len(), 3);
        assert_eq!(pairs[1], (2, Bytes::from_static(b"x")));
        assert_eq!(pairs[2].1.len(), 300);
        assert_eq!(back.request_ids(), [1, 2, u64::MAX]);
    }

    #[test]
    fn torn_frames_are_refused() {
        let commands = framed(&[(1, b"abc"), (2, b"defg")]);
        let bytes = commands.as_bytes();
        let boundary = FRAME_HEADER_BYTES + 3;
        for cut in 1..bytes.len() {
            let decoded = Commands::decode(bytes.slice(..cut));
            assert_eq!(decoded.is_some(), cut == boundary, "cut at {cut}");
        }
    }
}
