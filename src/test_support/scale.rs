//! The seed and the size of randomized and long-running tests.

use std::env;

/// The value of `LARDER_SEED`, which replaces a test's fixed seed.
pub fn chosen_seed() -> Option<u64> {
    let text = env::var("LARDER_SEED").ok().filter(|it| !it.is_empty())?;
    Some(text.parse().expect("LARDER_SEED to be a number"))
}

fn scale() -> String {
    let scale = env::var("LARDER_SCALE").ok().filter(|it| !it.is_empty());
    scale.unwrap_or_else(|| "everyday".to_owned())
}

/// Picks the size that `LARDER_SCALE` selects: that of an everyday run or CI, of a short soak, or of the full soak.
pub fn scaled<T>(usual: T, short: T, full: T) -> T {
    match scale().as_str() {
        "everyday" | "ci" => usual,
        "short" => short,
        "full" => full,
        other => panic!("LARDER_SCALE must be `everyday`, `ci`, `short` or `full`, not `{other}`"),
    }
}

/// Gives a slow test a smaller size in everyday runs than in CI and the soak tests.
pub fn everyday_or<T>(everyday: T, otherwise: T) -> T {
    if scale() == "everyday" {
        everyday
    } else {
        otherwise
    }
}
