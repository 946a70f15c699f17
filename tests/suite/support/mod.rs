//! Shared helpers: servers, clusters, clients, certificates, programs and process information.

pub(crate) mod authority;
pub(crate) mod cli;
pub(crate) mod client;
pub(crate) mod cluster;
pub(crate) mod code_block;
pub(crate) mod container;
pub(crate) mod etcd;
pub(crate) mod host;
pub(crate) mod in_process;
mod list_history;
pub(crate) mod packet;
pub(crate) mod preload;
pub(crate) mod process;
pub(crate) mod proxy;
pub(crate) mod server;
pub(crate) mod supervisor;
pub(crate) mod terminal;
pub(crate) mod third_party;
pub(crate) mod transcript;
pub(crate) mod values;

pub(crate) use authority::Authority;
pub(crate) use client::Client;
pub(crate) use cluster::Cluster;
pub(crate) use container::Container;
pub(crate) use etcd::Etcd;
pub(crate) use host::{Host, fresh_address};
pub(crate) use larder_test_support::{large_pages, random, scale, tier};
pub(crate) use server::Server;
pub(crate) use supervisor::Supervisor;

use std::path::Path;

/// The two options that disable eviction. A test of one must run for the other too.
pub(crate) const NO_EVICTION: [&str; 2] = ["-M", "--lru-policy=noeviction"];

/// A temporary file with this text. Removed when dropped.
pub(crate) fn text_file(text: &str) -> tempfile::NamedTempFile {
    let file = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(file.path(), text).expect("a file to be written");
    file
}

/// Creates or replaces a file in one step, and keeps its mode. A running larderd follows its node list, users, admin
/// token and certificates, and must not find them half written.
pub(crate) fn replace_file(path: impl AsRef<Path>, contents: impl AsRef<[u8]>) {
    let path = path.as_ref();
    let draft = path.with_added_extension("draft");
    std::fs::write(&draft, contents).expect("a file to be written");
    if let Ok(old) = path.metadata() {
        std::fs::set_permissions(&draft, old.permissions()).expect("the same mode");
    }
    std::fs::rename(draft, path).expect("a file to be replaced");
}

/// [`replace_file`] with the contents and the mode of another file.
pub(crate) fn replace_with_copy(from: impl AsRef<Path>, to: impl AsRef<Path>) {
    let draft = to.as_ref().with_added_extension("draft");
    std::fs::copy(from, &draft).expect("a file to be copied");
    std::fs::rename(draft, to).expect("a file to be replaced");
}

pub(crate) fn path_text(path: &Path) -> &str {
    path.to_str().expect("a UTF-8 path")
}
