//! Global options of `larder`: servers, authentication, TLS and output.
//!
//! Environment variables are read here rather than by clap, because clap would let a variable override an option given
//! before the subcommand.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use zeroize::Zeroizing;

use super::commands::cluster;
use super::connection::address::{Address, port};
use super::connection::tls::{ClientTls, ClientTlsSettings};
use super::connection::{ConnectOptions, Login};
use super::key::Key;
use super::{CliContext, ClientError, ClientResult, has_colours, seconds};
use crate::cluster::placement::Client;
use crate::util::{terminal, text_file};

const SERVER_DEFAULT: &str = "127.0.0.1:11211";

const TIMEOUT_DEFAULT: Duration = Duration::from_secs(5);

/// Largest password file, in bytes.
const PASSWORD_SIZE_MAX: u64 = 1024;

// This struct has no doc comment, because clap would show it in place of the program's description.
#[derive(Args)]
#[command(next_help_heading = "Global options")]
pub(super) struct GlobalOptions {
    /// Server to connect to: a host and port, a local port, or the path of a Unix socket. For several servers, use
    /// commas or repeat the option [env: LARDER_SERVER] [default: 127.0.0.1:11211]
    #[arg(
        short = 's',
        long,
        global = true,
        value_name = "HOST:PORT|PORT|PATH",
        value_delimiter = ','
    )]
    server: Vec<Address>,
    /// Host of the server, instead of --server [default: 127.0.0.1]
    #[arg(short = 'h', global = true, value_name = "HOST")]
    server_host: Option<Address>,
    /// Port of the server, instead of --server [default: 11211]
    #[arg(short = 'p', global = true, value_name = "PORT", value_parser = port)]
    server_port: Option<u16>,
    /// Use all nodes that the server lists, or both nodes of a pair
    #[arg(long, global = true)]
    cluster: bool,
    /// With several servers, use the hashing scheme of this client library, such as ketama-weighted. `larder cluster
    /// owner --help` lists them. With --cluster, a key's replication rule or the last rebalance supplies the default
    #[arg(long, global = true, value_name = "CLIENT", value_parser = cluster::parse_client)]
    placement: Vec<Client>,
    /// Key prefix that the clients add themselves and do not hash, such as PHP's OPT_PREFIX_KEY or pymemcache's
    /// key_prefix. Can be repeated
    #[arg(long, global = true, value_name = "PREFIX")]
    unhashed_prefix: Vec<Key>,
    /// Timeout for connecting and for each reply [default: 5]
    #[arg(long, global = true, value_name = "SECONDS", value_parser = seconds)]
    timeout: Option<Duration>,
    /// Authenticate as this user. The password is read from --password-file, LARDER_PASSWORD or the
    /// terminal [env: LARDER_USER]
    #[arg(long, global = true, value_name = "NAME")]
    user: Option<String>,
    /// File that contains only the password [env: LARDER_PASSWORD_FILE]
    #[arg(long, global = true, value_name = "FILE")]
    password_file: Option<PathBuf>,
    /// Allow sending the password unencrypted over a network [env: LARDER_ALLOW_CLEARTEXT]
    #[arg(long, global = true)]
    allow_cleartext: bool,
    /// Connect with TLS [env: LARDER_TLS]
    #[arg(long, global = true)]
    tls: bool,
    /// CA certificates to trust instead of the system's, in PEM; implies --tls [env: LARDER_TLS_CA]
    #[arg(long, global = true, value_name = "FILE")]
    tls_ca: Option<PathBuf>,
    /// Client certificate, in PEM; implies --tls [env: LARDER_TLS_CERT]
    #[arg(long, global = true, value_name = "FILE")]
    tls_cert: Option<PathBuf>,
    /// Private key of the client certificate, in PEM, if it is in another file [env: LARDER_TLS_KEY]
    #[arg(long, global = true, value_name = "FILE")]
    tls_key: Option<PathBuf>,
    /// Name in the server's certificate, if it differs from --server
    #[arg(long, global = true, value_name = "NAME")]
    tls_server_name: Option<String>,
    /// Use the binary protocol
    #[arg(long, global = true)]
    binary: bool,
    /// Print JSON
    #[arg(long, global = true)]
    json: bool,
}

