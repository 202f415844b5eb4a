//! The client against small servers on loopback. No test here asks a real metadata address.

use std::collections::HashMap;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpListener;
use std::sync::Arc;
use std::time::Duration;

use dlc_types::source::listing::{Access, ByteRange};
use parking_lot::Mutex;

use super::Client;
use crate::bucket::{Prefix, stamp};
use crate::error::{FileError, RootError};
use crate::store::{Entry, EntryKind, Skip, Store as _};

const SESSION: &str = r#"{"Version": 1, "AccessKeyId": "ROLEKEY", "SecretAccessKey": "hidden",
    "Token": "ROLETOKEN", "Expiration": "2999-01-01T00:00:00Z"}"#;
/// Nothing listens on this port.
const DEAD_PROXY: &str = "http://user:hidden@127.0.0.1:1";

struct Server {
    url: String,
    /// The head of each request in lowercase, and its body.
    requests: Arc<Mutex<Vec<String>>>,
}

fn serve(respond: impl Fn(&str) -> (u16, String) + Send + 'static) -> Server {
    serve_with_headers(String::new(), respond)
}

/// Each line of `headers` ends with CRLF, and is sent with each response.
fn serve_with_headers(
    headers: String,
    respond: impl Fn(&str) -> (u16, String) + Send + 'static,
) -> Server {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let requests = Arc::new(Mutex::new(Vec::new()));
    let server = Server { url, requests: requests.clone() };
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let mut reader = BufReader::new(&stream);
            let lines = reader.by_ref().lines().map_while(Result::ok);
            let head: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
            let mut request = head.join("\n").to_lowercase() + "\n";
            let length = request.lines().find_map(|line| line.strip_prefix("content-length: "));
            let length = length.map_or(0, |length| length.parse().unwrap());
            reader.take(length).read_to_string(&mut request).unwrap();
            let (status, body) = respond(&request);
            requests.lock().push(request);
            let head = format!("{headers}Connection: close\r\nContent-Length: {}", body.len());
            write!(&stream, "HTTP/1.1 {status} X\r\n{head}\r\n\r\n{body}").unwrap();
        }
    });
    server
}

/// Returns a `ListObjectsV2` response that lists `keys`, followed by the XML elements in `rest`.
fn page(keys: &[&str], rest: &str) -> (u16, String) {
    let object = |key| format!("<Contents><Key>{key}</Key><Size>1</Size><ETag>e</ETag></Contents>");
    let objects: String = keys.iter().map(object).collect();
    let namespace = "http://s3.amazonaws.com/doc/2006-03-01/";
    (200, format!("<ListBucketResult xmlns='{namespace}'>{objects}{rest}</ListBucketResult>"))
}

fn error(status: u16, code: &str) -> (u16, String) {
    (status, format!("<Error><Code>{code}</Code><Message>hidden</Message></Error>"))
}

/// Creates a client of `store` that sees only these variables.
fn client(store: &Server, variables: &[(&str, &str)]) -> Arc<Client> {
    let defaults = [("AWS_ENDPOINT_URL_S3", &*store.url), ("AWS_EC2_METADATA_DISABLED", "true")];
    let pairs = defaults.iter().chain(variables);
    let variables: HashMap<_, _> =
        pairs.map(|pair| (pair.0.to_string(), pair.1.to_string())).collect();
    Arc::new(Client::new(Box::new(move |name| variables.get(name).cloned())).unwrap())
}

fn list(client: &Arc<Client>) -> Result<Vec<Entry>, RootError> {
    Arc::new(Prefix::new(client.clone(), "s3://b/set")).list(None, None)?.collect()
}

/// Lists a mock S3 server twice with these environment `variables`, and returns its last request.
/// `HTTP_PROXY` names a dead proxy, and `NO_PROXY` names only that server.
/// The second listing lets a test check that credentials are looked up only once.
fn request_with(variables: &[(&str, &str)]) -> Result<String, RootError> {
    let store = serve(|_| page(&[], ""));
    let proxy = [("HTTP_PROXY", DEAD_PROXY), ("NO_PROXY", &store.url["http://".len()..])];
    let client = client(&store, &[&proxy, variables].concat());
    list(&client)?;
    list(&client)?;
    Ok(store.requests.lock().pop().unwrap())
}

