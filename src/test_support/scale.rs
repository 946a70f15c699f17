//! The seed and the size of randomized and long-running tests.

use std::env;

/// The value of `LARDER_SEED`, which replaces a test's fixed seed.
pub fn chosen_seed() -> Option<u64> {
    let text = env::var("LARDER_SEED").ok().filter(|it| !it.is_empty())?;
    Some(text.parse().expect("LARDER_SEED to be a number"))
}

/// Picks the size that `LARDER_SCALE` selects: that of an everyday run, of a short soak, or of the full soak.
pub fn scaled<T>(everyday: T, short: T, full: T) -> T {
    match env::var("LARDER_SCALE").unwrap_or_default().as_str() {
        "" | "everyday" => everyday,
        "short" => short,
        "full" => full,
        other => panic!("LARDER_SCALE must be `everyday`, `short` or `full`, not `{other}`"),
    }
}
