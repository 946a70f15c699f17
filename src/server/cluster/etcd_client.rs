//! Client for etcd's JSON gateway, limited to the requests that the node list needs.
//!
//! A request goes to the member that answered last, and to the next member after an error. Keys and values are
//! base64-encoded, and 64-bit numbers are sent as strings.
//!
//! The ureq crate is not used, because it can trust a self-signed certificate only through an interface that changes
//! with every release. With that interface, the TCP connect and the TLS handshake can also each use up the whole
//! timeout.

use std::collections::HashMap;
use std::time::{Duration, Instant};
use std::{fmt, io};

use base64ct::{Base64, Encoding};
use serde_json::{Value, json};
use zeroize::Zeroizing;

use crate::config::cluster::EtcdConfig;
use crate::net::chain::{Chain, now_unix_s};
use crate::net::http_client::HttpClient;
use crate::net::outgoing;
use crate::server::auth::credential_watch::CredentialWatch;
use crate::server::auth::credentials::CredentialFiles;
use crate::start_error::StartError;

/// Timeout for one request to one member.
const ETCD_REQUEST_TIMEOUT: Duration = Duration::from_millis(1500);

/// HTTP status codes.
const OK: u16 = 200;
const BAD_REQUEST: u16 = 400;
const UNAUTHORIZED: u16 = 401;
const NOT_FOUND: u16 = 404;

/// The least time from a wrong password to the next login, and from a login to one that a mere error causes. Checking a
/// password costs etcd 50 ms of CPU time.
const LOGIN_PAUSE: Duration = Duration::from_secs(5);

/// The timeout of a login if the last one has timed out, although etcd answers other requests. Otherwise the logins of
/// many nodes keep a slow etcd too busy to answer any of them in time.
const SLOW_LOGIN_TIMEOUT: Duration = Duration::from_secs(8);

const NO_GATEWAY: &str =
    "it has no JSON gateway; set `enable-grpc-gateway: true` in its configuration file";

/// etcd's reply to an authentication request when authentication is disabled.
const NO_AUTHENTICATION: &str = "etcdserver: authentication is not enabled";

/// Maximum reply size, in bytes. It fits the longest node list in base64, plus the keys of the running nodes.
const ANSWER_SIZE_MAX: usize = 1 << 20;

/// Maximum number of characters of an error response that are logged.
const LINE_SIZE_MAX: usize = 200;

#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub(super) enum EtcdError {
    /// No etcd member is reachable. The text has the URL and the error of the first member that was tried.
    #[error("etcd does not answer: {0}")]
    Unreachable(String),
    #[error("etcd refused the request: {0}")]
    Refused(String),
    /// The list cannot be read or changed.
    #[error("{0}")]
    Invalid(String),
    /// Another change of the list came first.
    #[error("another change of the list came first")]
    Stale,
}

/// Builds a put operation for [`EtcdClient::commit`]. The key expires with its lease; 0 means no lease.
pub(super) fn put(key: &str, value: &str, lease: i64) -> Value {
    json!({ "request_put": {
        "key": encode(key),
        "value": encode(value),
        "lease": lease.to_string(),
    }})
}

/// Builds a delete operation for `EtcdClient::commit`.
pub(super) fn delete(key: &str) -> Value {
    json!({ "request_delete_range": { "key": encode(key) } })
}

/// The outcome of [`EtcdClient::commit`].
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Transaction {
    Applied,
    /// Nothing was written, because the key no longer has the expected revision.
    Conflict,
}

/// The outcome of [`EtcdClient::renew`].
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Renewal {
    Renewed,
    Expired,
}

pub(super) struct EtcdValue {
    pub(super) text: String,
    /// Changes with each write of the key.
    pub(super) revision: i64,
}

pub(super) struct EtcdClient {
    http: HttpClient,
    certificate_watch: CredentialWatch,
    config: EtcdConfig,
    /// The member that answered last.
    current: usize,
    /// The authentication token. Empty if etcd has authentication disabled.
    token: Option<Zeroizing<String>>,
    /// Before this time, only a rejected token causes another login.
    token_kept_until: Instant,
    /// Until when no login is tried, and the error of the last one.
    login_pause: Option<(Instant, EtcdError)>,
    /// The last login got no answer.
    was_login_unanswered: bool,
}

impl EtcdClient {
    /// Reads the credential files. The connection is opened by the first request.
    pub(super) fn new(config: &EtcdConfig) -> Result<Self, StartError> {
        let files = &config.credentials;
        let paths = [&files.cert_file, &files.key_file, &files.ca_file];
        let paths = paths.into_iter().flatten().cloned().collect();
        let client = Self {
            certificate_watch: CredentialWatch::new("certificates for etcd", paths),
            http: http_client(config)?,
            config: config.clone(),
            current: 0,
            token: None,
            token_kept_until: Instant::now(),
            login_pause: None,
            was_login_unanswered: false,
        };
        credentials(config).password()?;
        Ok(client)
    }