#[track_caller]
fn assert_signed_by_role(variables: &[(&str, &str)]) {
    let request = request_with(variables).unwrap();
    assert!(
        request.contains("credential=rolekey") && request.contains("token=roletoken"),
        "{request}"
    );
}

/// Checks that the message contains `expected` and leaks nothing. These tests use the word `hidden`
/// for each value that must not appear in an error.
#[track_caller]
fn assert_says(error: impl ToString, expected: &str) {
    let message = error.to_string();
    assert!(message.contains(expected) && !message.contains("hidden"), "{message}");
}

fn file_with(content: &str) -> tempfile::NamedTempFile {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, content).unwrap();
    file
}

#[test]
fn each_bucket_is_asked_in_its_own_region_after_one_refusal() {
    let store = serve(|request| {
        let region = if request.starts_with("get /far/") { "eu-west-1" } else { "us-east-1" };
        if request.contains(&format!("%2f{region}%2f")) {
            return page(&[], "");
        }
        (400, format!("<Error><Code>Other</Code><Region>{region}</Region></Error>"))
    });
    let client = client(&store, &[("AWS_ACCESS_KEY_ID", "key"), ("AWS_SECRET_ACCESS_KEY", "x")]);
    for root in ["s3://far/set", "s3://near/set"].repeat(2) {
        let entries = Arc::new(Prefix::new(client.clone(), root)).list(None, None).unwrap();
        assert_eq!(entries.count(), 0);
    }
    assert_eq!(store.requests.lock().len(), 5);
}

#[test]
fn a_profile_of_aws_login_and_a_directory_bucket_are_refused_by_name() {
    let file = file_with("[profile mine]\nlogin_session = arn:hidden");
    let path = file.path().to_str().unwrap().to_string();
    let variable = move |name: &str| match name {
        "AWS_CONFIG_FILE" => Some(path.clone()),
        "AWS_DEFAULT_PROFILE" => Some("mine".into()),
        _ => None,
    };
    assert_says(Client::new(Box::new(variable)).err().unwrap(), "uses login_session");
    let client = client(&serve(|_| page(&[], "")), &[]);
    assert_says(client.delete("b--use1-az4--x-s3", "key").unwrap_err(), "directory bucket");
}

#[test]
fn a_web_identity_is_exchanged_at_sts() {
    let sts = serve(|request| {
        let fields = "<AccessKeyId>ROLEKEY</AccessKeyId><SecretAccessKey>hidden</SecretAccessKey>\
                      <SessionToken>ROLETOKEN</SessionToken>";
        if request.ends_with("RoleArn=admin&RoleSessionName=dlc&WebIdentityToken=hidden") {
            (200, format!("<Credentials>{fields}</Credentials>"))
        } else {
            error(400, "InvalidIdentityToken")
        }
    });
    let token = file_with("hidden\n");
    let variables = |role, exceptions| {
        [
            ("AWS_ENDPOINT_URL_STS", &*sts.url),
            ("AWS_WEB_IDENTITY_TOKEN_FILE", token.path().to_str().unwrap()),
            ("AWS_ROLE_ARN", role),
            ("NO_PROXY", exceptions),
        ]
    };
    assert_signed_by_role(&variables("admin", "*"));
    assert_eq!(sts.requests.lock().len(), 1);
    assert_says(request_with(&variables("other", "*")).unwrap_err(), "400 InvalidIdentityToken");
    let error = request_with(&variables("admin", "")).unwrap_err();
    assert!(matches!(error.access(), Access::Unavailable(_)));
    assert_says(error, "through the proxy 127.0.0.1:1");
}

#[test]
fn a_container_agent_gets_the_token_from_its_file() {
    let agent = serve(|request| {
        let is_allowed =
            request.starts_with("get /v1 ") && request.contains("authorization: new\n");
        if is_allowed { (200, SESSION.into()) } else { error(403, "") }
    });
    let token = file_with("new\n");
    assert_signed_by_role(&[
        ("AWS_CONTAINER_CREDENTIALS_FULL_URI", &format!("{}/v1", agent.url)),
        ("AWS_CONTAINER_AUTHORIZATION_TOKEN", "old"),
        ("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", token.path().to_str().unwrap()),
    ]);
}

