//! What all HTTP clients of dlc share: TLS, timeouts, proxies, retries, and errors that reveal no
//! secret. They connect to S3, to the services that issue credentials, to web servers, to endpoints
//! and to the model hub.

mod backoff;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use jiff::fmt::rfc2822::DateTimeParser;
use rustls::CertificateError;
use ureq::config::ConfigBuilder;
use ureq::http::{HeaderMap, Uri};
use ureq::tls::{PemItem, RootCerts, TlsConfig, parse_pem};
use ureq::typestate::AgentScope;
use ureq::{Agent, Proxy, ProxyProtocol};

pub use self::backoff::Backoff;

/// How long a server may be silent while this node connects, sends or receives, as in boto3.
pub const TIMEOUT: Duration = Duration::from_secs(60);
/// The maximum number of pooled idle connections: at least one for each thread that reads from a
/// bucket.
const IDLE_CONNECTIONS_MAX: usize = 4_096;

/// A server that asks for a longer pause is given up.
pub const RETRY_AFTER_MAX: Duration = Duration::from_secs(300);

/// Looks up an environment variable.
pub type Variables<'a> = &'a dyn Fn(&str) -> Option<String>;

/// Returns the crypto provider for TLS, which is used with browsers and external servers.
#[expect(deprecated, reason = "the other provider needs cmake and takes minutes to compile")]
pub fn tls_provider() -> rustls::crypto::CryptoProvider {
    rustls::crypto::ring::default_provider()
}

/// Configures an HTTP client without a default proxy, so a request that needs a proxy must set it.
/// `ca_bundle` is a PEM file that replaces the system's root certificates.
///
/// # Errors
/// The bundle is unreadable, or has no certificate.
pub fn config(ca_bundle: Option<&Path>) -> Result<ConfigBuilder<AgentScope>, HttpConfigError> {
    let roots = ca_bundle.map(read_certificates).transpose()?;
    let tls = TlsConfig::builder()
        .unversioned_rustls_crypto_provider(Arc::new(tls_provider()))
        .root_certs(roots.unwrap_or(RootCerts::PlatformVerifier));
    let config = Agent::config_builder()
        .tls_config(tls.build())
        .proxy(None)
        .http_status_as_error(false)
        // Never follow a redirect automatically, because it could lead to any other server.
        .max_redirects(0)
        .max_idle_connections(IDLE_CONNECTIONS_MAX)
        .max_idle_connections_per_host(IDLE_CONNECTIONS_MAX)
        .timeout_connect(Some(TIMEOUT))
        .timeout_per_write(Some(TIMEOUT))
        .timeout_per_read(Some(TIMEOUT));
    Ok(config)
}

fn read_certificates(path: &Path) -> Result<RootCerts, HttpConfigError> {
    let unreadable = |error: io::Error| HttpConfigError::Unreadable(path.into(), error.kind());
    let pem = std::fs::read(path).map_err(unreadable)?;
    let mut certificates = Vec::new();
    for item in parse_pem(&pem) {
        if let Ok(PemItem::Certificate(certificate)) = item {
            certificates.push(certificate);
        }
    }
    if certificates.is_empty() {
        return Err(HttpConfigError::Malformed(path.into()));
    }
    Ok(RootCerts::new_with_certs(&certificates))
}

/// The proxy variables, as Python's `urllib` and therefore boto3 read them. ureq's own rules would
/// apply `HTTPS_PROXY` and `ALL_PROXY` to an `http://` endpoint.
pub struct Proxies {
    http: String,
    https: String,
    exceptions: String,
}

impl Proxies {
    /// Reads the proxy variables. A variable in lowercase takes precedence, even if it is empty.
    pub fn read(variables: Variables) -> Proxies {
        let read = |name: &str| {
            variables(name).or_else(|| variables(&name.to_uppercase())).unwrap_or_default()
        };
        Proxies {
            http: read("http_proxy"),
            https: read("https_proxy"),
            exceptions: read("no_proxy").to_lowercase(),
        }
    }

    /// Returns the proxy for requests to `url`, or `None` for a direct connection.
    ///
    /// # Errors
    /// The variable that applies to `url` does not name an HTTP or HTTPS proxy.
    pub fn select(&self, url: &Uri) -> Result<Option<Proxy>, HttpConfigError> {
        let (variable, address) = match url.scheme_str() {
            Some("https") => ("HTTPS_PROXY", &self.https),
            _ => ("HTTP_PROXY", &self.http),
        };
        if address.is_empty() || self.is_exception(url) {
            return Ok(None);
        }
        match Proxy::new(address) {
            Ok(proxy) if matches!(proxy.protocol(), ProxyProtocol::Http | ProxyProtocol::Https) => {
                Ok(Some(proxy))
            }
            _ => Err(HttpConfigError::InvalidProxy(variable)),
        }
    }

    /// Returns whether `url` bypasses the proxy. An entry of `NO_PROXY` matches a host and its
    /// subdomains, with or without the port.
    fn is_exception(&self, url: &Uri) -> bool {
        let host = url.host().unwrap_or_default().to_lowercase();
        let with_port = url.port().map(|port| format!("{host}:{port}"));
        for entry in self.exceptions.split(',') {
            let domain = entry.trim().trim_start_matches('.');
            if domain.is_empty() {
                continue;
            }
            for name in with_port.iter().chain([&host]) {
                if let Some(subdomain) = name.strip_suffix(domain)
                    && (subdomain.is_empty() || subdomain.ends_with('.'))
                {
                    return true;
                }
            }
        }
        self.exceptions == "*"
    }
}

