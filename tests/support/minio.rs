//! A real S3 server.

use std::net::{IpAddr, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU16, Ordering};

use rusty_s3::{Bucket, Credentials, S3Action as _, UrlStyle};

use crate::process::{TIMEOUT, in_new_session, wait_until};

/// The name of the only bucket of every test server.
pub const BUCKET: &str = "images";
/// The access key of every test server.
pub const ACCESS_KEY: &str = "the-access-key";
/// The secret key that belongs to [`ACCESS_KEY`].
pub const SECRET_KEY: &str = "a-secret-only-for-tests";

/// A MinIO server with one bucket. Dropping it kills the server.
pub struct Minio {
    /// The server's listening address, which stays the same after a restart.
    pub addr: SocketAddr,
    directory: PathBuf,
    process: Option<Child>,
    agent: ureq::Agent,
}

impl Minio {
    /// Starts a server with its data in `directory`. If MinIO is not installed, reports the test as
    /// skipped and returns `None`.
    pub fn start(directory: &Path, ip: IpAddr) -> Option<Minio> {
        if Command::new("minio").arg("--version").stdout(Stdio::null()).status().is_err() {
            crate::skipped("`minio` is not installed; conda-forge has it as minio-server");
            return None;
        }
        let agent = ureq::Agent::config_builder().proxy(None).build().into();
        let mut minio =
            Minio { addr: free_address(ip), directory: directory.into(), process: None, agent };
        minio.restart();
        let url = minio.bucket().create_bucket(&credentials()).sign(TIMEOUT);
        minio.agent.put(url.as_str()).send_empty().expect("MinIO creates the bucket");
        Some(minio)
    }

    /// Kills the server.
    pub fn stop(&mut self) {
        if let Some(mut process) = self.process.take() {
            let _ = process.kill().and_then(|()| process.wait());
        }
    }

    /// Starts the server on its data, and waits until it serves.
    pub fn restart(&mut self) {
        let mut command = Command::new("minio");
        command.args(["server", "--quiet", "--address", &self.addr.to_string()]);
        command.arg(&self.directory).env("HOME", &self.directory).stderr(Stdio::null());
        command.env("MINIO_ROOT_USER", ACCESS_KEY).env("MINIO_ROOT_PASSWORD", SECRET_KEY);
        command.env("MINIO_UPDATE", "off").env("MINIO_BROWSER", "off");
        self.process =
            Some(in_new_session(&mut command).stdout(Stdio::null()).spawn().expect("MinIO starts"));
        let health = format!("http://{}/minio/health/cluster", self.addr);
        wait_until("MinIO serves", TIMEOUT, || self.agent.get(&health).call().is_ok());
    }

    fn bucket(&self) -> Bucket {
        let endpoint = format!("http://{}", self.addr).parse().expect("a URL");
        Bucket::new(endpoint, UrlStyle::Path, BUCKET, "us-east-1").expect("a valid bucket")
    }

    /// Creates or overwrites an object.
    pub fn put(&self, key: &str, content: &[u8]) {
        let url = self.bucket().put_object(Some(&credentials()), key).sign(TIMEOUT);
        self.agent.put(url.as_str()).send(content).expect("MinIO stores the object");
    }

    /// Returns the content of an object.
    pub fn get(&self, key: &str) -> Vec<u8> {
        let url = self.bucket().get_object(Some(&credentials()), key).sign(TIMEOUT);
        let mut reply = self.agent.get(url.as_str()).call().expect("MinIO has the object");
        reply.body_mut().with_config().read_to_vec().expect("MinIO sends the object")
    }

    /// Returns the XML that lists the bucket's objects, and then its open multipart uploads.
    pub fn listing(&self) -> String {
        let bucket = self.bucket();
        let credentials = credentials();
        let objects = bucket.list_objects_v2(Some(&credentials));
        let mut uploads = bucket.get_object(Some(&credentials), "");
        uploads.query_mut().insert("uploads", "");
        let replies = [objects.sign(TIMEOUT), uploads.sign(TIMEOUT)].map(|url| {
            let mut reply = self.agent.get(url.as_str()).call().expect("MinIO lists the bucket");
            reply.body_mut().read_to_string().expect("the listing is text")
        });
        replies.concat()
    }

    /// Deletes an object.
    pub fn delete(&self, key: &str) {
        let url = self.bucket().delete_object(Some(&credentials()), key).sign(TIMEOUT);
        self.agent.delete(url.as_str()).call().expect("MinIO deletes the object");
    }
}

impl Drop for Minio {
    fn drop(&mut self) {
        self.stop();
    }
}

fn credentials() -> Credentials {
    Credentials::new(ACCESS_KEY, SECRET_KEY)
}

/// Finds a port below the ephemeral range, which nothing takes while the server is down.
fn free_address(ip: IpAddr) -> SocketAddr {
    static NEXT_PORT: AtomicU16 = AtomicU16::new(19_000);
    let next = || NEXT_PORT.fetch_add(1, Ordering::Relaxed);
    let mut addresses = std::iter::repeat_with(|| SocketAddr::new(ip, next()));
    addresses.find(|addr| TcpListener::bind(addr).is_ok()).expect("the iterator is endless")
}

/// Makes the node of `command` use the store at `endpoint` with this secret, and nothing else.
pub fn configure(command: &mut Command, endpoint: SocketAddr, secret: &str) {
    for name in ["AWS_PROFILE", "AWS_SESSION_TOKEN", "AWS_REGION", "AWS_ENDPOINT_URL_S3"] {
        command.env_remove(name);
    }
    command.env("AWS_ENDPOINT_URL", format!("http://{endpoint}")).env("no_proxy", "*");
    command.env("AWS_EC2_METADATA_DISABLED", "true");
    command.env("AWS_ACCESS_KEY_ID", ACCESS_KEY).env("AWS_SECRET_ACCESS_KEY", secret);
}