    /// Reloads the certificates. The next request rereads the password file and authenticates again.
    pub(super) fn reload(&mut self) {
        self.token = None;
        self.login_pause = None;
        match http_client(&self.config) {
            Ok(http) => self.http = http,
            Err(error) => log::error!("cluster: keeping the old certificates for etcd: {error}"),
        }
    }

    fn follow_certificates(&mut self) {
        let files = credentials(&self.config);
        let load = || {
            let tls = files.tls().map_err(|error| error.to_string())?;
            if let Some((new, current)) = own_chain(&tls).zip(own_chain(self.http.tls()))
                && new != current
            {
                new.check_replaces(&current, now_unix_s())?;
            }
            Ok::<_, String>(tls)
        };
        if let Some(Ok(tls)) = self.certificate_watch.poll(load) {
            files.check_modes("etcd");
            self.http = HttpClient::new(tls, ANSWER_SIZE_MAX);
        }
    }

    /// Reads all keys with a prefix, and their values.
    pub(super) fn read(&mut self, prefix: &str) -> Result<HashMap<String, EtcdValue>, EtcdError> {
        // `range_end` is exclusive, so the prefix with its last byte incremented selects all keys with that prefix.
        let mut end = prefix.as_bytes().to_vec();
        if let Some(last) = end.last_mut() {
            *last += 1;
        }
        let request = json!({ "key": encode(prefix), "range_end": encode(&end) });
        let answer = self.request("/v3/kv/range", &request)?;
        let pairs = answer["kvs"].as_array().map_or(&[][..], Vec::as_slice);
        let values = pairs.iter().map(|pair| EtcdValue {
            text: decode(&pair["value"]),
            revision: number(&pair["mod_revision"]),
        });
        let keys = pairs.iter().map(|pair| decode(&pair["key"]));
        Ok(keys.zip(values).collect())
    }

    /// Applies all writes in one transaction if `key` still has this revision, where 0 means that it must not exist.
    pub(super) fn commit(
        &mut self,
        key: &str,
        revision: i64,
        writes: &[Value],
    ) -> Result<Transaction, EtcdError> {
        let request = json!({
            "compare": [{
                "key": encode(key),
                "target": "MOD",
                "result": "EQUAL",
                "mod_revision": revision.to_string(),
            }],
            "success": writes,
        });
        let answer = self.request("/v3/kv/txn", &request)?;
        Ok(match answer["succeeded"].as_bool() {
            Some(true) => Transaction::Applied,
            Some(false) | None => Transaction::Conflict,
        })
    }

    pub(super) fn grant(&mut self, seconds: u64) -> Result<i64, EtcdError> {
        let answer = self.request("/v3/lease/grant", &json!({ "TTL": seconds.to_string() }))?;
        Ok(number(&answer["ID"]))
    }

    /// Restarts the TTL of a lease.
    pub(super) fn renew(&mut self, lease: i64) -> Result<Renewal, EtcdError> {
        let request = json!({ "ID": lease.to_string() });
        let answer = self.request("/v3/lease/keepalive", &request)?;
        Ok(match number(&answer["result"]["TTL"]) {
            1.. => Renewal::Renewed,
            _ => Renewal::Expired,
        })
    }

    /// Revokes a lease, which deletes its keys.
    pub(super) fn revoke(&mut self, lease: i64) -> Result<(), EtcdError> {
        let request = json!({ "ID": lease.to_string() });
        self.request("/v3/lease/revoke", &request).map(drop)
    }

    /// Tries a request on each etcd member until one succeeds.
    ///
    /// An error reply does not end the search, because that member may be partitioned from the majority. The first
    /// member is retried at the end, in case it failed only because the auth token had expired.
    fn request(&mut self, path: &str, body: &Value) -> Result<Value, EtcdError> {
        self.follow_certificates();
        let first = self.current;
        let mut errors = Vec::new();
        for _ in 0..=self.config.urls.len() {
            match self.request_once(path, body) {
                Ok(answer) => return Ok(answer),
                Err(error) => errors.push(error),
            }
            // Authenticate again: after a restore from a backup, etcd does not answer requests with an old token.
            if Instant::now() >= self.token_kept_until {
                self.token = None;
            }
            self.current = (self.current + 1) % self.config.urls.len();
        }
        // Let the next request start at the same etcd member as this one. During an outage every request then reports
        // the same error, which is logged only once.
        self.current = first;
        let is_refused = |error: &EtcdError| matches!(error, EtcdError::Refused(_));
        let refused = errors.iter().position(is_refused);
        Err(errors.swap_remove(refused.unwrap_or(0)))
    }

