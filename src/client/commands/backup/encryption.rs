//! The outer layer of an encrypted archive, around the records or their gzip stream.
//!
//! ```text
//!   magic 16 | salt 32 | id of the key 16 | size of the path, little-endian 2 | path of the key | parts
//! ```
//!
//! `src/client/encrypted_parts.rs` has the format of the parts. Several archives can follow each other.

use std::ffi::OsStr;
use std::io::{self, BufRead, ErrorKind, Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use super::archive_key::{ArchiveKey, shown_path};
use crate::client::encrypted_parts::{PartDecryptor, PartEncryptor};
use crate::encryption::{EXACT_KEY, KeyId};

const MAGIC: &[u8; 16] = b"larder dump 001\n";

/// Looks at the first byte, which is all that a pipe may have delivered. No unencrypted archive starts with it.
pub(super) fn is_encrypted(input: &mut impl BufRead) -> io::Result<bool> {
    Ok(input.fill_buf()?.first() == MAGIC.first())
}

/// Begins an archive, with a new salt.
pub(super) fn new_encryptor(key: &ArchiveKey) -> io::Result<PartEncryptor> {
    let cipher = key.secret.new_cipher()?;
    let path = key.path.as_os_str().as_bytes();
    let size = u16::try_from(path.len()).map_err(io::Error::other)?;
    let head = [&MAGIC[..], &cipher.id.to_bytes(), &size.to_le_bytes(), path].concat();
    Ok(PartEncryptor::new(cipher, head))
}

/// Where an archive is written, with or without encryption.
pub(super) struct ArchiveOutput<'a, W> {
    pub(super) out: W,
    pub(super) encryptor: Option<&'a mut PartEncryptor>,
}

impl<W: Write> ArchiveOutput<'_, W> {
    /// Marks an encrypted archive as complete.
    pub(super) fn finish(&mut self) -> io::Result<()> {
        if let Some(encryptor) = &mut self.encryptor {
            encryptor.write_end(&mut self.out)?;
        }
        self.out.flush()
    }
}

impl<W: Write> Write for ArchiveOutput<'_, W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match &mut self.encryptor {
            Some(encryptor) => encryptor.write(&mut self.out, bytes),
            None => self.out.write(bytes),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

/// Reads the contents of encrypted archives. Fails with `UnexpectedEof` if the input is truncated, and with
/// `InvalidData` if it was modified.
pub(super) struct DecryptingReader<'a, R> {
    input: R,
    /// `None` uses the key that the archive names.
    key: Option<&'a ArchiveKey>,
    /// `None` while a header must follow.
    parts: Option<PartDecryptor>,
}

impl<'a, R: BufRead> DecryptingReader<'a, R> {
    pub(super) fn new(input: R, key: Option<&'a ArchiveKey>) -> Self {
        Self {
            input,
            key,
            parts: None,
        }
    }

    fn read_head(&mut self) -> io::Result<PartDecryptor> {
        let mut magic = Vec::new();
        (&mut self.input)
            .take(MAGIC.len() as u64)
            .read_to_end(&mut magic)?;
        if !MAGIC.starts_with(&magic) {
            let words = "not an archive of `larder dump`, or its header is damaged";
            return Err(io::Error::new(ErrorKind::InvalidData, words));
        }
        let mut id = [0; KeyId::SIZE];
        self.input.read_exact(&mut id)?;
        let mut size = [0; 2];
        self.input.read_exact(&mut size)?;
        let mut path = vec![0; u16::from_le_bytes(size).into()];
        self.input.read_exact(&mut path)?;
        let head = [&magic[..], &id, &size, &path].concat();
        let reported;
        let key = match self.key {
            Some(key) => key,
            None => {
                reported = read_reported(Path::new(OsStr::from_bytes(&path)))?;
                &reported
            }
        };
        let cipher = KeyId::from_bytes(&id).and_then(|id| key.secret.cipher_with(&id));
        let cipher = cipher.ok_or_else(|| {
            io::Error::other(format!(
                "the archive was not encrypted with the key in {}; name its key with --key-file FILE; \
                 {EXACT_KEY}",
                shown_path(&key.path)
            ))
        })?;
        Ok(PartDecryptor::new(cipher, head))
    }
}

