//! Authorization of the admin listener: token, `Host` and origin of a request.
//!
//! If a token is configured, every request must send it, except health checks and, with `--public-metrics`, metrics.
//! Without a token, everything else is only served on a local listener, and the `Host` header must name the local host.
//! That prevents DNS rebinding, in which a foreign web page reaches 127.0.0.1 under its own domain name.
//!
//! While the cache requires TLS, other hosts get only health checks and public metrics without TLS.
//!
//! Changes always require the token. Because browsers attach saved credentials to requests from any page, a change must
//! also originate from the admin page itself (CSRF protection).

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use arc_swap::ArcSwap;
use base64ct::{Base64, Encoding};
use subtle::ConstantTimeEq;
use zeroize::Zeroizing;

use super::http::{HttpRequest, HttpStatus, Response};
use crate::config::admin::AdminListen;
use crate::limits::ADMIN_TOKEN_SIZE;
use crate::scram::sha256;
use crate::util::named_enum::named_enum;
use crate::util::text_file;

/// Maximum size of the token file, in bytes. Only its first line is used.
const FILE_SIZE_MAX: u64 = 1 << 20;

/// Tokens are compared by their hashes, so that the comparison time does not reveal their length.
pub(crate) type TokenHash = [u8; 32];

#[derive(Clone)]
pub struct AdminAuth {
    /// The host name from `--admin`, against which the `Host` header of requests is checked. `None` disables the check.
    host: Option<String>,
    /// The access token, if one is configured. All clones share it, so that a reload applies to all of them.
    token: Option<Arc<Token>>,
    /// The listener is only reachable from this host.
    local: bool,
}

struct Token {
    path: PathBuf,
    hash: ArcSwap<TokenHash>,
}

/// The level of access that a request requires.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum AccessLevel {
    /// Needs no token: `/healthz`, `/readyz`, and `/metrics` with `--public-metrics`.
    Public,
    Read,
    Change,
}

named_enum! {
    /// Reason for rejecting a request, with the text of the response.
    pub(super) enum AccessRefusal {
        /// The token is missing or wrong.
        Token = "Unauthorized: reload the page, enter any name, and the token of --admin-token-file as password. Programs send it as Bearer token.\n",
        OtherHost = "Forbidden: the Host header names another host\n",
        OtherOrigin = "Forbidden: requested by another site, or by a program without a Bearer token\n",
        /// The cache requires TLS, and another host has connected without it.
        PlainText = "Forbidden: this server requires TLS; use https://\n",
        ReadOnly = "Forbidden: changes need --admin-token-file\n",
        /// No token is configured and the listener is reachable from other hosts, so only [`AccessLevel::Public`] is
        /// served.
        PublicOnly = "Forbidden: without --admin-token-file, only /metrics, /healthz and /readyz are served\n",
    }
}

impl AccessRefusal {
    pub(super) fn answer(self, request: &HttpRequest<'_>) -> Response {
        let status = match self {
            Self::Token => HttpStatus::Unauthorized,
            Self::OtherHost
            | Self::OtherOrigin
            | Self::PlainText
            | Self::ReadOnly
            | Self::PublicOnly => HttpStatus::Forbidden,
        };
        Response {
            // The script gives up after five seconds, which would close the dialog while the user is typing.
            asks_for_password: self == Self::Token && !request.is_from_script,
            ..Response::text(status, self.name())
        }
    }
}

impl AdminAuth {
    pub(super) fn new(listen: &AdminListen, file: Option<&Path>) -> Result<Self, String> {
        let token = match file {
            None => None,
            Some(path) => Some(Arc::new(Token {
                path: path.to_owned(),
                hash: ArcSwap::from_pointee(load(path)?),
            })),
        };
        let host = match listen {
            AdminListen::Tcp { host, .. } if listen.is_local() => Some(host.clone()),
            // No `Host` check is needed: browsers cannot reach a unix socket, and non-loopback addresses require a
            // token.
            AdminListen::Tcp { .. } | AdminListen::Unix(_) | AdminListen::Off => None,
        };
        Ok(Self {
            host,
            token,
            local: listen.is_local(),
        })
    }

    /// Reloads the token file. On error, the old token remains valid.
    pub fn reload(&self) -> Result<(), String> {
        self.read_token().map(|hash| self.install_token(hash))
    }

    /// Reads the token file, if there is one, without changing anything.
    pub(crate) fn read_token(&self) -> Result<Option<TokenHash>, String> {
        self.token.as_ref().map(|it| load(&it.path)).transpose()
    }

    pub(crate) fn install_token(&self, hash: Option<TokenHash>) {
        if let Some((token, hash)) = self.token.as_ref().zip(hash) {
            token.hash.store(hash.into());
        }
    }

