//! Socket activation: serves sockets that the service manager (systemd) has bound.
//!
//! If any sockets are passed in, larderd binds no others. A socket gets its protocol and TLS mode from the `-l` entry
//! with the same address, so that socket activation never weakens the configured protection.

use std::io;
use std::net::SocketAddr;

use socket2::{Socket, Type};

use super::listener::{Listener, Sockets, configure_tcp, dialect, resolve};
use crate::config::tls::verify;
use crate::config::{Config, Listen};
use crate::net::fd_store::StoredSocket;
use crate::server::worker::connection_table::BoundAddress;
use crate::start_error::StartError;

pub(crate) fn into_listeners(
    config: &Config,
    given: Vec<StoredSocket>,
) -> Result<Sockets, StartError> {
    let mut sockets = Sockets {
        listeners: Vec::new(),
        // The service manager removes the file.
        unix_file: None,
    };
    let mut entries = entries(config);
    for StoredSocket { name, socket } in given {
        add(config, &mut entries, &mut sockets, socket).map_err(|error| {
            StartError::new(format!("socket {name} of the service manager: {error}"))
        })?;
    }
    check_missing(config, &sockets, &entries)?;
    if let Some(open) = open_addresses(config, &sockets) {
        log::warn!(
            "all clients that reach the service manager's sockets may read and change everything; \
             require authentication (-Y FILE) or client certificates (-o ssl_verify_mode=2)  \
             addresses={open}"
        );
    }
    Ok(sockets)
}

/// An entry of `-l`.
struct ListenEntry {
    listen: Listen,
    addresses: Vec<SocketAddr>,
    served: bool,
}

fn entries(config: &Config) -> Vec<ListenEntry> {
    if !config.listen_is_explicit() {
        return Vec::new();
    }
    let entries = config.tcp_listen().into_iter().map(|listen| ListenEntry {
        // An entry whose host name does not resolve matches no socket. `check_missing` reports such an entry if it sets
        // a protocol, a TLS mode or a tag.
        addresses: resolve(&listen).unwrap_or_default(),
        listen,
        served: false,
    });
    entries.collect()
}

fn add(
    config: &Config,
    entries: &mut [ListenEntry],
    sockets: &mut Sockets,
    socket: Socket,
) -> io::Result<()> {
    let off = |option| {
        Err(io::Error::other(format!(
            "disabled by {option}; set its port there or remove the socket from the socket unit"
        )))
    };
    socket.set_nonblocking(true)?;
    let bound = socket.local_addr()?;
    let is_stream = socket.r#type()? == Type::STREAM;
    match bound.as_socket() {
        Some(_) if is_stream && config.tcp_port == 0 => {
            return off("-p 0, -s, or a -l with only a Unix socket");
        }
        Some(_) if !is_stream && config.udp_port == 0 => return off("-U 0"),
        Some(_) | None => {}
    }
    if is_stream && !socket.is_listener()? {
        let cause = "it is a connection, not a listener; set Accept=no in the socket unit";
        return Err(io::Error::other(cause));
    }
    let mut protocol = Some(config.protocol);
    let mut tls = None;
    let bound_address = match bound.as_socket() {
        Some(address) if is_stream => {
            configure_tcp(&socket, config)?;
            let mut entries = entries.iter_mut();
            if let Some(entry) = entries.find(|entry| entry.addresses.contains(&address)) {
                entry.served = true;
                protocol = entry.listen.protocol;
                tls = entry.listen.tls;
            }
            BoundAddress::Tcp(address)
        }
        Some(address) => BoundAddress::Udp(address),
        // The path of an abstract socket is empty.
        None => BoundAddress::Unix(bound.as_pathname().unwrap_or("".as_ref()).to_owned()),
    };
    let listener = Listener::new(socket, bound_address, dialect(protocol), tls)?;
    sockets.listeners.push(listener);
    Ok(())
}

/// Fails if the service manager has not passed in a socket for every configured listener. With socket activation,
/// larderd does not bind the missing ones itself.
fn check_missing(
    config: &Config,
    sockets: &Sockets,
    entries: &[ListenEntry],
) -> Result<(), StartError> {
    let missing = |setting| {
        Err(StartError::new(format!(
            "{setting}: not among the sockets of the service manager; add it to the socket unit or \
             remove the option"
        )))
    };
    for (listen, entry) in config.listen.iter().zip(entries) {
        let is_special = listen.protocol.is_some() || listen.tls.is_some() || listen.tag.is_some();
        if is_special && !entry.served {
            return missing(format!("-l {listen}"));
        }
    }
    if let Some(wanted) = &config.unix_socket {
        let wanted_address = BoundAddress::Unix(wanted.clone());
        let mut listeners = sockets.listeners.iter();
        if !listeners.any(|listener| listener.info.bound_address == wanted_address) {
            return missing(format!("-s {}", wanted.display()));
        }
    }
    if config.udp_port != 0 && sockets.udp_addresses().is_empty() {
        return missing(format!("-U {}", config.udp_port));
    }
    Ok(())
}

