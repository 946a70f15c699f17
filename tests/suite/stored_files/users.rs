//! Stored users files (`-Y`).

use super::stored_file;
use crate::support::cli::larder;
use crate::support::{Server, path_text, text_file};

#[test]
fn users_of_all_releases_log_in() {
    let users = stored_file("users-0.1.0");
    let (right, wrong) = (text_file("x\n"), text_file("y\n"));
    for (mode, protocol) in [(None, None), (Some("-S"), Some("--binary"))] {
        let flags = ["-Y", path_text(&users)];
        let server = Server::start(&[&flags[..], mode.as_slice()].concat());
        let address = server.address().to_string();
        for user in ["a", "s", "plain"] {
            let version = |password: &tempfile::NamedTempFile| {
                let login = [
                    "--user",
                    user,
                    "--password-file",
                    path_text(password.path()),
                ];
                let words = [&login[..], protocol.as_slice(), &["version"]].concat();
                larder(&address, &words, b"")
            };
            let output = version(&right);
            assert!(output.status.success(), "{user} {protocol:?}: {output:?}");
            let refused = version(&wrong);
            assert!(
                !refused.status.success(),
                "{user} {protocol:?}: {refused:?}"
            );
        }
    }
}
