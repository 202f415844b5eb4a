//! The HTTP API: authentication, limits, and remote access over HTTPS.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::Command;

use serde_json::Value;
use test_support::namespaces::{command_in, run_in_hub};
use test_support::{Cluster, Process, TIMEOUT, executable, namespaces, wait_until};

use crate::dashboard::{address_and_token, start};

/// A raw `POST` request.
struct Post<'a> {
    addr: &'a str,
    /// Path and query.
    target: String,
    headers: String,
    body: &'a [u8],
}

impl Post<'_> {
    /// Sends the head and the body, without reading the response.
    fn begin(&self) -> TcpStream {
        let mut stream = TcpStream::connect(self.addr).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        let Post { target, headers, addr, .. } = self;
        let head = format!("POST {target} HTTP/1.1\r\nHost: {addr}\r\n{headers}\r\n");
        stream.write_all(head.as_bytes()).unwrap();
        stream.write_all(self.body).unwrap();
        stream
    }

    fn send(&self) -> (u16, Value) {
        let mut response = Vec::new();
        self.begin().read_to_end(&mut response).unwrap();
        let response = String::from_utf8_lossy(&response);
        let (head, body) = response.split_once("\r\n\r\n").unwrap();
        let json = serde_json::from_str(body).unwrap_or(Value::Null);
        (head[9..12].parse().unwrap(), json)
    }
}

/// Posts `body` to `target`, and returns the status code and the JSON body (or `Null`).
fn send(addr: &str, target: String, headers: &str, body: &[u8]) -> (u16, Value) {
    let headers = format!("Content-Length: {}\r\n{headers}", body.len());
    let post = Post { addr, target, headers, body };
    post.send()
}

#[test]
fn a_post_needs_a_token_its_own_origin_and_a_small_body() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let mut cluster = Cluster::new(dir);
    let (addr, token) = start(&mut cluster, dir, "n1", "127.0.0.1:0");
    let addr = &addr.to_string();
    cluster.wait_for_members(1);
    image::GrayImage::new(28, 28).save(dir.join("a.png")).unwrap();
    cluster.ok("n1", &["put", "a.png", "a.png"]);
    let post = |query: &str, headers: &str, body: &str| {
        send(addr, format!("/api/jobs?{query}"), headers, body.as_bytes())
    };
    let with_token = format!("token={token}");
    let job = r#"{"model": "lenet", "dataset": "a.png"}"#;

    for (query, headers, body, status) in [
        ("", "", job, 401),
        ("token=x", "", job, 401),
        ("", &format!("Authorization: Bearer {token}\r\n"), job, 200),
        (&with_token, "Origin: http://attacker.example\r\n", job, 403),
        (&with_token, "", "no JSON", 400),
        (&with_token, "", "", 400),
    ] {
        assert_eq!(post(query, headers, body).0, status, "{query} {headers}");
    }
    let large = Post {
        addr,
        target: format!("/api/jobs?{with_token}"),
        headers: "Content-Length: 10000000000\r\n".into(),
        body: &[],
    };
    assert_eq!(large.send().0, 413);
    // Stalled uploads do not block other clients.
    let slow = Post { headers: "Content-Length: 1000000\r\n".into(), ..large };
    let slow: Vec<TcpStream> = (0..400).map(|_| slow.begin()).collect();
    let (status, response) = post(&with_token, "", job);
    assert_eq!(status, 200, "{response}");
    drop(slow);

    assert_eq!(send(addr, format!("/api/nothing?{with_token}"), "", b"").0, 404);
}

/// An option for the node on machine 1, and the host that it must then print for machine 2.
const ADVERTISED_HOSTS: [(&str, &str); 4] = [
    ("--introducer=10.77.0.2:6000", "10.77.0.2"),
    // The cluster is on this machine only.
    ("--introducer=127.0.0.1:6000", "10.77.0.2"),
    ("--advertise=10.77.0.9:70", "10.77.0.9"),
    ("--introducer=[fd77::2]:6000", "[fd77::2]"),
];

#[test]
fn other_machines_open_the_printed_addresses() {
    if !namespaces::is_in_hub() {
        let test_name = "other_machines_open_the_printed_addresses";
        return run_in_hub("addresses for other machines", &[test_name], 2);
    }
    if Command::new("curl").arg("-V").output().is_err() {
        return test_support::skipped("curl is not installed");
    }
    let ip = |machine: usize, arguments: &str| {
        let mut ip = command_in(machine, "ip");
        let status = ip.args(arguments.split(' ')).status().unwrap();
        assert!(status.success(), "{arguments}");
    };
    ip(1, "addr add 10.77.0.9/24 dev eth0");
    ip(1, "addr add fd77::2/64 dev eth0 nodad");
    ip(2, "addr add fd77::3/64 dev eth0 nodad");
    ip(1, "route add default via 10.77.0.254");
    for (option, expected) in ADVERTISED_HOSTS {
        let dir = tempfile::tempdir().unwrap();
        let (_node, dashboard) = start_public_node(dir.path(), option);
        let (_, token) = address_and_token(dir.path(), "n1");
        let url = format!("{dashboard}?token={token}");
        assert!(url.starts_with(&format!("https://{expected}:")), "{option}: {url}");
        for (url, status) in
            [(&url, "200"), (&dashboard, "401"), (&url.replace("https:", "http:"), "403")]
        {
            assert_eq!(namespaces::http_status(2, url), status, "{option}: {url}");
        }
    }
    ip(1, "link set eth0 down");
    let dir = tempfile::tempdir().unwrap();
    let (_node, dashboard) = start_public_node(dir.path(), "--introducer=127.0.0.1:6000");
    assert!(dashboard.starts_with("https://127.0.0.1:"), "{dashboard}");
}

/// Starts a node on machine 1 that listens on all interfaces. Also returns its dashboard URL.
fn start_public_node(dir: &Path, option: &str) -> (Process, String) {
    let mut command = command_in(1, executable("node"));
    command.args(["--listen", "0.0.0.0:7000", "--http", "0.0.0.0:0", option]);
    let node = namespaces::start(command, dir, "n1");
    let mut dashboard = None;
    wait_until("the node prints the address", TIMEOUT, || {
        let log = std::fs::read_to_string(dir.join("n1.log")).unwrap();
        let mut lines = log.lines();
        dashboard = lines.find_map(|line| Some(line.strip_prefix("dashboard ")?.to_string()));
        dashboard.is_some()
    });
    (node, dashboard.unwrap())
}
