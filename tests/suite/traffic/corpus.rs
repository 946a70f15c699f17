//! Text for values that compress like those of a web application, about as well as JSON.

use std::sync::LazyLock;

use crate::support::random::SeededRandom;

/// Number of offsets at which a value can start.
const OFFSET_COUNT: usize = 1 << 20;

/// Maximum size of a value, in bytes.
const SIZE_MAX: usize = 128 << 10;

/// Size of the incompressible start of the corpus, in bytes.
const NOISE_SIZE: usize = OFFSET_COUNT / 16;

const FIELDS: &[&str] = &[
    "user_id",
    "session_token",
    "display_name",
    "last_login_at",
    "shopping_cart",
    "preferred_language",
    "permissions",
    "billing_address",
    "unread_messages",
    "feature_flags",
];

const WORDS: &[&str] = &[
    "administrator",
    "authenticated",
    "awaiting payment",
    "https://www.example.com/products/",
    "2026-01-01T00:00:00Z",
    "Mozilla/5.0 (X11; Linux x86_64)",
    "application/json",
    "standard shipping",
];

static CORPUS: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let mut random = SeededRandom::from_seed(1);
    let mut noise = || random.below(256).to_le_bytes()[0];
    let mut corpus: Vec<u8> = (0..NOISE_SIZE).map(|_| noise()).collect();
    while corpus.len() < OFFSET_COUNT + SIZE_MAX {
        let field = random.of(FIELDS);
        let member = match random.below(3) {
            0 => format!(r#""{field}": "{:x}", "#, random.below(1 << 40)),
            _ => format!(r#""{field}": "{}", "#, random.of(WORDS)),
        };
        corpus.extend_from_slice(member.as_bytes());
    }
    corpus
});

/// `size` bytes of text. Different seeds select different text, and none of it is periodic.
pub(super) fn text(seed: u64, size: usize) -> &'static [u8] {
    let offset = SeededRandom::from_seed(seed).below(OFFSET_COUNT);
    &CORPUS[offset..CORPUS.len().min(offset + size)]
}

/// `size` bytes from `position` on in random bytes whose period is longer than the server's compression blocks.
pub(super) fn noise(position: usize, size: usize) -> &'static [u8] {
    &CORPUS[position % (NOISE_SIZE - size)..][..size]
}
