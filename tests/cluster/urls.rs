//! Jobs over lists of URLs.

use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;
use std::sync::mpsc::{Receiver, channel};

use test_support::Cluster;

use crate::shards::{infer, png, rows, write_model_and_photos};
use crate::standalone::dlc;

const URLS: usize = 40;

/// Starts an HTTP server that serves `/NUMBER` for even numbers. Returns the server's address, and
/// a channel of the requested numbers.
fn serve() -> (String, Receiver<usize>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let (sender, requests) = channel();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let lines = BufReader::new(&stream).lines().map_while(Result::ok);
            let head = Vec::from_iter(lines.take_while(|line| !line.is_empty()));
            let number: usize = head[0].split(['/', '?']).nth(1).unwrap().parse().unwrap();
            sender.send(number).unwrap();
            let status = if number.is_multiple_of(2) { "200 OK" } else { "404 Not Found" };
            let head = format!("HTTP/1.1 {status}\r\nConnection: close\r\n\r\n");
            stream.write_all(&[head.as_bytes(), &png(number)].concat()).unwrap();
        }
    });
    (address, requests)
}

#[test]
fn the_node_that_may_read_a_url_requests_it_once_and_hides_its_secrets() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    write_model_and_photos(dir);
    let (server, requests) = serve();
    let url = |number| format!("http://me:hunter2@{server}/{number}?token=hunter2");
    fs::write(dir.join("list.txt"), Vec::from_iter((0..URLS).map(url)).join("\n")).unwrap();
    let mut cluster = Cluster::without_models(dir);
    cluster.start_with("n1", &["--join", "--share", "http://*"]).unwrap();
    cluster.start_with("n2", &["--join", "--share", &format!("http://{server}")]).unwrap();
    cluster.wait_for_members(2);

    let output = cluster.dlc("n1", &infer("list.txt", &[]));
    assert!(output.stderr.contains("20  the server answers: 404"), "{output:?}");
    assert!(!output.stderr.contains("hunter2"), "{output:?}");
    let rows = rows(output, 3);
    for number in 0..URLS {
        assert_eq!(rows[&url(number)]["error"].is_null(), number.is_multiple_of(2), "{rows:?}");
    }
    assert_eq!(requests.try_iter().count(), URLS);
}

#[test]
fn without_a_cluster_only_share_allows_a_private_address() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    write_model_and_photos(home);
    let (server, requests) = serve();
    fs::write(home.join("list.txt"), format!("http://{server}/2?")).unwrap();
    let share = format!("http://{server}");
    for (options, status, count) in [(&[][..], 3, 0), (&["--share", &share], 0, 1)] {
        let output = dlc(home, &infer("list.txt", options)).output().unwrap();
        assert_eq!(output.status.code(), Some(status), "{output:?}");
        assert_eq!(requests.try_iter().count(), count);
    }
}
