//! The requests and responses of PD's HTTP API, and the checks of a request. Plain data.

use std::fmt;
use std::time::Duration;

use bytes::Bytes;

use crate::base::error::server_text::redacted;
use crate::base::key::are_redacted;
use crate::base::{Error, Result};

const PATH_BYTES_MAX: usize = 32 << 10;
const HEADER_NAME_BYTES_MAX: usize = 256;
/// The most bytes of a body that an error shows.
const ERROR_BODY_BYTES_MAX: usize = 512;
/// The segments that a redacted path keeps: one for each slash of `/pd/api/v1/region/`.
const SHOWN_SEGMENTS: usize = 5;
/// The headers that frame a message or control its connection. The driver sets them.
const RESERVED_HEADERS: [&str; 10] = [
    "connection",
    "content-length",
    "expect",
    "host",
    "keep-alive",
    "proxy-connection",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
];

/// A request to PD's HTTP API, for [`Pd::http`](crate::Pd::http).
///
/// ```
/// # use tikv_core::HttpRequest;
/// let mut request = HttpRequest::new("POST", "/pd/api/v1/config")
///     .with_header("x-caller-id", "shop")
///     .with_body(r#"{"leader-schedule-limit": 8}"#);
/// // Setting the same value twice does no harm.
/// request.is_idempotent = true;
/// ```
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct HttpRequest {
    /// The method, in upper case.
    pub method: String,
    /// The path and the query, percent-encoded, such as `/pd/api/v1/stores?state=0`.
    pub path: String,
    /// The names and values of headers. Without a `content-type` header, a body is sent as
    /// `application/json`.
    pub headers: Vec<(String, String)>,
    /// The body. Default empty.
    pub body: Bytes,
    /// Whether the request may be sent again although PD may have executed it. Default true for
    /// `GET`, `HEAD` and `OPTIONS` only.
    pub is_idempotent: bool,
    /// The timeout of one attempt, up to the end of the response. Default 30 s.
    pub attempt_timeout: Duration,
    /// The maximum size of the response's body. Default 64 MiB.
    pub max_response_bytes: usize,
}

/// A response of PD's HTTP API, of any status.
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct HttpResponse {
    /// The status code, such as 200.
    pub status: u16,
    /// The names of the headers, in lower case, and their values.
    pub headers: Vec<(String, String)>,
    /// The body, which is JSON for most paths.
    pub body: Bytes,
    /// The path of the request without its query, for errors; empty if it is not known.
    path: String,
}

impl HttpRequest {
    /// Creates a request without headers and body.
    pub fn new(method: impl Into<String>, path: impl Into<String>) -> Self {
        let method = method.into();
        HttpRequest {
            is_idempotent: matches!(&*method, "GET" | "HEAD" | "OPTIONS"),
            method,
            path: path.into(),
            headers: Vec::new(),
            body: Bytes::new(),
            attempt_timeout: Duration::from_secs(30),
            max_response_bytes: 64 << 20,
        }
    }

    /// Creates a `GET` request.
    pub fn get(path: impl Into<String>) -> Self {
        HttpRequest::new("GET", path)
    }

    /// Adds a header.
    #[must_use]
    pub fn with_header(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.headers.push((name.into(), value.into()));
        self
    }

    /// Sets the body.
    #[must_use]
    pub fn with_body(mut self, body: impl Into<Bytes>) -> Self {
        self.body = body.into();
        self
    }

    /// Adds a header, unless there is one of that name.
    pub(crate) fn or_header(self, name: &str, value: &str) -> Self {
        match find_header(&self.headers, name) {
            Some(_) => self,
            None => self.with_header(name, value),
        }
    }

    /// Checks that a driver can write the request as it is. An error shows no header value.
    pub(crate) fn check(&self) -> Result<()> {
        let HttpRequest { method, path, .. } = self;
        let refused = |message: String| Err(Error::invalid_argument(message));
        let is_word = !method.is_empty() && method.bytes().all(|byte| byte.is_ascii_uppercase());
        if !is_word || method == "CONNECT" {
            return refused(format!(
                "{method:?} is not a method of PD's HTTP API; use one such as GET or POST"
            ));
        }
        if path.len() > PATH_BYTES_MAX {
            let size = path.len();
            return refused(format!(
                "the HTTP path is {size} bytes, the limit is {PATH_BYTES_MAX}"
            ));
        }
        if let Some(problem) = path_problem(path) {
            return refused(format!("the HTTP path {problem}"));
        }
        for (name, value) in &self.headers {
            if let Some(problem) = header_problem(name, value) {
                return refused(format!("the header {name:?} {problem}"));
            }
        }
        if self.attempt_timeout.is_zero() {
            return refused("HttpRequest::attempt_timeout is 0".into());
        }
        Ok(())
    }
}

impl fmt::Debug for HttpRequest {
    /// Omits the values of headers and the body, which may hold secrets.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HttpRequest")
            .field("method", &self.method)
            .field("path", &shown_path(&self.path))
            .finish_non_exhaustive()
    }
}

impl HttpResponse {
    /// Creates a response. For drivers.
    pub fn new(status: u16, headers: Vec<(String, String)>, body: impl Into<Bytes>) -> Self {
        HttpResponse {
            status,
            headers,
            body: body.into(),
            path: String::new(),
        }
    }

    /// Records the path of `request` for errors. The query is left out, since it may hold keys.
    pub(crate) fn of(mut self, request: &HttpRequest) -> Self {
        self.path = without_query(&request.path).into();
        self
    }