#[test]
fn an_instance_uses_its_role_if_it_has_one() {
    let with_role = serve(|request| match request.split(" http/").next().unwrap() {
        "put /latest/api/token" if request.contains("token-ttl-seconds: ") => (200, "t".into()),
        _ if !request.contains("x-aws-ec2-metadata-token: t\n") => error(401, ""),
        "get /latest/meta-data/iam/security-credentials/" => (200, "reader".into()),
        "get /latest/meta-data/iam/security-credentials/reader" => (200, SESSION.into()),
        _ => error(404, ""),
    });
    let variables =
        |url| [("AWS_EC2_METADATA_DISABLED", ""), ("AWS_EC2_METADATA_SERVICE_ENDPOINT", url)];
    assert_signed_by_role(&variables(&with_role.url));

    let other_cloud = serve(|_| error(405, ""));
    assert!(!request_with(&variables(&other_cloud.url)).unwrap().contains("x-amz"));
    assert_eq!(other_cloud.requests.lock().len(), 1);
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let silent_url = format!("http://{}", silent.local_addr().unwrap());
    assert!(!request_with(&variables(&silent_url)).unwrap().contains("x-amz"));
}

#[test]
fn a_process_prints_the_credentials() {
    let profile = |command: &str| file_with(&format!("[default]\ncredential_process = {command}"));
    let session = file_with(&SESSION.replace("Token", "SessionToken"));
    let config = profile(&format!("cat '{}'", session.path().display()));
    assert_signed_by_role(&[("AWS_CONFIG_FILE", config.path().to_str().unwrap())]);
    for (command, expected) in [
        ("sh -c 'echo hidden; exit 3'", "exit status: 3"),
        ("echo hidden", "no valid credentials"),
        ("/nowhere hidden", "No such file"),
    ] {
        let config = profile(command);
        let result = request_with(&[("AWS_CONFIG_FILE", config.path().to_str().unwrap())]);
        assert_says(result.unwrap_err(), expected);
    }
}

#[test]
fn an_error_names_the_proxy_without_its_password() {
    assert_says(request_with(&[("NO_PROXY", "")]).unwrap_err(), "through the proxy 127.0.0.1:1");
}

#[test]
fn a_listing_that_cannot_be_completed_is_broken() {
    let store = serve(|_| page(&["set/a.png"], "<IsTruncated>true</IsTruncated>"));
    assert!(matches!(list(&client(&store, &[])).unwrap_err().access(), Access::Broken(_)));
}

#[test]
fn dots_and_empty_names_in_a_key_do_not_hide_it() {
    let keys = ["set/./a.png", "set/a/../b", "set//a.png", "set/./a.json", "set/./.git/a.png"];
    let store = serve(move |_| page(&keys, ""));
    let kinds: Vec<_> =
        list(&client(&store, &[])).unwrap().into_iter().map(|entry| entry.kind).collect();
    let expected = [
        EntryKind::Failed(FileError::DotsInKey),
        EntryKind::Failed(FileError::DotsInKey),
        EntryKind::File(stamp(1, "e"), Default::default()),
        EntryKind::Skipped(Skip::Unusable(FileError::DotsInKey)),
        EntryKind::Skipped(Skip::Hidden),
    ];
    assert_eq!(kinds, expected);
}

#[test]
fn the_advice_on_a_download_fits_its_cause() {
    for (status, code, expected) in [
        (400, "InvalidRequest", "SSE-C"),
        (400, "KMS.DisabledException", "its KMS key"),
        (403, "InvalidObjectState", "archived"),
        (403, "AccessDenied", "the object's permissions, and this node's rights"),
        (400, "ExpiredToken", "credentials"),
    ] {
        let store = serve(move |_| error(status, code));
        let client = client(&store, &[("AWS_ACCESS_KEY_ID", "k"), ("AWS_SECRET_ACCESS_KEY", "s")]);
        let error = client.get("b", "hidden.png", None, |_| Ok(())).unwrap_err();
        assert_eq!(error.to_string().contains("credentials"), expected == "credentials");
        assert_says(error, expected);
    }
}

