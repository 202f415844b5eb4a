//! Downloads from a server on this machine.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{TcpListener, TcpStream};
use std::time::{Duration, Instant};

use flate2::Compression;
use flate2::write::{DeflateEncoder, GzEncoder, ZlibEncoder};
use ureq::http::HeaderMap;
use url::Url;

use super::body::MemoryUse;
use super::public::is_public;
use super::target::Target;
use super::*;
use dlc_http_client::{Proxies, retry_after};

/// Starts a server that is a proxy too, with tunnels only to port 80, and returns its URL.
fn serve() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    std::thread::spawn(move || listener.incoming().flatten().for_each(|peer| _ = respond(peer)));
    url
}

/// Answers one HTTP request. A path that ends with `?to=LOCATION` redirects. For most other paths,
/// the body is the path itself, followed by any credentials.
fn respond(mut stream: TcpStream) -> std::io::Result<()> {
    let lines = BufReader::new(&stream).lines().map_while(Result::ok);
    let head = Vec::from_iter(lines.take_while(|line| !line.is_empty()));
    let path = head[0].split(' ').nth(1).unwrap();
    let credentials = head.iter().find_map(|line| line.strip_prefix("authorization:"));
    let name = path.rsplit('/').next().unwrap();
    let is_tunnel = head[0].starts_with("CONNECT") && path.ends_with(":80");
    let response = match name {
        _ if let Some((_, to)) = path.split_once("?to=") => {
            format!("302 Found\r\nLocation: {to}\r\n\r\n")
        }
        _ if is_tunnel => "200 OK\r\n\r\n".into(),
        _ if head[0].starts_with("CONNECT") => "403 Forbidden\r\n\r\n".into(),
        "loop" => "302 Found\r\nLocation: loop\r\n\r\n".into(),
        "moved" => "301 Moved\r\nLocation: é 1\r\n\r\n".into(),
        "gone" => "404 Not Found\r\n\r\n".into(),
        "huge" => "200 OK\r\nContent-Length: 99999999\r\n\r\n".into(),
        "short" => "200 OK\r\nContent-Length: 9\r\n\r\nabc".into(),
        "page" => "200 OK\r\n\r\n\n<!DOCTYPE html>".into(),
        "gzip" => "200 OK\r\nContent-Encoding: gzip\r\n\r\n".into(),
        "zlib" | "deflate" => "200 OK\r\nContent-Encoding: deflate\r\n\r\n".into(),
        _ => format!("200 OK\r\n\r\n{path}{}", credentials.unwrap_or_default()),
    };
    write!(stream, "HTTP/1.1 {}", response.replacen("\r\n", "\r\nConnection: close\r\n", 1))?;
    match name {
        _ if is_tunnel => respond(stream),
        "gzip" => GzEncoder::new(stream, Compression::fast()).write_all(b"image"),
        "zlib" => ZlibEncoder::new(stream, Compression::fast()).write_all(b"image"),
        "deflate" => DeflateEncoder::new(stream, Compression::fast()).write_all(b"image"),
        "endless" => loop {
            stream.write_all(&[1; 1 << 16])?;
        },
        "trickle" => loop {
            stream.write_all(b".")?;
            std::thread::sleep(Duration::from_millis(10));
        },
        _ => Ok(()),
    }
}

fn web(shares: &[&str], proxy: Option<&str>) -> WebClient {
    let shares = shares.iter().map(|share| UrlShare::parse(share).unwrap()).collect();
    let variable = |name: &str| proxy.filter(|_| name == "http_proxy").map(String::from);
    WebClient::new(shares, Proxies::read(&variable)).unwrap()
}

#[test]
fn a_url_and_each_redirect_must_be_shared() {
    let server = serve();
    let web = web(&[&format!("{server}/open/")], None);
    let download = |path| web.download(&format!("{server}{path}"));
    assert_eq!(download("/open/a b#part"), Ok(b"/open/a%20b".into()));
    assert_eq!(download("/open/a?to=b"), Ok(b"/open/b".into()));
    assert_eq!(download("/secret"), Err(WebError::NotShared));
    assert_eq!(download("/open/a?to=../secret"), Err(WebError::Redirected));
    assert_eq!(download("/open/a?to=file:///open/a"), Err(WebError::Invalid));
    assert_eq!(download("/open/loop"), Err(WebError::TooManyRedirects));
    assert_eq!(download("/open/gone"), Err(WebError::Status(404)));
    assert_eq!(download("/open/huge"), Err(WebError::TooLarge));
}

#[test]
fn urls_and_responses_are_read_as_requests_reads_them() {
    let server = serve();
    let other = serve();
    let web = web(&[&server, &other], None);
    let download = |path| web.download(&format!("{server}{path}"));
    assert_eq!(download("/é|%2F?a={b} c"), Ok(b"/%C3%A9%7C%2F?a=%7Bb%7D%20c".into()));
    assert_eq!(download("/moved"), Ok(b"/%C3%A9%201".into()));
    assert_eq!(download("/gzip"), Ok(b"image".into()));
    assert_eq!(download("/zlib"), Ok(b"image".into()));
    assert_eq!(download("/deflate"), Ok(b"image".into()));
    assert_eq!(download("/page"), Err(WebError::NotAnImage));
    assert!(matches!(download("/short"), Err(WebError::Interrupted(_))));
    let with_password = server.replace("//", "//a:%40@");
    let redirect = |to| web.download(&format!("{with_password}/a?to={to}/b"));
    assert_eq!(redirect(&server), Ok(b"/b Basic YTpA".into()));
    assert_eq!(redirect(&other), Ok(b"/b".into()));
    let international = Target::parse("http://Bücher.example/a").unwrap();
    assert_eq!(international.origin(), "http://xn--bcher-kva.example");
}