/// Returns the host and port of `proxy`, without its user and password.
pub fn proxy_name(proxy: &Proxy) -> String {
    format!("{}:{}", proxy.host(), proxy.port())
}

/// Returns the scheme, host and port of `url`. Its other parts may be secret.
pub fn origin(url: &Uri) -> String {
    let port = url.port().map(|port| format!(":{port}")).unwrap_or_default();
    format!("{}://{}{port}", url.scheme_str().unwrap_or_default(), url.host().unwrap_or_default())
}

/// Reads OpenAI's `retry-after-ms`, or else `Retry-After`. A date is compared with the server's
/// `Date` header, because the clocks may differ.
pub fn retry_after(headers: &HeaderMap) -> Option<Duration> {
    let text = |name| headers.get(name)?.to_str().ok();
    let date = |name| DateTimeParser::new().parse_timestamp(text(name)?).ok();
    if let Some(Ok(milliseconds)) = text("retry-after-ms").map(str::parse::<f64>) {
        return Duration::try_from_secs_f64(milliseconds / 1e3).ok();
    }
    if let Ok(seconds) = text("retry-after")?.trim().parse() {
        return Duration::try_from_secs_f64(seconds).ok();
    }
    let pause = date("retry-after")?.duration_since(date("date").unwrap_or_else(Timestamp::now));
    Some(pause.try_into().unwrap_or_default())
}

/// Returns why the server's certificate was refused, if that is the cause of `error`.
pub fn certificate_error(error: &ureq::Error) -> Option<&CertificateError> {
    // The handshake runs within the first write, so its failure arrives as an I/O error.
    let ureq::Error::Io(error) = error else { return None };
    match error.get_ref()?.downcast_ref()? {
        rustls::Error::InvalidCertificate(cause) => Some(cause),
        _ => None,
    }
}

/// Returns whether the server has answered a TLS handshake with something else, such as plain HTTP.
pub fn lacks_tls(error: &ureq::Error) -> bool {
    let ureq::Error::Io(error) = error else { return false };
    let cause = error.get_ref().and_then(|cause| cause.downcast_ref());
    matches!(cause, Some(rustls::Error::InvalidMessage(_)))
}

/// Describes `error` without any text that could contain the request's URL, which may be secret.
pub fn describe(error: ureq::Error) -> String {
    match error {
        ureq::Error::Timeout(_) => "timed out".into(),
        // These come from the operating system, the resolver or TLS.
        ureq::Error::Io(error) => error.to_string(),
        ureq::Error::Rustls(error) => error.to_string(),
        ureq::Error::HostNotFound => "unknown host".into(),
        ureq::Error::ConnectProxyFailed(_) => "the proxy refuses or cannot connect".into(),
        ureq::Error::Protocol(_) => "the response is not valid HTTP".into(),
        _ => "the connection failed".into(),
    }
}

/// Why the settings of a connection are unusable.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HttpConfigError {
    /// The bundle of certificates cannot be read.
    #[error("cannot read {0}: {1}")]
    Unreadable(PathBuf, io::ErrorKind),
    /// The bundle has no certificate.
    #[error("{0} is malformed: check it with the AWS command-line tool")]
    Malformed(PathBuf),
    /// The value of this environment variable is not the address of an HTTP or HTTPS proxy.
    #[error("{0} is invalid: set it to a URL such as http://HOST:3128. SOCKS is not supported")]
    InvalidProxy(&'static str),
}

#[cfg(test)]
mod tests {
    use super::*;

    fn select(url: &str, variables: &[(&str, &str)]) -> Result<Option<String>, HttpConfigError> {
        let find = |name: &str| variables.iter().find(|pair| pair.0 == name);
        let proxies = Proxies::read(&|name| find(name).map(|pair| pair.1.into()));
        Ok(proxies.select(&url.parse().unwrap())?.as_ref().map(proxy_name))
    }

    #[test]
    fn a_proxy_applies_to_its_own_scheme() {
        let secure = [("HTTPS_PROXY", "user:password@a:1"), ("ALL_PROXY", "b:2")];
        assert_eq!(select("https://store", &secure), Ok(Some("a:1".into())));
        assert_eq!(select("http://store", &secure), Ok(None));
        let both_cases = [("HTTP_PROXY", "a:1"), ("http_proxy", "http://b:2")];
        assert_eq!(select("http://store", &both_cases), Ok(Some("b:2".into())));
        assert_eq!(select("http://store", &[("HTTP_PROXY", "a:1"), ("http_proxy", "")]), Ok(None));
        let socks = [("HTTP_PROXY", "socks5://a:1")];
        assert_eq!(
            select("http://store", &socks),
            Err(HttpConfigError::InvalidProxy("HTTP_PROXY"))
        );
    }

    #[test]
    fn exceptions_match_domains_and_ports() {
        let is_direct = |exceptions| {
            let variables = [("HTTP_PROXY", "a:1"), ("NO_PROXY", exceptions)];
            select("http://s3.Lab.example:9000/b", &variables) == Ok(None)
        };
        for exceptions in ["*", "x, lab.example", ".LAB.example", "s3.lab.example:9000"] {
            assert!(is_direct(exceptions), "{exceptions}");
        }
        for exceptions in ["", "x,", "ab.example", "s3.lab.example:9001"] {
            assert!(!is_direct(exceptions), "{exceptions}");
        }
    }
}
