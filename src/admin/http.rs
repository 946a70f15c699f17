//! HTTP/1.1 for the admin listener: parses requests with `httparse`, writes responses.
//!
//! This module does no I/O and reads no clock. Requests with a body are rejected; all parameters are in the query
//! string.

use std::str::FromStr;

use percent_encoding::percent_decode_str;

use crate::cluster::replication::Report;
use crate::limits::{ADMIN_HEAD_SIZE_MAX, ADMIN_HEADER_COUNT_MAX};
use crate::util::named_enum::named_enum;

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Method {
    Get,
    /// Like `Get`, but the response has no body.
    Head,
    Post,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) struct HttpRequest<'a> {
    pub(super) method: Method,
    pub(super) path: &'a str,
    /// Text after the question mark, not decoded.
    pub(super) query: &'a str,
    /// `Host`.
    pub(super) host: Option<&'a str>,
    /// `Authorization`.
    pub(super) authorization: Option<&'a [u8]>,
    /// `Origin`.
    pub(super) origin: Option<&'a str>,
    /// `Sec-Fetch-Site`: relation of the requesting page to this server.
    pub(super) site: Option<&'a str>,
    /// `Sec-Fetch-Mode: navigate`: the user opened the URL, as opposed to a script requesting it.
    pub(super) navigation: bool,
    /// `X-Requested-With`: a request of the dashboard's script. Unlike `Sec-Fetch-Mode`, it is also sent to other hosts
    /// without TLS.
    pub(super) is_from_script: bool,
    /// `User-Agent: kube-probe/VERSION`: a probe of Kubernetes.
    pub(super) is_kubelet: bool,
    /// `Larder-Up: 1,0`: whether HAProxy considers the primary and the standby of a pair up.
    pub(super) report: Option<Report>,
    /// The connection stays open.
    pub(super) keep_alive: bool,
}

impl HttpRequest<'_> {
    /// The decoded value of a query parameter. It can have any bytes, as a key can.
    pub(super) fn bytes(&self, name: &str) -> Option<Vec<u8>> {
        let mut pairs = self
            .query
            .split('&')
            .filter_map(|pair| pair.split_once('='));
        let (_, value) = pairs.find(|(found, _)| decode_form(found) == name.as_bytes())?;
        Some(decode_form(value))
    }

    /// The decoded value of a query parameter that is not a key.
    pub(super) fn text(&self, name: &str) -> Option<String> {
        Some(String::from_utf8_lossy(&self.bytes(name)?).into_owned())
    }

    /// A numeric query parameter: `default` if it is missing, `None` if it is invalid.
    pub(super) fn number<N: FromStr>(&self, name: &str, default: Option<N>) -> Option<N> {
        self.text(name).map_or(default, |text| text.parse().ok())
    }
}

/// Decodes a name or value of `application/x-www-form-urlencoded`. Text with a malformed escape becomes empty, which no
/// parameter accepts, because a guess at its meaning could delete the wrong items.
fn decode_form(text: &str) -> Vec<u8> {
    let bytes: Vec<u8> = percent_decode_str(&text.replace('+', " ")).collect();
    let is_well_formed = bytes.len() + 2 * text.matches('%').count() == text.len();
    if is_well_formed { bytes } else { Vec::new() }
}

named_enum! {
    pub(super) enum HttpStatus {
        Ok = "200 OK",
        BadRequest = "400 Bad Request",
        Unauthorized = "401 Unauthorized",
        Forbidden = "403 Forbidden",
        NotFound = "404 Not Found",
        MethodNotAllowed = "405 Method Not Allowed",
        Conflict = "409 Conflict",
        ContentTooLarge = "413 Content Too Large",
        HeadTooLarge = "431 Request Header Fields Too Large",
        Unavailable = "503 Service Unavailable",
    }
}

impl HttpStatus {
    /// Returns the headers that HTTP requires with this status.
    const fn header(self) -> &'static str {
        match self {
            Self::Unauthorized => "WWW-Authenticate: Bearer realm=\"larder\"\r\n",
            Self::MethodNotAllowed => "Allow: GET, HEAD, POST\r\n",
            _ => "",
        }
    }
}

/// What happens to the connection after a response, as announced in the `Connection` header.
#[derive(Clone, Copy)]
pub(super) enum Persistence {
    KeepAlive,
    Close,
}

