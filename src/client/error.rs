//! Errors of `larder`, with their texts and exit codes.

use std::error::Error;
use std::fmt;
use std::io::{self, Write};
use std::path::Path;

use clap::error::ErrorKind;
use serde_json::json;

use super::connection::local_servers::local_servers;
use super::output::wrap::wrap;
use super::{Address, has_colours, json_line};

/// The first bytes of the TLS alert that a TLS port sends in reply to a plaintext request.
pub(super) const TLS_ALERT: &[u8] = &[0x15, 3];

/// Exit code after Ctrl-C, following the shell convention of 128 plus the signal number.
pub(super) const EXIT_INTERRUPTED: u8 = 130;

pub type ClientResult<T> = Result<T, ClientError>;

#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// The key or node does not exist.
    #[error("not found")]
    NotFound,
    /// These keys or nodes do not exist.
    #[error("not found: {0}")]
    NamesNotFound(String),
    /// The server returned this error.
    #[error("{}", refusal(.0))]
    Refused(String),
    /// The command will not go on, because of the state of the cluster.
    #[error("{0}")]
    Declined(String),
    /// A condition was not met, such as that of `add`.
    #[error("{0}")]
    ConditionFailed(&'static str),
    /// The server does not support the command.
    #[error("not supported by this server: {0}")]
    Unsupported(String),
    /// `doctor` found problems.
    #[error("{} found", if *.critical { "critical problems" } else { "warnings" })]
    ChecksFailed {
        /// False for warnings only.
        critical: bool,
    },
    #[error("{0}")]
    Usage(String),
    /// Invalid command line, or a request for help.
    #[error("{}", command_line_text(.0))]
    CommandLine(clap::Error),
    #[error("cannot connect to {server}: {cause}{}", connect_advice(.server, .cause))]
    Connect { server: String, cause: io::Error },
    /// Connection lost, timeout, or an invalid reply.
    #[error("{}", broken_text(.0))]
    Broken(io::Error),
    /// A local error, such as failing to read a file.
    #[error("{0}")]
    Local(#[from] io::Error),
    /// Stopped by Ctrl-C at the prompt.
    #[error("interrupted")]
    Interrupted,
    /// An error from one of several servers, with that server's address.
    #[error("{0}: {1}")]
    At(String, Box<Self>),
    /// Some of several servers or commands failed; their errors have been printed.
    #[error("{failed} of {all} {what} failed")]
    PartialFailure {
        failed: usize,
        all: usize,
        /// What failed, as a plural noun: "servers" or "commands".
        what: &'static str,
        first: Box<Self>,
    },
}

/// The cause of a [`ClientError::Broken`] when the server has refused the connection.
#[derive(Debug, thiserror::Error)]
#[error("the server is at its connection limit (-c); `larder clients` shows which clients use it")]
pub(super) struct ConnectionLimit;

impl ClientError {
    /// Exit code of the program.
    pub fn exit_code(&self) -> u8 {
        match self {
            Self::NotFound
            | Self::NamesNotFound(_)
            | Self::Refused(_)
            | Self::Declined(_)
            | Self::ConditionFailed(_) => 1,
            Self::Usage(_) => 2,
            // clap reports `--help` as an error too, with exit code 0.
            Self::CommandLine(error) => u8::try_from(error.exit_code()).unwrap_or(2),
            Self::Connect { .. } => 3,
            Self::Broken(_) => 4,
            Self::Local(_) => 5,
            Self::Unsupported(_) => 6,
            Self::ChecksFailed { critical: false } => 7,
            Self::ChecksFailed { critical: true } => 8,
            Self::Interrupted => EXIT_INTERRUPTED,
            Self::At(_, cause) | Self::PartialFailure { first: cause, .. } => cause.exit_code(),
        }
    }

    /// Combines the results of several commands or servers. Returns an error if `failed` holds any. The errors in
    /// `failed` have already been printed.
    pub(super) fn partial(failed: Vec<Self>, all: usize, what: &'static str) -> Result<(), Self> {
        let count = failed.len();
        match failed.into_iter().next() {
            None => Ok(()),
            Some(first) => Err(Self::PartialFailure {
                failed: count,
                all,
                what,
                first: Box::new(first),
            }),
        }
    }

    /// Prints the error, or the requested help, and returns the exit code. `location` is a prefix that names the input
    /// line, or empty.
    pub(super) fn report(&self, location: &str, is_json: bool) -> u8 {
        // Standard error may be closed.
        drop(match self {
            Self::CommandLine(help) if !help.use_stderr() => {
                let help = help.render();
                let help = if has_colours() {
                    help.ansi().to_string()
                } else {
                    help.to_string()
                };
                write!(io::stdout(), "{}", wrap(&help, io::stdout()))
            }
            _ if is_json => {
                let error =
                    json!({ "error": format!("{location}{self}"), "exit_code": self.exit_code() });
                write!(io::stderr(), "{}", json_line(&error))
            }
            _ => {
                let words = format!("larder: {location}{self}");
                writeln!(io::stderr(), "{}", wrap(&words, io::stderr()))
            }
        });
        self.exit_code()
    }

    /// Returns true if the connection failed, as opposed to a single request.
    pub(super) fn is_connection_lost(&self) -> bool {
        match self {
            Self::Connect { .. } | Self::Broken(_) => true,
            Self::At(_, error) => error.is_connection_lost(),
            _ => false,
        }
    }

    /// Whether nothing has accepted the connection, and no timeout was needed to find that out.
    pub(super) fn is_down(&self) -> bool {
        // Errors of kind `Other` are our own, about a server that has answered, for example in the TLS handshake.
        matches!(self, Self::Connect { cause, .. } if cause.kind() != io::ErrorKind::Other && !is_timeout(cause))
    }

    pub(super) fn is_connection_limit(&self) -> bool {
        match self {
            Self::Broken(cause) => cause.get_ref().is_some_and(|it| it.is::<ConnectionLimit>()),
            _ => false,
        }
    }

    /// Prefixes the error with the server's address, unless the error is local or already names the server.
    pub fn at(self, server: &Address) -> Self {
        match self {
            Self::Connect { .. }
            | Self::Local(_)
            | Self::Usage(_)
            | Self::CommandLine(_)
            | Self::Interrupted => self,
            other => Self::At(server.to_string(), Box::new(other)),
        }
    }

    /// Returns a function that turns an error into a local one, prefixed with the file's path.
    pub(super) fn file<C: fmt::Display>(path: &Path) -> impl Fn(C) -> Self + Copy {
        move |cause| Self::local(format!("{}: {cause}", path.display()))
    }

    pub(super) fn local(cause: impl Into<Box<dyn Error + Send + Sync>>) -> Self {
        Self::Local(io::Error::other(cause))
    }

    pub(super) fn usage(text: impl ToString) -> Self {
        Self::Usage(text.to_string())
    }

    pub(super) fn refused(text: impl ToString) -> Self {
        Self::Refused(text.to_string())
    }

    pub(super) fn unsupported(text: impl ToString) -> Self {
        Self::Unsupported(text.to_string())
    }

    /// Replaces the message of an `Unsupported` error. Other errors are returned unchanged.
    pub(super) fn if_unsupported(self, text: impl ToString) -> Self {
        match self {
            Self::Unsupported(_) => Self::unsupported(text),
            other => other,
        }
    }

    /// Builds the error for an invalid reply.
    pub fn unexpected(line: &[u8]) -> Self {
        if line.starts_with(TLS_ALERT) {
            let advice = "the server uses TLS: add --tls, and --tls-ca FILE if its CA is your own";
            return Self::Broken(io::Error::other(advice));
        }
        if line.starts_with(b"HTTP/") {
            let advice = "this port speaks HTTP, as the dashboard does; use the cache port, which is 11211 by default";
            return Self::Broken(io::Error::other(advice));
        }
        let shown = String::from_utf8_lossy(&line[..line.len().min(80)]).into_owned();
        Self::Broken(io::Error::other(format!("unexpected reply: {shown:?}")))
    }
}

fn refusal(words: &str) -> String {
    match words {
        "CLIENT_ERROR unauthenticated" => "the server requires authentication; use --user".to_owned(),
        "ERROR metadump not allowed" => {
            "refused by the server: it lists no keys; restart it without -X (this empties memcached)".to_owned()
        }
        _ => format!("refused by the server: {words}"),
    }
}

fn command_line_text(error: &clap::Error) -> String {
    let text = error.to_string();
    let text = text.strip_prefix("error: ").unwrap_or(&text).trim_end();
    match error.kind() {
        ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => {
            format!("a command is missing\n\n{text}")
        }
        _ => text.to_owned(),
    }
}

fn connect_advice(server: &str, cause: &io::Error) -> String {
    let is_local = || {
        server
            .parse()
            .is_ok_and(|server: Address| server.is_local())
    };
    let advice = match cause.kind() {
        // One of our own errors: the server is reachable but did not answer as expected, so no hint applies.
        io::ErrorKind::Other => return String::new(),
        io::ErrorKind::ConnectionRefused | io::ErrorKind::NotFound if is_local() => {
            match local_servers().join(", ") {
                none if none.is_empty() => {
                    "is larderd running? `systemctl status larderd` shows it; or ".to_owned()
                }
                servers => format!("this host has {servers}; "),
            }
        }
        _ => String::new(),
    };
    format!("; {advice}select another server with --server or LARDER_SERVER")
}

fn broken_text(cause: &io::Error) -> String {
    match cause.kind() {
        _ if is_timeout(cause) => {
            let advice = cause.get_ref().map(|advice| format!("; {advice}"));
            let advice = advice.unwrap_or_default();
            format!("no reply in time; --timeout sets a longer limit{advice}")
        }
        // One of our own errors, such as an invalid reply.
        io::ErrorKind::Other => cause.to_string(),
        _ => format!("connection lost: {cause}"),
    }
}

/// Returns true if the error is a socket timeout.
pub(super) fn is_timeout(cause: &io::Error) -> bool {
    matches!(
        cause.kind(),
        io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refused_list_of_keys_names_the_option_to_remove() {
        let error = ClientError::refused("ERROR metadump not allowed");
        assert!(error.to_string().contains("without -X"), "{error}");
    }
}
