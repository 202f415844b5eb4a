//! A read-only S3 server with a fixed latency. MinIO would need all real cores for this many
//! requests.
//!
//! The bucket has the objects `COUNT/NUMBER.png` for every `COUNT`, which all have the same
//! content.

use std::io::{self, BufRead as _, BufReader, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

const KEYS_PER_LISTING: usize = 1_000;

/// Starts an S3 server that runs until this process ends, and makes the node of `command` use it.
pub fn attach(command: &mut Command, object: Vec<u8>, latency: Duration) {
    command.env("AWS_ENDPOINT_URL", format!("http://{}", start(object, latency)));
    command.envs(["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"].map(|name| (name, "bench")));
}

fn start(object: Vec<u8>, latency: Duration) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").expect("bind a port");
    socket2::SockRef::from(&listener).listen(4_096).expect("lengthen the queue");
    let address = listener.local_addr().expect("it is bound");
    let object = Arc::<[u8]>::from(object);
    std::thread::spawn(move || {
        for connection in listener.incoming().flatten() {
            let object = object.clone();
            std::thread::spawn(move || serve(&connection, &object, latency));
        }
    });
    address
}

fn serve(mut connection: &TcpStream, object: &[u8], latency: Duration) -> io::Result<()> {
    let mut lines = BufReader::new(connection).lines();
    while let Some(request) = lines.next().transpose()? {
        while lines.next().transpose()?.is_some_and(|header| !header.is_empty()) {}
        let target = request.split(' ').nth(1).unwrap_or_default();
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let (status, body) = if query.contains("list-type") {
            ("200 OK", list(query, object.len()).into_bytes())
        } else if path.ends_with(".png") {
            ("200 OK", object.into())
        } else {
            ("404 Not Found", b"<Error><Code>NoSuchKey</Code></Error>".into())
        };
        let head =
            format!("HTTP/1.1 {status}\r\nETag: \"1\"\r\nContent-Length: {}\r\n\r\n", body.len());
        let body = if request.starts_with("HEAD") { &[] } else { &body[..] };
        std::thread::sleep(latency);
        connection.write_all(&[head.as_bytes(), body].concat())?;
    }
    Ok(())
}

fn list(query: &str, bytes: usize) -> String {
    let parameter = |name: &str| {
        let mut pairs = form_urlencoded::parse(query.as_bytes());
        pairs.find(|(key, _)| key == name).map(|(_, value)| value.into_owned())
    };
    let prefix = parameter("prefix").unwrap_or_default();
    let count: usize = prefix.split('/').next().and_then(|count| count.parse().ok()).unwrap_or(0);
    let key = |number: usize| format!("{count}/{number:07}.png");
    let after = parameter("continuation-token").or(parameter("start-after")).unwrap_or_default();
    let first = Vec::from_iter(0..count).partition_point(|number| key(*number) <= after);
    let limit =
        parameter("max-keys").map_or(KEYS_PER_LISTING, |text| text.parse().expect("a number"));
    let end = count.min(first + limit);
    let mut page = format!("<ListBucketResult><IsTruncated>{}</IsTruncated>", end < count);
    if end < count {
        page += &format!("<NextContinuationToken>{}</NextContinuationToken>", key(end - 1));
    }
    for key in (first..end).map(key).filter(|key| key.starts_with(&prefix)) {
        page += &format!(
            "<Contents><Key>{key}</Key><Size>{bytes}</Size><ETag>\"1\"</ETag>\
             <LastModified>2026-01-01T00:00:00Z</LastModified></Contents>"
        );
    }
    page + "</ListBucketResult>"
}
