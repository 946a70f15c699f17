//! `larder doctor`: diagnoses a server and suggests fixes.
//!
//! The checks are in [`crate::diagnosis`]. `collect.rs` reads their input from a larderd or memcached, and `output.rs`
//! formats their results. This file visits the servers and decides the exit code.

mod collect;
mod output;

use std::cmp::Reverse;

use clap::Args;
use clap::builder::PossibleValuesParser;

use crate::client::error::is_timeout;
use crate::client::refusing_node::RefusingNode;
use crate::client::{Address, CliContext, ClientError, ClientResult};
use crate::diagnosis::{self, CheckName, Diagnosis, Severity};

#[derive(Args)]
pub(crate) struct DoctorArgs {
    /// Show this check's problems, but ignore them in the exit code; can be repeated
    #[arg(long, value_name = "CHECK", value_delimiter = ',')]
    #[arg(value_parser = PossibleValuesParser::new(CheckName::ALL.map(CheckName::name)))]
    silence: Vec<String>,
}

/// The diagnoses of one server.
struct Examination {
    server: Address,
    diagnoses: Vec<Diagnosis>,
}

impl Examination {
    fn worst(&self) -> Severity {
        let severities = self.diagnoses.iter().map(|diagnosis| diagnosis.severity);
        severities.max().unwrap_or(Severity::Fine)
    }
}

pub(crate) fn run(context: &CliContext, options: &DoctorArgs) -> ClientResult<()> {
    let servers = context.all_nodes().or_else(|error| {
        let node = RefusingNode::find(context, &error).ok_or(error)?;
        Ok(node.all_nodes(context))
    });
    let servers = match servers {
        Ok(servers) => servers,
        // With `--cluster`, no server has sent its node list. The error is that of the last one.
        Err(error) => {
            if let Some(server) = context.servers.last() {
                show_outage(context, server, &error)?;
            }
            return Err(error);
        }
    };
    let mut examinations = Vec::new();
    let mut failed = Vec::new();
    for server in &servers {
        let metrics = context.ask(server, |connection| {
            collect::metrics(context, server, connection)
        });
        let diagnoses = match metrics {
            Ok(mut metrics) => {
                metrics.silenced.extend_from_slice(&options.silence);
                diagnosis::examine(&metrics)
            }
            Err(error) if servers.len() == 1 => {
                show_outage(context, server, &error)?;
                return Err(error);
            }
            Err(error) => {
                let diagnosis = outage(&error).unwrap_or_else(|| unreadable(&error));
                context.record_server_failure(&servers, server, error, &mut failed)?;
                vec![diagnosis]
            }
        };
        let server = server.clone();
        examinations.push(Examination { server, diagnoses });
    }
    // Servers with problems come first, and the others keep their order.
    examinations.sort_by_key(|examination| Reverse(examination.worst().max(Severity::Note)));
    output::show(context, &examinations)?;
    // A server that could not be read determines the exit code, as it does for every other command.
    ClientError::partial(failed, servers.len(), "servers")?;
    match examinations.iter().map(Examination::worst).max() {
        None | Some(Severity::Fine | Severity::Note) => Ok(()),
        Some(Severity::Warning) => Err(ClientError::ChecksFailed { critical: false }),
        Some(Severity::Critical) => Err(ClientError::ChecksFailed { critical: true }),
    }
}

/// Prints a diagnosis if the error is a symptom of the server. Other errors, such as a wrong address or password,
/// already say what to do.
fn show_outage(context: &CliContext, server: &Address, error: &ClientError) -> ClientResult<()> {
    let Some(diagnosis) = outage(error) else {
        return Ok(());
    };
    let examination = Examination {
        server: server.clone(),
        diagnoses: vec![diagnosis],
    };
    output::show(context, &[examination])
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