/// A response without its headers.
#[derive(Debug, Eq, PartialEq)]
pub(super) struct Response {
    pub(super) status: HttpStatus,
    pub(super) content_type: &'static str,
    pub(super) body: String,
    pub(super) policy: &'static str,
    /// Makes browsers ask for the password and send it from then on.
    pub(super) asks_for_password: bool,
}

/// Content Security Policy for all responses other than the admin page.
const POLICY: &str = "default-src 'none'; frame-ancestors 'none'";

pub(super) const TEXT: &str = "text/plain; charset=utf-8";

impl Response {
    pub(super) fn text(status: HttpStatus, body: impl Into<String>) -> Self {
        Self {
            status,
            ..Self::of(TEXT, body.into())
        }
    }

    pub(super) const fn of(content_type: &'static str, body: String) -> Self {
        Self {
            status: HttpStatus::Ok,
            content_type,
            body,
            policy: POLICY,
            asks_for_password: false,
        }
    }

    /// An error response with the text of its status.
    pub(super) fn refusal(status: HttpStatus) -> Self {
        let (_, words) = status.name().split_once(' ').unwrap_or_default();
        Self::text(status, format!("{words}\n"))
    }

    pub(super) fn write(&self, method: Method, persistence: Persistence, out: &mut Vec<u8>) {
        let connection = match persistence {
            Persistence::KeepAlive => "keep-alive",
            Persistence::Close => "close",
        };
        let challenge = if self.asks_for_password {
            "WWW-Authenticate: Basic realm=\"larder\", charset=\"UTF-8\"\r\n"
        } else {
            ""
        };
        let head = format!(
            "HTTP/1.1 {}\r\nContent-Type: {}\r\nContent-Length: {}\r\nConnection: {connection}\r\n\
             Cache-Control: no-store\r\nX-Content-Type-Options: nosniff\r\n\
             Content-Security-Policy: {}\r\nCross-Origin-Resource-Policy: same-origin\r\n\
             Referrer-Policy: no-referrer\r\n{}{challenge}\r\n",
            self.status.name(),
            self.content_type,
            self.body.len(),
            self.policy,
            self.status.header(),
        );
        out.extend_from_slice(head.as_bytes());
        if method != Method::Head {
            out.extend_from_slice(self.body.as_bytes());
        }
    }
}

/// Parses the first request in a buffer. Returns it with its size, or `None` if it is incomplete. After an error
/// response the connection must be closed.
pub(super) fn parse(input: &[u8]) -> Result<Option<(HttpRequest<'_>, usize)>, HttpStatus> {
    let mut headers = [httparse::EMPTY_HEADER; ADMIN_HEADER_COUNT_MAX];
    let mut head = httparse::Request::new(&mut headers);
    match head.parse(input) {
        Ok(httparse::Status::Complete(size)) if size <= ADMIN_HEAD_SIZE_MAX => {
            Ok(Some((read_head(&head)?, size)))
        }
        Ok(httparse::Status::Partial) if input.len() < ADMIN_HEAD_SIZE_MAX => Ok(None),
        Ok(_) | Err(httparse::Error::TooManyHeaders) => Err(HttpStatus::HeadTooLarge),
        Err(_) => Err(HttpStatus::BadRequest),
    }
}

