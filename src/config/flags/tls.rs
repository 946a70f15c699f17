//! Settings of TLS.

use super::{ROW, Reloading, Setting, SettingKind, stat, stat_as, stat_or};
use crate::config::tls::{TlsMode, TlsVersion, verify};
use crate::config::value::{self, expected, integer};

pub(super) const ROWS: &[Setting] = &[
    Setting {
        name: "enable-ssl",
        reload: Reloading::WithTls,
        short: Some('Z'),
        help: "The same as `--tls required`.",
        apply: |config, value| {
            if value::parse_bool(value)? {
                config.tls.mode = TlsMode::Required;
            } else if config.tls.is_required() {
                config.tls.mode = TlsMode::Off;
            }
            Ok(())
        },
        show: |config| value::format_bool(config.tls.is_required()),
        copy: copy!(tls.mode),
        stat: stat("ssl_enabled"),
        ..ROW
    },
    Setting {
        name: "tls",
        reload: Reloading::WithTls,
        help: "Whether clients use TLS 1.2 or 1.3 on the TCP addresses. `preferred` serves clients with and without \
               TLS on the same port, for the time in which they move. A reload to `required` closes the connections \
               without TLS. A prefix in -l overrides the mode for one address: `notls:` disables TLS, `btls:` requires \
               TLS without client certificates, and `mtls:` requires client certificates (mutual TLS). Unix sockets \
               and UDP are not encrypted.",
        ..choice!("MODE", tls.mode, TlsMode)
    },
    Setting {
        name: "ssl-chain-cert",
        reload: Reloading::WithTls,
        extended: Some("ssl_chain_cert"),
        help: "PEM file with the server certificate, followed by the intermediate certificates. SIGHUP and the \
               command `refresh_certs` read the file again, without affecting open connections.",
        stat: stat_or("ssl_chain_cert", "NULL"),
        ..text!("FILE", tls.chain_cert)
    },
    Setting {
        name: "ssl-key",
        reload: Reloading::WithTls,
        extended: Some("ssl_key"),
        help: "PEM file with the private key, if it is not in the certificate file. Only the \
               daemon should have read access.",
        stat: stat_or("ssl_key", "NULL"),
        ..text!("FILE", tls.key)
    },
    Setting {
        name: "ssl-auto-reload",
        reload: Reloading::WithTls,
        help: "Load the files of --ssl-chain-cert, --ssl-key and --ssl-ca-cert within seconds of any change, if the \
               key matches and the certificate is within its dates. With `no`, changed files wait for a \
               reload, even if the certificate in use expires.",
        ..toggle!(tls.auto_reload)
    },
    Setting {
        name: "ssl-verify-mode",
        reload: Reloading::WithTls,
        extended: Some("ssl_verify_mode"),
        help: "Whether clients need a certificate (mutual TLS). Mode 0 does not request a certificate. Mode 1 requests \
               one and rejects an invalid one. Modes 2 and 3 require a valid certificate, and need `--tls required` and \
               --ssl-ca-cert. Without that file, mode 1 has no effect.",
        ..integer!("MODE", tls.verify_mode, verify::NONE..=verify::ONCE)
    },
    Setting {
        name: "ssl-keyformat",
        extended: Some("ssl_keyformat"),
        kind: SettingKind::Value("FORMAT"),
        help: "Format of the key file. Only PEM is supported. You can also write 1, which is memcached's number for \
               PEM.",
        apply: |_, value| match value {
            "1" => Ok(()),
            _ if value.eq_ignore_ascii_case("pem") => Ok(()),
            _ => expected("PEM; convert the key with `openssl pkey`"),
        },
        show: |_| "PEM".to_owned(),
        stat: stat_as("ssl_keyformat", |_| "1".to_owned()),
        ..ROW
    },
    Setting {
        name: "ssl-ciphers",
        reload: Reloading::WithTls,
        extended: Some("ssl_ciphers"),
        help: "Cipher suites for TLS 1.2, by their OpenSSL names and separated by colons. larderd supports \
               ECDHE-ECDSA-AES256-GCM-SHA384, ECDHE-ECDSA-AES128-GCM-SHA256, ECDHE-ECDSA-CHACHA20-POLY1305, and the \
               same three with RSA. An OpenSSL group, such as HIGH, DEFAULT or ECDHE+AESGCM, selects the supported \
               suites in that group, and !NAME removes suites. Other suites are ignored with a warning, but at least \
               one suite must remain. Does not affect TLS 1.3.",
        stat: stat_or("ssl_ciphers", "NULL"),
        ..text!("LIST", tls.ciphers)
    },
    Setting {
        name: "ssl-ca-cert",
        reload: Reloading::WithTls,
        extended: Some("ssl_ca_cert"),
        help: "PEM file with the CA certificates that verify client certificates. The file is reloaded together with \
               the server certificate.",
        stat: stat_or("ssl_ca_cert", "NULL"),
        ..text!("FILE", tls.ca_cert)
    },
    Setting {
        name: "ssl-session-cache",
        reload: Reloading::WithTls,
        extended: Some("ssl_session_cache"),
        help: "Allow clients to resume TLS sessions, which makes handshakes faster. Without this option, larderd does \
               a full handshake for every connection. memcached, by contrast, always accepts session tickets.",
        ..toggle!(tls.session_cache)
    },
    Setting {
        name: "ssl-min-version",
        reload: Reloading::WithTls,
        extended: Some("ssl_min_version"),
        kind: SettingKind::Value("VERSION"),
        help: "Minimum TLS version: 2 is TLS 1.2, and 3 is TLS 1.3. In memcached, 0 and 1 select TLS 1.0 and 1.1. \
               larderd does not support those versions, so it logs a warning and uses TLS 1.2.",
        apply: |config, value| {
            config.tls.min_version = match integer(value, 0..=3)? {
                3 => TlsVersion::Tls13,
                _ => TlsVersion::Tls12,
            };
            config.tls.min_version_raised = matches!(value, "0" | "1");
            Ok(())
        },
        show: |config| config.tls.min_version.number().to_string(),
        copy: copy!(tls.min_version, tls.min_version_raised),
        stat: stat_as("ssl_min_version", |config| {
            config.tls.min_version.name().to_owned()
        }),
        ..ROW
    },
];
