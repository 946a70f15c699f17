//! Argon2id password hashes in PHC string format, which other programs write too.

use std::fmt;

use argon2::{Algorithm, Argon2, Params, Version};
use base64ct::{Base64Unpadded, Encoding};
use subtle::ConstantTimeEq;
use zeroize::Zeroizing;

pub const PREFIX: &str = "$argon2id$";

/// Upper bounds for the hashes in the users file, so that one authentication cannot exhaust the host's memory or CPU.
const MEMORY_KIB_MAX: u32 = 256 << 10;

const PASSES_MAX: u32 = 16;

const LANES_MAX: u32 = 16;

pub const SALT_SIZE: usize = 16;

const OUTPUT_SIZE: usize = 32;

#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(super) enum Cost {
    Argon2 {
        memory_kib: u32,
        passes: u32,
        lanes: u32,
    },
    Scram {
        iterations: u32,
    },
}

#[derive(Clone, Eq, PartialEq)]
pub struct PasswordHash {
    memory_kib: u32,
    passes: u32,
    lanes: u32,
    salt: Box<[u8]>,
    output: Box<[u8]>,
}

impl fmt::Debug for PasswordHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PasswordHash")
    }
}

impl PasswordHash {
    /// Parses `$argon2id$v=19$m=19456,t=2,p=1$SALT$HASH`.
    pub fn parse(text: &str) -> Result<Self, &'static str> {
        const SHAPE: &str = "expected $argon2id$v=19$m=KIB,t=PASSES,p=LANES$SALT$HASH";
        let rest = text.strip_prefix(PREFIX).ok_or(SHAPE)?;
        let rest = rest.strip_prefix("v=19$").ok_or(SHAPE)?;
        let mut parts = rest.split('$');
        let (Some(costs), Some(salt), Some(output), None) =
            (parts.next(), parts.next(), parts.next(), parts.next())
        else {
            return Err(SHAPE);
        };
        let mut costs = costs.split(',');
        let mut cost = |name: &str, max: u32| {
            let text = costs
                .next()
                .and_then(|c| c.strip_prefix(name))
                .ok_or(SHAPE)?;
            let value: u32 = text.parse().map_err(|_| SHAPE)?;
            if value == 0 || value > max {
                return Err("the hash is too expensive: the limits are m=262144, t=16 and p=16");
            }
            Ok(value)
        };
        let hash = Self {
            memory_kib: cost("m=", MEMORY_KIB_MAX)?,
            passes: cost("t=", PASSES_MAX)?,
            lanes: cost("p=", LANES_MAX)?,
            salt: Base64Unpadded::decode_vec(salt).map_err(|_| SHAPE)?.into(),
            output: Base64Unpadded::decode_vec(output)
                .map_err(|_| SHAPE)?
                .into(),
        };
        if !(8..=64).contains(&hash.salt.len()) || !(16..=64).contains(&hash.output.len()) {
            return Err("salt must be 8 to 64 bytes, hash 16 to 64");
        }
        if hash.memory_kib < 8 * hash.lanes {
            return Err("m must be at least eight times p");
        }
        Ok(hash)
    }

    /// `salt` must be random.
    pub fn make(password: &[u8], salt: [u8; SALT_SIZE]) -> Result<Self, String> {
        let mut hash = Self {
            memory_kib: Params::DEFAULT_M_COST,
            passes: Params::DEFAULT_T_COST,
            lanes: Params::DEFAULT_P_COST,
            salt: salt.into(),
            output: vec![0; OUTPUT_SIZE].into(),
        };
        hash.output = hash
            .compute(password)
            .map_err(|error| error.to_string())?
            .as_slice()
            .into();
        Ok(hash)
    }

    pub(super) fn verify(&self, password: &[u8]) -> bool {
        match self.compute(password) {
            Ok(output) => bool::from(output.as_slice().ct_eq(&self.output)),
            Err(_) => false,
        }
    }

    pub(super) const fn cost(&self) -> Cost {
        Cost::Argon2 {
            memory_kib: self.memory_kib,
            passes: self.passes,
            lanes: self.lanes,
        }
    }

    fn compute(&self, password: &[u8]) -> Result<Zeroizing<Vec<u8>>, argon2::Error> {
        let mut output = Zeroizing::new(vec![0; self.output.len()]);
        let params = Params::new(
            self.memory_kib,
            self.passes,
            self.lanes,
            Some(self.output.len()),
        )?;
        Argon2::new(Algorithm::Argon2id, Version::V0x13, params).hash_password_into(
            password,
            &self.salt,
            &mut output,
        )?;
        Ok(output)
    }
}

impl fmt::Display for PasswordHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{PREFIX}v=19$m={},t={},p={}${}${}",
            self.memory_kib,
            self.passes,
            self.lanes,
            Base64Unpadded::encode_string(&self.salt),
            Base64Unpadded::encode_string(&self.output),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hash_round_trips_and_verifies_its_password() {
        let hash = PasswordHash {
            memory_kib: 16,
            passes: 1,
            lanes: 1,
            salt: Box::from(*b"saltsalt"),
            output: vec![0; 32].into(),
        };
        let output = hash.compute(b"secret").unwrap().as_slice().into();
        let hash = PasswordHash { output, ..hash };
        let again = PasswordHash::parse(&hash.to_string()).unwrap();
        assert_eq!(again, hash);
        assert!(again.verify(b"secret"));
        assert!(!again.verify(b"secret2"));
        assert!(!again.verify(b""));
    }

    #[test]
    fn the_reference_test_vector_verifies() {
        // The first of the test vectors of the reference program for argon2id, version 19.
        let text = "$argon2id$v=19$m=65536,t=2,p=1$c29tZXNhbHQ\
                    $CTFhFdXPJO1aFaMaO6Mm5c8y7cJHAph8ArZWb2GRPPc";
        assert!(PasswordHash::parse(text).unwrap().verify(b"password"));
    }

    #[test]
    fn malformed_and_too_expensive_hashes_are_refused() {
        for text in [
            "$argon2id$",
            "$argon2i$v=19$m=16,t=1,p=1$c2FsdHNhbHQ$AAAAAAAAAAAAAAAAAAAAAA",
            "$argon2id$v=16$m=16,t=1,p=1$c2FsdHNhbHQ$AAAAAAAAAAAAAAAAAAAAAA",
            "$argon2id$v=19$m=0,t=1,p=1$c2FsdHNhbHQ$AAAAAAAAAAAAAAAAAAAAAA",
            "$argon2id$v=19$m=262145,t=1,p=1$c2FsdHNhbHQ$AAAAAAAAAAAAAAAAAAAAAA",
            "$argon2id$v=19$m=16,t=17,p=1$c2FsdHNhbHQ$AAAAAAAAAAAAAAAAAAAAAA",
            "$argon2id$v=19$m=16,t=1,p=4$c2FsdHNhbHQ$AAAAAAAAAAAAAAAAAAAAAA",
            "$argon2id$v=19$m=16,t=1,p=1$c2Fs$AAAAAAAAAAAAAAAAAAAAAA",
            "$argon2id$v=19$m=16,t=1,p=1$c2FsdHNhbHQ$AAAA",
            "$argon2id$v=19$m=16,t=1,p=1$c2FsdHNhbHQ$!!!!",
            "$argon2id$v=19$m=16,t=1,p=1$c2FsdHNhbHQ",
        ] {
            assert!(PasswordHash::parse(text).is_err(), "{text}");
        }
    }
}