fn read_head<'a>(head: &httparse::Request<'_, 'a>) -> Result<HttpRequest<'a>, HttpStatus> {
    let method = match head.method {
        Some("GET") => Method::Get,
        Some("HEAD") => Method::Head,
        Some("POST") => Method::Post,
        _ => return Err(HttpStatus::MethodNotAllowed),
    };
    let values = |name: &'static str| {
        let headers = head.headers.iter();
        let named = headers.filter(move |header| header.name.eq_ignore_ascii_case(name));
        named.map(|header| header.value)
    };
    let single = |name| {
        let mut values = values(name);
        match (values.next(), values.next()) {
            (value, None) => Ok(value),
            // Reject duplicate headers, because a reverse proxy might use a different one than we do.
            (_, Some(_)) => Err(HttpStatus::BadRequest),
        }
    };
    let text = |name| match single(name)?.map(std::str::from_utf8) {
        None => Ok(None),
        Some(Ok(text)) => Ok(Some(text.trim())),
        Some(Err(_)) => Err(HttpStatus::BadRequest),
    };
    let has_body = values("content-length").any(|size| size.trim_ascii() != b"0");
    if has_body || values("transfer-encoding").next().is_some() {
        return Err(HttpStatus::ContentTooLarge);
    }
    let mut options = values("connection").flat_map(|value| value.split(|&byte| byte == b','));
    let closes = options.any(|option| option.trim_ascii().eq_ignore_ascii_case(b"close"));
    let is_modern = head.version == Some(1);
    let target = head.path.unwrap_or_default();
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    let request = HttpRequest {
        method,
        path,
        query,
        host: text("host")?,
        authorization: single("authorization")?,
        origin: text("origin")?,
        site: text("sec-fetch-site")?,
        navigation: text("sec-fetch-mode")? == Some("navigate"),
        is_from_script: values("x-requested-with").any(|value| value == b"XMLHttpRequest"),
        is_kubelet: values("user-agent").any(|agent| agent.starts_with(b"kube-probe/")),
        report: values("larder-up").next().and_then(parse_report),
        keep_alive: is_modern && !closes,
    };
    if is_modern && request.host.is_none() || !request.path.starts_with('/') {
        return Err(HttpStatus::BadRequest);
    }
    Ok(request)
}

