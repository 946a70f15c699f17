//! The question before a load test writes to a server that may hold real items.
//!
//! A script inherits the terminal from which it was started, and nobody may be watching it. So only a command that was
//! typed at a shell's prompt waits for its answer without a timeout.

use std::io::{self, IsTerminal};
use std::time::Duration;

use rustix::process::{getpgrp, getpid, getsid};
use rustix::termios::tcgetpgrp;

use crate::client::connection::key_listing::{KeyListing, SAFE_CLOSE_SINCE};
use crate::client::connection::server_version::ServerVersion;
use crate::client::loadgen::LoadSpec;
use crate::client::{CliContext, ClientConnection, ClientError, ClientResult, ConnectOptions};
use crate::protocol::client::ClientDialect;

const QUESTION_TIMEOUT: Duration = Duration::from_secs(10);

/// Who can answer a question.
#[derive(Clone, Copy, Eq, PartialEq)]
enum Audience {
    /// Input or output is not for a person, or the command runs in the background.
    Nobody,
    /// The command has a terminal, but another program has started it, such as a script or `ssh -t`.
    Unknown,
    Person,
}

impl Audience {
    fn of(context: &CliContext) -> Self {
        let is_visible = context.is_terminal() && io::stderr().is_terminal();
        let is_interactive = io::stdin().is_terminal() && is_visible && !context.json;
        let is_in_background = tcgetpgrp(io::stdin()).is_ok_and(|group| group != getpgrp());
        // An interactive shell gives each command a process group of its own, within the shell's session.
        let is_job = getpgrp() == getpid() && getsid(None) != Ok(getpid());
        if !is_interactive || is_in_background {
            Self::Nobody
        } else if is_job {
            Self::Person
        } else {
            Self::Unknown
        }
    }
}

/// Fails if the user declines the test.
pub(super) fn ask_if_needed(context: &CliContext, spec: &LoadSpec) -> ClientResult<()> {
    let audience = Audience::of(context);
    if audience == Audience::Nobody || !may_hold_other_items(context, spec)? {
        return Ok(());
    }
    if audience == Audience::Unknown {
        let timeout_s = QUESTION_TIMEOUT.as_secs();
        context.print_status(&format!(
            "Without an answer, the test starts in {timeout_s} seconds. --yes starts it at once."
        ));
    }
    let server = &spec.server;
    context.print_question(&format!(
        "This test can evict the items of {server}. Continue?"
    ))?;
    let interrupt = &context.access.interrupt;
    if audience == Audience::Unknown && !interrupt.has_line_within(QUESTION_TIMEOUT)? {
        context.print_status("no answer");
        return Ok(());
    }
    if context.read_confirmation()? {
        Ok(())
    } else {
        Err(ClientError::ConditionFailed(
            "not confirmed, nothing was stored",
        ))
    }
}

fn may_hold_other_items(context: &CliContext, spec: &LoadSpec) -> ClientResult<bool> {
    // The server may speak only the protocol of the test.
    let access = ConnectOptions {
        binary: spec.dialect == ClientDialect::Binary,
        ..spec.access.clone()
    };
    let connection = ClientConnection::open(&spec.server, &access)?;
    match has_only_test_items(context, spec, connection) {
        Ok(has_only_test_items) => Ok(!has_only_test_items),
        Err(ClientError::Interrupted) => Err(ClientError::Interrupted),
        // The listing is disabled, busy or forbidden, or a proxy has closed the connection. The test can still work.
        Err(_) => Ok(true),
    }
}

/// Lists the keys up to the first one that is not from a load test.
fn has_only_test_items(
    context: &CliContext,
    spec: &LoadSpec,
    mut connection: ClientConnection,
) -> ClientResult<bool> {
    let stats = connection.stats_if_any(&[])?;
    drop(connection);
    if stats.get("curr_items") == Some("0") {
        return Ok(true);
    }
    // A listing needs the text protocol, and ending it early can crash an older memcached.
    let version = stats.get("version").and_then(ServerVersion::parse);
    if spec.dialect == ClientDialect::Binary || version < Some(SAFE_CLOSE_SINCE) {
        return Ok(false);
    }
    let mut listing = KeyListing::begin(context, &spec.server)?;
    while let Some(item) = listing.next()? {
        if !spec.keys.resembles(&item.key) {
            return Ok(false);
        }
    }
    Ok(true)
}