    /// Returns the first value of a header. Letter case is ignored.
    pub fn header(&self, name: &str) -> Option<&str> {
        find_header(&self.headers, name)
    }

    /// Returns the response if its status is 200 to 299.
    ///
    /// # Errors
    ///
    /// [`Error::Pd`] with the path, the status and the start of the body. It is
    /// [temporary](Error::is_temporary) for a rate limit (429), an unavailable server (502 to 504),
    /// and a brief failure of PD's etcd. [`redact_keys`](crate::redact_keys) applies.
    pub fn error_for_status(self) -> Result<Self> {
        match self.status {
            200..=299 => Ok(self),
            _ => Err(self.to_error()),
        }
    }

    pub(crate) fn to_error(&self) -> Error {
        let excerpt_len = self.body.len().min(ERROR_BODY_BYTES_MAX);
        let mut excerpt = String::from_utf8_lossy(&self.body[..excerpt_len]);
        if are_redacted() {
            excerpt = redacted(&excerpt).into();
        }
        let path = shown_path(&self.path);
        let status = format!("status {}", self.status);
        let mut parts = vec![path.as_str(), status.as_str(), excerpt.trim()];
        parts.retain(|part| !part.is_empty());
        Error::Pd {
            call: "HTTP",
            message: parts.join(": ").into(),
        }
    }
}

impl fmt::Debug for HttpResponse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut fields = f.debug_struct("HttpResponse");
        fields.field("status", &self.status);
        // The header `location` repeats the path.
        if !are_redacted() {
            fields
                .field("headers", &self.headers)
                .field("body", &self.body);
        }
        fields.field("path", &shown_path(&self.path)).finish()
    }
}

/// A path as errors and `Debug` show it. With redaction, `?` replaces all but the first
/// [`SHOWN_SEGMENTS`] of an API path, as in `/pd/api/v1/region/?`, and all of any other path.
fn shown_path(path: &str) -> String {
    if !are_redacted() {
        return path.into();
    }
    let segments = without_query(path).split_inclusive('/');
    let shown_count = if path.starts_with("/pd/api/") {
        SHOWN_SEGMENTS
    } else {
        0
    };
    let mut shown: String = segments.take(shown_count).collect();
    if shown != path {
        shown.push('?');
    }
    shown
}

fn without_query(path: &str) -> &str {
    path.split('?').next().unwrap_or_default()
}

fn find_header<'a>(headers: &'a [(String, String)], name: &str) -> Option<&'a str> {
    let found = headers
        .iter()
        .find(|(header, _)| header.eq_ignore_ascii_case(name));
    found.map(|(_, value)| value.as_str())
}

fn path_problem(path: &str) -> Option<&'static str> {
    let is_allowed =
        |byte: u8| byte.is_ascii_alphanumeric() || b"-._~!$&'()*+,;=:@/?%[]".contains(&byte);
    let is_escape = |rest: &str| rest.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2;
    let mut segments = without_query(path).split('/');
    if !path.starts_with('/') || path.starts_with("//") {
        Some("must begin with one slash and name no host, as in /pd/api/v1/stores")
    } else if !path.bytes().all(is_allowed) {
        Some("has a character that must be percent-encoded, such as a space or #")
    } else if !path.split('%').skip(1).all(is_escape) {
        Some("has a % without two hexadecimal digits; write it as %25")
    } else if segments.any(|segment| matches!(segment, "." | "..")) {
        Some("must not have the segments . and ..")
    } else {
        None
    }
}

fn header_problem(name: &str, value: &str) -> Option<&'static str> {
    let is_token = |byte: u8| byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&byte);
    if !(1..=HEADER_NAME_BYTES_MAX).contains(&name.len()) || !name.bytes().all(is_token) {
        Some("has an invalid name")
    } else if RESERVED_HEADERS
        .iter()
        .any(|it| it.eq_ignore_ascii_case(name))
    {
        Some("is reserved by the protocol")
    } else if !value.bytes().all(|byte| (b' '..=b'~').contains(&byte)) {
        Some("has a value that is not printable ASCII")
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_invalid_http_request_is_refused_with_its_cause() {
        let get = |path: &str| HttpRequest::get(path);
        let header = |name: &str, value: &str| get("/").with_header(name, value);
        for (request, part) in [
            (get(""), "one slash"),
            (get("pd/api/v1/stores"), "one slash"),
            (get("http://other/pd"), "no host"),
            (get("//other/pd"), "no host"),
            (get("/a b"), "percent-encoded"),
            (get("/a\r\nx: 1"), "percent-encoded"),
            (get("/a#b"), "percent-encoded"),
            (get("/ü"), "percent-encoded"),
            (get("/a%2"), "%25"),
            (get("/a/../b"), "segments"),
            (HttpRequest::get("/a".repeat(20_000)), "40000 bytes"),
            (HttpRequest::new("get", "/"), "not a method"),
            (HttpRequest::new("CONNECT", "/"), "not a method"),
            (header("a b", "hunter2"), "invalid name"),
            (header("Host", "hunter2"), "reserved"),
            (header("x", "hunter2\n"), "ASCII"),
        ] {
            let error = format!("{} {request:?}", request.check().unwrap_err());
            assert!(
                error.contains(part) && !error.contains("hunter2"),
                "{error}"
            );
        }
        let valid = get("/pd/api/v1/region/key/a%FF?format=hex&up=..");
        assert_eq!(valid.with_header("X-Caller-ID", "a b").check(), Ok(()));
    }
}