/// A malformed report is ignored, because failing the health check would take the node out of service.
fn parse_report(value: &[u8]) -> Option<Report> {
    match *value.trim_ascii() {
        [primary @ (b'0' | b'1'), b',', standby @ (b'0' | b'1')] => Some(Report {
            is_primary_up: primary == b'1',
            is_standby_up: standby == b'1',
        }),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    const GET: &str = "GET /metrics?a=b HTTP/1.1\r\nHost: localhost:9150\r\n\
                       authorization: Bearer x\r\n\r\n";

    #[test]
    fn a_request_ends_before_the_next_one() {
        let input = format!("{GET}GET / HTTP");
        let (request, size) = parse(input.as_bytes()).unwrap().expect("a request");
        assert_eq!(size, GET.len());
        let expected = HttpRequest {
            method: Method::Get,
            path: "/metrics",
            query: "a=b",
            host: Some("localhost:9150"),
            authorization: Some(b"Bearer x"),
            origin: None,
            site: None,
            navigation: false,
            is_from_script: false,
            is_kubelet: false,
            report: None,
            keep_alive: true,
        };
        assert_eq!(request, expected);
    }

    #[test]
    fn parameters_are_decoded_as_forms_encode_them() {
        let head = "GET /?ab=1&a=x+y%2B%20%fF=&%6e=%31%32&cut=a%4&a=2 HTTP/1.0\r\n\r\n";
        let (request, _) = parse(head.as_bytes()).unwrap().expect("a request");
        assert_eq!(request.bytes("a").unwrap(), b"x y+ \xff=");
        assert_eq!(request.number("n", None), Some(12));
        assert_eq!(request.bytes("cut").unwrap(), b"");
        assert_eq!(request.number("cut", Some(1)), None);
        assert_eq!(request.bytes("b"), None);
    }

    #[test]
    fn incomplete_requests_are_partial() {
        for size in 0..GET.len() {
            assert_eq!(parse(&GET.as_bytes()[..size]), Ok(None), "{size}");
        }
    }

    /// Checks that any input is parsed, rejected or incomplete, and that later bytes never change a result.
    fn fuzz_parse(input: &[u8]) {
        let whole = parse(input);
        for size in 0..input.len() {
            match (parse(&input[..size]), &whole) {
                (Ok(None), _) => {}
                (early, whole) => assert_eq!(early, *whole, "decided after {size} bytes"),
            }
        }
    }

    proptest::proptest! {
        #[test]
        fn any_bytes_have_a_stable_result(
            input in proptest::collection::vec(proptest::num::u8::ANY, 0..200)
        ) {
            fuzz_parse(&input);
        }

        #[test]
        fn almost_valid_requests_have_a_stable_result(
            input in "(GET|HEAD|POST) /[a-z?%]{0,9} HTTP/1.[01]\r\n\
                      ((Host|Connection|content-length|Authorization|X): ?[ a-z0:,\u{0}\u{e9}]{0,9}\r?\n){0,4}\r?\n.{0,9}"
        ) {
            fuzz_parse(input.as_bytes());
        }
    }

    #[test]
    fn heads_have_a_size_limit() {
        let of = |size: usize| {
            let frame = "GET / HTTP/1.1\r\nHost: a\r\nX: \r\n\r\n".len();
            let filling = "x".repeat(size - frame);
            format!("GET / HTTP/1.1\r\nHost: a\r\nX: {filling}\r\n\r\n")
        };
        let largest = of(ADMIN_HEAD_SIZE_MAX);
        assert_matches!(
            parse(largest.as_bytes()),
            Ok(Some((_, size))) if size == ADMIN_HEAD_SIZE_MAX
        );
        let refused = Err(HttpStatus::HeadTooLarge);
        assert_eq!(parse(of(ADMIN_HEAD_SIZE_MAX + 1).as_bytes()), refused);
        let endless = format!("GET /{}", "x".repeat(ADMIN_HEAD_SIZE_MAX));
        assert_eq!(parse(endless.as_bytes()), refused);
        let many = "a: b\r\n".repeat(ADMIN_HEADER_COUNT_MAX + 1);
        let many = format!("GET / HTTP/1.1\r\n{many}\r\n");
        assert_eq!(parse(many.as_bytes()), refused);
    }

    #[test]
    fn invalid_requests_are_rejected_with_a_status() {
        use HttpStatus::{BadRequest, ContentTooLarge, MethodNotAllowed};
        for (head, status) in [
            ("PUT / HTTP/1.1\r\nHost: a", MethodNotAllowed),
            ("OPTIONS * HTTP/1.1\r\nHost: a", MethodNotAllowed),
            ("GET / HTTP/1.1", BadRequest),
            ("GET / HTTP/1.1\r\nHost: a\r\nHost: b", BadRequest),
            ("GET / HTTP/1.1\r\nHost: a\r\n folded", BadRequest),
            ("GET http://a/ HTTP/1.1\r\nHost: a", BadRequest),
            (
                "POST / HTTP/1.1\r\nHost: a\r\nOrigin: b\r\nOrigin: c",
                BadRequest,
            ),
            ("GET / HTTP/2.0\r\nHost: a", BadRequest),
            ("GET / HTTP/1.1\r\nHost: \u{1}", BadRequest),
            (
                "GET / HTTP/1.1\r\nHost: a\r\nContent-Length: 1",
                ContentTooLarge,
            ),
            (
                "POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 1",
                ContentTooLarge,
            ),
            (
                "GET / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked",
                ContentTooLarge,
            ),
            ("set a 0 0 1", BadRequest),
            ("\u{16}\u{3}\u{1}", BadRequest),
        ] {
            let head = format!("{head}\r\n\r\n");
            assert_eq!(parse(head.as_bytes()), Err(status), "{head}");
        }
    }

    #[test]
    fn connections_stay_open_unless_the_client_closes_them() {
        let keeps = |head: &str| match parse(format!("{head}\r\n\r\n").as_bytes()) {
            Ok(Some((request, _))) => request.keep_alive,
            other => panic!("{other:?}"),
        };
        assert!(keeps("GET / HTTP/1.1\r\nHost: a\r\nContent-Length: 0"));
        assert!(!keeps("GET / HTTP/1.1\r\nHost: a\r\nConnection: x, Close"));
        assert!(!keeps("GET / HTTP/1.0"));
    }

    #[test]
    fn head_responses_have_the_length_but_no_body() {
        let answer = Response::text(HttpStatus::Ok, "seven b");
        let mut whole = Vec::new();
        answer.write(Method::Get, Persistence::KeepAlive, &mut whole);
        let mut head = Vec::new();
        answer.write(Method::Head, Persistence::KeepAlive, &mut head);
        let text = String::from_utf8(head.clone()).unwrap();
        assert!(text.starts_with("HTTP/1.1 200 OK\r\n"), "{text}");
        assert!(text.contains("\r\nContent-Length: 7\r\n"), "{text}");
        assert!(text.ends_with("\r\n\r\n"), "{text}");
        assert_eq!(whole, [&head[..], b"seven b"].concat());
    }

    #[test]
    fn only_a_well_formed_report_counts() {
        let report = Report {
            is_primary_up: false,
            is_standby_up: true,
        };
        assert_eq!(parse_report(b"0,1"), Some(report));
        for malformed in ["", "1", "1,", ",1", "1,2", "1,1,1", "up,up"] {
            assert_eq!(parse_report(malformed.as_bytes()), None, "{malformed}");
        }
    }
}
