//! SCRAM-SHA-256 (RFC 5802, RFC 7677), server side: stored credentials and messages.
//!
//! The client proves that it knows the password without sending it, and the server proves the same. Neither the
//! messages nor a [`ScramCredential`] are enough to authenticate. Channel binding is not supported: a client that
//! requires it is rejected.
//!
//! ```text
//! client  n,,n=NAME,r=NONCE
//! server  r=NONCE..,s=SALT,i=ITERATIONS
//! client  c=biws,r=NONCE..,p=PROOF
//! server  v=SIGNATURE
//! ```
//!
//! The cryptography comes from `aws-lc-rs`, `subtle` and `stringprep`. The rsasl crate is not used because it generates
//! its own nonces, so the RFC's test vectors cannot be run. It also compares keys in variable time, and blocks the
//! caller while it hashes.

use std::fmt;

use base64ct::{Base64, Encoding};
use zeroize::Zeroizing;

use super::identity::NAME_SIZE_MAX;
use crate::scram::{
    DIGEST_SIZE, Digest, ITERATIONS_MAX, ITERATIONS_MIN, client_key, is_same, keyed, salted,
    server_key, sha256, xor,
};

/// Start of a stored SCRAM credential. The format is the same as PostgreSQL's.
pub(super) const PREFIX: &str = "SCRAM-SHA-256$";

/// Iteration count for new credentials. Clients pay this cost each time they authenticate.
const ITERATIONS_NEW: u32 = 16_384;

const NONCE_SIZE_MAX: usize = 256;

pub(super) const SALT_SIZE_MAX: usize = 2 * DIGEST_SIZE;

#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) struct ScramParams {
    pub(super) iterations: u32,
    pub(super) salt: Box<[u8]>,
}

impl ScramParams {
    /// Iteration count for plaintext passwords. It is the minimum, since more iterations would not protect a password
    /// that is readable in the file.
    pub(super) const ITERATIONS_DEFAULT: u32 = ITERATIONS_MIN;

    /// Derives the SCRAM keys from a password. This takes milliseconds or more.
    pub(super) fn keys(&self, password: &[u8]) -> ScramKeys {
        let salted = salted(password, &self.salt, self.iterations);
        ScramKeys {
            stored: sha256(&*client_key(&salted)),
            server: *server_key(&salted),
        }
    }
}

#[derive(Clone, Eq, PartialEq)]
pub(super) struct ScramKeys {
    pub(super) stored: Digest,
    pub(super) server: Digest,
}

impl Drop for ScramKeys {
    fn drop(&mut self) {
        zeroize::Zeroize::zeroize(&mut self.server);
    }
}

#[derive(Clone, Eq, PartialEq)]
pub(super) struct ScramCredential {
    pub(super) params: ScramParams,
    pub(super) keys: ScramKeys,
}

impl ScramCredential {
    /// Parses `SCRAM-SHA-256$ITERATIONS:SALT$STORED:SERVER`.
    pub(super) fn parse(text: &str) -> Result<Self, &'static str> {
        const SHAPE: &str =
            "expected SCRAM-SHA-256$ITERATIONS:SALT$STOREDKEY:SERVERKEY, the last three in base64";
        let rest = text.strip_prefix(PREFIX).ok_or(SHAPE)?;
        let (made, keys) = rest.split_once('$').ok_or(SHAPE)?;
        let (iterations, salt) = made.split_once(':').ok_or(SHAPE)?;
        let (stored, server) = keys.split_once(':').ok_or(SHAPE)?;
        let iterations: u32 = iterations.parse().map_err(|_| SHAPE)?;
        if !(ITERATIONS_MIN..=ITERATIONS_MAX).contains(&iterations) {
            return Err("iterations must be from 4096 to 1000000");
        }
        let salt = Base64::decode_vec(salt).map_err(|_| SHAPE)?;
        if !(8..=SALT_SIZE_MAX).contains(&salt.len()) {
            return Err("the salt must be 8 to 64 bytes");
        }
        Ok(Self {
            params: ScramParams {
                iterations,
                salt: salt.into(),
            },
            keys: ScramKeys {
                stored: digest(stored.as_bytes()).ok_or(SHAPE)?,
                server: digest(server.as_bytes()).ok_or(SHAPE)?,
            },
        })
    }

    /// `salt` must be random.
    pub(super) fn make(password: &[u8], salt: &[u8]) -> Self {
        let params = ScramParams {
            iterations: ITERATIONS_NEW,
            salt: salt.into(),
        };
        let keys = params.keys(password);
        Self { params, keys }
    }

    pub(super) fn verify(&self, password: &[u8]) -> bool {
        let keys = self.params.keys(password);
        is_same(&keys.stored, &self.keys.stored)
    }
}

