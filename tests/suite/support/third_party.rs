//! Third-party programs: clients, memcached, etcd, Prometheus, OpenSSL.
//!
//! `make deps` installs them. A test lists the ones that it uses with [`needs!`].

use std::ffi::OsStr;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::thread;

use super::process::{TIMEOUT_VARIABLE, test_timeout, test_timeout_s};
use super::tier::{requires_programs, skip};

/// Runs a program. Returns its exit code and its output with errors.
pub(crate) fn run(command: &mut Command, input: &str) -> (Option<i32>, String) {
    command.env(TIMEOUT_VARIABLE, test_timeout_s());
    command.stdin(Stdio::piped());
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().expect("a program that was found to start");
    let mut stdin = child.stdin.take().expect("a pipe");
    // The program may have ended already.
    let _gone = stdin.write_all(input.as_bytes());
    drop(stdin);
    let output = child.wait_with_output().expect("a child");
    let mut text = String::from_utf8_lossy(&output.stdout).into_owned();
    text.push_str(&String::from_utf8_lossy(&output.stderr));
    (output.status.code(), text)
}

macro_rules! needs {
    ($($name:literal),+) => {
        if $crate::support::third_party::is_missing(&[$($name),+]) {
            return;
        }
    };
}
pub(crate) use needs;

/// Reports the test as skipped if a program or group of clients is missing, unless the run requires them.
pub(crate) fn is_missing(names: &[&str]) -> bool {
    if names.contains(&"helm") && !cfg!(target_arch = "x86_64") && !is_installed("helm") {
        skip("helm is not in PATH, and `make deps` installs it only on x86-64");
        return true;
    }
    if requires_programs() {
        return false;
    }
    let missing = names.iter().find(|name| !is_installed(name));
    missing
        .inspect(|name| skip(&format!("{name} not installed, run `make deps`")))
        .is_some()
}

fn is_installed(name: &str) -> bool {
    let has = |file: &str| root().join(file).exists();
    let succeeds = |command: &mut Command| command.output().is_ok_and(|it| it.status.success());
    match name {
        "memcached" if std::env::var_os("LARDER_ORACLE").is_some() => true,
        "Node.js clients" => has("tests/clients/node_modules/.ready") && find("node").is_some(),
        "Python clients" => has(".venv/.ready"),
        "Python client tests" => has("target/foreign/.ready"),
        // A host's own version may be too old for the tests.
        "pymemcache" => {
            succeeds(python().args(["-c", "import pymemcache; pymemcache.Client.raw_command"]))
        }
        "python3" => succeeds(
            Command::new(name).args(["-c", "import sys; assert sys.version_info >= (3, 11)"]),
        ),
        "script" => succeeds(Command::new(name).arg("--version")),
        "Ruby client" => succeeds(Command::new("ruby").args(["-rdalli", "-e", "0"])),
        "PHP client" => succeeds(Command::new("php").args(["--ri", "memcached"])),
        "Rust client" => has("target/clients/debug/memcache_tls"),
        "SASL modules" => mechanisms().is_some(),
        program => find(program).is_some(),
    }
}

#[track_caller]
pub(crate) fn in_path(name: &str) -> PathBuf {
    find(name).unwrap_or_else(|| panic!("{name} not installed, run `make deps`"))
}

fn find(name: &str) -> Option<PathBuf> {
    if name == "haproxy"
        && let Some(program) = std::env::var_os("LARDER_HAPROXY")
    {
        return Some(program.into());
    }
    let pinned_helm = root().join(".venv/bin/helm");
    if name == "helm" && pinned_helm.is_file() {
        return Some(pinned_helm);
    }
    let path = std::env::var_os("PATH").unwrap_or_default();
    // Unpacked Debian packages. Installing them would start services.
    let unpacked = ["prometheus", "etcd"].map(|name| root().join(format!("target/{name}/usr/bin")));
    std::env::split_paths(&path)
        .chain(unpacked)
        // Debian installs HAProxy here, and leaves the directory out of the PATH of ordinary users.
        .chain([PathBuf::from("/usr/sbin")])
        .map(|folder| folder.join(name))
        .find(|file| file.is_file())
}

pub(crate) fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

