//! The question before a load test writes to a server that may hold real items.

use std::io::{self, IsTerminal};

use crate::client::connection::key_listing::{KeyListing, SAFE_CLOSE_SINCE};
use crate::client::connection::server_version::ServerVersion;
use crate::client::loadgen::LoadSpec;
use crate::client::{CliContext, ClientConnection, ClientError, ClientResult, ConnectOptions};
use crate::protocol::client::ClientDialect;

/// Fails if the user declines the test, or cannot be asked.
pub(super) fn ask_if_needed(context: &CliContext, spec: &LoadSpec) -> ClientResult<()> {
    if !may_hold_other_items(context, spec)? {
        return Ok(());
    }
    let server = &spec.server;
    if !io::stdin().is_terminal() || !io::stderr().is_terminal() {
        return Err(ClientError::usage(format!(
            "this test can evict the items of {server}: confirm with --yes, or use an empty server"
        )));
    }
    context.print_question(&format!(
        "This test can evict the items of {server}. Continue?"
    ))?;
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