fn read_reported(path: &Path) -> io::Result<ArchiveKey> {
    ArchiveKey::reported(path).map_err(|error| {
        io::Error::other(format!(
            "the archive is encrypted, and its key {} cannot be read here: {error}. Name a copy with --key-file FILE",
            shown_path(path)
        ))
    })
}

impl<R: BufRead> BufRead for DecryptingReader<'_, R> {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        loop {
            let Some(parts) = &mut self.parts else {
                self.parts = Some(self.read_head()?);
                continue;
            };
            if !parts.fill(&mut self.input)?.is_empty() || self.input.fill_buf()?.is_empty() {
                break;
            }
            self.parts = None;
        }
        let parts = self.parts.as_mut().expect("the loop has read a header");
        parts.fill(&mut self.input)
    }

    fn consume(&mut self, size: usize) {
        if let Some(parts) = &mut self.parts {
            parts.consume(size);
        }
    }
}

impl<R: BufRead> Read for DecryptingReader<'_, R> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let size = self.fill_buf()?.read(out)?;
        self.consume(size);
        Ok(size)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn new_key(byte: u8) -> ArchiveKey {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, [byte; 32]).unwrap();
        ArchiveKey::named(file.path()).unwrap()
    }

    fn encrypted(key: &ArchiveKey, parts: &[&[u8]]) -> Vec<u8> {
        let mut encryptor = new_encryptor(key).unwrap();
        let mut output = ArchiveOutput {
            out: Vec::new(),
            encryptor: Some(&mut encryptor),
        };
        for part in parts {
            output.write_all(part).unwrap();
        }
        output.finish().unwrap();
        output.out
    }

    /// What a reader gets, and how the input ends.
    fn decrypted(key: &ArchiveKey, bytes: &[u8]) -> (Vec<u8>, Result<(), ErrorKind>) {
        let mut content = Vec::new();
        let end = DecryptingReader::new(bytes, Some(key)).read_to_end(&mut content);
        (content, end.map(drop).map_err(|error| error.kind()))
    }

    #[test]
    fn archives_in_a_row_are_read_whole_and_only_with_their_key() {
        let key = new_key(1);
        let large = vec![7; 200_000];
        let archives = [
            encrypted(&key, &[b"a", &large]),
            encrypted(&key, &[]),
            encrypted(&key, &[b"b"]),
        ];
        let content = [b"a", &large[..], b"b"].concat();
        assert_eq!(decrypted(&key, &archives.concat()), (content, Ok(())));
        assert_eq!(
            decrypted(&new_key(2), &archives[0]),
            (Vec::new(), Err(ErrorKind::Other))
        );
    }

    #[test]
    fn every_truncation_and_modification_is_an_error_and_yields_no_wrong_byte() {
        let key = new_key(1);
        let whole = encrypted(&key, &[b"one", b"two"]);
        for size in 0..whole.len() {
            let (content, end) = decrypted(&key, &whole[..size]);
            assert!(b"onetwo".starts_with(&content));
            assert_eq!(end, Err(ErrorKind::UnexpectedEof), "{size} bytes");
        }
        let flipped = (0..8 * whole.len()).map(|bit| {
            let mut bytes = whole.clone();
            bytes[bit / 8] ^= 1 << (bit % 8);
            bytes
        });
        let (head, parts) = whole.split_at(whole.len() - 23 - 23 - 20);
        let [one, two, end] = [&parts[..23], &parts[23..46], &parts[46..]];
        let rearranged = [
            [head, two, one, end].concat(),
            [head, one, end].concat(),
            [head, one, one, two, end].concat(),
            [&whole[..], b"ms a 1\r\nv\r\nmn\r\n"].concat(),
        ];
        for bytes in flipped.chain(rearranged) {
            let (content, end) = decrypted(&key, &bytes);
            assert!(b"onetwo".starts_with(&content) && end.is_err(), "{bytes:?}");
        }
    }
}
