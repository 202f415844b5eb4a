//! Sends signed requests to an S3 store, and retries those that may succeed later.

use std::io::{self, Read};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use dlc_protocol::listing::ByteRange;
use dlc_transport::secure::tls_provider;
use parking_lot::Mutex;
use rusty_s3::actions::ListObjectsV2;
use rusty_s3::{Bucket, S3Action as _};
use ureq::http::{Response, StatusCode};
use ureq::tls::{PemItem, RootCerts, TlsConfig, parse_pem};
use ureq::{Agent, Body, BodyReader};

use super::config::Config;
use crate::error::{ConfigError, S3Error};
use crate::threads::record_progress;

/// How long a store may be silent: while this node connects, sends or receives.
const TIMEOUT: Duration = Duration::from_secs(10);
/// The pauses before further attempts. None follows an attempt that has timed out.
const BACKOFF_MS: [u64; 3] = [50, 200, 800];
/// The files are read again after this time, so that renewed credentials take effect.
const CONFIG_TTL: Duration = Duration::from_secs(2);
/// The validity of a signature, which must cover a difference between the clocks.
const SIGNATURE_TTL: Duration = Duration::from_secs(15 * 60);
/// Idle connections that are kept, one for each thread of a share.
const IDLE_CONNECTIONS_MAX: usize = 64;
/// Limits of the response to a listing, and of that to a failed request.
const LISTING_BYTES_MAX: u64 = 16 << 20;
const ERROR_BYTES_MAX: u64 = 64 << 10;

/// Where a listing begins.
pub(super) enum ListFrom {
    Start,
    AfterKey(String),
    /// The continuation token of the previous page.
    Token(String),
}

pub(super) struct ListedObject {
    pub(super) key: String,
    pub(super) bytes: u64,
    pub(super) etag: String,
}

pub(super) struct ObjectPage {
    /// May be empty although more follow.
    pub(super) objects: Vec<ListedObject>,
    pub(super) next: Option<ListFrom>,
}

/// The content of an object while it arrives.
pub(super) struct Download {
    pub(super) etag: String,
    body: BodyReader<'static>,
}

impl Read for Download {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        record_progress();
        self.body.read(buffer)
    }
}

/// This node's connections to its S3 endpoint.
pub(crate) struct Client {
    agent: Agent,
    config: Mutex<(Instant, Arc<Config>)>,
}

fn load_config() -> Result<Config, ConfigError> {
    Config::load(&|name| std::env::var(name).ok())
}

impl Client {
    /// Reads the configuration. Sends no request.
    pub(crate) fn from_environment() -> Result<Client, ConfigError> {
        let config = load_config()?;
        let roots = config.ca_bundle.as_deref().map(read_certificates).transpose()?;
        let tls = TlsConfig::builder()
            .unversioned_rustls_crypto_provider(Arc::new(tls_provider()))
            .root_certs(roots.unwrap_or(RootCerts::PlatformVerifier));
        let agent = Agent::config_builder()
            .tls_config(tls.build())
            .http_status_as_error(false)
            // Only the configuration chooses the endpoint.
            .max_redirects(0)
            .max_idle_connections(IDLE_CONNECTIONS_MAX)
            .max_idle_connections_per_host(IDLE_CONNECTIONS_MAX)
            .timeout_connect(Some(TIMEOUT))
            .timeout_per_write(Some(TIMEOUT))
            .timeout_per_read(Some(TIMEOUT));
        let config = Mutex::new((Instant::now(), Arc::new(config)));
        Ok(Client { agent: agent.build().into(), config })
    }

    fn config(&self) -> Result<Arc<Config>, ConfigError> {
        let mut cached = self.config.lock();
        if cached.0.elapsed() >= CONFIG_TTL {
            *cached = (Instant::now(), Arc::new(load_config()?));
        }
        Ok(cached.1.clone())
    }

    /// Lists up to `count` objects whose keys begin with `prefix`.
    pub(super) fn list(
        &self,
        bucket: &str,
        prefix: &str,
        from: &ListFrom,
        count: usize,
    ) -> Result<ObjectPage, S3Error> {
        self.with_retries(bucket, |config, bucket| {
            let mut action = bucket.list_objects_v2(config.credentials.as_ref());
            action.with_prefix(prefix);
            action.with_max_keys(count);
            match from {
                ListFrom::Start => {}
                ListFrom::AfterKey(key) => action.with_start_after(key),
                ListFrom::Token(token) => action.with_continuation_token(token),
            }
            let response = self.agent.get(action.sign(SIGNATURE_TTL).as_str()).call();
            let mut body = check_status(config, bucket, response)?.into_body();
            let text = body.with_config().limit(LISTING_BYTES_MAX).read_to_string();
            let text = text.map_err(|error| unreachable(bucket, error))?;
            parse_page(&text).ok_or_else(|| S3Error::NotS3(endpoint(bucket)))
        })
    }

