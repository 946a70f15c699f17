//! `larder doctor`: diagnoses a server and suggests fixes.
//!
//! The checks are in [`crate::diagnosis`]. `collect.rs` reads their input from a larderd or memcached, and `output.rs`
//! formats their results. `differences.rs` compares the nodes of a cluster. This file decides the exit code.

pub(super) mod collect;
pub(super) mod differences;
mod output;

use std::cmp::Reverse;

use clap::Args;
use clap::builder::PossibleValuesParser;

use crate::client::error::is_timeout;
use crate::client::{Address, CliContext, ClientError, ClientResult};
use crate::diagnosis::{self, CheckName, Diagnosis, Severity};

#[derive(Args)]
pub(crate) struct DoctorArgs {
    /// Show this check's problems, but ignore them in the exit code; can be repeated
    #[arg(long, value_name = "CHECK", value_delimiter = ',')]
    #[arg(value_parser = PossibleValuesParser::new(CheckName::ALL.map(CheckName::name)))]
    silence: Vec<String>,
    /// With several servers, also list the checks that passed, and what each server has seen
    #[arg(long)]
    all: bool,
}

/// The diagnoses of one server.
struct Examination {
    server: Address,
    diagnoses: Vec<Diagnosis>,
    outcome: Outcome,
}

#[derive(Clone, Copy, Eq, PartialEq)]
enum Outcome {
    Examined,
    /// The connection was refused, or there is no route to the host.
    Down,
    /// The server may be running, but could not be read.
    Unreadable,
}

fn worst(diagnoses: &[Diagnosis]) -> Severity {
    let severities = diagnoses.iter().map(|diagnosis| diagnosis.severity);
    severities.max().unwrap_or(Severity::Fine)
}

pub(crate) fn run(context: &CliContext, options: &DoctorArgs) -> ClientResult<()> {
    let servers = match context.nodes_to_inspect() {
        Ok(servers) => servers,
        // With `--cluster`, no server has sent its node list. The error is that of the last one.
        Err(error) => {
            show_outage(context, &error)?;
            return Err(error);
        }
    };
    let readings = collect::read_with_peers(context, &servers);
    // Servers that were only named together need not have anything in common.
    let differences = if context.cluster {
        let named = servers.iter().zip(&readings);
        let named = named.filter_map(|(server, it)| Some((server.to_string(), it.as_ref().ok()?)));
        differences::compare(&named.collect::<Vec<_>>())
    } else {
        Vec::new()
    };
    let mut examinations = Vec::new();
    let mut failed = Vec::new();
    for (server, reading) in servers.iter().zip(readings) {
        let (outcome, diagnoses) = match reading {
            Ok(collect::Reading { mut metrics, .. }) => {
                metrics.silenced.extend_from_slice(&options.silence);
                let mut diagnoses = diagnosis::examine(&metrics);
                differences::report(&differences, &server.to_string(), &metrics, &mut diagnoses);
                (Outcome::Examined, diagnoses)
            }
            Err(error) if servers.len() == 1 => {
                show_outage(context, &error)?;
                return Err(error);
            }
            Err(error) => {
                let outcome = if error.is_down() {
                    Outcome::Down
                } else {
                    Outcome::Unreadable
                };
                let diagnosis = outage(&error).unwrap_or_else(|| unreadable(&error));
                context.record_server_failure(&servers, server, error, &mut failed)?;
                (outcome, vec![diagnosis])
            }
        };
        examinations.push(Examination {
            server: server.clone(),
            diagnoses,
            outcome,
        });
    }
    // Servers with problems come first, and the others keep their order.
    examinations
        .sort_by_key(|examination| Reverse(worst(&examination.diagnoses).max(Severity::Note)));
    match &examinations[..] {
        [only] => output::show_one(context, &only.diagnoses)?,
        several => output::show_several(context, several, options)?,
    }
    // A server that could not be read determines the exit code, as it does for every other command.
    ClientError::partial(failed, servers.len(), "servers")?;
    match examinations.iter().map(|it| worst(&it.diagnoses)).max() {
        None | Some(Severity::Fine | Severity::Note) => Ok(()),
        Some(Severity::Warning) => Err(ClientError::ChecksFailed { critical: false }),
        Some(Severity::Critical) => Err(ClientError::ChecksFailed { critical: true }),
    }
}

/// Prints a diagnosis if the error is a symptom of the server. Other errors, such as a wrong address or password,
/// already say what to do.
fn show_outage(context: &CliContext, error: &ClientError) -> ClientResult<()> {
    outage(error).map_or(Ok(()), |diagnosis| output::show_one(context, &[diagnosis]))
}

/// Diagnoses a server that appears to be running, but does not serve.
fn outage(error: &ClientError) -> Option<Diagnosis> {
    let (seen, meaning, fix) = match error {
        ClientError::At(_, cause) => return outage(cause),
        _ if error.is_connection_limit() => (
            "the server is at its connection limit, and refused this connection too",
            "new clients cannot connect, and nothing else could be checked",
            "find the host with the most connections with `ss -tn` on the server, or raise -c",
        ),
        ClientError::Broken(cause) if is_timeout(cause) => (
            "the server accepted the connection, but did not answer in time",
            "clients are probably timing out too, and nothing else could be checked",
            "on its host, check whether the process is stopped, swapping or short of CPU (`top`), still loading a \
             snapshot, or at its connection limit (`ss -tn`)",
        ),
        ClientError::Connect { cause, .. } if is_timeout(cause) => (
            "the connection attempt timed out",
            "clients probably cannot connect either, and nothing else could be checked",
            "check that the host is up, that no firewall drops the port, and that the server's listen backlog is not \
             full (`ss -tln`)",
        ),
        _ => return None,
    };
    Some(Diagnosis::of_unreadable_server(
        seen.to_owned(),
        meaning,
        fix,
    ))
}

/// The diagnosis of one of several servers that failed for any other reason.
fn unreadable(error: &ClientError) -> Diagnosis {
    let meaning = "nothing could be checked on this server";
    let fix = "check that the server is running, and that it accepts the same TLS options and user as the others";
    Diagnosis::of_unreadable_server(error.to_string(), meaning, fix)
}