    /// Checks host, origin and token.
    pub(super) fn authorize(
        &self,
        request: &HttpRequest<'_>,
        level: AccessLevel,
    ) -> Result<(), AccessRefusal> {
        if let (Some(own), Some(requested)) = (&self.host, request.host)
            && !is_own_host(own, requested)
        {
            return Err(AccessRefusal::OtherHost);
        }
        let is_allowed = match level {
            AccessLevel::Public | AccessLevel::Read => is_safe_read(request),
            AccessLevel::Change => is_own_page(request),
        };
        if !is_allowed {
            return Err(AccessRefusal::OtherOrigin);
        }
        match (&self.token, level) {
            (_, AccessLevel::Public) => Ok(()),
            (None, AccessLevel::Read) if self.local => Ok(()),
            (None, AccessLevel::Read) => Err(AccessRefusal::PublicOnly),
            (None, AccessLevel::Change) => Err(AccessRefusal::ReadOnly),
            (Some(token), AccessLevel::Read | AccessLevel::Change) => {
                if token.is_valid(request) {
                    Ok(())
                } else {
                    Err(AccessRefusal::Token)
                }
            }
        }
    }

    /// Returns true if a token is configured. Without one, no changes are allowed.
    pub(super) const fn has_token(&self) -> bool {
        self.token.is_some()
    }
}

impl Token {
    /// Checks the request's token in constant time.
    fn is_valid(&self, request: &HttpRequest<'_>) -> bool {
        let token = request.authorization.and_then(credentials);
        token.is_some_and(|token| bool::from(sha256(&token).ct_eq(&**self.hash.load())))
    }
}

/// Returns false for a request made by another site's script. The script could not read the response, but it could time
/// it.
fn is_safe_read(request: &HttpRequest<'_>) -> bool {
    let is_cross_site = matches!(request.site, Some("cross-site" | "same-site"));
    !is_cross_site || request.navigation
}

/// Returns true if a request cannot have been forged by another web site (CSRF): it comes from the admin page itself,
/// or from a program other than a browser.
fn is_own_page(request: &HttpRequest<'_>) -> bool {
    let is_same_origin = |origin: &str| {
        let host = origin
            .strip_prefix("http://")
            .or_else(|| origin.strip_prefix("https://"));
        host.zip(request.host)
            .is_some_and(|(origin, host)| origin.eq_ignore_ascii_case(host))
    };
    match (request.origin, request.site) {
        // The request has neither `Origin` nor `Sec-Fetch-Site`, so it probably does not come from a browser. To be
        // sure, require a `Bearer` token, which a browser never attaches by itself.
        (None, None) => request
            .authorization
            .is_some_and(|shown| has_scheme(shown, b"bearer")),
        (origin, site) => {
            origin.is_none_or(is_same_origin) && site.is_none_or(|site| site == "same-origin")
        }
    }
}

fn has_scheme(authorization: &[u8], scheme: &[u8]) -> bool {
    let first = authorization.split(|&byte| byte == b' ').next();
    first.is_some_and(|first| first.eq_ignore_ascii_case(scheme))
}

/// The token of `Bearer`, or the password of `Basic` with any user name.
fn credentials(authorization: &[u8]) -> Option<Zeroizing<Vec<u8>>> {
    let space = authorization.iter().position(|&byte| byte == b' ')?;
    let rest = authorization[space..].trim_ascii();
    if has_scheme(authorization, b"bearer") {
        return Some(Zeroizing::new(rest.to_vec()));
    }
    if !has_scheme(authorization, b"basic") {
        return None;
    }
    let pair = Zeroizing::new(Base64::decode_vec(std::str::from_utf8(rest).ok()?).ok()?);
    let colon = pair.iter().position(|&byte| byte == b':')?;
    Some(Zeroizing::new(pair[colon + 1..].to_vec()))
}

/// Reads the token, the first line of the file.
fn load(path: &Path) -> Result<TokenHash, String> {
    let wrong = |reason: String| format!("--admin-token-file {}: {reason}", path.display());
    let line = text_file::read_secret(path, FILE_SIZE_MAX)
        .map_err(|error| wrong(format!("cannot be read: {error}")))?;
    let token = line.trim_ascii();
    if !ADMIN_TOKEN_SIZE.contains(&token.len()) || !token.iter().all(u8::is_ascii_graphic) {
        let low = ADMIN_TOKEN_SIZE.start();
        let high = ADMIN_TOKEN_SIZE.end();
        return Err(wrong(format!(
            "the first line must be a token of {low} to {high} characters without spaces, as from `openssl rand -hex 32`"
        )));
    }
    Ok(sha256(token))
}

