//! Sends signed requests to an S3 store, and retries those that may succeed later.
//!
//! `record_progress` shows that the thread is not stuck in I/O, so that its caller keeps waiting.

use std::cell::Cell;
use std::collections::HashMap;
use std::io::{self, Read};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use dlc_types::source::listing::ByteRange;
use md5::{Digest as _, Md5};
use parking_lot::Mutex;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use rusty_s3::{Bucket, Credentials, S3Action as _};
use ureq::http::{Response, StatusCode};
use ureq::typestate::WithoutBody;
use ureq::{Agent, Body, BodyReader, Proxy, RequestBuilder};

use super::config::{Config, ConfigError, Provider};
use super::error::S3Error;
use super::pagination::ListFrom;
use super::renewal::SessionCache;
use super::responses::{
    Action, ContentRange, ObjectPage, Refusal, confirms_copy, error_code, error_region, is_region,
    parse_page,
};
use super::speed::SpeedCheck;
use crate::progress::record_progress;
use dlc_http_client::{Backoff, TIMEOUT};

/// The retries of a request. An attempt that has timed out is not retried.
const RETRIES: u32 = 3;
/// The AWS configuration files are read again after this time, so that renewed credentials take
/// effect.
const CONFIG_TTL: Duration = Duration::from_secs(2);
/// The validity of a signature, which must cover a difference between the clocks.
const SIGNATURE_TTL: Duration = Duration::from_secs(15 * 60);
/// The maximum size of the response to a LIST request.
const LISTING_BYTES_MAX: u64 = 16 << 20;
const ERROR_BYTES_MAX: u64 = 64 << 10;

/// The characters of a key that a header cannot carry as they are.
const ESCAPED_IN_KEY: &AsciiSet =
    &NON_ALPHANUMERIC.remove(b'/').remove(b'-').remove(b'_').remove(b'.');

/// The header that turns a PUT request into a copy.
const COPY_SOURCE: &str = "x-amz-copy-source";

/// Looks up an environment variable.
type Environment = Box<dyn Fn(&str) -> Option<String> + Send + Sync>;

/// A download shows that it is not stuck each time that this many bytes have arrived. If every byte
/// counted, an object that trickles in would hold its task forever.
const PROGRESS_BYTES: usize = 16 << 10;

/// The content of an object while it arrives.
pub(crate) struct Download {
    pub(crate) etag: String,
    body: BodyReader<'static>,
    /// The bytes since the last recorded progress.
    unrecorded_bytes: usize,
    speed: SpeedCheck,
    /// Whether reading times out as soon as `speed` finds the download too slow. False if an
    /// earlier attempt was too slow already.
    is_impatient: bool,
}

impl Read for Download {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.is_impatient && self.speed.is_trickling() {
            return Err(io::ErrorKind::TimedOut.into());
        }
        let started = Instant::now();
        let count = self.body.read(buffer)?;
        self.speed.record(count, started.elapsed());
        self.unrecorded_bytes += count;
        if self.unrecorded_bytes >= PROGRESS_BYTES {
            self.unrecorded_bytes = 0;
            record_progress();
        }
        Ok(count)
    }
}

/// This node's connections to its S3 endpoint.
pub(crate) struct Client {
    agent: Agent,
    environment: Environment,
    config: Mutex<(Instant, Arc<Config>)>,
    sessions: SessionCache,
    /// The regions of the buckets that are not in the configured one.
    regions: Mutex<HashMap<String, String>>,
}

impl Client {
    /// Creates a client from the AWS variables and files. Sends no request.
    pub(crate) fn from_environment() -> Result<Client, ConfigError> {
        Client::new(Box::new(|name| std::env::var(name).ok()))
    }

    pub(crate) fn new(environment: Environment) -> Result<Client, ConfigError> {
        let config = Config::load(&environment)?;
        Ok(Client {
            agent: dlc_http_client::config(config.ca_bundle.as_deref())?.build().into(),
            environment,
            config: Mutex::new((Instant::now(), Arc::new(config))),
            sessions: SessionCache::default(),
            regions: Mutex::default(),
        })
    }

