//! The daemon's use of `-o ext_key_file`: loads the key, and encrypts snapshots. The cipher is in `src/encryption.rs`.
//!
//! Format of an encrypted snapshot:
//!
//! ```text
//!   magic 16 | salt 32 | id of the key 16 | part | part | ...
//!   part    encrypted content, 64 KiB except in the last part | tag 16
//! ```

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use crate::config::Config;
pub(crate) use crate::encryption::StorageSecret;
use crate::encryption::{Cipher, EXACT_KEY, KeyId, TAG_SIZE, part_nonce};
use crate::start_error::StartError;
use crate::util::atomic_file;

/// Error text for data whose key was not derived from the configured secret.
const OTHER_KEY: &str = "it is encrypted; set -o ext_key_file to the key that it was written \
    with, or remove the file";

const MAGIC: &[u8; 16] = b"larder aes 0001\n";

/// Size of the file header: magic, salt and key id.
const HEAD_SIZE: usize = MAGIC.len() + KeyId::SIZE;

/// Plaintext bytes per encrypted part of a file.
const PART_SIZE: usize = 64 << 10;

const SEALED_PART_SIZE: u64 = (PART_SIZE + TAG_SIZE) as u64;

impl StorageSecret {
    /// Reads the key file. `None` if none is configured.
    pub(crate) fn load(config: &Config) -> Result<Option<Arc<Self>>, StartError> {
        let Some(path) = &config.storage_key_file else {
            return Ok(None);
        };
        let secret =
            Self::read(path).map_err(|error| StartError::file("-o ext_key_file", path, error))?;
        if atomic_file::is_world_readable(path) {
            let path = path.display();
            log::warn!("all users of this host can read the key, run chmod o=  file={path}");
        }
        Ok(Some(Arc::new(secret)))
    }

    /// Derives the key with this id. Fails if there is no secret, or if the key came from a different one.
    pub(crate) fn find_cipher(secret: Option<&Self>, id: &KeyId) -> io::Result<Cipher> {
        let secret = secret.ok_or_else(|| io::Error::other(OTHER_KEY))?;
        let cipher = secret.cipher_with(id);
        cipher.ok_or_else(|| io::Error::other(format!("{OTHER_KEY}; {EXACT_KEY}")))
    }
}

/// The header of a file that is encrypted with this cipher.
pub(crate) fn head_of(cipher: &Cipher) -> Vec<u8> {
    [&MAGIC[..], &cipher.id.to_bytes()].concat()
}

/// The plaintext of one part of a file. Any thread can encrypt and write it.
#[derive(Default)]
pub(crate) struct Part {
    number: u64,
    bytes: Vec<u8>,
}

impl Part {
    /// Appends plaintext to the last part of a file, and returns the parts that it has completed.
    pub(crate) fn add(&mut self, mut content: &[u8]) -> Vec<Self> {
        let mut complete = Vec::new();
        while let Some(piece) = content.split_off(..PART_SIZE - self.bytes.len()) {
            self.bytes.extend_from_slice(piece);
            let next = Self {
                number: self.number + 1,
                bytes: Vec::with_capacity(PART_SIZE + TAG_SIZE),
            };
            complete.push(std::mem::replace(self, next));
        }
        self.bytes.extend_from_slice(content);
        complete
    }

    pub(crate) fn write(mut self, cipher: &Cipher, file: &File) -> io::Result<()> {
        cipher.seal(part_nonce(self.number), &[], &mut self.bytes, 0);
        file.write_all_at(
            &self.bytes,
            HEAD_SIZE as u64 + self.number * SEALED_PART_SIZE,
        )
    }
}

/// Reads the plaintext of an encrypted file.
pub(crate) struct PartReader {
    file: File,
    cipher: Cipher,
    /// Number of encrypted bytes after the file header.
    sealed_size: u64,
    position: u64,
    /// Number and content of the part that was read last.
    current: Option<(u64, Vec<u8>)>,
}

/// Derives the key of an encrypted file. `None` if the file is not encrypted. Fails if there is no secret, or if the
/// file was written with a different one.
pub(crate) fn cipher_of(file: &File, secret: Option<&StorageSecret>) -> io::Result<Option<Cipher>> {
    let mut head = [0; HEAD_SIZE];
    match file.read_exact_at(&mut head, 0) {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
        other => other?,
    }
    let Some(id) = head.strip_prefix(MAGIC).and_then(KeyId::from_bytes) else {
        return Ok(None);
    };
    StorageSecret::find_cipher(secret, &id).map(Some)
}