/// Returns true if a `Host` header names this host. The port is ignored, because it may differ through a tunnel.
fn is_own_host(own: &str, requested: &str) -> bool {
    let name = match requested.strip_prefix('[') {
        Some(rest) => rest.split(']').next().unwrap_or_default(),
        None => requested.split(':').next().unwrap_or_default(),
    };
    let is_loopback = name
        .parse::<IpAddr>()
        .is_ok_and(|address| address.is_loopback());
    is_loopback || name.eq_ignore_ascii_case("localhost") || name.eq_ignore_ascii_case(own)
}

#[cfg(test)]
mod tests {
    use super::*;

    const REQUEST: HttpRequest<'_> = HttpRequest {
        method: super::super::http::Method::Get,
        path: "/metrics",
        query: "",
        host: Some("localhost"),
        authorization: None,
        origin: None,
        site: None,
        navigation: false,
        is_from_script: false,
        is_kubelet: false,
        report: None,
        keep_alive: true,
    };

    fn listen(text: &str) -> AdminListen {
        AdminListen::parse(text).unwrap()
    }

    #[test]
    fn on_loopback_the_host_header_must_name_this_host() {
        let auth = AdminAuth::new(&listen("127.0.0.1"), None).unwrap();
        for (host, is_allowed) in [
            (Some("localhost"), true),
            (Some("LocalHost:9150"), true),
            (Some("127.0.0.1:1"), true),
            (Some("127.1.2.3"), true),
            (Some("[::1]:9150"), true),
            (None, true),
            (Some(""), false),
            (Some("evil.example"), false),
            (Some("evil.example:9150"), false),
            (Some("localhost.evil.example"), false),
            (Some("192.0.2.1"), false),
            (Some("[::1"), true),
            (Some("[fe80::1]"), false),
        ] {
            let request = HttpRequest { host, ..REQUEST };
            let result = auth.authorize(&request, AccessLevel::Public);
            assert_eq!(result.is_ok(), is_allowed, "{host:?}");
            assert_eq!(result, auth.authorize(&request, AccessLevel::Read));
        }
        let socket = AdminAuth::new(&listen("/run/larder"), None).unwrap();
        let anywhere = HttpRequest {
            host: Some("whatever"),
            ..REQUEST
        };
        assert_eq!(socket.authorize(&anywhere, AccessLevel::Read), Ok(()));
    }

    #[test]
    fn scripts_of_other_sites_are_rejected_and_links_are_not() {
        let auth = AdminAuth::new(&listen("127.0.0.1"), None).unwrap();
        for (site, navigation, is_allowed) in [
            (None, false, true),
            (Some("same-origin"), false, true),
            (Some("none"), true, true),
            (Some("cross-site"), true, true),
            (Some("cross-site"), false, false),
            (Some("same-site"), false, false),
        ] {
            let request = HttpRequest {
                site,
                navigation,
                ..REQUEST
            };
            let result = auth.authorize(&request, AccessLevel::Read);
            assert_eq!(result.is_ok(), is_allowed, "{site:?} {navigation}");
        }
    }

    #[test]
    fn changes_need_the_token_and_the_own_page_or_no_browser() {
        const BEARER: &[u8] = b"Bearer 0123456789abcdef";
        const BASIC: &[u8] = b"Basic OjAxMjM0NTY3ODlhYmNkZWY=";
        const FOREIGN: Result<(), AccessRefusal> = Err(AccessRefusal::OtherOrigin);
        const NO_TOKEN: Result<(), AccessRefusal> = Err(AccessRefusal::Token);
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("token");
        std::fs::write(&path, "0123456789abcdef").unwrap();
        let with_token = AdminAuth::new(&listen("127.0.0.1"), Some(&path)).unwrap();
        let without = AdminAuth::new(&listen("127.0.0.1"), None).unwrap();
        let own = Some("http://localhost:9150");
        for (origin, site, authorization, expected) in [
            (own, Some("same-origin"), BASIC, Ok(())),
            (own, None, BASIC, Ok(())),
            (None, Some("same-origin"), BASIC, Ok(())),
            (own, Some("same-origin"), BEARER, Ok(())),
            (None, None, BEARER, Ok(())),
            (Some("https://LOCALHOST:9150"), None, BEARER, Ok(())),
            (None, None, BASIC, FOREIGN),
            (None, None, b"", FOREIGN),
            (own, None, b"", NO_TOKEN),
            (own, None, b"Bearer 0123456789abcdeX", NO_TOKEN),
            (own, Some("none"), BASIC, FOREIGN),
            (own, Some("cross-site"), BEARER, FOREIGN),
            (None, Some("same-site"), BEARER, FOREIGN),
            (Some("null"), None, BEARER, FOREIGN),
            (Some("http://localhost"), None, BEARER, FOREIGN),
            (
                Some("http://localhost:9150.evil.example"),
                Some("same-origin"),
                BEARER,
                FOREIGN,
            ),
            (Some("http://evil.example"), None, BASIC, FOREIGN),
        ] {
            let request = HttpRequest {
                host: Some("localhost:9150"),
                authorization: Some(authorization),
                origin,
                site,
                ..REQUEST
            };
            let result = with_token.authorize(&request, AccessLevel::Change);
            assert_eq!(result, expected, "{origin:?} {site:?} {authorization:?}");
            assert!(without.authorize(&request, AccessLevel::Change).is_err());
            let rebound = HttpRequest {
                host: Some("evil.example"),
                ..request
            };
            let result = with_token.authorize(&rebound, AccessLevel::Change);
            assert_eq!(result, Err(AccessRefusal::OtherHost));
        }
        let request = HttpRequest {
            authorization: Some(BEARER),
            ..REQUEST
        };
        let result = without.authorize(&request, AccessLevel::Change);
        assert_eq!(result, Err(AccessRefusal::ReadOnly));
    }

    #[test]
    fn only_the_token_grants_access() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("token");
        std::fs::write(&path, "0123456789abcdef\nnot this\n").unwrap();
        let auth = AdminAuth::new(&listen("0.0.0.0"), Some(&path)).unwrap();
        let authorize = |authorization: Option<&[u8]>, level| {
            let request = HttpRequest {
                host: Some("cache1"),
                authorization,
                ..REQUEST
            };
            auth.authorize(&request, level)
        };
        for authorization in [
            &b"Bearer 0123456789abcdef"[..],
            b"bearer  0123456789abcdef ",
            b"Basic OjAxMjM0NTY3ODlhYmNkZWY=",
            b"basic YWRtaW46MDEyMzQ1Njc4OWFiY2RlZg==",
        ] {
            assert_eq!(authorize(Some(authorization), AccessLevel::Read), Ok(()));
        }
        for authorization in [
            &b"0123456789abcdef"[..],
            b"Basic 0123456789abcdef",
            b"Bearer 0123456789abcde",
            b"Bearer 0123456789abcdefg",
            b"Bearer",
            b"Bearer ",
            b"Basic",
            b"Basic ",
            b"Basic MDEyMzQ1Njc4OWFiY2RlZg==",
            b"Basic YWRtaW46MDEyMzQ1Njc4OWFiY2RlZjA=",
            b"Basic \xff",
            b"",
            b"Bearer \xff",
        ] {
            let result = authorize(Some(authorization), AccessLevel::Read);
            assert_eq!(result, Err(AccessRefusal::Token));
            assert_eq!(authorize(Some(authorization), AccessLevel::Public), Ok(()));
        }
        assert_eq!(
            authorize(None, AccessLevel::Read),
            Err(AccessRefusal::Token)
        );

        std::fs::write(&path, "fedcba9876543210").unwrap();
        auth.reload().unwrap();
        let new = Some(&b"Bearer fedcba9876543210"[..]);
        assert_eq!(authorize(new, AccessLevel::Read), Ok(()));
        std::fs::write(&path, "short").unwrap();
        assert!(auth.reload().is_err());
        assert_eq!(authorize(new, AccessLevel::Read), Ok(()));
    }

    #[test]
    fn without_a_token_other_hosts_see_public_pages_only() {
        let auth = AdminAuth::new(&listen("0.0.0.0"), None).unwrap();
        let request = HttpRequest {
            host: Some("cache1"),
            ..REQUEST
        };
        for (level, expected) in [
            (AccessLevel::Public, Ok(())),
            (AccessLevel::Read, Err(AccessRefusal::PublicOnly)),
        ] {
            assert_eq!(auth.authorize(&request, level), expected);
        }
        assert!(auth.authorize(&request, AccessLevel::Change).is_err());
    }

    #[test]
    fn invalid_token_files_are_errors_that_do_not_show_the_content() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("token");
        let missing = load(&path).unwrap_err();
        assert!(missing.contains("--admin-token-file"), "{missing}");
        for text in [
            "",
            "\n0123456789abcdef",
            "fifteen letters",
            "0123456789 abcdef",
        ] {
            std::fs::write(&path, text).unwrap();
            let error = load(&path).unwrap_err();
            assert!(text.trim().is_empty() || !error.contains(text), "{error}");
        }
        std::fs::write(&path, "x".repeat(1024)).unwrap();
        assert!(load(&path).is_ok());
        std::fs::write(&path, "x".repeat(1025)).unwrap();
        assert!(load(&path).is_err());
    }
}