    fn request_once(&mut self, path: &str, body: &Value) -> Result<Value, EtcdError> {
        if self.config.credentials.user.is_some() && self.token.is_none() {
            self.log_in()?;
        }
        let (status, answer) = self.post(path, body, ETCD_REQUEST_TIMEOUT)?;
        // Lease renewals are streamed, so they can fail even after a successful HTTP status.
        if status == OK && answer["error"].is_null() {
            return Ok(answer);
        }
        // A token that predates a change of the users or roles counts as a bad request.
        if matches!(status, BAD_REQUEST | UNAUTHORIZED) {
            self.token = None;
        }
        Err(refusal(status, &answer))
    }

    fn log_in(&mut self) -> Result<(), EtcdError> {
        if let Some((until, error)) = &self.login_pause
            && Instant::now() < *until
        {
            return Err(error.clone());
        }
        let password = credentials(&self.config).password();
        let password = password.map_err(|error| EtcdError::Refused(error.to_string()))?;
        let request = json!({ "name": self.config.credentials.user, "password": *password });
        let timeout = if self.was_login_unanswered {
            // Even a refusal shows that etcd has a quorum. A silent etcd must not delay a shutdown for longer.
            let probe = json!({ "key": encode(&self.config.prefix) });
            self.post("/v3/kv/range", &probe, ETCD_REQUEST_TIMEOUT)?;
            SLOW_LOGIN_TIMEOUT
        } else {
            ETCD_REQUEST_TIMEOUT
        };
        let answer = self.post("/v3/auth/authenticate", &request, timeout);
        self.was_login_unanswered = answer.is_err();
        let (status, answer) = answer?;
        let token = match answer["token"].as_str() {
            Some(token) if status == OK => Some(token),
            // A user is configured, but etcd has authentication disabled: it has probably lost its data, including its
            // users. Continue without a token.
            _ if answer["message"] == NO_AUTHENTICATION => {
                log::warn!("cluster: etcd has no authentication, create its users again");
                Some("")
            }
            _ => None,
        };
        let Some(token) = token else {
            let error = refusal(status, &answer);
            if status == BAD_REQUEST {
                self.login_pause = Some((Instant::now() + LOGIN_PAUSE, error.clone()));
            }
            return Err(error);
        };
        self.token = Some(Zeroizing::new(token.to_owned()));
        self.token_kept_until = Instant::now() + LOGIN_PAUSE;
        Ok(())
    }

    fn post(
        &mut self,
        path: &str,
        body: &Value,
        timeout: Duration,
    ) -> Result<(u16, Value), EtcdError> {
        let url = &self.config.urls[self.current];
        let token = self.token.as_ref().filter(|token| !token.is_empty());
        let token = token.map(|token| token.as_str());
        let unreachable =
            |error: &dyn fmt::Display| EtcdError::Unreachable(format!("{url}: {error}"));
        let answer = self.http.post(url, path, token, &body.to_string(), timeout);
        let answer = answer.map_err(|error| match self.certificate_hint(&error) {
            Some(hint) => unreachable(&hint),
            None => unreachable(&error),
        })?;
        let status = answer.status;
        let text = String::from_utf8_lossy(&answer.body);
        match serde_json::from_str(&text) {
            Ok(answer) => Ok((status, answer)),
            Err(_) if status == NOT_FOUND && text.starts_with("404 page not found") => {
                Ok((status, json!({ "message": NO_GATEWAY })))
            }
            Err(_) if status != OK => {
                // etcd's gateway rejects some requests with a line of plain text. A proxy sends HTML, which is dropped.
                let line = text.lines().next().filter(|line| !line.starts_with('<'));
                let line = line.map(|line| line.chars().take(LINE_SIZE_MAX).collect::<String>());
                Ok((status, json!({ "message": line })))
            }
            Err(_) => Err(unreachable(&"the answer is not from etcd")),
        }
    }

    /// Returns a hint for the operator if the error suggests that etcd has rejected the client certificate.
    fn certificate_hint(&self, error: &io::Error) -> Option<&'static str> {
        let is_tls = self.config.urls[self.current].starts_with("https://");
        if !is_tls || !outgoing::is_closed_by_peer(error) {
            return None;
        }
        Some(match self.config.credentials.cert_file {
            None => {
                "it closed the connection; if it requires a client certificate, set \
                 --cluster-etcd-cert"
            }
            Some(_) => "it closed the connection; check that it trusts the client certificate",
        })
    }
}

const fn credentials(config: &EtcdConfig) -> CredentialFiles<'_> {
    CredentialFiles {
        settings: &config.credentials,
        option: "--cluster-etcd",
    }
}

