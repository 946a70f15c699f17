//! `larder completions`: prints the script with which a shell completes commands and options.

use clap::Args;
use clap_complete::Shell;

use super::command_line;
use crate::client::{CliContext, ClientResult};

#[derive(Args)]
pub(crate) struct CompletionsArgs {
    /// The shell that will load the script
    shell: Shell,
}

pub(crate) fn run(context: &CliContext, options: &CompletionsArgs) -> ClientResult<()> {
    context.print(completion_script(options.shell, command_line()))
}

/// Generates the completions of a program. The packages ship the same scripts.
pub fn completion_script(shell: Shell, mut command: clap::Command) -> Vec<u8> {
    let name = command
        .get_bin_name()
        .unwrap_or(command.get_name())
        .to_owned();
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut command, name, &mut script);
    script
}
