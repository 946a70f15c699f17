//! Encryption of items on disk with AES-256-GCM: values on flash, snapshots and archives.
//!
//! Each snapshot and each archive has its own random salt, and the flash tier gets a new one whenever it starts empty.
//! The key is derived from the salt and the secret in the key file, so a nonce only has to be unique among the data
//! that shares a salt.

use std::io;
use std::path::Path;

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use aws_lc_rs::hkdf::{HKDF_SHA256, Salt};
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use crate::util::atomic_file;

/// Minimum size of the key file, in bytes.
const SECRET_SIZE_MIN: usize = 32;

/// Maximum size of the key file, in bytes.
const SECRET_SIZE_MAX: u64 = 4096;

/// Ends the errors about a wrong key. A password manager or an editor can change the line end of a key that is text.
/// Trimming it is no cure, because a random key can end with those bytes too.
pub(crate) const EXACT_KEY: &str = "every byte of a key counts, including spaces and line ends";

pub(crate) const TAG_SIZE: usize = 16;

pub(crate) const NONCE_SIZE: usize = 12;

/// The contents of a key file.
#[derive(Clone)]
pub(crate) struct StorageSecret(Zeroizing<Vec<u8>>);

/// Identifies an encryption key without revealing it.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct KeyId {
    salt: [u8; 32],
    id: [u8; 16],
}

/// The key derived for one salt.
pub(crate) struct Cipher {
    key: LessSafeKey,
    pub(crate) id: KeyId,
}

impl StorageSecret {
    pub(crate) fn read(path: &Path) -> io::Result<Self> {
        let secret = Zeroizing::new(atomic_file::read(path, SECRET_SIZE_MAX)?);
        if secret.len() < SECRET_SIZE_MIN {
            return Err(io::Error::other(format!(
                "a key needs at least {SECRET_SIZE_MIN} bytes; create one: openssl rand -out FILE 32"
            )));
        }
        Ok(Self(secret))
    }

    /// A secret for data that nobody needs after this process has exited.
    #[cfg(feature = "client")]
    pub(crate) fn random() -> io::Result<Self> {
        let mut secret = Zeroizing::new(vec![0; SECRET_SIZE_MIN]);
        getrandom::fill(&mut secret).map_err(io::Error::other)?;
        Ok(Self(secret))
    }

    /// Derives the key for a salt.
    fn cipher(&self, salt: [u8; 32]) -> io::Result<Cipher> {
        let secret = Salt::new(HKDF_SHA256, &salt).extract(&self.0);
        let derive = |purpose: &[u8]| {
            let mut derived = Zeroizing::new([0; 32]);
            let filled = secret
                .expand(&[purpose], HKDF_SHA256)
                .and_then(|key| key.fill(&mut *derived));
            filled.map(|()| derived)
        };
        let keys = derive(b"key").and_then(|key| {
            let key = UnboundKey::new(&AES_256_GCM, &*key)?;
            Ok((key, derive(b"id")?))
        });
        let (key, derived) = keys.map_err(|_| io::Error::other("the key cannot be derived"))?;
        let mut id = [0; 16];
        id.copy_from_slice(&derived[..16]);
        Ok(Cipher {
            key: LessSafeKey::new(key),
            id: KeyId { salt, id },
        })
    }

    pub(crate) fn new_cipher(&self) -> io::Result<Cipher> {
        let mut salt = [0; 32];
        getrandom::fill(&mut salt).map_err(io::Error::other)?;
        self.cipher(salt)
    }

    /// Derives the key with this id. `None` if it came from another secret.
    pub(crate) fn cipher_with(&self, id: &KeyId) -> Option<Cipher> {
        self.cipher(id.salt).ok().filter(|cipher| cipher.id == *id)
    }
}

impl KeyId {
    /// Size in a file header, in bytes.
    pub(crate) const SIZE: usize = 48;

    pub(crate) fn to_bytes(self) -> Vec<u8> {
        [&self.salt[..], &self.id].concat()
    }

    /// `None` unless there are exactly [`Self::SIZE`] bytes.
    pub(crate) fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let (salt, id) = bytes.split_first_chunk()?;
        Some(Self {
            salt: *salt,
            id: id.try_into().ok()?,
        })
    }
}

impl Cipher {
    /// Encrypts `content[begin..]` in place and appends the tag. `head` is authenticated but not encrypted. A nonce
    /// must never be used twice.
    pub(crate) fn seal(
        &self,
        nonce: [u8; NONCE_SIZE],
        head: &[u8],
        content: &mut Vec<u8>,
        begin: usize,
    ) {
        let nonce = Nonce::assume_unique_for_key(nonce);
        let sealed = &mut content[begin..];
        match self
            .key
            .seal_in_place_separate_tag(nonce, Aad::from(head), sealed)
        {
            Ok(tag) => content.extend_from_slice(tag.as_ref()),
            // Sealing fails only for inputs of many gigabytes.
            Err(_) => content.truncate(begin),
        }
    }

    /// Decrypts `content`, which ends with the tag, in place. Returns the plaintext size, or `None` if
    /// the data was modified.
    pub(crate) fn open(
        &self,
        nonce: [u8; NONCE_SIZE],
        head: &[u8],
        content: &mut [u8],
    ) -> Option<usize> {
        let nonce = Nonce::assume_unique_for_key(nonce);
        let opened = self.key.open_in_place(nonce, Aad::from(head), content);
        opened.ok().map(|opened| opened.len())
    }
}

/// The nonce of a file's part is its number, so parts cannot be reordered.
pub(crate) fn part_nonce(part: u64) -> [u8; NONCE_SIZE] {
    let mut nonce = [0; NONCE_SIZE];
    nonce[..8].copy_from_slice(&part.to_le_bytes());
    nonce
}