impl fmt::Display for ScramCredential {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{PREFIX}{}:{}${}:{}",
            self.params.iterations,
            Base64::encode_string(&self.params.salt),
            Base64::encode_string(&self.keys.stored),
            Base64::encode_string(&self.keys.server),
        )
    }
}

/// `client-first-message` of RFC 5802.
#[derive(Debug, Eq, PartialEq)]
pub(super) struct ClientFirst<'m> {
    pub(super) name: Vec<u8>,
    /// `gs2-header`. The client repeats it in its final message.
    header: &'m [u8],
    /// `client-first-message-bare`, which both sides sign.
    bare: &'m [u8],
    nonce: &'m [u8],
}

impl<'m> ClientFirst<'m> {
    pub(super) fn parse(message: &'m [u8]) -> Option<Self> {
        // The first letter is the channel binding flag. Accept `n` (the client does not support it) and `y` (it does,
        // but the server did not offer it). Reject `p` (the client requires it).
        let rest = message
            .strip_prefix(b"n,")
            .or_else(|| message.strip_prefix(b"y,"))?;
        let comma = memchr::memchr(b',', rest)?;
        let authzid = &rest[..comma];
        let bare = &rest[comma + 1..];
        let header = &message[..message.len() - bare.len()];
        // The name (`n=`) must come first. This also rejects a mandatory extension (`m=`), which would precede it.
        let mut attributes = bare.split(|&b| b == b',');
        let name = saslname(attributes.next()?.strip_prefix(b"n=")?)?;
        let nonce = attributes.next()?.strip_prefix(b"r=")?;
        let is_nonce = (1..=NONCE_SIZE_MAX).contains(&nonce.len())
            && nonce.iter().all(|byte| byte.is_ascii_graphic());
        // Acting on behalf of another user is not supported.
        let is_own_name = authzid.is_empty() || saslname(authzid.strip_prefix(b"a=")?)? == name;
        (is_nonce && is_own_name).then_some(Self {
            name,
            header,
            bare,
            nonce,
        })
    }

    /// The `server-first-message`, and the state until the client responds. `nonce` must be
    /// printable, without a comma, and random.
    pub(super) fn server_first(&self, params: ScramParams, nonce: &str) -> (Vec<u8>, ServerFirst) {
        let nonce = [self.nonce, nonce.as_bytes()].concat();
        let salt = Base64::encode_string(&params.salt);
        let message = [
            b"r=",
            &nonce[..],
            format!(",s={salt},i={}", params.iterations).as_bytes(),
        ]
        .concat();
        let server_first = ServerFirst {
            header: Base64::encode_string(self.header),
            signed: [self.bare, b",", &message, b","].concat(),
            name: self.name.clone(),
            params,
            nonce,
        };
        (message, server_first)
    }
}

/// State after the `server-first-message`.
#[derive(Debug)]
pub(super) struct ServerFirst {
    name: Vec<u8>,
    params: ScramParams,
    nonce: Vec<u8>,
    /// The client's `gs2-header`, in base64.
    header: String,
    /// Start of the `AuthMessage`.
    signed: Vec<u8>,
}