fn own_chain(tls: &outgoing::OutgoingTls) -> Option<Chain> {
    outgoing::own_chain(tls, now_unix_s())
}

fn http_client(config: &EtcdConfig) -> Result<HttpClient, StartError> {
    let files = credentials(config);
    let tls = files.tls()?;
    files.check_modes("etcd");
    Ok(HttpClient::new(tls, ANSWER_SIZE_MAX))
}

fn refusal(status: u16, answer: &Value) -> EtcdError {
    // The location of the message varies: in streamed responses, `error` is an object rather than a string.
    let texts = [
        &answer["message"],
        &answer["error"],
        &answer["error"]["message"],
    ];
    let cause = texts.into_iter().find_map(Value::as_str);
    EtcdError::Refused(cause.map_or_else(|| format!("HTTP status {status}"), str::to_owned))
}

fn encode(bytes: impl AsRef<[u8]>) -> String {
    Base64::encode_string(bytes.as_ref())
}

/// Decodes base64, replacing invalid UTF-8. The replacement is harmless: a node list with such bytes is invalid anyway,
/// and the exact contents of other etcd keys do not matter.
fn decode(value: &Value) -> String {
    let bytes = Base64::decode_vec(value.as_str().unwrap_or_default());
    String::from_utf8_lossy(&bytes.unwrap_or_default()).into_owned()
}

/// Parses a 64-bit number. etcd omits fields whose value is zero.
fn number(value: &Value) -> i64 {
    let text = value.as_str().unwrap_or_default();
    text.parse().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader, Read, Write};
    use std::net::{TcpListener, TcpStream};
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU64, Ordering};
    use std::thread;

    use tempfile::NamedTempFile;

    use super::*;

    /// Reads a request, and returns its first line.
    fn read_request(stream: &mut BufReader<TcpStream>) -> Option<String> {
        let lines = stream.by_ref().lines().map_while(Result::ok);
        let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
        let size = |line: &String| {
            let line = line.to_lowercase();
            line.strip_prefix("content-length: ")?.parse().ok()
        };
        let mut body = vec![0; head.iter().find_map(size)?];
        stream.read_exact(&mut body).ok()?;
        head.into_iter().next()
    }

    /// A client of a gateway that accepts and counts logins, and gives this reply to all other requests.
    fn client_of(
        status: u16,
        body: &'static str,
        password: &NamedTempFile,
    ) -> (EtcdClient, Arc<AtomicU64>) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut config = EtcdConfig {
            urls: vec![format!("http://{}", listener.local_addr().unwrap())],
            ..EtcdConfig::default()
        };
        std::fs::write(password, "secret").unwrap();
        config.credentials.user = Some("larder".to_owned());
        config.credentials.password_file = Some(password.path().to_owned());
        let logins = Arc::<AtomicU64>::default();
        let counted = Arc::clone(&logins);
        thread::spawn(move || {
            for mut stream in listener.incoming().flatten().map(BufReader::new) {
                while let Some(line) = read_request(&mut stream) {
                    let is_login = line.contains("authenticate");
                    counted.fetch_add(is_login.into(), Ordering::Relaxed);
                    let (status, body) = match is_login {
                        true => (OK, r#"{"token": "t"}"#),
                        false => (status, body),
                    };
                    let size = body.len();
                    let reply =
                        format!("HTTP/1.1 {status} x\r\nContent-Length: {size}\r\n\r\n{body}");
                    let _ = stream.get_mut().write_all(reply.as_bytes());
                }
            }
        });
        (EtcdClient::new(&config).unwrap(), logins)
    }

    #[test]
    fn refused_requests_cause_one_login_per_pause() {
        let password = NamedTempFile::new().unwrap();
        let (mut client, logins) = client_of(403, r#"{"message": "denied"}"#, &password);
        let begun = Instant::now();
        for _ in 0..10 {
            assert_eq!(client.grant(10), Err(EtcdError::Refused("denied".into())));
        }
        let pauses = begun.elapsed().as_secs() / LOGIN_PAUSE.as_secs();
        assert!((1..=1 + pauses).contains(&logins.load(Ordering::Relaxed)));
    }

    #[test]
    fn a_rejected_token_is_replaced_at_once() {
        let password = NamedTempFile::new().unwrap();
        let (mut client, logins) = client_of(UNAUTHORIZED, r#"{"message": "old"}"#, &password);
        client.grant(10).unwrap_err();
        assert_eq!(logins.load(Ordering::Relaxed), 2);
    }

    #[test]
    fn a_missing_gateway_is_named() {
        let password = NamedTempFile::new().unwrap();
        let (mut client, _) = client_of(NOT_FOUND, "404 page not found\n", &password);
        assert_eq!(client.grant(10), Err(EtcdError::Refused(NO_GATEWAY.into())));
    }
}
