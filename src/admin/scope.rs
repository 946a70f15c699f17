//! What a change or a lookup through the admin listener leaves out: the other nodes of a cluster or pair.
//!
//! larderd forwards no requests, so the page and the replies name the `larder` command that reaches all nodes.

use crate::session::Shared;

/// Whether the two nodes of a pair do something alike.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Subject {
    /// Replication gives both nodes of a pair the same items.
    Items,
    /// Settings, connections and snapshots belong to one process.
    Process,
}

/// The command for all nodes, with these `arguments` of `larder`. `None` if this node alone covers the subject.
pub(super) fn notice(shared: &Shared, subject: Subject, arguments: &str) -> Option<Notice> {
    let (nodes, address) = match (shared.pair_status(), subject) {
        (Some(_), Subject::Items) => return None,
        (Some(pair), Subject::Process) => ("both nodes".to_owned(), pair.member.own().address()),
        (None, _) => {
            let view = shared.endpoint.view();
            let listed @ [first, _, ..] = view.nodes() else {
                return None;
            };
            let own = listed.iter().find(|it| shared.endpoint.is_this_node(it));
            (
                format!("all {} nodes", listed.len()),
                own.unwrap_or(first).address(),
            )
        }
    };
    Some(Notice {
        lead: format!("This covers only this node. For {nodes}, run:"),
        command: format!("larder -s {} --cluster {arguments}", quoted(&address)),
    })
}

/// The command comes last, so that no punctuation is copied with it.
pub(super) struct Notice {
    pub(super) lead: String,
    pub(super) command: String,
}

/// Makes `text` one word of a shell command.
pub(super) fn quoted(text: &str) -> String {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"%+,-./:=@_".contains(&byte);
    if text.bytes().all(is_plain) {
        return text.to_owned();
    }
    format!("'{}'", text.replace('\'', r"'\''"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shell_reads_quoted_text_literally() {
        assert_eq!(quoted("user:42:"), "user:42:");
        assert_eq!(quoted("a$(b);it's:"), r"'a$(b);it'\''s:'");
    }
}
