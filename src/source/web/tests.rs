//! Downloads from a server on this machine.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;

use super::public::is_public;
use super::*;

/// Starts a server, and returns its URL. A path that ends with `?to=LOCATION` redirects.
fn serve() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let lines = BufReader::new(&stream).lines().map_while(Result::ok);
            let head = Vec::from_iter(lines.take_while(|line| !line.is_empty()));
            let path = head[0].split(' ').nth(1).unwrap();
            let response = match path.split_once("?to=") {
                Some((_, location)) => format!("302 Found\r\nLocation: {location}\r\n\r\n"),
                None if path.ends_with("loop") => "302 Found\r\nLocation: loop\r\n\r\n".into(),
                None if path.ends_with("gone") => "404 Not Found\r\n\r\n".into(),
                None if path.ends_with("huge") => {
                    "200 OK\r\nContent-Length: 99999999\r\n\r\n".into()
                }
                None => format!("200 OK\r\n\r\n{path}"),
            };
            let response = response.replacen("\r\n", "\r\nConnection: close\r\n", 1);
            write!(stream, "HTTP/1.1 {response}").unwrap();
        }
    });
    url
}

fn web(shares: &[&str], allows_public: bool) -> Web {
    let prefixes = shares.iter().map(|share| UrlPrefix::parse(share).unwrap()).collect();
    Web::new(prefixes, allows_public, Proxies::read(&|_| None)).unwrap()
}

#[test]
fn a_url_and_each_redirect_must_be_shared() {
    let server = serve();
    let web = web(&[&format!("{server}/open/")], false);
    let download = |path| web.download(&format!("{server}{path}"));
    assert_eq!(download("/open/a b#part"), Ok(b"/open/a%20b".into()));
    assert_eq!(download("/open/a?to=b"), Ok(b"/open/b".into()));
    assert_eq!(download("/secret"), Err(WebError::NotShared));
    assert_eq!(download("/open/a?to=../secret"), Err(WebError::Redirected));
    assert_eq!(download("/open/a?to=file:///open/a"), Err(WebError::Redirected));
    assert_eq!(download("/open/loop"), Err(WebError::TooManyRedirects));
    assert_eq!(download("/open/gone"), Err(WebError::Status(404)));
    assert_eq!(download("/open/huge"), Err(WebError::TooLarge));
    assert!(web.connections.lock().is_empty());
}

#[test]
fn a_prefix_matches_normalized_names() {
    let prefix = UrlPrefix::parse("https://Host/a/b").unwrap();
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
    assert!(UrlPrefix::parse("https://user:secret@host/").is_none());
}

#[test]
fn a_private_node_reaches_no_private_address() {
    let server = serve();
    let port = server.rsplit_once(':').unwrap().1;
    for host in ["127.0.0.1", "localhost", "2130706433", "[::ffff:127.0.0.1]", "0.0.0.0"] {
        let download = web(&[], true).download(&format!("http://{host}:{port}/a"));
        assert_eq!(download, Err(WebError::NotPublic), "{host}");
    }
    let is_public = |address: &str| is_public(address.parse().unwrap());
    for address in ["169.254.0.1", "10.0.0.1", "100.64.0.1", "fe80::1", "fd00::1", "64:ff9b::a00:1"]
    {
        assert!(!is_public(address), "{address}");
    }
    assert!(["172.32.0.1", "2600::1", "64:ff9b::ac20:1"].into_iter().all(is_public));
}
