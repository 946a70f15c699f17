//! SCRAM-SHA-256 (RFC 5802, RFC 7677): key derivation, shared by the server (`auth::scram`) and the client
//! (`client::connection::scram`).

use std::borrow::Cow;
use std::num::NonZeroU32;

use aws_lc_rs::{digest, hmac, pbkdf2};
use subtle::ConstantTimeEq;
use zeroize::Zeroizing;

pub const DIGEST_SIZE: usize = 32;

pub type Digest = [u8; DIGEST_SIZE];

pub const MECHANISM: &str = "SCRAM-SHA-256";

/// The minimum iteration count that RFC 7677 recommends.
pub const ITERATIONS_MIN: u32 = 4096;

/// Limits the work that the peer can demand to about a second of CPU time.
pub const ITERATIONS_MAX: u32 = 1_000_000;

/// `SaltedPassword` of RFC 5802. Takes milliseconds or more.
pub fn salted(password: &[u8], salt: &[u8], iterations: u32) -> Zeroizing<Digest> {
    let mut salted = Zeroizing::new([0; DIGEST_SIZE]);
    let iterations = NonZeroU32::new(iterations).unwrap_or(NonZeroU32::MIN);
    let password = saslprep(password);
    pbkdf2::derive(
        pbkdf2::PBKDF2_HMAC_SHA256,
        iterations,
        salt,
        &password,
        &mut *salted,
    );
    salted
}

pub fn client_key(salted: &Digest) -> Zeroizing<Digest> {
    Zeroizing::new(keyed(salted, &[b"Client Key"]))
}

pub fn server_key(salted: &Digest) -> Zeroizing<Digest> {
    Zeroizing::new(keyed(salted, &[b"Server Key"]))
}

/// Applies SASLprep (RFC 4013), the Unicode normalization that makes identical-looking names and passwords compare
/// equal. Text that the RFC prohibits is returned unchanged.
pub fn saslprep(text: &[u8]) -> Cow<'_, [u8]> {
    if text.is_ascii() {
        return Cow::Borrowed(text);
    }
    let prepared = std::str::from_utf8(text)
        .ok()
        .and_then(|text| stringprep::saslprep(text).ok());
    match prepared {
        Some(prepared) if !prepared.is_empty() => Cow::Owned(prepared.into_owned().into_bytes()),
        Some(_) | None => Cow::Borrowed(text),
    }
}

#[cfg(test)]
thread_local! {
    /// Counts this thread's calls to [`keyed`] and [`is_same`]. Tests check that every failed authentication makes the
    /// same number of calls, so that timing does not reveal why it failed.
    pub(crate) static WORK_COUNT: std::cell::Cell<u32> = const { std::cell::Cell::new(0) };
}

/// HMAC-SHA-256 over the concatenated pieces.
pub fn keyed(key: &Digest, pieces: &[&[u8]]) -> Digest {
    #[cfg(test)]
    WORK_COUNT.set(WORK_COUNT.get() + 1);
    let mut mac = hmac::Context::with_key(&hmac::Key::new(hmac::HMAC_SHA256, key));
    for piece in pieces {
        mac.update(piece);
    }
    digest_of(mac.sign().as_ref())
}

/// Compares in constant time.
pub fn is_same(one: &Digest, other: &Digest) -> bool {
    #[cfg(test)]
    WORK_COUNT.set(WORK_COUNT.get() + 1);
    one.ct_eq(other).into()
}

pub fn sha256(text: &[u8]) -> Digest {
    digest_of(digest::digest(&digest::SHA256, text).as_ref())
}

fn digest_of(bytes: &[u8]) -> Digest {
    let mut digest = [0; DIGEST_SIZE];
    digest.copy_from_slice(bytes);
    digest
}

pub fn xor(one: &Digest, other: &Digest) -> Digest {
    std::array::from_fn(|at| one[at] ^ other[at])
}
