//! Authentication and authorization: users, password verification and ACLs.
//!
//! A [`Users`] table is built from one users file and is immutable; a reload builds a new table. Start reading at
//! [`Users::check`]. A check that needs a slow hash returns a `HashTask` for the caller to run. This layer knows
//! nothing about wire protocols, sockets or clocks.
//!
//! * `users_file`: parses the users file, and generates its password entries.
//! * `sasl`, `scram`: the SASL exchange, and the server side of SCRAM-SHA-256.
//! * `password_hash`, `other_hashes`: Argon2id hashes, and detection of hash formats that are not supported.
//! * `passwordless`, `certificate_subject`: client certificates and anonymous clients.
//! * `identity`, `permissions`, `quota`: who a client is, its ACL, and its connection and rate limits.
//!
//! **Invariant:** every failed authentication does the same work, so that its timing reveals nothing. Names are looked
//! up by keyed digest, passwords are compared as keyed digests of equal length, and the password of an unknown user is
//! compared with a digest that no input can produce.
//!
//! To that end, each failed attempt computes one hash for every combination of hash method and cost in the users file.
//! For an unknown user, SCRAM returns a fake salt that is constant until the next restart. If the file contains any
//! plaintext password, every failed SCRAM attempt also costs a key derivation.
//!
//! After a user's first successful authentication, `larderd` no longer computes the password hash, and instead checks
//! the password against a digest in memory. Plaintext passwords are kept in memory only if the file contains them and
//! `-S` is set.

mod certificate_subject;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
mod identity;
mod other_hashes;
pub mod password_hash;
mod passwordless;
mod permissions;
mod quota;
pub mod sasl;
mod scram;
#[cfg(test)]
mod tests;
pub mod users_file;

use std::collections::HashMap;
use std::fmt;
use std::sync::{Arc, OnceLock};

use zeroize::Zeroizing;

pub use certificate_subject::CertificateSubject;
pub use identity::{Identity, NAME_SIZE_MAX};
pub use permissions::{Permission, Permissions};
pub use quota::{ConnectionPermit, UserQuota};
pub use users_file::FileError;

use crate::scram::{DIGEST_SIZE, Digest, is_same, keyed, saslprep};

use password_hash::{Cost, PasswordHash};
use passwordless::PasswordlessUsers;
use scram::{ClientFinal, ScramCredential, ScramKeys, ScramParams};

const SALT_SIZE_DEFAULT: usize = 16;

const SCRAM_SHAPE_COUNT_MAX: usize = 256;

/// The password of a user, in the form in which the users file has it.
enum Secret {
    /// A plaintext password: its keyed digest, and the password itself if SCRAM is enabled.
    Plain(Digest, Option<Box<PlainPassword>>),
    /// A hashed password. Once a client has sent the right password, its keyed digest is cached here, so that later
    /// authentications need no slow hash.
    Hashed(Box<Hashed>, OnceLock<Digest>),
    /// A hash in an unsupported format, which no password matches.
    Unsupported,
}

struct PlainPassword {
    password: Zeroizing<Vec<u8>>,
    /// Derived on the first successful SCRAM authentication.
    credential: OnceLock<ScramCredential>,
}

#[derive(Clone)]
enum Hashed {
    Argon2(PasswordHash),
    Scram(ScramCredential),
}

impl Hashed {
    fn verify(&self, password: &[u8]) -> bool {
        match self {
            Self::Argon2(hash) => hash.verify(password),
            Self::Scram(entry) => entry.verify(password),
        }
    }

    fn cost(&self) -> Cost {
        match self {
            Self::Argon2(hash) => hash.cost(),
            Self::Scram(entry) => Cost::Scram {
                iterations: entry.params.iterations,
            },
        }
    }
}

struct User {
    identity: Identity,
    secret: Secret,
}

