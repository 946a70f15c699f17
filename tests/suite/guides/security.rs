//! Runs the guides to TLS and authentication, credential rotation, and the secure settings of clients.
//!
//! The pages show what root types on a host with the Debian package. Here, a temporary directory stands in for
//! `/etc/larder`, shell functions for systemd and the account `larder`, and loopback for the server's address.

mod live_cache;

use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;

use rustix::process::{Pid, Signal, kill_process};

use super::example;
use super::site::section;
use crate::support::cli::LARDER;
use crate::support::code_block::{CodeBlock, code_blocks};
use crate::support::path_text;
use crate::support::process::{is_root, wait_until};
use crate::support::server::free_port;
use crate::support::third_party::{Tunnel, needs, python, root, run};

pub(super) const TUTORIAL: &str = "docs/tls-and-authentication.md";
const PEERS_STEP: &str = "3. Move the peers";
const FIRST_ROTATION_STEP: &str = "Renew a certificate";
pub(super) const CLIENTS: &str = "docs/clients.md";

/// Unlike the real command, `systemctl reload` waits until the reload is complete, because a script is faster than an
/// operator. `larder` may fail, since the pages show its errors; the test compares them.
const HARNESS: &str = r#"
set -e
systemctl() {
  case "$*" in
  'restart larderd')
    if [ -e /etc/larder/larderd.pid ]; then
      kill "$(cat /etc/larder/larderd.pid)"
      while [ -e /etc/larder/larderd.pid ]; do sleep 0.02; done
    fi
    larderd --config /etc/larder/larderd.conf $ACCOUNT --admin 127.0.0.1:0 \
      -d -P /etc/larder/larderd.pid > /etc/larder/log 2>&1 ;;
  'reload larderd')
    reloads=$(($(grep -c 'settings reloaded' /etc/larder/log || true) + 1))
    kill -HUP "$(cat /etc/larder/larderd.pid)"
    until [ "$(grep -c 'settings reloaded' /etc/larder/log)" -ge $reloads ]; do sleep 0.02; done ;;
  *) return 1 ;;
  esac
}
runuser() { [ "$1 $2 $3" = '-u larder --' ] && shift 3 && "$@"; }
chown() { [ "$1" = root:larder ] && shift && ls "$@" > /dev/null; }
larder() {
  export LARDER_PASSWORD
  command larder ${LARDER_TLS_CA:+--tls-server-name cache-1.example} "$@" 2>&1 || true
}
"#;

/// A host on which the commands of the pages run.
struct Host {
    directory: tempfile::TempDir,
    /// 0 for the first node, and 1 for the second.
    index: u8,
    port: u16,
}

impl Host {
    /// A host with the configuration file of the package.
    fn new() -> Self {
        Self::node(0, free_port())
    }

    fn node(index: u8, port: u16) -> Self {
        let host = Self {
            directory: tempfile::tempdir().expect("a directory"),
            index,
            port,
        };
        let packaged = root().join("packaging/larderd.conf.example");
        let packaged = std::fs::read_to_string(packaged).expect("the packaged configuration");
        let file = host.directory.path().join("larderd.conf");
        let packaged = packaged.replace("#-p 11211", "-p 11211");
        std::fs::write(file, host.localize(&packaged)).expect("a file");
        host
    }

    fn address(&self) -> SocketAddr {
        SocketAddr::from(([127, 0, 0, 2 + self.index], self.port))
    }

    /// Replaces the address, port and directory of the manual with those of this test.
    fn localize(&self, text: &str) -> String {
        text.replace("cache-1.example:", "10.0.0.1:")
            .replace("10.0.0.1", &self.address().ip().to_string())
            .replace("10.0.0.2", "127.0.0.3")
            .replace("127.0.0.1:1121", &format!("127.0.{}.1:1121", self.index))
            .replace("11211", &self.port.to_string())
            .replace("/etc/larder", path_text(self.directory.path()))
    }

    fn read(&self, file: &str) -> String {
        std::fs::read_to_string(self.directory.path().join(file)).unwrap_or_default()
    }

