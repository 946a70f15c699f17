//! `--hash-password`: reads a password and prints its entry for the users file.

use std::fs::File;
use std::io::{self, IsTerminal};
use std::os::fd::AsFd;

use crate::auth::users_file::{self, Notation};
use crate::util::terminal;

pub(super) fn entry(name: &str, scram: bool) -> Result<String, String> {
    let stdin = io::stdin();
    let password = if stdin.is_terminal() {
        terminal::ask_password("Password: ")
    } else {
        // The buffer of `Stdin` would keep a copy of the password.
        let unbuffered = stdin.as_fd().try_clone_to_owned().map(File::from);
        unbuffered.and_then(terminal::read_line)
    };
    let password = password.map_err(|error| error.to_string())?;
    let mut salt = [0; 16];
    getrandom::fill(&mut salt).map_err(|error| error.to_string())?;
    let notation = if scram {
        Notation::Scram
    } else {
        Notation::Argon2id
    };
    users_file::entry(name, &password, notation, salt)
}
