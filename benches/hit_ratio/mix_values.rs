//! Values of the size mixes and the web workloads. Only rows and HTML can be compressed: the others stand for what
//! clients compress or encrypt.

use std::f64::consts::TAU;
use std::fmt::Write;
use std::sync::LazyLock;

use larder::client::loadgen::random::Random;

/// Distinct rows, and distinct words in them.
const ROW_COUNT: usize = 3000;

static ROWS: LazyLock<Vec<String>> = LazyLock::new(|| {
    let mut random = Random::new(5);
    let words: Vec<String> = (0..ROW_COUNT).map(|_| word(&mut random)).collect();
    let rows = (0..ROW_COUNT).map(|id| serialized_row(id, &words, &mut random));
    rows.collect()
});

/// About 1 MB of a shop's product list.
static HTML: LazyLock<String> = LazyLock::new(|| {
    let mut random = Random::new(6);
    let words: Vec<String> = (0..ROW_COUNT).map(|_| word(&mut random)).collect();
    let products = (0..ROW_COUNT).map(|id| product_html(id, &words, &mut random));
    products.collect()
});

static NOISE: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let mut random = Random::new(0);
    let words = (0..1 << 17).map(|_| random.draw());
    words.flat_map(u64::to_le_bytes).collect()
});

/// A database row as PHP serializes it: about 450 bytes, which compress to a third.
pub(crate) fn row(number: usize) -> &'static [u8] {
    ROWS[number % ROW_COUNT].as_bytes()
}

/// As large as [`row`], but incompressible.
pub(crate) fn opaque_row(number: usize) -> &'static [u8] {
    noise(number, row(number).len())
}

/// A web page. The median size is 11 KB.
pub(crate) fn page(number: usize) -> &'static [u8] {
    noise(number, lognormal_size(number, 9.3, 1.0).min(120_000))
}

/// From 200 to 800 bytes of HTML.
pub(crate) fn fragment(number: usize) -> &'static [u8] {
    html(number, 200 + number % 601)
}

/// From 1 to 3 KB of HTML.
pub(crate) fn small_page(number: usize) -> &'static [u8] {
    html(number, 1000 + number % 2001)
}

/// From 4 to 300 KB of HTML. The median size is 12 KB.
pub(crate) fn html_page(number: usize) -> &'static [u8] {
    html(
        number,
        lognormal_size(number, 9.4, 1.1).clamp(4000, 300_000),
    )
}

fn html(number: usize, size: usize) -> &'static [u8] {
    &HTML.as_bytes()[number * 7919 % 400_000..][..size]
}

/// From 10 bytes to 100 KB. The median size is 500 bytes.
pub(crate) fn mixed(number: usize) -> &'static [u8] {
    noise(number, lognormal_size(number, 6.2, 1.5).min(100_000))
}

/// From half to one and a half times `mean_size`.
pub(crate) fn session(number: usize, mean_size: usize) -> &'static [u8] {
    noise(number, mean_size * (5 + number % 11) / 10)
}

/// Random bytes whose sizes have a log-normal distribution.
pub(crate) fn noise_around(number: usize, median_size: f64, sigma: f64) -> &'static [u8] {
    noise(number, lognormal_size(number, median_size.ln(), sigma))
}

/// Random bytes, at most 600 KB.
pub(crate) fn noise(number: usize, size: usize) -> &'static [u8] {
    &NOISE[number * 7919 % 400_000..][..size]
}

#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "the size is positive, and the cast saturates"
)]
fn lognormal_size(number: usize, mu: f64, sigma: f64) -> usize {
    let mut random = Random::new(number as u64);
    // The Box-Muller transform.
    let radius = (-2.0 * (1.0 - random.fraction()).ln()).sqrt();
    let normal = radius * (TAU * random.fraction()).cos();
    ((mu + sigma * normal).exp() as usize).max(10)
}

fn word(random: &mut Random) -> String {
    const LETTERS: &[u8] = b"etaoinshrdlu";
    let length = random.between(3, 9);
    let letters = (0..length).map(|_| char::from(*choose(LETTERS, random)));
    letters.collect()
}

fn choose<'a, T>(choices: &'a [T], random: &mut Random) -> &'a T {
    let index = random.below(choices.len() as u64);
    &choices[usize::try_from(index).expect("the index is below a length")]
}

fn product_html(id: usize, words: &[String], random: &mut Random) -> String {
    let [name, brand, summary] = [(); 3].map(|()| choose(words, random));
    let price = random.between(2, 400);
    format!(
        "<li class=\"product-card\" data-id=\"{id}\"><a class=\"product-link\" href=\"/p/{id}/{name}\">\
         <img loading=\"lazy\" src=\"https://static.shop.example/{id}.webp\" alt=\"{name}\"></a>\
         <h3 class=\"product-title\">{brand} {name}</h3><p class=\"product-summary\">{summary}</p>\
         <span class=\"price\">{price}.99</span><button type=\"submit\">Add to cart</button></li>\n"
    )
}

fn serialized_row(id: usize, words: &[String], random: &mut Random) -> String {
    let author = random.below(999);
    let month = random.between(1, 8);
    let comments = random.below(50);
    let summary_words = random.between(2, 8);
    let mut text = |count: u32| {
        let chosen: Vec<&str> = (0..count).map(|_| choose(words, random).as_str()).collect();
        chosen.join(" ")
    };
    let fields = [
        ("id", id.to_string()),
        ("title", text(4)),
        ("slug", text(2)),
        ("author_id", author.to_string()),
        ("status", "published".to_owned()),
        ("created_at", format!("2026-0{month}-11 10:00:00")),
        ("updated_at", "2026-11-02 09:30:00".to_owned()),
        ("category", text(1)),
        ("language", "en_GB".to_owned()),
        ("comment_count", comments.to_string()),
        ("summary", text(summary_words)),
        ("permalink", format!("https://shop.example/p/{id}")),
    ];
    let mut row = String::from("O:8:\"stdClass\":12:{");
    for (name, value) in fields {
        // Writing to a string does not fail.
        let _ = write!(row, "s:{}:\"{name}\";", name.len());
        let _ = write!(row, "s:{}:\"{value}\";", value.len());
    }
    row + "}"
}