    /// Downloads an object, or a `range` that is not empty, with `read`. An error of `read` counts
    /// as one of the connection.
    pub(super) fn get<T>(
        &self,
        bucket: &str,
        key: &str,
        range: Option<ByteRange>,
        read: impl Fn(&mut Download) -> io::Result<T>,
    ) -> Result<T, S3Error> {
        self.with_retries(bucket, |config, bucket| {
            let url = bucket.get_object(config.credentials.as_ref(), key).sign(SIGNATURE_TTL);
            let mut request = self.agent.get(url.as_str());
            if let Some(ByteRange { offset, length }) = range {
                request =
                    request.header("Range", format!("bytes={offset}-{}", offset + length - 1));
            }
            let response = check_status(config, bucket, request.call())?;
            // A server that ignores the range would send other bytes.
            let is_whole = response.status() != StatusCode::PARTIAL_CONTENT;
            if is_whole && range.is_some_and(|range| range.offset > 0) {
                return Err(S3Error::NotS3(endpoint(bucket)));
            }
            let etag = header(&response, "etag").ok_or_else(|| S3Error::NotS3(endpoint(bucket)))?;
            let mut download = Download { etag, body: response.into_body().into_reader() };
            read(&mut download).map_err(|error| unreachable(bucket, error.into()))
        })
    }

    fn with_retries<T>(
        &self,
        bucket: &str,
        attempt: impl Fn(&Config, &Bucket) -> Result<T, S3Error>,
    ) -> Result<T, S3Error> {
        let config = self.config()?;
        let bucket = config.bucket(bucket)?;
        for pause in BACKOFF_MS {
            let started = Instant::now();
            match attempt(&config, &bucket) {
                Err(error) if error.is_transient() && started.elapsed() < TIMEOUT => {
                    log::debug!("retrying: {error}");
                    // Jitter keeps the threads from retrying in lockstep.
                    let jitter = u64::from(started.elapsed().subsec_nanos()) % pause;
                    std::thread::sleep(Duration::from_millis(pause / 2 + jitter));
                    record_progress();
                }
                result => return result,
            }
        }
        attempt(&config, &bucket)
    }
}

fn read_certificates(path: &Path) -> Result<RootCerts, ConfigError> {
    let pem = std::fs::read(path).map_err(|it| ConfigError::Unreadable(path.into(), it.kind()))?;
    let certificate = |item| if let Ok(PemItem::Certificate(it)) = item { Some(it) } else { None };
    let certificates: Vec<_> = parse_pem(&pem).filter_map(certificate).collect();
    if certificates.is_empty() {
        return Err(ConfigError::Malformed(path.into()));
    }
    Ok(RootCerts::new_with_certs(&certificates))
}

fn parse_page(text: &str) -> Option<ObjectPage> {
    let response = ListObjectsV2::parse_response(text).ok()?;
    let objects = response.contents.into_iter();
    let objects =
        objects.map(|it| Some(ListedObject { key: it.key, bytes: it.size?, etag: it.etag? }));
    let next = response.next_continuation_token.map(ListFrom::Token);
    Some(ObjectPage { objects: objects.collect::<Option<_>>()?, next })
}

fn endpoint(bucket: &Bucket) -> String {
    bucket.base_url().origin().ascii_serialization()
}

fn header(response: &Response<Body>, name: &str) -> Option<String> {
    Some(response.headers().get(name)?.to_str().ok()?.into())
}

/// Describes `error` only by what cannot contain the request's URL.
fn unreachable(bucket: &Bucket, error: ureq::Error) -> S3Error {
    let cause = match error {
        ureq::Error::Timeout(_) => format!("nothing for {} s", TIMEOUT.as_secs()),
        // These come from the operating system, the resolver or TLS.
        ureq::Error::Io(error) => error.to_string(),
        ureq::Error::Rustls(error) => error.to_string(),
        ureq::Error::HostNotFound => "unknown host".into(),
        ureq::Error::ConnectProxyFailed(_) => "the proxy cannot connect".into(),
        _ => "the connection failed".into(),
    };
    S3Error::Unreachable { endpoint: endpoint(bucket), cause }
}

fn check_status(
    config: &Config,
    bucket: &Bucket,
    response: Result<Response<Body>, ureq::Error>,
) -> Result<Response<Body>, S3Error> {
    let mut response = response.map_err(|error| unreachable(bucket, error))?;
    if response.status().is_success() {
        return Ok(response);
    }
    let status = response.status().as_u16();
    let region = header(&response, "x-amz-bucket-region");
    let region = region.filter(|it| it != bucket.region() && is_identifier(it));
    let body = response.body_mut().with_config().limit(ERROR_BYTES_MAX).read_to_string();
    let code = body.ok().and_then(|body| error_code(&body)).unwrap_or_default();
    let advice = match (status, code.as_str(), region) {
        (301 | 400, _, Some(region)) => format!("set AWS_REGION={region} for this node"),
        (_, "NoSuchBucket", _) => "check the bucket's name".into(),
        (408 | 429 | 500.., ..) => "it is overloaded or failing, so check its logs".into(),
        (400 | 401 | 403, ..) if config.credentials.is_none() => {
            "this node has no credentials, so set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
                .into()
        }
        (400 | 401 | 403, ..) => {
            "check this node's AWS credentials, their rights and its clock".into()
        }
        _ => "check this node's AWS_ENDPOINT_URL and AWS_REGION".into(),
    };
    Err(S3Error::Status { endpoint: endpoint(bucket), status, code, advice })
}

/// Extracts the code from an S3 error. Its other fields may repeat the access key or the signature.
fn error_code(body: &str) -> Option<String> {
    let document = roxmltree::Document::parse(body).ok()?;
    let code = document.descendants().find(|node| node.has_tag_name("Code"))?.text()?;
    is_identifier(code).then(|| code.into())
}

fn is_identifier(text: &str) -> bool {
    text.len() <= 48 && text.chars().all(|c| c.is_ascii_alphanumeric() || c == '-')
}