/// The users of one users file.
pub struct Users {
    /// Random secret for the keyed digests (HMAC) of names and passwords.
    key: Zeroizing<[u8; DIGEST_SIZE]>,
    /// Users by the digest of their name.
    by_name: HashMap<Digest, Arc<User>>,
    /// Maps the digest of `NAME` to the digest of `NAME@HOST`, so that a client may omit the host part of its name.
    with_host: HashMap<Digest, Digest>,
    /// A digest that no name or password produces. Passwords of unknown users are compared with it.
    no_match: Digest,
    /// One password hash for each combination of cost parameters in the users file. A failed authentication computes
    /// all of them, so that its duration does not depend on the user.
    hashes: Arc<Vec<Hashed>>,
    /// The iteration counts and salt sizes of the SCRAM entries. The fake parameters for an unknown user are chosen
    /// from these, so that they look like those of a real user.
    scram_shapes: Vec<(u32, usize)>,
    /// Number of users whose SCRAM keys must be derived from a plaintext password.
    unhashed_count: usize,
    /// Number of users who can authenticate with PLAIN, but not with SCRAM.
    plain_only_count: usize,
    passwordless: PasswordlessUsers,
    has_acls: bool,
    /// The last line of the file, if it is a `user` line without a line break.
    unterminated_acl: Option<String>,
    /// Computed on first use, because `stats` must not visit every user each time.
    acl_summary: OnceLock<AclSummary>,
}

/// What the ACLs of all users mean for the server as a whole.
pub(crate) struct AclSummary {
    /// Number of users who are limited to key prefixes or to writing.
    pub(crate) prefix_users: usize,
    /// The first of them in alphabetical order.
    pub(crate) prefix_user: Option<Arc<str>>,
    /// Every user may flush the whole cache.
    pub(crate) may_all_flush: bool,
}

impl fmt::Debug for Users {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Names and secrets must not appear in logs.
        f.debug_struct("Users")
            .field("count", &self.count())
            .finish_non_exhaustive()
    }
}

#[derive(Debug)]
pub enum LoginResult {
    Granted(Identity),
    Refused,
    /// The result depends on a slow password hash, which the caller must compute with [`HashTask::run`].
    Slow(HashTask),
}

#[derive(Clone, Debug)]
pub struct LoginSuccess {
    pub identity: Identity,
    pub signature: Option<String>,
}

pub struct HashTask {
    user: Option<Arc<User>>,
    task: Box<HashWork>,
}

enum HashWork {
    Password {
        hashes: Arc<Vec<Hashed>>,
        password: Zeroizing<Vec<u8>>,
        digest: Digest,
    },
    Keys(ClientFinal),
}

impl fmt::Debug for HashTask {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("HashTask")
    }
}

impl HashTask {
    pub fn run(self) -> Option<LoginSuccess> {
        match *self.task {
            HashWork::Password {
                hashes,
                password,
                digest,
            } => {
                let user = self.user.as_deref();
                // Another connection may have verified the same password in the meantime.
                let is_known = user.is_some_and(|user| user.has_verified(&digest));
                let own = user.and_then(User::hashed);
                let fits = is_known || own.is_some_and(|own| own.verify(&password));
                if !fits {
                    for other in other_hashes(own, &hashes) {
                        std::hint::black_box(other.verify(&password));
                    }
                    return None;
                }
                let user = self.user?;
                if let Secret::Hashed(_, known) = &user.secret {
                    // Cache the digest of the verified password. If another thread did so first, it stored the same
                    // digest.
                    let _ = known.set(digest);
                }
                Some(LoginSuccess {
                    identity: user.identity.clone(),
                    signature: None,
                })
            }
            HashWork::Keys(proof) => {
                let known = self.user.as_deref().and_then(User::plain_password);
                let password = known.map_or(&b"unknown user"[..], |known| &known.password);
                let keys = proof.params.keys(password);
                if !proof.verify(&keys) {
                    return None;
                }
                let user = self.user.as_ref()?;
                let signature = Some(proof.signature(&keys));
                if let Some(known) = user.plain_password() {
                    let params = proof.params;
                    let _ = known.credential.set(ScramCredential { params, keys });
                }
                Some(LoginSuccess {
                    identity: user.identity.clone(),
                    signature,
                })
            }
        }
    }
}