impl ServerFirst {
    /// Parses the `client-final-message`. The proof is not verified yet.
    pub(super) fn client_final(mut self, message: &[u8]) -> Option<ClientFinal> {
        let at = memchr::memmem::rfind(message, b",p=")?;
        let signed = &message[..at];
        let proof = &message[at + 3..];
        let mut attributes = signed.split(|&b| b == b',');
        let header = attributes.next()?.strip_prefix(b"c=")?;
        let nonce = attributes.next()?.strip_prefix(b"r=")?;
        if header != self.header.as_bytes() || nonce != self.nonce {
            return None;
        }
        self.signed.extend_from_slice(signed);
        Some(ClientFinal {
            proof: digest(proof)?,
            name: self.name,
            params: self.params,
            signed: self.signed,
        })
    }
}

pub(super) struct ClientFinal {
    pub(super) name: Vec<u8>,
    pub(super) params: ScramParams,
    signed: Vec<u8>,
    proof: Digest,
}

impl ClientFinal {
    pub(super) fn verify(&self, keys: &ScramKeys) -> bool {
        let mask = keyed(&keys.stored, &[&self.signed]);
        let key = Zeroizing::new(xor(&mask, &self.proof));
        is_same(&sha256(&*key), &keys.stored)
    }

    /// `server-final-message`: proves that the server has the keys.
    pub(super) fn signature(&self, keys: &ScramKeys) -> String {
        let signature = keyed(&keys.server, &[&self.signed]);
        format!("v={}", Base64::encode_string(&signature))
    }
}

/// Decodes a `saslname`: `=2C` is a comma and `=3D` an equals sign.
fn saslname(text: &[u8]) -> Option<Vec<u8>> {
    let mut name = Vec::with_capacity(text.len());
    let mut rest = text;
    while let Some((&byte, after)) = rest.split_first() {
        let (byte, after) = match byte {
            b'=' => match after.split_at_checked(2)? {
                (b"2C", after) => (b',', after),
                (b"3D", after) => (b'=', after),
                _ => return None,
            },
            0 => return None,
            byte => (byte, after),
        };
        name.push(byte);
        rest = after;
    }
    let is_name = (1..=NAME_SIZE_MAX).contains(&name.len()) && std::str::from_utf8(&name).is_ok();
    is_name.then_some(name)
}