    /// Returns whether the user has configured credentials. The role of an EC2 instance does not
    /// count, because any other machine would wait for the metadata service in vain.
    pub(crate) fn has_own_credentials(&self) -> bool {
        self.config().is_ok_and(|config| match &config.provider {
            Provider::Keys(_) => true,
            Provider::Role(role) => !matches!(**role, super::roles::Role::Instance(_)),
            Provider::Anonymous => false,
        })
    }

    fn config(&self) -> Result<Arc<Config>, ConfigError> {
        let mut cached = self.config.lock();
        if cached.0.elapsed() >= CONFIG_TTL {
            *cached = (Instant::now(), Arc::new(Config::load(&self.environment)?));
        }
        Ok(cached.1.clone())
    }

    /// Returns the current credentials of `provider`, or `None` if requests are unsigned.
    fn credentials(&self, provider: &Provider) -> Result<Option<Credentials>, S3Error> {
        match provider {
            Provider::Keys(keys) => Ok(Some(keys.clone())),
            Provider::Anonymous => Ok(None),
            Provider::Role(role) => {
                let assume = || role.assume(&self.agent);
                let credentials = self.sessions.credentials(role, SystemTime::now, assume);
                record_progress();
                credentials.map_err(|cause| S3Error::Role { provider: role.to_string(), cause })
            }
        }
    }

    /// Lists up to `count` objects whose keys begin with `prefix`.
    pub(crate) fn list(
        &self,
        bucket: &str,
        prefix: &str,
        from: &ListFrom,
        count: usize,
    ) -> Result<ObjectPage, S3Error> {
        self.with_retries(bucket, |target| {
            let mut action = target.bucket.list_objects_v2(target.credentials.as_ref());
            action.with_prefix(prefix);
            action.with_max_keys(count);
            match from {
                ListFrom::Start => {}
                ListFrom::AfterKey(key) => action.with_start_after(key),
                ListFrom::Token(token) => action.with_continuation_token(token),
            }
            let response = self.request(target, action.sign(SIGNATURE_TTL).as_str()).call();
            let mut body = target.check_status(Action::List, response)?.into_body();
            let text = body.with_config().limit(LISTING_BYTES_MAX).read_to_string();
            let text = text.map_err(|error| target.unreachable(error))?;
            parse_page(&text).ok_or_else(|| S3Error::NotS3(target.endpoint()))
        })
    }

    /// Returns the size and the ETag of an object.
    pub(crate) fn head(&self, bucket: &str, key: &str) -> Result<(u64, String), S3Error> {
        self.with_retries(bucket, |target| {
            let action = target.bucket.head_object(target.credentials.as_ref(), key);
            let request = self.agent.head(action.sign(SIGNATURE_TTL).as_str());
            let response = request.config().proxy(target.proxy.clone()).build().call();
            let response = target.check_status(Action::Download, response)?;
            let bytes = header(&response, "content-length").and_then(|length| length.parse().ok());
            bytes.zip(header(&response, "etag")).ok_or_else(|| S3Error::NotS3(target.endpoint()))
        })
    }