impl GlobalOptions {
    /// Builds the context for a command. At the interactive prompt, `session` holds the options that `larder` was
    /// started with, and the command's own options override them.
    pub(super) fn context(&self, session: Option<&CliContext>) -> ClientResult<CliContext> {
        let is_first = session.is_none();
        let mut context = session.map_or_else(default_context, CliContext::clone);
        context.cluster |= self.cluster;
        context.json |= self.json;
        match self.servers()? {
            Some(servers) => context.servers = servers,
            None if is_first => context.servers = default_servers()?,
            None => {}
        }
        if !self.placement.is_empty() {
            context.placements.clone_from(&self.placement);
        }
        if !self.unhashed_prefix.is_empty() {
            let prefixes = self.unhashed_prefix.iter();
            context.unhashed = prefixes.map(|prefix| prefix.to_vec()).collect();
        }
        context.chosen_timeout = self.timeout.or(context.chosen_timeout);
        let access = &mut context.access;
        access.timeout = self.timeout.unwrap_or(access.timeout);
        access.binary |= self.binary;
        access.allow_cleartext |= self.allow_cleartext;
        let tls_files = [&self.tls_ca, &self.tls_cert, &self.tls_key];
        let has_tls_file = tls_files.iter().any(|file| file.is_some());
        if is_first || self.tls || self.tls_server_name.is_some() || has_tls_file {
            access.tls = self.tls()?;
        }
        if is_first || self.user.is_some() || self.password_file.is_some() {
            access.login = self.login()?;
        }
        Ok(context)
    }

    /// Returns the servers given by `--server`, or by `-h` and `-p`, if any.
    fn servers(&self) -> ClientResult<Option<Vec<Address>>> {
        let server = match (&self.server_host, self.server_port) {
            (None, None) => return Ok((!self.server.is_empty()).then(|| self.server.clone())),
            _ if !self.server.is_empty() => {
                return Err(ClientError::usage("use either --server, or -h and -p"));
            }
            (Some(host), None) => host.clone(),
            (None, Some(port)) => Address::of_port(port),
            (Some(Address::Tcp { host, .. }), Some(port)) => Address::Tcp {
                host: host.clone(),
                port,
            },
            (Some(Address::Unix(_)), Some(_)) => {
                return Err(ClientError::usage("a unix socket has no port: omit -p"));
            }
        };
        Ok(Some(vec![server]))
    }

    fn tls(&self) -> ClientResult<Option<ClientTls>> {
        let settings = ClientTlsSettings {
            authorities: file(&self.tls_ca, "LARDER_TLS_CA"),
            certificate: file(&self.tls_cert, "LARDER_TLS_CERT"),
            key: file(&self.tls_key, "LARDER_TLS_KEY"),
            server_name: self.tls_server_name.clone(),
        };
        let is_implied = settings != ClientTlsSettings::default();
        (self.tls || is_on("LARDER_TLS") || is_implied)
            .then(|| ClientTls::new(&settings))
            .transpose()
    }

    /// Reads the credentials. No option takes the password itself, because other users can see command lines.
    fn login(&self) -> ClientResult<Option<Login>> {
        let user = self
            .user
            .clone()
            .or_else(|| variable("LARDER_USER")?.into_string().ok());
        let file = file(&self.password_file, "LARDER_PASSWORD_FILE");
        let Some(user) = user else {
            return match file {
                None => Ok(None),
                Some(_) => Err(ClientError::usage("--password-file needs --user")),
            };
        };
        let password = match (file, variable("LARDER_PASSWORD")) {
            // clap accepts `--password` as an abbreviation of `--password-file`, so the path may really be a password.
            // Do not print it.
            (Some(path), _) if !path.exists() => {
                return Err(ClientError::local(
                    "--password-file: no such file. No option takes the password itself: set LARDER_PASSWORD, or leave \
                     the option out to be asked",
                ));
            }
            (Some(path), _) => text_file::read_secret(&path, PASSWORD_SIZE_MAX)
                .map_err(ClientError::file(&path))?,
            (None, Some(password)) => Zeroizing::new(password.into_encoded_bytes()),
            (None, None) => {
                terminal::ask_password(&format!("Password of {user}: ")).map_err(|error| {
                    ClientError::usage(format!(
                        "no password: {error}; use --password-file or LARDER_PASSWORD"
                    ))
                })?
            }
        };
        Ok(Some(Login::new(user, password)))
    }
}

fn default_context() -> CliContext {
    let mut context = CliContext {
        access: ConnectOptions::plain(TIMEOUT_DEFAULT),
        colours: has_colours(),
        ..CliContext::default()
    };
    context.access.allow_cleartext = is_on("LARDER_ALLOW_CLEARTEXT");
    context
}

/// Returns the servers to use if no option names any: `LARDER_SERVER`, or the default address.
fn default_servers() -> ClientResult<Vec<Address>> {
    let text = variable("LARDER_SERVER").unwrap_or_else(|| SERVER_DEFAULT.into());
    let text = text.to_string_lossy();
    let parsed: Result<Vec<_>, _> = text.split(',').map(str::parse).collect();
    parsed.map_err(|error| ClientError::usage(format!("LARDER_SERVER: {error}")))
}

/// Reads an environment variable, treating an empty value as unset.
fn variable(name: &str) -> Option<OsString> {
    std::env::var_os(name).filter(|text| !text.is_empty())
}

fn is_on(name: &str) -> bool {
    variable(name).is_some_and(|word| word != "0" && word != "no")
}

fn file(option: &Option<PathBuf>, name: &str) -> Option<PathBuf> {
    option.clone().or_else(|| variable(name).map(PathBuf::from))
}