/// Decodes a digest from base64.
fn digest(text: &[u8]) -> Option<Digest> {
    let mut bytes = [0; DIGEST_SIZE];
    let decoded = Base64::decode(text, &mut bytes).ok()?;
    (decoded.len() == DIGEST_SIZE).then_some(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Example of RFC 7677, section 3: user `user`, password `pencil`.
    const SALT: &str = "W22ZaJ0SNY7soEsUEjb6gQ==";
    const CLIENT_FIRST: &[u8] = b"n,,n=user,r=rOprNGfwEbeRWgbNEkqO";
    const NONCE: &str = "%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0";
    const SERVER_FIRST: &[u8] = b"r=rOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0,\
                          s=W22ZaJ0SNY7soEsUEjb6gQ==,i=4096";
    const CLIENT_FINAL: &[u8] = b"c=biws,r=rOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0,\
                          p=dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ=";
    const SIGNATURE: &str = "v=6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4=";

    fn params() -> ScramParams {
        ScramParams {
            iterations: 4096,
            salt: Base64::decode_vec(SALT).unwrap().into(),
        }
    }

    fn server_first() -> ServerFirst {
        let (message, server_first) = ClientFirst::parse(CLIENT_FIRST)
            .unwrap()
            .server_first(params(), NONCE);
        assert_eq!(message, SERVER_FIRST);
        server_first
    }

    #[test]
    fn the_example_of_rfc_7677_is_reproduced() {
        let keys = params().keys(b"pencil");
        let proof = server_first().client_final(CLIENT_FINAL).unwrap();
        assert!(proof.verify(&keys));
        assert_eq!(proof.signature(&keys), SIGNATURE);
        assert!(!proof.verify(&params().keys(b"pencils")));
    }

    #[test]
    fn a_changed_client_final_message_is_refused() {
        let last = std::str::from_utf8(CLIENT_FINAL).unwrap();
        for (is, becomes) in [
            ("c=biws", "c=eSws"),
            ("c=biws", "c=biw="),
            ("c=biws", "biws"),
            ("c=biws,", ""),
            ("r=rOpr", "r=rOps"),
            ("NlF$k0", "NlF$k"),
            ("NlF$k0", "NlF$k00"),
            ("NlF$k0", "NlF$k0,"),
            (",p=dHzb", ",p=dHz"),
            (",p=dHzb", ",p="),
            (",p=dHzb", ",q=dHzb"),
            ("AndVQ=", "AndVQ"),
            ("AndVQ=", "AndVQ=="),
            ("AndVQ=", "AndVQ=,x=1"),
        ] {
            let changed = last.replacen(is, becomes, 1);
            assert_ne!(changed, last);
            let proof = server_first().client_final(changed.as_bytes());
            let keys = params().keys(b"pencil");
            assert!(proof.is_none_or(|proof| !proof.verify(&keys)), "{changed}");
        }
        for size in 0..CLIENT_FINAL.len() {
            assert!(
                server_first().client_final(&CLIENT_FINAL[..size]).is_none(),
                "{size}"
            );
        }
    }

    #[test]
    fn client_first_messages_are_parsed_and_unsupported_ones_refused() {
        let name = |text: &str| Some(ClientFirst::parse(text.as_bytes())?.name);
        for (text, expected) in [
            ("n,,n=user,r=x", "user"),
            ("y,,n=user,r=x", "user"),
            ("n,a=user,n=user,r=x", "user"),
            ("n,a=a=2Cb,n=a=2Cb,r=x", "a,b"),
            ("n,,n=a=3Db=2Cc,r=x,e=ignored", "a=b,c"),
        ] {
            assert_eq!(name(text).as_deref(), Some(expected.as_bytes()), "{text}");
        }
        for text in [
            "",
            "n",
            "n,",
            "n,,",
            "n,,n=user",
            "n,,n=user,",
            "n,,n=user,r=",
            "n,,n=,r=x",
            "n,,r=x,n=user",
            "n,,m=ext,n=user,r=x",
            "n,,n=us=er,r=x",
            "n,,n=us=2,r=x",
            "n,,n=us=2c,r=x",
            "n,,n=us\0er,r=x",
            "n,,n=user,r=x\u{e9}",
            "n,,n=user,r=x y",
            "n,a=other,n=user,r=x",
            "n,a=,n=user,r=x",
            "n,user,n=user,r=x",
            "p=tls-exporter,,n=user,r=x",
            "p,,n=user,r=x",
            "x,,n=user,r=x",
            "nn,,n=user,r=x",
            "N,,n=user,r=x",
        ] {
            assert_eq!(name(text), None, "{text}");
        }
        let long = |size| format!("n,,n=user,r={}", "x".repeat(size));
        assert!(name(&long(NONCE_SIZE_MAX)).is_some());
        assert!(name(&long(NONCE_SIZE_MAX + 1)).is_none());
        assert!(ClientFirst::parse(b"n,,n=\xff,r=x").is_none());
    }

    #[test]
    fn credentials_round_trip_and_malformed_ones_are_refused() {
        let made = ScramCredential {
            params: params(),
            keys: params().keys(b"pencil"),
        };
        let text = made.to_string();
        assert!(text.starts_with("SCRAM-SHA-256$4096:W22ZaJ0SNY7soEsUEjb6gQ==$"));
        let read = ScramCredential::parse(&text).ok().unwrap();
        assert!(read == made && read.verify(b"pencil") && !read.verify(b"pencil "));
        for (is, becomes) in [
            ("$4096", "$4095"),
            ("$4096", "$1000001"),
            ("$4096", "$-1"),
            ("$4096:", "$"),
            ("W22ZaJ0SNY7soEsUEjb6gQ==", "W22Z"),
            ("gQ==$", "gQ=="),
            ("gQ==$", "gQ$"),
            ("256$", "1$"),
        ] {
            let changed = text.replacen(is, becomes, 1);
            assert_ne!(changed, text);
            assert!(ScramCredential::parse(&changed).is_err(), "{changed}");
        }
        for size in 0..text.len() {
            assert!(ScramCredential::parse(&text[..size]).is_err(), "{size}");
        }
    }
}
