//! The notices that a form or a lookup covers only this node. The script repeats them in its questions.

use super::PagePart;
use super::html::Escaped;
use crate::admin::scope::{self, Notice, Subject};
use crate::session::Shared;

/// The ID of each notice, what its form acts on, and the arguments with which `larder` does the same.
const FORMS: [(&str, Subject, &str); 6] = [
    (
        "scope-cache_memlimit",
        Subject::Process,
        "tune cache_memlimit MEGABYTES",
    ),
    ("scope-verbosity", Subject::Process, "tune verbosity LEVEL"),
    (
        "scope-client_kill",
        Subject::Process,
        "clients kill ADDRESS",
    ),
    (
        "scope-flush_prefix",
        Subject::Items,
        "flush --prefix PREFIX",
    ),
    ("scope-flush_all", Subject::Items, "flush"),
    (
        "scope-lookup",
        Subject::Items,
        "--placement CLIENT inspect KEY",
    ),
];

/// The elements are empty on a single server, which can join a cluster under an open page.
pub(super) fn all(shared: &Shared) -> [PagePart; 6] {
    FORMS.map(|(id, subject, arguments)| {
        let html = scope::notice(shared, subject, arguments).map(|it| html(&it));
        let html = html.unwrap_or_default();
        (id, format!(r#"<p id="{id}" class="scope">{html}</p>"#))
    })
}

pub(super) fn html(Notice { lead, command }: &Notice) -> String {
    format!("{lead} <code>{}</code>", Escaped(command))
}