    /// Requests an object, or a non-empty `range` of it, and passes the body to `read`. An error of
    /// `read` counts as a connection error, so `read` may be called again.
    ///
    /// A download that trickles is started again, but only once, because the link may be that slow.
    pub(crate) fn get<T>(
        &self,
        bucket: &str,
        key: &str,
        range: Option<ByteRange>,
        read: impl Fn(&mut Download) -> io::Result<T>,
    ) -> Result<T, S3Error> {
        let has_trickled = Cell::new(false);
        let request_once = |target: &Target| {
            let action = target.bucket.get_object(target.credentials.as_ref(), key);
            let mut request = self.request(target, action.sign(SIGNATURE_TTL).as_str());
            if let Some(ByteRange { offset, length }) = range {
                request =
                    request.header("Range", format!("bytes={offset}-{}", offset + length - 1));
            }
            let response = target.check_status(Action::Download, request.call())?;
            if range.is_some_and(|range| !has_range(&response, range)) {
                return Err(S3Error::OtherRange(target.endpoint()));
            }
            let etag =
                header(&response, "etag").ok_or_else(|| S3Error::NotS3(target.endpoint()))?;
            let mut download = Download {
                etag,
                body: response.into_body().into_reader(),
                unrecorded_bytes: 0,
                speed: SpeedCheck::default(),
                is_impatient: !has_trickled.get(),
            };
            let result = read(&mut download);
            has_trickled.set(has_trickled.get() || download.speed.is_trickling());
            result.map_err(|error| target.unreachable(error.into()))
        };
        self.with_retries(bucket, |target| {
            let had_trickled = has_trickled.get();
            match request_once(target) {
                Err(_) if has_trickled.get() && !had_trickled => request_once(target),
                result => result,
            }
        })
    }

    /// Writes an object, unless it exists. The store refuses content that was damaged on its way.
    pub(crate) fn create(&self, bucket: &str, key: &str, content: &[u8]) -> Result<(), S3Error> {
        let digest = STANDARD.encode(Md5::digest(content));
        self.put(bucket, key, &[("if-none-match", "*"), ("content-md5", &digest)], content)
    }

    /// Copies an object inside the store.
    pub(crate) fn copy(&self, bucket: &str, from: &str, to: &str) -> Result<(), S3Error> {
        let source = format!("/{bucket}/{}", utf8_percent_encode(from, ESCAPED_IN_KEY));
        self.put(bucket, to, &[(COPY_SOURCE, &source)], &[])
    }

    /// Sends a PUT request with additional signed `headers`.
    fn put(
        &self,
        bucket: &str,
        key: &str,
        headers: &[(&str, &str)],
        content: &[u8],
    ) -> Result<(), S3Error> {
        let is_copy = headers.iter().any(|(name, _)| *name == COPY_SOURCE);
        self.with_retries(bucket, |target| {
            let mut action = target.bucket.put_object(target.credentials.as_ref(), key);
            for &(name, value) in headers {
                action.headers_mut().insert(name, value);
            }
            let request = self.agent.put(action.sign(SIGNATURE_TTL).as_str());
            let mut request = request.config().proxy(target.proxy.clone()).build();
            for &(name, value) in headers {
                request = request.header(name, value);
            }
            let mut body = target.check_status(Action::Write, request.send(content))?.into_body();
            let text = body.with_config().limit(ERROR_BYTES_MAX).read_to_string();
            let text = text.map_err(|error| target.unreachable(error))?;
            // S3 sends status 200 before it copies. The body then has an error or a confirmation.
            // If the response was cut off, it has neither, and the copy may not exist.
            if let Some(code) = error_code(&text) {
                return Err(target.refusal(Action::Write, 500, code, None));
            }
            if is_copy && !confirms_copy(&text) {
                return Err(target.refusal(Action::Write, 500, "UnconfirmedCopy".into(), None));
            }
            Ok(())
        })
    }

    /// Deletes an object.
    pub(crate) fn delete(&self, bucket: &str, key: &str) -> Result<(), S3Error> {
        self.with_retries(bucket, |target| {
            let action = target.bucket.delete_object(target.credentials.as_ref(), key);
            let request = self.agent.delete(action.sign(SIGNATURE_TTL).as_str());
            let response = request.config().proxy(target.proxy.clone()).build().call();
            target.check_status(Action::Write, response).map(drop)
        })
    }

    fn request(&self, target: &Target, url: &str) -> RequestBuilder<WithoutBody> {
        self.agent.get(url).config().proxy(target.proxy.clone()).build()
    }

