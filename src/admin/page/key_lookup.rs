//! Key lookup on the admin page: shows an item's metadata and, if the request has the token, the start of its value.
//!
//! **Invariant:** a lookup does not count as an access. It changes neither counters nor the LRU order.

use super::html::{Escaped, Section};
use super::notices;
use super::sections::KEYS_NOT_SHOWN;
use crate::admin::scope::{self, Subject, quoted};
use crate::admin::state::AdminState;
use crate::limits::{COPY_ALONE_MAX, KEY_SIZE_MAX};
use crate::report::figures::Report;
use crate::report::lists;
use crate::session::Shared;
use crate::session::stats::writer::{StatValue, report, yes_no};
use crate::store::{Fetch, Fetched, FlashValue, Hit, Pin};
use crate::time::Now;
use crate::util::key_text::{key_word, parse_key_text, value_text};

/// Maximum number of value bytes that the page shows. `larder get` returns the whole value.
const VALUE_SIZE_MAX: usize = 16 << 10;

/// Looks up the key that the user has entered, and renders the result.
pub(super) fn look_up(state: &AdminState, now: Now, text: &[u8], has_token: bool) -> String {
    let shared = &*state.shared;
    if !shared.admin_shows_keys() {
        return result(KEYS_NOT_SHOWN, "");
    }
    let Some(key) = parse_key_text(text) else {
        return result(
            "This is not a key: base64: must be followed by valid, padded base64.",
            "",
        );
    };
    if !(1..=KEY_SIZE_MAX).contains(&key.len()) {
        return result("This is not a key: a key has 1 to 250 bytes.", "");
    }
    let (note, item) = find(state, now, &key, has_token);
    result(&note, &item)
}

/// Returns a note and the item, both as HTML.
fn find(state: &AdminState, now: Now, key: &[u8], has_token: bool) -> (String, String) {
    let shared = &*state.shared;
    let store = &shared.store;
    let fetch = Fetch {
        no_bump: true,
        flash_value: FlashValue::Unneeded,
        ..Fetch::default()
    };
    let found = store.fetch(&store.key(key), now, &fetch, |fetched| match fetched {
        Fetched::Hit(hit) => Some((item(hit, now), ShownValue::of(hit, has_token))),
        Fetched::Miss(_) => None,
    });
    let Some((report, value)) = found else {
        return (explain_miss(shared, key, now), String::new());
    };
    let html = |value: &[u8]| format!("<pre id=\"value\">\n{}</pre>", Escaped(&value_text(value)));
    let (note, value) = match value {
        ShownValue::Note(note) => (note, String::new()),
        ShownValue::Copied(value) => ("", html(&value)),
        ShownValue::Pinned(pin) => match read(state, pin) {
            ReadValue::Truncated(value) => ("The first 16 KiB of the value:", html(&value)),
            ReadValue::Whole(value) => ("", html(&value)),
        },
    };
    let section = Section::new(&lists::ITEM, &report, &report.rows(""), now.unix_s);
    (note.to_owned(), format!("{section}{value}"))
}

fn explain_miss(shared: &Shared, key: &[u8], now: Now) -> String {
    // Fetching the stale value would mark the item, and count as a hit in its grace period.
    if shared.store.has_grace() && !shared.store.is_missing(&shared.store.key(key), now) {
        return "The item has expired, but clients still get its stale value (--grace).".to_owned();
    }
    // Without the two hyphens, the client would take a key that begins with one for an option.
    let separator = if key.starts_with(b"-") { "-- " } else { "" };
    let arguments = format!(
        "--placement CLIENT inspect {separator}{}",
        quoted(&key_word(key))
    );
    match scope::notice(shared, Subject::Items, &arguments) {
        Some(notice) => format!(
            "No item on this node has this key. {}",
            notices::html(&notice)
        ),
        None => "No item has this key.".to_owned(),
    }
}

fn result(note: &str, item_html: &str) -> String {
    format!(r#"<div id="found"><p class="note" role="status">{note}</p>{item_html}</div>"#)
}

/// What to show for an item's value.
enum ShownValue {
    Copied(Vec<u8>),
    Pinned(Pin),
    /// An explanation of why the value is not shown.
    Note(&'static str),
}

impl ShownValue {
    fn of(hit: &Hit<'_>, has_token: bool) -> Self {
        if hit.is_on_flash() {
            return Self::Note("The value is on flash. `larder get` shows it.");
        }
        if !has_token {
            return Self::Note("The value is shown only with a token (--admin-token-file).");
        }
        if hit.value_size() as usize > COPY_ALONE_MAX {
            return Self::Pinned(hit.pin());
        }
        let mut value = Vec::new();
        hit.copy_value(&mut value);
        Self::Copied(value)
    }
}

fn item(hit: &Hit<'_>, now: Now) -> Report {
    report(|out| {
        let mut out = out.row("", 0_u64);
        out.add("key", StatValue::Key(hit.key()));
        out.add("size", hit.size());
        out.add("value_size", hit.value_size());
        out.add("class", hit.class());
        out.add("ttl_s", hit.expiry().ttl_s(now).map_or(-1, i64::from));
        out.add("idle_s", hit.idle_before_s());
        out.add("fetched", yes_no(hit.fetched_before()));
        out.add("client_flags", hit.client_flags());
    })
}

enum ReadValue {
    Whole(Vec<u8>),
    Truncated(Vec<u8>),
}

/// Reads up to `VALUE_SIZE_MAX` bytes of a value, then releases the `pin` that keeps the value from being freed.
fn read(state: &AdminState, mut pin: Pin) -> ReadValue {
    let store = &state.shared.store;
    let mut value = Vec::new();
    store.read_pin(&mut pin, VALUE_SIZE_MAX, &mut value);
    let is_whole = pin.remaining == 0;
    store.unpin(pin);
    if is_whole {
        return ReadValue::Whole(value);
    }
    drop_partial_character(&mut value);
    ReadValue::Truncated(value)
}

/// Removes the incomplete UTF-8 sequence that truncation may leave at the end of a value.
fn drop_partial_character(value: &mut Vec<u8>) {
    if let Err(error) = std::str::from_utf8(value)
        && error.error_len().is_none()
    {
        value.truncate(error.valid_up_to());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cut_value_ends_at_a_character() {
        for (cut, end) in [
            (&b"a\xc3"[..], &b"a"[..]),
            (b"a\xc3\xa9", b"a\xc3\xa9"),
            (b"\xffa\xc3", b"\xffa\xc3"),
        ] {
            let mut value = cut.to_vec();
            drop_partial_character(&mut value);
            assert_eq!(value, end);
        }
    }
}