#[test]
fn a_body_is_limited_in_size_and_in_time() {
    let server = serve();
    let web = web(&[&server], None);
    assert_eq!(web.download(&format!("{server}/endless")), Err(WebError::TooLarge));
    let target = Target::parse(&format!("{server}/trickle")).unwrap();
    let memory = MemoryUse::default();
    let reply = web.request(&target, Instant::now() + Duration::from_millis(300), &memory);
    assert_eq!((reply.err(), memory.bytes()), (Some(WebError::TimedOut), 0));
}

#[test]
fn a_pause_is_given_in_seconds_or_as_a_date_of_the_server() {
    for (value, seconds) in [
        ("40", Some(40)),
        ("Sun, 06 Nov 1994 08:50:00 GMT", Some(23)),
        ("Sun, 06 Nov 1994 08:00:00 GMT", Some(0)),
        ("-1", None),
    ] {
        let mut headers = HeaderMap::new();
        headers.insert("date", "Sun, 06 Nov 1994 08:49:37 GMT".parse().unwrap());
        headers.insert("retry-after", value.parse().unwrap());
        let pause = retry_after(&headers);
        assert_eq!(pause, seconds.map(Duration::from_secs), "{value}");
    }
}

#[test]
fn a_proxy_needs_neither_a_local_name_server_nor_tunnels() {
    let web = web(&["http://*"], Some(&serve()));
    // A DNS label has at most 63 bytes, so no DNS query for this name leaves this machine.
    let host = format!("{}.invalid", "a".repeat(64));
    assert_eq!(web.download(&format!("http://{host}/a")), Ok(b"/a".into()));
    let forwarded = format!("http://{host}:81/a?b");
    assert_eq!(web.download(&forwarded), Ok(forwarded.into()));
    assert_eq!(web.download(&format!("https://{host}/a")), Err(WebError::NotShared));
}

#[test]
fn a_prefix_matches_normalized_names() {
    let prefix = UrlShare::parse("https://Host/a/b").unwrap();
    let contains = |url: &str| prefix.contains(&Url::parse(url).unwrap());
    for url in ["https://host:443/a/b/c", "https://HOST/a/%62/c", "https://host/x/../a/b/c%2Fd"] {
        assert!(contains(url), "{url}");
    }
    for path in ["bc", "b/../c", "b/%2e%2e/c", "b/..%2fc", "b/..;/c", "b/%252e%252e/c", r"b\..\c"] {
        assert!(!contains(&format!("https://host/a/{path}")), "{path}");
    }
    for url in ["http://host/a/b/c", "https://host:444/a/b/c", "https://host@other/a/b/c"] {
        assert!(!contains(url), "{url}");
    }
    assert!(UrlShare::parse("https://user:secret@host/").is_none());
    assert!(UrlShare::parse("https://*.host").is_none());
}

#[test]
fn a_wildcard_reaches_no_private_address() {
    let server = serve();
    let port = server.rsplit_once(':').unwrap().1;
    let literals =
        ["127.1", "0x7f.1", "0177.0.0.1", "2130706433", "[::ffff:127.0.0.1]", "[::1]", "0"];
    for proxy in [None, Some(server.as_str())] {
        let web = web(&["http://*", &format!("{server}/open")], proxy);
        for host in literals.into_iter().chain(["LOCALHOST.", "public.example@127.0.0.1"]) {
            let url = format!("http://{host}:{port}/a");
            assert_eq!(web.download(&url), Err(WebError::NotPublic), "{host}");
            let redirected = web.download(&format!("{server}/open?to={url}"));
            assert_eq!(redirected, Err(WebError::NotPublic), "{host}");
        }
    }
    let is_public = |address: &str| is_public(address.parse().unwrap());
    for address in ["169.254.0.1", "10.0.0.1", "100.64.0.1", "fe80::1", "fd00::1", "64:ff9b::a00:1"]
    {
        assert!(!is_public(address), "{address}");
    }
    assert!(["172.32.0.1", "2600::1", "64:ff9b::ac20:1"].into_iter().all(is_public));
}

#[test]
fn few_idle_connections_are_kept() {
    let servers = Vec::from_iter((0..65).map(|_| TcpListener::bind("127.0.0.1:0").unwrap()));
    let url = |server: &TcpListener| format!("http://{}", server.local_addr().unwrap());
    let urls = Vec::from_iter(servers.iter().map(url));
    let web = web(&Vec::from_iter(urls.iter().map(String::as_str)), None);
    let answer_once = |server: TcpListener| {
        let mut stream = server.accept().unwrap().0;
        BufReader::new(&stream).lines().map_while(Result::ok).find(String::is_empty);
        stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\nimage").unwrap();
        stream
    };
    let serving = std::thread::spawn(move || Vec::from_iter(servers.into_iter().map(answer_once)));
    urls.iter().for_each(|url| assert_eq!(web.download(url), Ok(b"image".into())));
    let connections = serving.join().unwrap();
    connections[0].set_read_timeout(Some(Duration::from_secs(10))).unwrap();
    assert_eq!(connections[0].peek(&mut [0]).ok(), Some(0), "the oldest connection is still open");
}

#[test]
fn a_refused_certificate_names_its_remedy_and_is_not_retried() {
    use rustls::CertificateError::{Expired, UnknownIssuer};
    for (cause, advice) in [(UnknownIssuer, "SSL_CERT_FILE"), (Expired, "expired")] {
        let cause = std::io::Error::other(rustls::Error::InvalidCertificate(cause));
        let error = WebError::of_request(ureq::Error::Io(cause));
        assert!(error.to_string().contains(advice) && !error.is_transient(), "{error}");
    }
}
