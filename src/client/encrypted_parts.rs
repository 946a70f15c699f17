//! A stream that is encrypted in parts, for archives and for temporary lists of keys.
//!
//! ```text
//!   part | part | ... | empty part
//!   part    size of the content, little-endian 4 | encrypted content | tag 16
//! ```
//!
//! The empty part marks the end, so a truncated stream never looks complete. Every part also authenticates the header
//! that precedes the stream. A reader gets no byte of a part before its tag has been verified.

use std::io::{self, ErrorKind, Read, Write};

use crate::encryption::{Cipher, TAG_SIZE, part_nonce};

/// Maximum size of a part's content, in bytes.
const PART_SIZE_MAX: usize = 64 << 10;

pub(super) struct PartEncryptor {
    cipher: Cipher,
    head: Vec<u8>,
    count: u64,
    buffer: Vec<u8>,
    /// A part that followed a torn one would make a truncated stream look modified.
    has_failed: bool,
}

impl PartEncryptor {
    /// `cipher` must be new. `head` is written before the first part, and is not encrypted.
    pub(super) fn new(cipher: Cipher, head: Vec<u8>) -> Self {
        Self {
            cipher,
            head,
            count: 0,
            buffer: Vec::new(),
            has_failed: false,
        }
    }

    /// Like [`Write::write`]. Each call makes a part, so the caller should have a buffer.
    pub(super) fn write(&mut self, out: impl Write, content: &[u8]) -> io::Result<usize> {
        let size = content.len().min(PART_SIZE_MAX);
        if size > 0 {
            self.write_part(out, &content[..size])?;
        }
        Ok(size)
    }

    pub(super) fn write_end(&mut self, out: impl Write) -> io::Result<()> {
        self.write_part(out, &[])
    }

    fn write_part(&mut self, mut out: impl Write, content: &[u8]) -> io::Result<()> {
        if self.has_failed {
            return Err(io::Error::other("an earlier write has failed"));
        }
        let buffer = &mut self.buffer;
        buffer.clear();
        if self.count == 0 {
            buffer.extend_from_slice(&self.head);
        }
        let size = u32::try_from(content.len()).expect("at most PART_SIZE_MAX");
        buffer.extend_from_slice(&size.to_le_bytes());
        let begin = buffer.len();
        buffer.extend_from_slice(content);
        self.cipher
            .seal(part_nonce(self.count), &self.head, buffer, begin);
        self.count += 1;
        let written = out.write_all(buffer);
        self.has_failed = written.is_err();
        written
    }

    pub(super) fn into_decryptor(self) -> PartDecryptor {
        PartDecryptor::new(self.cipher, self.head)
    }
}

pub(super) struct PartDecryptor {
    cipher: Cipher,
    head: Vec<u8>,
    count: u64,
    /// The content of the current part is `buffer[start..end]`, without what has been consumed.
    buffer: Vec<u8>,
    start: usize,
    end: usize,
}

impl PartDecryptor {
    /// The caller has read `head` from the input.
    pub(super) fn new(cipher: Cipher, head: Vec<u8>) -> Self {
        Self {
            cipher,
            head,
            count: 0,
            buffer: Vec::new(),
            start: 0,
            end: 0,
        }
    }

    /// Like [`io::BufRead::fill_buf`]. Fails with `UnexpectedEof` if the stream is truncated, and with `InvalidData` if
    /// it was modified.
    pub(super) fn fill(&mut self, input: impl Read) -> io::Result<&[u8]> {
        if self.start == self.end && !self.has_ended() {
            self.end = self.read_part(input)?;
            self.start = 0;
            self.count += 1;
        }
        Ok(&self.buffer[self.start..self.end])
    }

    pub(super) fn consume(&mut self, size: usize) {
        self.start += size;
    }

    /// The caller must return the input to the first part.
    pub(super) fn rewind(&mut self) {
        self.count = 0;
        self.start = 0;
        self.end = 0;
    }

    fn has_ended(&self) -> bool {
        self.count > 0 && self.end == 0
    }

    /// Decrypts the next part into the buffer, and returns its size.
    fn read_part(&mut self, mut input: impl Read) -> io::Result<usize> {
        let modified = || {
            io::Error::new(
                ErrorKind::InvalidData,
                "the encrypted data is damaged or was modified",
            )
        };
        let mut size = [0; 4];
        input.read_exact(&mut size)?;
        let size = u32::from_le_bytes(size) as usize;
        if size > PART_SIZE_MAX {
            return Err(modified());
        }
        if self.buffer.len() < size + TAG_SIZE {
            self.buffer = vec![0; size + TAG_SIZE];
        }
        let part = &mut self.buffer[..size + TAG_SIZE];
        input.read_exact(part)?;
        let opened = self.cipher.open(part_nonce(self.count), &self.head, part);
        opened.ok_or_else(modified)
    }
}