#[test]
fn a_copy_is_repeated_until_the_store_confirms_it() {
    let confirmed = " \n<?xml version='1.0'?><CopyObjectResult><ETag>e</ETag></CopyObjectResult>";
    let failed = " <?xml version='1.0'?><Error><Code>InternalError</Code></Error>";
    for unconfirmed in ["", "  ", "<CopyObjectResult><ETag>", failed] {
        let bodies = Mutex::new(vec![confirmed, unconfirmed]);
        let store = serve(move |_| (200, bodies.lock().pop().unwrap().into()));
        let keys = [("AWS_ACCESS_KEY_ID", "key"), ("AWS_SECRET_ACCESS_KEY", "hidden")];
        client(&store, &keys).copy("b", "from", "to").unwrap();
        assert_eq!(store.requests.lock().len(), 2, "{unconfirmed:?}");
    }
}

#[test]
fn a_download_that_trickles_is_started_again() {
    const LENGTH: usize = 300;
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    // The first response would take a minute. Its content shows which response was used.
    std::thread::spawn(move || {
        for (byte, pause) in [(1, Duration::from_millis(200)), (2, Duration::ZERO)] {
            let (mut stream, _) = listener.accept().unwrap();
            BufReader::new(&stream).lines().map_while(Result::ok).find(String::is_empty);
            write!(stream, "HTTP/1.1 200 OK\r\nETag: e\r\nContent-Length: {LENGTH}\r\n\r\n")
                .unwrap();
            for _ in 0..LENGTH {
                if stream.write_all(&[byte]).is_err() {
                    break;
                }
                std::thread::sleep(pause);
            }
        }
    });
    let client = client(&Server { url, requests: Arc::default() }, &[]);
    let content = client.get("b", "key", None, |download| {
        let mut content = Vec::new();
        download.read_to_end(&mut content).map(|_| content)
    });
    assert_eq!(content.unwrap(), [2; LENGTH]);
}

#[test]
fn a_range_is_accepted_only_if_the_response_has_its_bytes() {
    // The object is "0123456789", and each request asks for four bytes.
    for (offset, status, content_range, body, is_accepted) in [
        (2, 206, Some("bytes 2-5/10"), "2345", true),
        (2, 200, Some("bytes 2-5/10"), "2345", true),
        (2, 200, Some("bytes 2-5/*"), "2345", true),
        (8, 200, Some("bytes 8-9/10"), "89", true),
        (0, 200, None, "0123456789", true),
        (2, 200, None, "0123456789", false),
        (2, 200, Some("bytes 0-9/10"), "0123456789", false),
        (2, 200, Some("bytes 2-5/10"), "0123456789", false),
        (2, 200, Some("bytes 2-3/10"), "23", false),
        (2, 200, Some("bytes 2-"), "23456789", false),
        (0, 206, Some("bytes 2-5/10"), "2345", false),
    ] {
        let header = content_range.map(|range| format!("Content-Range: {range}\r\n"));
        let headers = format!("ETag: e\r\n{}", header.unwrap_or_default());
        let store = serve_with_headers(headers, move |_| (status, body.into()));
        let range = Some(ByteRange { offset, length: 4 });
        let result = client(&store, &[]).get("b", "key", range, |_| Ok(()));
        assert_eq!(result.is_ok(), is_accepted, "{offset} {status} {content_range:?} {body}");
        if let Err(error) = result {
            assert_says(error, "supports the header Range");
        }
    }
}

#[test]
fn an_upload_has_its_digest_and_is_repeated_if_it_arrives_damaged() {
    let responses = Mutex::new(vec![(200, String::new()), error(400, "BadDigest")]);
    let store = serve(move |_| responses.lock().pop().unwrap());
    client(&store, &[]).create("b", "key", b"abc").unwrap();
    let requests = store.requests.lock();
    assert_eq!(requests.len(), 2);
    // This is the digest of "abc" from RFC 1321, in Base64 and in lowercase.
    assert!(requests[1].contains("content-md5: kafqmdzst7dwlj99kof/cg==\n"), "{}", requests[1]);
}