    /// Runs the `sh` blocks in one shell and compares their output with the `text` blocks after them. Other blocks are
    /// added to the file that the page names. Returns the output of each block.
    #[track_caller]
    fn follow(&self, blocks: &[CodeBlock]) -> Vec<String> {
        let mut script = HARNESS.to_owned();
        for (index, block) in blocks.iter().enumerate() {
            let CodeBlock { file, text, .. } = block;
            script += &match (block.language.as_str(), file) {
                ("sh", _) => format!("{{\n{text}}} > /etc/larder/output.{index}\n"),
                ("", Some(file)) => format!("cat >> {file} << 'END'\n{text}END\n"),
                _ => continue,
            };
        }
        let programs = Path::new(LARDER).parent().expect("a directory").display();
        let path = std::env::var("PATH").unwrap_or_default();
        let mut shell = Command::new("sh");
        shell.args(["-c", &self.localize(&script)]);
        shell.env("PATH", format!("{programs}:{path}"));
        shell.env("ACCOUNT", if is_root() { "-u root" } else { "" });
        let (code, errors) = run(&mut shell, "");
        assert_eq!(code, Some(0), "{errors}\n{}", self.read("log"));

        let outputs = (0..blocks.len()).map(|index| self.read(&format!("output.{index}")));
        let outputs: Vec<_> = outputs.collect();
        for (index, output) in outputs.iter().enumerate() {
            match blocks.get(index + 1) {
                Some(next) if blocks[index].language == "sh" && next.language == "text" => {
                    assert_eq!(output.trim_end(), next.text.trim_end());
                }
                _ => assert!(!output.contains("larder: "), "{output}"),
            }
        }
        outputs
    }
}

impl Drop for Host {
    /// Stops the daemon that the page started, also when the test fails.
    fn drop(&mut self) {
        let pid = self.read("larderd.pid").trim().parse().ok();
        if let Some(pid) = pid.and_then(Pid::from_raw) {
            let _gone = kill_process(pid, Signal::TERM);
            wait_until(|| !self.directory.path().join("larderd.pid").exists());
        }
    }
}

/// The blocks that start a single node, and give it TLS, users and client certificates.
fn single_server_steps() -> Vec<CodeBlock> {
    let start = "echo listen 10.0.0.1,127.0.0.1:11211 >> /etc/larder/larderd.conf
        export LARDER_SERVER=cache-1.example:11211
        systemctl restart larderd";
    let steps = code_blocks(TUTORIAL)
        .into_iter()
        .take_while(|block| block.section != FIRST_ROTATION_STEP)
        .filter(|block| block.section != PEERS_STEP && !block.text.starts_with("replication-user"));
    std::iter::once(shell_block(start)).chain(steps).collect()
}

fn shell_block(text: &str) -> CodeBlock {
    CodeBlock {
        section: String::new(),
        language: "sh".to_owned(),
        file: None,
        example: None,
        text: format!("{text}\n"),
    }
}

#[test]
fn the_guides_to_tls_and_credential_rotation_work() {
    needs!("openssl");
    let mut blocks = single_server_steps();
    blocks.push(shell_block(
        "larder stats larder
        cp /etc/larder/shop.pem /etc/larder/first.pem
        cp /etc/larder/shop.key /etc/larder/first.key",
    ));
    let guide = code_blocks(TUTORIAL).into_iter();
    blocks.extend(guide.skip_while(|block| block.section != FIRST_ROTATION_STEP));
    // Claims that the page makes without showing a command.
    let with_certificate = |name: &str| {
        shell_block(&format!(
            "unset LARDER_USER LARDER_PASSWORD_FILE
            larder --tls-cert {name}.pem --tls-key {name}.key get greeting | sed 's/^larder: /error: /'"
        ))
    };
    blocks.extend([with_certificate("first"), with_certificate("shop")]);
    blocks.push(shell_block(
        r#"printf 'set any 0 0 73\r\noperator %s\r\nrefresh_certs\r\nquit\r\n' "$(cat operator.password)" |
        openssl s_client -quiet -verify_return_error -CAfile ca.pem -connect 127.0.0.1:11211"#,
    ));

    let host = Host::new();
    let outputs = host.follow(&blocks);
    let output_of = |words: &str| {
        let index = blocks.iter().position(|block| block.text.contains(words));
        outputs[index.expect(words)].as_str()
    };
    let mut stats = output_of("larder stats larder").lines();
    let days_left = stats.find_map(|line| line.strip_prefix("tls_certificate_days_left"));
    assert!(days_left.is_some_and(|days| days.trim().starts_with("36")));
    let fingerprints: Vec<_> = output_of("-fingerprint").lines().collect();
    assert!(
        fingerprints.len() == 2 && fingerprints[0] == fingerprints[1],
        "{fingerprints:?}"
    );
    assert!(output_of("larder clients").contains("LAST USED"));
    assert!(output_of("--tls-cert first.pem").starts_with("error: "));
    assert_eq!(output_of("--tls-cert shop.pem").trim_end(), "hello");
    assert_eq!(output_of("refresh_certs"), "STORED\r\nOK\r\n");
}

