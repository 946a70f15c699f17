//! Decides which ports are open beside a Unix socket.
//!
//! Operators rely on the file mode of the socket, which protects no port. So `-s` never opens one, and a server that
//! needs both lists the socket among the addresses of `-l`.
//!
//! memcached ignores `-p`, `-l` and `-U` beside `-s`, and so do its files and command lines here. In larderd's own
//! settings, that combination is an error, because it does not say whether clients use the port.

use std::path::Path;

use super::flags;
use super::loaded::{LoadedConfig, SettingSource};
use super::value::join;

impl LoadedConfig {
    /// Sets [`Config::unix_socket`](super::Config::unix_socket), and closes the ports if it is the only listener.
    pub(super) fn settle_unix_socket(&mut self, replaces_memcached: bool) -> Result<(), String> {
        let config = &self.config;
        let mut paths = config.unix_socket.iter().chain(&config.listen_paths);
        let Some(path) = paths.next().cloned() else {
            return Ok(());
        };
        if let Some(other) = paths.next() {
            return Err(format!(
                "-l {} ({}): only one Unix socket is supported, and {} is one already; remove one of them",
                other.display(),
                self.source_of("listen"),
                path.display()
            ));
        }
        if config.unix_socket.is_some() && !replaces_memcached {
            self.check_no_port_is_requested(&path)?;
        }
        let config = &mut self.config;
        if config.unix_socket.is_some() || config.listen.is_empty() {
            config.tcp_port = 0;
            config.udp_port = 0;
        }
        config.unix_socket = Some(path);
        Ok(())
    }

    fn check_no_port_is_requested(&self, path: &Path) -> Result<(), String> {
        let config = &self.config;
        let is_memcached_file = self.is_from_memcached_file("unix-socket");
        let asks = |name: &str| {
            self.is_given(name) && !(is_memcached_file && self.is_from_memcached_file(name))
        };
        let source = self.source_of("unix-socket");
        let dashes = match source {
            SettingSource::File { .. } => "",
            _ => "--",
        };
        let mut requests = Vec::new();
        let mut alone = Vec::new();
        for (name, letter, port, port_name) in [
            ("port", 'p', config.tcp_port, "port"),
            ("listen", 'l', config.tcp_port, "port"),
            ("udp-port", 'U', config.udp_port, "udp-port"),
        ] {
            if port != 0 && asks(name) {
                requests.push(format!("-{letter} ({})", self.source_of(name)));
                alone.push(format!("`{dashes}{port_name} 0`"));
            }
        }
        if requests.is_empty() {
            return Ok(());
        }
        alone.dedup();
        let (replaced, addresses) = if config.listen.is_empty() {
            // Some clients try only the first address of `localhost`, which may be ::1.
            ("-s", "localhost".to_owned())
        } else {
            ("-s and -l", join(&config.listen, ","))
        };
        Err(format!(
            "-s ({source}): opens only the Unix socket, which contradicts {}. For the socket alone, set {}. For a \
             port as well, which the socket's file mode does not protect, replace {replaced} with `{dashes}listen \
             {},{addresses}`",
            requests.join(" and "),
            alone.join(" and "),
            // `-l` recognizes a relative path by its dot.
            Path::new(".").join(path).display(),
        ))
    }

    fn source_of(&self, name: &str) -> &SettingSource {
        let (index, _) = flags::by_name(name).expect("an existing setting");
        self.source(index)
    }
}

#[cfg(test)]
mod tests {
    use crate::config::tests::{load, load_file, load_with, printed};

    #[test]
    fn a_port_beside_the_socket_is_refused_with_two_spellings_that_work() {
        for (ports, alone, both) in [
            ("-p 5", "--port 0", "--listen /x,localhost"),
            ("-l ::1,a:7", "--port 0", "--listen /x,::1,a:7"),
            ("-U 5", "--udp-port 0", "--listen /x,localhost"),
        ] {
            let error = load(&format!("-s /x {ports}")).unwrap_err();
            let spellings: Vec<&str> = error.split('`').skip(1).step_by(2).collect();
            assert_eq!(spellings, [alone, both], "{error}");

            let config = load(&format!("-s /x {ports} {alone}")).unwrap();
            assert_eq!((config.tcp_port, config.udp_port), (0, 0));
            let config = load(both).unwrap();
            assert_eq!(config.unix_socket, Some("/x".into()));
            assert_ne!(config.tcp_listen(), []);
        }
    }

    #[test]
    fn the_refusal_names_the_lines_of_a_file() {
        let error = load_file("-p 11211\n-l 127.0.0.1\n-s run/x\n", "", &[]).unwrap_err();
        for part in [
            "-s (FILE:3)",
            "-p (FILE:1) and -l (FILE:2)",
            "set `port 0`. ",
            "`listen ./run/x,127.0.0.1`",
        ] {
            assert!(error.contains(part), "{error}");
        }
        assert!(load_file("-p 11211\n", "-s /x", &[]).is_err());
        assert!(load_with("-s /x", &[("LARDER_PORT", "5")]).is_err());
    }

    #[test]
    fn a_path_in_listen_opens_no_port_without_an_address() {
        for arguments in ["-l /x", "-l /x -p 5 -U 5", "-l ./x,"] {
            let config = load(arguments).unwrap();
            assert!(config.unix_socket.is_some());
            assert_eq!((config.tcp_port, config.udp_port), (0, 0), "{arguments}");
        }
    }

    #[test]
    fn a_later_source_replaces_the_path_with_the_addresses() {
        let loaded = load_file("listen /x,127.0.0.1\n", "-l ::1", &[]).unwrap();
        assert_eq!(loaded.config.unix_socket, None);
    }

    #[test]
    fn a_second_socket_is_refused() {
        for arguments in ["-l /x,/y", "-s /x -l /y", "-s /x -l /x,127.0.0.1"] {
            let error = load(arguments).unwrap_err();
            assert!(error.contains("only one Unix socket"), "{error}");
        }
    }

    #[test]
    fn the_printed_configuration_opens_the_same_listeners() {
        for arguments in ["-s /x", "-l /x", "-l 127.0.0.2,/x -p 5"] {
            let text = printed(&format!("{arguments} --print-config"), &[]);
            let after = load_file(&text, "", &[]).unwrap().config;
            let before = load(arguments).unwrap();
            assert_eq!(after.unix_socket, before.unix_socket);
            assert_eq!(after.tcp_listen(), before.tcp_listen());
        }
    }

    #[test]
    fn the_packaged_file_accepts_a_socket() {
        let packaged = include_str!("../../packaging/larderd.conf.example");
        let loaded = load_file(&format!("{packaged}unix-socket /x\n"), "", &[]).unwrap();
        assert_eq!(loaded.config.tcp_listen(), []);
    }
}