/// Lists the addresses that other hosts can use without authentication or a client certificate. The addresses in `-l`
/// get the same check when the configuration is read.
fn open_addresses(config: &Config, sockets: &Sockets) -> Option<String> {
    if config.users_file().is_some() {
        return None;
    }
    let is_open = |listener: &&Listener| {
        config
            .tls
            .policy()
            .of_listener(listener.info.tls)
            .required()
            < Some(verify::REQUIRE)
    };
    let streams = sockets.listeners.iter().filter(is_open);
    let streams = streams.filter_map(|listener| match listener.info.bound_address {
        BoundAddress::Tcp(address) => Some(address),
        BoundAddress::Udp(_) | BoundAddress::Unix(_) => None,
    });
    let open: Vec<String> = streams
        .chain(sockets.udp_addresses())
        .filter(|address| !address.ip().to_canonical().is_loopback())
        .map(|address| address.to_string())
        .collect();
    (!open.is_empty()).then(|| open.join(","))
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, UdpSocket};
    use std::os::unix::net::UnixListener;

    use super::*;
    use crate::config::BindingProtocol;
    use crate::config::tls::ListenTls;
    use crate::session::Dialect;

    fn named(name: &str, socket: impl Into<Socket>) -> StoredSocket {
        StoredSocket {
            name: name.to_owned(),
            socket: socket.into(),
        }
    }

    fn tcp() -> (StoredSocket, SocketAddr) {
        let socket = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = socket.local_addr().unwrap();
        (named("web", socket), address)
    }

    fn refusal(config: &Config, given: Vec<StoredSocket>) -> String {
        into_listeners(config, given).err().unwrap().to_string()
    }

    #[test]
    fn a_socket_has_the_protocol_and_tls_mode_of_its_listen_entry() {
        let (given, address) = tcp();
        let (other, _) = tcp();
        let config = Config {
            listen: vec![Listen {
                port: Some(address.port()),
                protocol: Some(BindingProtocol::Binary),
                tls: Some(ListenTls::Mutual),
                ..Listen::host("127.0.0.1")
            }],
            protocol: BindingProtocol::Ascii,
            ..Config::default()
        };
        let sockets = into_listeners(&config, vec![given, other]).unwrap();
        let seen: Vec<_> = sockets
            .listeners
            .iter()
            .map(|listener| (listener.info.dialect, listener.info.tls))
            .collect();
        assert_eq!(
            seen,
            [
                (Dialect::Binary, Some(ListenTls::Mutual)),
                (Dialect::Text, None)
            ]
        );
    }

    #[test]
    fn a_listen_entry_with_options_needs_a_socket() {
        let (given, _) = tcp();
        let config = Config {
            listen: vec![Listen {
                port: Some(1),
                tls: Some(ListenTls::Mutual),
                ..Listen::host("127.0.0.1")
            }],
            ..Config::default()
        };
        let text = refusal(&config, vec![given]);
        assert!(text.starts_with("-l mtls:127.0.0.1:1: "), "{text}");
    }

    #[test]
    fn public_addresses_are_open_without_login_or_client_certificate() {
        let at = |address: &str, tls: Option<ListenTls>| {
            let address = BoundAddress::Tcp(address.parse().unwrap());
            Listener::new(tcp().0.socket, address, Dialect::Auto, tls).unwrap()
        };
        let sockets = Sockets {
            listeners: vec![
                at("127.0.0.3:1", None),
                at("[::ffff:127.0.0.1]:1", None),
                at("192.0.2.1:1", None),
                at("[::]:1", Some(ListenTls::Basic)),
                at("0.0.0.0:2", Some(ListenTls::Mutual)),
            ],
            unix_file: None,
        };
        let open = open_addresses(&Config::default(), &sockets);
        assert_eq!(open.as_deref(), Some("192.0.2.1:1,[::]:1"));
        let locked = Config {
            auth_file: Some("users".into()),
            ..Config::default()
        };
        assert_eq!(open_addresses(&locked, &sockets), None);
    }

    #[test]
    fn a_listen_entry_without_options_needs_no_socket() {
        let (given, address) = tcp();
        let config = Config {
            listen: vec![Listen::host("127.0.0.1")],
            ..Config::default()
        };
        let sockets = into_listeners(&config, vec![given]).unwrap();
        assert_eq!(sockets.tcp_addresses(), [address]);
    }

    #[test]
    fn disabled_and_missing_sockets_are_errors() {
        let off = Config {
            tcp_port: 0,
            ..Config::default()
        };
        let text = refusal(&off, vec![tcp().0]);
        assert!(
            text.contains("socket web") && text.contains("-p 0"),
            "{text}"
        );

        let datagrams = || named("udp", UdpSocket::bind("127.0.0.1:0").unwrap());
        let text = refusal(&Config::default(), vec![datagrams()]);
        assert!(text.contains("-U 0"), "{text}");
        let udp = Config {
            udp_port: 11211,
            ..Config::default()
        };
        assert!(refusal(&udp, vec![tcp().0]).starts_with("-U 11211: "));
        assert!(into_listeners(&udp, vec![tcp().0, datagrams()]).is_ok());

        let unix = Config {
            unix_socket: Some("/nowhere/socket".into()),
            ..Config::default()
        };
        assert!(refusal(&unix, vec![tcp().0]).starts_with("-s /nowhere/socket: "));
    }

    #[test]
    fn the_file_of_a_unix_socket_is_not_removed() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("socket");
        let given = named("unix", UnixListener::bind(&path).unwrap());
        let config = Config {
            unix_socket: Some(path.clone()),
            ..Config::default()
        };
        drop(into_listeners(&config, vec![given]).unwrap());
        assert!(path.exists());
    }

    #[test]
    fn a_connection_is_an_error() {
        let (_given, address) = tcp();
        let client = std::net::TcpStream::connect(address).unwrap();
        let text = refusal(&Config::default(), vec![named("client", client)]);
        assert!(text.contains("Accept=no"), "{text}");
    }
}