/// The first block under this heading of the page about clients.
#[track_caller]
fn snippet(heading: &str) -> String {
    section(CLIENTS, heading).remove(0).text
}

/// Stands in for Rails, which hands the options of its cache store to dalli.
const RAILS_STUB: &str = "require 'dalli'
require 'openssl'
module Rails
  def self.application = self
  def self.config = self
  def self.cache_store = @cache_store ||= [{ socket_timeout: 60 }]
end
";

#[test]
fn the_client_settings_for_tls_and_authentication_work() {
    needs!(
        "openssl",
        "Python clients",
        "Ruby client",
        "PHP client",
        "Node.js clients",
        "SASL modules"
    );
    let host = Host::new();
    host.follow(&single_server_steps());
    let assert_prints_hello = |command: &mut Command, program: &str| {
        let (code, output) = run(command, &host.localize(program));
        assert_eq!((code, output.trim_end()), (Some(0), "hello"), "{program}");
    };

    let django = format!(
        "import pymemcache\nCACHES = {{'default': {{'OPTIONS': {{}}}}}}\n{}\
         print(pymemcache.Client('10.0.0.1:11211', **CACHES['default']['OPTIONS']).get('greeting').decode())",
        snippet("TLS in Django and Flask")
    );
    assert_prints_hello(&mut python(), &django);

    let [tls, certificate, password] = &section(CLIENTS, "TLS in Rails")[..] else {
        panic!("expected blocks for TLS, a client certificate and a password");
    };
    for credentials in [certificate, password] {
        let rails = format!(
            "{RAILS_STUB}{}{}Dalli.logger.level = Logger::WARN
            puts Dalli::Client.new('10.0.0.1:11211', Rails.cache_store.last).get('greeting')",
            tls.text, credentials.text
        );
        assert_prints_hello(&mut Command::new("ruby"), &rails);
    }

    let ca = host.directory.path().join("ca.pem");
    let server = SocketAddr::from(([127, 0, 0, 1], host.port));
    let tunnel = Tunnel::open(server, &["-CAfile".as_ref(), ca.as_os_str()]);
    let port = tunnel.port().to_string();

    // The timeouts of the page are too short for a debug build on a busy machine.
    let add_server = "$cache->addServer(";
    let php = example("php/cache.php")
        .replace(add_server, &(snippet("Passwords in PHP") + add_server))
        .replace("11211", "(int) getenv('TUNNEL')")
        .replace("=> 300", "=> 60000")
        + "$cache->set('php', 'hello'); echo $cache->get('php');";
    assert_prints_hello(Command::new("php").env("TUNNEL", &port), &php);

    let node = format!(
        "const memjs = require('memjs');\n{}\
         client.get('greeting').then(({{ value }}) => {{ console.log(String(value)); client.close(); }});",
        snippet("Passwords in Node.js")
            .replace("11211\"", "\" + process.env.TUNNEL")
            .replace("timeout: 0.3", "timeout: 60, conntimeout: 60")
    );
    let mut command = Command::new("node");
    command.current_dir(root().join("tests/clients"));
    assert_prints_hello(command.env("TUNNEL", &port), &node);
}