fn other_hashes<'h>(
    own: Option<&Hashed>,
    hashes: &'h [Hashed],
) -> impl Iterator<Item = &'h Hashed> {
    let own = own.map(Hashed::cost);
    hashes.iter().filter(move |hash| Some(hash.cost()) != own)
}

impl User {
    fn hashed(&self) -> Option<&Hashed> {
        match &self.secret {
            Secret::Plain(..) | Secret::Unsupported => None,
            Secret::Hashed(hashed, _) => Some(hashed),
        }
    }

    fn has_verified(&self, digest: &Digest) -> bool {
        match &self.secret {
            Secret::Plain(..) | Secret::Unsupported => false,
            Secret::Hashed(_, known) => known.get().is_some_and(|known| is_same(known, digest)),
        }
    }

    fn plain_password(&self) -> Option<&PlainPassword> {
        match &self.secret {
            Secret::Plain(_, known) => known.as_deref(),
            Secret::Hashed(..) | Secret::Unsupported => None,
        }
    }

    /// Returns the user's SCRAM credential, if the users file has one.
    fn credential(&self) -> Option<&ScramCredential> {
        match self.hashed()? {
            Hashed::Scram(credential) => Some(credential),
            Hashed::Argon2(_) => None,
        }
    }

    fn keys(&self, params: &ScramParams) -> Option<&ScramKeys> {
        let computed = || self.plain_password()?.credential.get();
        let credential = self.credential().or_else(computed)?;
        (credential.params == *params).then_some(&credential.keys)
    }
}

impl Users {
    fn new(key: [u8; DIGEST_SIZE]) -> Self {
        let mut users = Self {
            key: Zeroizing::new(key),
            by_name: HashMap::new(),
            with_host: HashMap::new(),
            no_match: [0; DIGEST_SIZE],
            hashes: Arc::default(),
            scram_shapes: Vec::new(),
            unhashed_count: 0,
            plain_only_count: 0,
            passwordless: PasswordlessUsers::default(),
            has_acls: false,
            unterminated_acl: None,
            acl_summary: OnceLock::new(),
        };
        users.no_match = users.digest(HashPurpose::NoMatch, b"");
        users
    }

