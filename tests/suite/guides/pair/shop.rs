//! The web servers of the shops in `tests/clients/pair`, and requests to them.

use std::fs::File;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::ops::Range;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};

use rustix::process::{Pid, Signal, kill_process_group};

use super::settings::{self, GUIDE};
use crate::guides::example;
use crate::guides::site::section;
use crate::support::Authority;
use crate::support::process::{Running, test_timeout, wait_until};
use crate::support::server::free_port;
use crate::support::third_party::{in_path, python, root};

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Framework {
    Php,
    /// PHP without the guide's expiry for session locks.
    PhpWithDefaults,
    /// Django with its own backend in place of the guide's.
    Django,
    /// Django with the backend of the guide.
    DjangoWithRetries,
    Dalli,
    DalliWithTlsAndPassword,
}

/// The code under a heading of the guide that is meant for this file, with the address of this test's cache.
#[track_caller]
fn guide_code(heading: &str, file: &str, cache: SocketAddr) -> String {
    let blocks = section(GUIDE, heading);
    let block = blocks
        .iter()
        .find(|block| block.file.as_deref() == Some(file));
    let text = &block.expect("a block for the file").text;
    text.replace("127.0.0.1:11211", &cache.to_string())
}

impl Framework {
    fn command(self, address: SocketAddr, cache: SocketAddr) -> Command {
        let mut command;
        match self {
            Self::Php | Self::PhpWithDefaults => {
                command = Command::new(in_path("php"));
                // This is PHP's default, and also the default lifetime of a session lock.
                command.args(["-d", "max_execution_time=30"]);
                if self == Self::Php {
                    command.args(["-d", &settings::of(settings::PHP_SESSIONS)]);
                }
                command.args(["-q", "-S", &address.to_string(), "shop.php"]);
                // As under PHP-FPM, a page that waits for the cache does not hold up those of other users.
                command.env("PHP_CLI_SERVER_WORKERS", "24");
            }
            Self::Django | Self::DjangoWithRetries => {
                command = python();
                let backend = example("django/shop/cache.py");
                let mut settings = guide_code("Django", "shop/settings.py", cache);
                if self == Self::Django {
                    settings += "CACHES['default']['BACKEND'] = 'django.core.cache.backends.memcached.PyMemcacheCache'";
                }
                command.env("CACHE_BACKEND", backend);
                command.env("CACHE_SETTINGS", settings);
                command.args(["-B", "-m", "uvicorn", "--no-access-log", "shop:application"]);
                command.arg(format!("--port={}", address.port()));
            }
            Self::Dalli | Self::DalliWithTlsAndPassword => {
                command = Command::new(in_path("puma"));
                command.env("CACHE_SETTINGS", settings::of("dalli"));
                command.args(["--environment=production", "shop.ru"]);
                command.arg(format!("--bind=tcp://{address}"));
            }
        }
        command
    }
}

pub(super) struct Shop {
    web_server: Running,
    log: tempfile::NamedTempFile,
    pub(super) address: SocketAddr,
}

impl Shop {
    #[track_caller]
    pub(super) fn start(framework: Framework, cache: SocketAddr, authority: &Authority) -> Self {
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, free_port()));
        let log = tempfile::NamedTempFile::new().expect("a log file");
        let output = || File::try_clone(log.as_file()).expect("a descriptor");
        let mut command = framework.command(address, cache);
        command.current_dir(root().join("tests/clients/pair"));
        command.env("CACHE_ADDRESS", cache.to_string());
        if framework == Framework::DalliWithTlsAndPassword {
            let blocks = section("docs/clients.md", "TLS in Rails");
            command.env("CACHE_TLS_SETTINGS", &blocks[0].text);
            command.env("CACHE_CA", authority.path("ca", "pem"));
        }
        command.stdin(Stdio::null()).stdout(output());
        let mut shop = Self {
            web_server: Running::start(command.stderr(output()).process_group(0)),
            log,
            address,
        };
        let is_listening = || TcpStream::connect(address).is_ok();
        wait_until(|| is_listening() || !matches!(shop.web_server.try_wait(), Ok(None)));
        assert!(is_listening(), "{command:?}: {}", shop.log());
        shop
    }

    /// The end of the web server's output.
    pub(super) fn log(&self) -> String {
        let log = std::fs::read_to_string(self.log.path()).unwrap_or_default();
        let lines: Vec<_> = log.lines().collect();
        lines[lines.len().saturating_sub(15)..].join("\n")
    }

    /// Requests `/login` or `/count` for these users, and returns for how many it has succeeded.
    pub(super) fn for_users(&self, path: &str, users: Range<usize>) -> usize {
        const USERS_PER_REQUEST: usize = 250;
        let request = |first: usize| {
            let end = users.end.min(first + USERS_PER_REQUEST);
            for_users(self.address, path, first..end)
        };
        users.clone().step_by(USERS_PER_REQUEST).map(request).sum()
    }
}

impl Drop for Shop {
    /// PHP's workers outlive their parent, so the whole process group is killed.
    fn drop(&mut self) {
        let _gone = kill_process_group(Pid::from_child(&self.web_server), Signal::KILL);
    }
}

pub(super) fn for_users(shop: SocketAddr, path: &str, users: Range<usize>) -> usize {
    let path = format!("{path}?first={}&end={}", users.start, users.end);
    let body = get(shop, &path, "");
    body.and_then(|body| body.parse().ok()).unwrap_or(0)
}

/// Returns the body of the response, or `None` if the status is not 200.
pub(super) fn get(shop: SocketAddr, path: &str, cookie: &str) -> Option<String> {
    let mut stream = TcpStream::connect(shop).ok()?;
    stream.set_read_timeout(Some(test_timeout())).ok()?;
    let request = format!("GET {path} HTTP/1.0\r\nHost: localhost\r\nCookie: {cookie}\r\n\r\n");
    stream.write_all(request.as_bytes()).ok()?;
    let mut response = String::new();
    stream.read_to_string(&mut response).ok()?;
    let (head, body) = response.split_once("\r\n\r\n")?;
    (head.split(' ').nth(1) == Some("200")).then(|| body.to_owned())
}