    fn with_retries<T>(
        &self,
        bucket: &str,
        send: impl Fn(&Target) -> Result<T, S3Error>,
    ) -> Result<T, S3Error> {
        let config = self.config()?;
        let region = || self.regions.lock().get(bucket).cloned();
        let send_to = |region: Option<&str>| {
            record_progress();
            let located = config.bucket(bucket, region)?;
            let proxy = config.proxy(&located)?;
            // The credentials may have expired during the previous attempt.
            let credentials = self.credentials(&config.provider)?;
            send(&Target { bucket: &located, proxy, credentials, regions: &self.regions })
        };
        // Like botocore, repeat a request once if its refusal has named the bucket's region.
        let attempt = || {
            let assumed = region();
            match send_to(assumed.as_deref()) {
                Err(_) if region() != assumed => send_to(region().as_deref()),
                result => result,
            }
        };
        let mut backoff = Backoff::new(RETRIES);
        loop {
            let started = Instant::now();
            let error = match attempt() {
                Err(error) if error.is_transient() && started.elapsed() < TIMEOUT => error,
                result => return result,
            };
            let Some(pause) = backoff.next_pause(None) else { return Err(error) };
            log::debug!("retrying: {error}");
            std::thread::sleep(pause);
        }
    }
}

/// Where one attempt goes, and who signs it.
struct Target<'a> {
    bucket: &'a Bucket,
    proxy: Option<Proxy>,
    credentials: Option<Credentials>,
    regions: &'a Mutex<HashMap<String, String>>,
}

impl Target<'_> {
    fn endpoint(&self) -> String {
        self.bucket.base_url().origin().ascii_serialization()
    }

    fn unreachable(&self, error: ureq::Error) -> S3Error {
        let endpoint = self.endpoint();
        let is_untrusted = dlc_http_client::certificate_error(&error).is_some();
        let cause = dlc_http_client::describe(error);
        match &self.proxy {
            _ if is_untrusted => S3Error::Certificate { endpoint, cause },
            Some(proxy) => {
                S3Error::Proxy { endpoint, proxy: dlc_http_client::proxy_name(proxy), cause }
            }
            None => S3Error::Unreachable { endpoint, cause },
        }
    }

    fn check_status(
        &self,
        action: Action,
        response: Result<Response<Body>, ureq::Error>,
    ) -> Result<Response<Body>, S3Error> {
        let mut response = response.map_err(|error| self.unreachable(error))?;
        if response.status().is_success() {
            return Ok(response);
        }
        let status = response.status().as_u16();
        let body = response.body_mut().with_config().limit(ERROR_BYTES_MAX).read_to_string();
        let body = body.unwrap_or_default();
        let region = header(&response, "x-amz-bucket-region").or_else(|| error_region(&body));
        let region = region.filter(|region| region != self.bucket.region() && is_region(region));
        if let (301 | 307 | 400, Some(region)) = (status, &region) {
            self.regions.lock().insert(self.bucket.name().into(), region.clone());
        }
        Err(self.refusal(action, status, error_code(&body).unwrap_or_default(), region.as_deref()))
    }

    fn refusal(&self, action: Action, status: u16, code: String, region: Option<&str>) -> S3Error {
        let is_signed = self.credentials.is_some();
        let advice = Refusal { action, is_signed, status, code: &code, region }.advice();
        S3Error::Status { endpoint: self.endpoint(), status, code, advice }
    }
}

/// Returns whether the body of `response` begins with the bytes of `range`, as far as the object
/// has them. The status does not say that: some stores send a range with status 200, and others
/// ignore the range and send the whole object.
fn has_range(response: &Response<Body>, range: ByteRange) -> bool {
    let Some(text) = header(response, "content-range") else {
        return range.offset == 0 || response.status() == StatusCode::PARTIAL_CONTENT;
    };
    let Some(sent) = ContentRange::parse(&text) else { return false };
    let is_long_enough = sent.end >= range.offset + range.length || Some(sent.end) == sent.size;
    let length = response.body().content_length();
    sent.start == range.offset
        && is_long_enough
        && length.is_none_or(|length| Some(length) == sent.end.checked_sub(sent.start))
}

fn header(response: &Response<Body>, name: &str) -> Option<String> {
    Some(response.headers().get(name)?.to_str().ok()?.into())
}