/// A client library with a script in `tests/clients`.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Library {
    Bmemcached,
    Emcache,
    Memjs,
    Pylibmc,
    Pymemcache,
}

impl Library {
    /// Runs its script against a server on 127.0.0.1. `tests/clients/settings.py` describes `words`.
    #[track_caller]
    pub(crate) fn run_script(self, port: u16, words: &[String]) {
        let wanted = if words.iter().any(|word| word == "refused") {
            "refused"
        } else {
            "all said"
        };
        let mut command = self.command();
        let (code, text) = run(command.arg(port.to_string()).args(words), "");
        assert!(
            code == Some(0) && text.contains(wanted),
            "{self:?} {words:?}: {code:?} {text}"
        );
    }

    #[track_caller]
    fn command(self) -> Command {
        let clients = root().join("tests/clients");
        let script = match self {
            Self::Bmemcached => "bmemcached_conversation.py",
            Self::Emcache => "emcache_conversation.py",
            Self::Memjs => "memjs_conversation.js",
            Self::Pylibmc => "pylibmc_conversation.py",
            Self::Pymemcache => "pymemcache_conversation.py",
        };
        let mut command = if self == Self::Memjs {
            Command::new(in_path("node"))
        } else {
            python()
        };
        command.arg(clients.join(script));
        if self == Self::Pylibmc {
            // The package has Cyrus SASL without its mechanisms.
            command.env("SASL_PATH", mechanisms().expect("SASL modules"));
        }
        command
    }
}

/// Python with the client libraries of `make deps`, or else with the pymemcache of `make test`.
pub(crate) fn python() -> Command {
    if is_installed("Python clients") {
        return Command::new(root().join(".venv/bin/python"));
    }
    let mut command = Command::new("python3");
    command.env("PYTHONPATH", root().join("target/pymemcache"));
    command
}

/// Folder of the Cyrus SASL mechanisms in Debian.
fn mechanisms() -> Option<PathBuf> {
    let folders = std::fs::read_dir("/usr/lib").ok()?.flatten();
    folders
        .map(|folder| folder.path().join("sasl2"))
        .find(|folder| folder.join("libplain.so").exists())
}

/// A port on 127.0.0.1 that `openssl s_client` forwards over TLS, for clients without TLS.
pub(crate) struct Tunnel {
    address: SocketAddr,
}

impl Tunnel {
    /// Open until the test process ends.
    #[track_caller]
    pub(crate) fn open(to: SocketAddr, arguments: &[&OsStr]) -> Self {
        let openssl = in_path("openssl");
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("a free port");
        let address = listener.local_addr().expect("an address");
        let arguments: Vec<_> = arguments.iter().map(|&word| word.to_owned()).collect();
        thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let mut command = Command::new(&openssl);
                command.args(["s_client", "-quiet", "-verify_return_error"]);
                command.arg("-connect").arg(to.to_string());
                command.args(&arguments);
                forward(&mut command, client);
            }
        });
        Self { address }
    }

    pub(crate) fn port(&self) -> u16 {
        self.address.port()
    }
}

/// Connects a client with a program until one of them ends.
fn forward(command: &mut Command, client: TcpStream) {
    command.stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut child = command.stderr(Stdio::null()).spawn().expect("openssl");
    let mut stdin = child.stdin.take().expect("a pipe");
    let mut stdout = child.stdout.take().expect("a pipe");
    let mut from_client = client.try_clone().expect("a descriptor");
    let mut to_client = client;
    to_client.set_nodelay(true).expect("a socket");
    from_client
        .set_read_timeout(Some(test_timeout()))
        .expect("a socket");
    thread::spawn(move || {
        copy(&mut from_client, &mut stdin);
        // Otherwise program and server would wait for each other.
        let _ended_already = child.kill();
        let _status = child.wait();
    });
    thread::spawn(move || {
        copy(&mut stdout, &mut to_client);
        let _gone = to_client.shutdown(Shutdown::Both);
    });
}

fn copy(from: &mut impl Read, to: &mut impl Write) {
    let mut buffer = vec![0; 64 << 10];
    while let Ok(count) = from.read(&mut buffer) {
        if count == 0 || to.write_all(&buffer[..count]).is_err() || to.flush().is_err() {
            return;
        }
    }
}