impl PartReader {
    pub(crate) fn new(file: File, cipher: Cipher) -> io::Result<Self> {
        Ok(Self {
            sealed_size: file.metadata()?.len().saturating_sub(HEAD_SIZE as u64),
            file,
            cipher,
            position: 0,
            current: None,
        })
    }

    /// Size of the plaintext.
    fn size(&self) -> u64 {
        let parts = self.sealed_size.div_ceil(SEALED_PART_SIZE);
        self.sealed_size.saturating_sub(parts * TAG_SIZE as u64)
    }

    fn part(&mut self, number: u64) -> io::Result<&[u8]> {
        if self.current.as_ref().is_none_or(|(at, _)| *at != number) {
            let at = number * SEALED_PART_SIZE;
            let size = self.sealed_size.saturating_sub(at).min(SEALED_PART_SIZE);
            let mut part = vec![0; usize::try_from(size).expect("at most SEALED_PART_SIZE")];
            self.file.read_exact_at(&mut part, HEAD_SIZE as u64 + at)?;
            let size = self.cipher.open(part_nonce(number), &[], &mut part);
            let damaged = || io::Error::other("an encrypted part was changed");
            part.truncate(size.ok_or_else(damaged)?);
            self.current = Some((number, part));
        }
        Ok(self.current.as_ref().map_or(&[], |(_, part)| part))
    }
}

impl Read for PartReader {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        if self.position >= self.size() || out.is_empty() {
            return Ok(0);
        }
        let offset = usize::try_from(self.position % PART_SIZE as u64).expect("below PART_SIZE");
        let part = self.part(self.position / PART_SIZE as u64)?;
        let rest = part.get(offset..).unwrap_or_default();
        let size = rest.len().min(out.len());
        out[..size].copy_from_slice(&rest[..size]);
        self.position += size as u64;
        Ok(size)
    }
}

impl Seek for PartReader {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        let position = match to {
            SeekFrom::Start(position) => Some(position),
            SeekFrom::End(offset) => self.size().checked_add_signed(offset),
            SeekFrom::Current(offset) => self.position.checked_add_signed(offset),
        };
        self.position = position.ok_or(io::ErrorKind::InvalidInput)?;
        Ok(self.position)
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    fn secret(text: &[u8]) -> StorageSecret {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        file.write_all(text).unwrap();
        StorageSecret::read(file.path()).unwrap()
    }

    fn encrypted(secret: &StorageSecret, content: &[u8]) -> File {
        let mut file = tempfile::tempfile().unwrap();
        let cipher = secret.new_cipher().unwrap();
        file.write_all(&head_of(&cipher)).unwrap();
        let mut last = Part::default();
        let mut parts: Vec<_> = content
            .chunks(50_000)
            .flat_map(|some| last.add(some))
            .collect();
        parts.push(last);
        for part in parts.into_iter().rev() {
            part.write(&cipher, &file).unwrap();
        }
        file
    }

    fn open(file: &File, secret: &StorageSecret) -> Option<PartReader> {
        let cipher = cipher_of(file, Some(secret)).ok()?;
        let reader = PartReader::new(file.try_clone().unwrap(), cipher.unwrap());
        Some(reader.unwrap())
    }

    #[test]
    fn an_encrypted_file_is_read_as_written() {
        let right = secret(&[1; 32]);
        let wrong = secret(&[2; 32]);
        for size in [0, 1, PART_SIZE - 1, PART_SIZE, PART_SIZE + 1, 300_000] {
            let content: Vec<u8> = (0..size)
                .map(|at| u8::try_from(at * 7 % 251).unwrap())
                .collect();
            let file = encrypted(&right, &content);
            assert!(open(&file, &wrong).is_none());
            let mut reader = open(&file, &right).unwrap();
            let mut all = Vec::new();
            reader.read_to_end(&mut all).unwrap();
            assert_eq!(all, content, "{size}");
            assert_eq!(reader.seek(SeekFrom::End(0)).unwrap(), size as u64);
            reader.seek(SeekFrom::Start(size as u64 / 2)).unwrap();
            all.clear();
            reader.read_to_end(&mut all).unwrap();
            assert_eq!(all, content[size / 2..], "{size}");
        }
    }

    #[test]
    fn a_changed_part_is_an_error() {
        let secret = secret(&[1; 32]);
        let file = encrypted(&secret, &vec![0; 200_000]);
        let size = file.metadata().unwrap().len();
        let text = b"0000000000";
        assert!(size > 200_000);
        file.write_all_at(text, size - 100).unwrap();
        let mut all = Vec::new();
        let mut reader = open(&file, &secret).unwrap();
        assert!(reader.read_to_end(&mut all).is_err());
        assert_eq!(all.len(), 3 * PART_SIZE);
    }
}
