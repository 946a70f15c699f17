//! Large values that do or do not shrink. One repeated letter would take almost no memory in a full cache.

use std::fmt::Write;
use std::sync::LazyLock;

use super::random::SeededRandom;

/// Number of offsets at which a document can start.
const OFFSET_COUNT: usize = 400_000;

const DOCUMENT_SIZE_MAX: usize = 1 << 20;

static HTML: LazyLock<String> = LazyLock::new(|| {
    let mut random = SeededRandom::from_seed(1);
    let mut html = String::new();
    while html.len() < OFFSET_COUNT + DOCUMENT_SIZE_MAX {
        let id = random.below(100_000);
        let title = random.text(22);
        write!(
            html,
            r#"<li class="card"><a href="/products/{id}/"><h3>{title}</h3></a></li>"#
        )
        .expect("a string has room");
    }
    html
});

/// One line of HTML, which LZ4 shrinks to about 40%.
pub(crate) fn document(number: usize, size: usize) -> &'static str {
    &HTML[number * 7919 % OFFSET_COUNT..][..size]
}

/// Text that does not shrink even if many items have it, provided that it is too large for a dictionary (3 KiB).
pub(crate) fn incompressible(size: usize) -> String {
    SeededRandom::from_seed(1).text(size)
}