    /// A file that was cut short, as on a full disk, can be valid and grant more than was meant.
    pub(crate) fn sign_of_truncation(&self, before: &Self) -> Option<&'static str> {
        if before.has_acls && !self.has_acls {
            Some("it has no `user` line any more, which gives every user full access")
        } else if self.unterminated_acl.is_some()
            && self.unterminated_acl != before.unterminated_acl
        {
            Some("it ends in a changed `user` line without a line break")
        } else {
            None
        }
    }

    pub fn count(&self) -> usize {
        self.by_name.len()
    }

    pub fn identity(&self, name: &str) -> Option<&Identity> {
        let digest = self.digest(HashPurpose::Name, &saslprep(name.as_bytes()));
        if let Some(user) = self.by_name.get(&digest) {
            return Some(&user.identity);
        }
        let mut passwordless = self.passwordless.identities();
        passwordless.find(|identity| *identity.name == *name)
    }

    /// Returns whether any user is limited to key prefixes or to writing, and so must not learn what other users store.
    pub fn are_separated(&self) -> bool {
        self.acl_summary().prefix_users > 0
    }

    pub(crate) fn acl_summary(&self) -> &AclSummary {
        let all = || {
            let named = self.by_name.values().map(|user| &user.identity);
            named.chain(self.passwordless.identities())
        };
        let limited = || all().filter(|user| user.permissions().forbids_dictionaries());
        self.acl_summary.get_or_init(|| AclSummary {
            prefix_users: limited().count(),
            prefix_user: limited().map(Identity::shared_name).min(),
            may_all_flush: all().all(|user| user.permissions().may_flush_everything()),
        })
    }

    /// Looks up an authenticated user again after a reload of the users file. Returns `None` if the user has been
    /// removed, or if the password has changed.
    pub fn renew(&self, identity: &Identity) -> Option<&Identity> {
        let digest = self.digest(HashPurpose::Name, &saslprep(identity.name.as_bytes()));
        let user = self.by_name.get(&digest)?;
        (user.identity.stamp == identity.stamp).then_some(&user.identity)
    }

    pub fn certificate(&self, subject: &CertificateSubject) -> Option<&Identity> {
        self.passwordless.certificate(subject)
    }

    /// Returns true if the users file has `cert` lines, but none of them matches this certificate subject. Returns
    /// false for an empty subject.
    pub fn lacks_certificate(&self, subject: &CertificateSubject) -> bool {
        let can_have_user = self.passwordless.has_certificates() && subject.count() > 0;
        can_have_user && self.certificate(subject).is_none()
    }

    /// The most recently used line that lets anonymous clients write every key, such as `user *@:11211 +@all`.
    pub(crate) fn open_listener(&self) -> Option<&Identity> {
        self.passwordless.open_listener()
    }

    /// Returns the identity of anonymous clients on this listener, or `None` if its clients must authenticate.
    pub fn guest(&self, listener: &str) -> Option<&Identity> {
        self.passwordless.anonymous_identity(listener)
    }

    /// Returns the name of an existing user as it is spelled in the users file, for logging.
    pub fn known_name(&self, name: &[u8]) -> Option<Arc<str>> {
        self.find(name).map(|user| user.identity.shared_name())
    }

    pub fn check(&self, name: &[u8], password: &[u8]) -> LoginResult {
        let password = saslprep(password);
        let offered = self.digest(HashPurpose::Password, &password);
        let user = self.find(name);
        let known = match user.map(|user| &user.secret) {
            Some(Secret::Plain(digest, _)) => digest,
            Some(Secret::Hashed(_, known)) => known.get().unwrap_or(&self.no_match),
            Some(Secret::Unsupported) | None => &self.no_match,
        };
        let fits = is_same(&offered, known);
        if fits && let Some(user) = user {
            return LoginResult::Granted(user.identity.clone());
        }
        if self.hashes.is_empty() {
            return LoginResult::Refused;
        }
        LoginResult::Slow(HashTask {
            user: user.cloned(),
            task: Box::new(HashWork::Password {
                hashes: Arc::clone(&self.hashes),
                password: Zeroizing::new(password.into_owned()),
                digest: offered,
            }),
        })
    }

    /// Like [`Self::check`], but asks for a hash only if nothing else can decide. Its time reveals whether the user
    /// exists, so use it only on a listener that admits anonymous writers.
    pub(crate) fn check_quickly(&self, name: &[u8], password: &[u8]) -> LoginResult {
        let secret = self.find(name).map(|user| &user.secret);
        let is_unseen = matches!(secret, Some(Secret::Hashed(_, known)) if known.get().is_none());
        match self.check(name, password) {
            LoginResult::Slow(_) if !is_unseen => LoginResult::Refused,
            result => result,
        }
    }

    pub fn all_support_scram(&self) -> bool {
        self.plain_only_count == 0
    }

    #[must_use]
    pub fn without_scram(mut self) -> Self {
        for user in self.by_name.values_mut() {
            // The table is not shared yet, so `get_mut` succeeds.
            if let Some(Secret::Plain(_, known)) = Arc::get_mut(user).map(|user| &mut user.secret) {
                *known = None;
            }
        }
        self.unhashed_count = 0;
        self.plain_only_count = self.count();
        self
    }

    fn scram_params(&self, name: &[u8]) -> ScramParams {
        let prepared_name = saslprep(name);
        let bare = bare(&prepared_name);
        let low = self.digest(HashPurpose::Salt, bare);
        let high = self.digest(HashPurpose::SaltEnd, bare);
        let choice = usize::from(high[DIGEST_SIZE - 1]);
        let (iterations, size) = match self.scram_shapes.len() {
            0 => (ScramParams::ITERATIONS_DEFAULT, SALT_SIZE_DEFAULT),
            count => self.scram_shapes[choice % count],
        };
        let fake = ScramParams {
            iterations,
            salt: [low, high].concat()[..size].into(),
        };
        // Clients may send a name as `NAME@HOST`. An unknown user gets the same fake salt for every host, so a real
        // user must get the same salt for every host too. Otherwise an attacker could tell which users exist by varying
        // the host.
        let found = self.find(name);
        let found_bare = self.find(bare);
        let credential = found.or(found_bare).and_then(|user| user.credential());
        credential.map_or(fake, |credential| credential.params.clone())
    }

    fn check_scram(&self, proof: ClientFinal) -> Result<LoginSuccess, LoginResult> {
        let user = self.find(&proof.name);
        let no_match = ScramKeys {
            stored: self.no_match,
            server: self.no_match,
        };
        let cached = user.and_then(|user| user.keys(&proof.params));
        let keys = cached.unwrap_or(&no_match);
        let fits = proof.verify(keys);
        if fits && let Some(user) = user {
            return Ok(LoginSuccess {
                identity: user.identity.clone(),
                signature: Some(proof.signature(keys)),
            });
        }
        if self.unhashed_count == 0 {
            return Err(LoginResult::Refused);
        }
        let user = user.filter(|user| cached.is_none() && user.plain_password().is_some());
        Err(LoginResult::Slow(HashTask {
            user: user.cloned(),
            task: Box::new(HashWork::Keys(proof)),
        }))
    }

    fn find(&self, name: &[u8]) -> Option<&Arc<User>> {
        let name = saslprep(name);
        let digest = self.digest(HashPurpose::Name, &name);
        let with_host = self.with_host.get(&digest).unwrap_or(&self.no_match);
        let with_host = self.by_name.get(with_host);
        let exact = self.by_name.get(&digest);
        let bare = self
            .by_name
            .get(&self.digest(HashPurpose::Name, bare(&name)));
        exact.or(bare).or(with_host)
    }

    fn digest(&self, purpose: HashPurpose, text: &[u8]) -> Digest {
        keyed(&self.key, &[&[purpose as u8], text])
    }

    fn add(&mut self, user: User) -> Result<(), passwordless::Duplicate> {
        let name = Arc::clone(&user.identity.name);
        let name = saslprep(name.as_bytes());
        let digest = self.digest(HashPurpose::Name, &name);
        if self.by_name.contains_key(&digest) {
            return Err(passwordless::Duplicate);
        }
        let bare = self.digest(HashPurpose::Name, bare(&name));
        self.with_host.entry(bare).or_insert(digest);
        match &user.secret {
            Secret::Plain(_, Some(_)) => self.unhashed_count += 1,
            Secret::Plain(_, None) => self.plain_only_count += 1,
            Secret::Unsupported => {}
            Secret::Hashed(hashed, _) => {
                if self.hashes.iter().all(|one| one.cost() != hashed.cost()) {
                    Arc::make_mut(&mut self.hashes).push((**hashed).clone());
                }
                match &**hashed {
                    Hashed::Argon2(_) => self.plain_only_count += 1,
                    Hashed::Scram(ScramCredential { params, .. }) => {
                        let shape = (params.iterations, params.salt.len());
                        if !self.scram_shapes.contains(&shape)
                            && self.scram_shapes.len() < SCRAM_SHAPE_COUNT_MAX
                        {
                            self.scram_shapes.push(shape);
                        }
                    }
                }
            }
        }
        self.by_name.insert(digest, Arc::new(user));
        Ok(())
    }
}

#[derive(Clone, Copy)]
enum HashPurpose {
    Name = 1,
    Password = 2,
    NoMatch = 3,
    Salt = 4,
    SaltEnd = 5,
    Stamp = 6,
}

/// Strips the host part from `NAME@HOST`.
fn bare(name: &[u8]) -> &[u8] {
    let at = name.iter().rposition(|&b| b == b'@');
    at.map_or(name, |at| &name[..at])
}
