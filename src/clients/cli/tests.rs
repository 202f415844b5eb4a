//! Tests of the client and the commands against a fake node with scripted replies.

use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::time::Duration;

use dlc_client::{Client, transfer};
use dlc_messages::client::{ConnectionRequest, Reply, Request};
use dlc_messages::peer::{BlobReply, BlobRequest, Hello, Purpose};
use dlc_messages::sdfs::LocatedVersion;
use dlc_messages::{WireError, read_message, write_chunk, write_message};
use dlc_transport::secure::{Key, Keyring};
use dlc_types::{Blob, Digest, FileName, LocatedBlob, Member, MemberState, Version};
use test_fixtures::{blob, member};
use test_support::accept;

/// The content of every blob.
const CONTENT: &[u8] = b"content";

fn keyring() -> Keyring {
    Keyring::new(Path::new("test"), vec![Key::new([1; 32])])
}

/// Starts a fake node and returns its client. The node answers the first request of each connection
/// with `replies`, then closes the connection. It serves every blob.
fn client(replies: impl Fn(SocketAddr) -> Vec<Reply> + Send + 'static) -> Client {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let addr = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            // Fails when the client closes its connection.
            let _ = serve(stream.unwrap(), &replies(addr));
        }
    });
    Client::new(addr, keyring())
}

fn serve(stream: TcpStream, replies: &[Reply]) -> Result<(), WireError> {
    let mut channel = accept(stream, &keyring())?;
    let hello: Hello = read_message(&mut channel)?;
    if hello.purpose == Purpose::Blobs {
        while let BlobRequest::Read(blobs) = read_message(&mut channel)? {
            for _ in blobs {
                write_message(&mut channel, &BlobReply::Sending(CONTENT.len() as u64))?;
                write_chunk(&mut channel, CONTENT)?;
            }
            std::io::Write::flush(&mut channel)?;
        }
    } else {
        let _: Request = read_message(&mut channel)?;
        for reply in replies {
            write_message(&mut channel, reply)?;
        }
    }
    Ok(std::io::Write::flush(&mut channel)?)
}

fn located(version: u64, addr: SocketAddr) -> LocatedVersion {
    let blob = Blob {
        id: blob(1, version),
        name: FileName::new("f").unwrap(),
        bytes: CONTENT.len() as u64,
        digest: Digest::of(CONTENT),
    };
    let source = Member { addr, ..member(1, MemberState::Alive) };
    let holders = vec![source];
    LocatedVersion { version: Version(version), file: LocatedBlob { blob, holders } }
}

#[test]
fn follow_up_replies_use_the_connection_of_the_request() {
    let mut client = client(|_| vec![Reply::Verifying(1), Reply::Verifying(2)]);
    let first = client.request(ConnectionRequest::Verify);
    assert_eq!(first.unwrap(), Reply::Verifying(1));
    // The node has closed the connection by now.
    std::thread::sleep(Duration::from_millis(100));
    assert_eq!(client.next_reply().unwrap(), Reply::Verifying(2));
}

#[test]
fn versions_appear_together_or_not_at_all() {
    const VERSIONS: u64 = 20;
    let get = |oldest_digest: Digest| {
        let mut client = client(move |addr| {
            let versions = (0..VERSIONS).rev().map(|version| located(version, addr));
            let mut versions: Vec<_> = versions.collect();
            versions[VERSIONS as usize - 1].file.blob.digest = oldest_digest;
            vec![Reply::Located(versions)]
        });
        let directory = tempfile::tempdir().unwrap();
        let name = FileName::new("f").unwrap();
        let path = |version: Version| format!("{}/{}", directory.path().display(), version.0);
        let downloaded =
            transfer::get(&mut client, &name, VERSIONS, transfer::Consistency::Linearizable, path);
        (downloaded, directory)
    };
    let (downloaded, directory) = get(Digest::of(CONTENT));
    assert_eq!(downloaded.unwrap().len() as u64, VERSIONS);
    for version in 0..VERSIONS {
        let path = directory.path().join(version.to_string());
        assert_eq!(std::fs::read(path).unwrap(), CONTENT);
    }
    let (downloaded, directory) = get(Digest::of(b"other content"));
    let error = downloaded.unwrap_err().to_string();
    assert!(error.contains("version 0 is corrupt"), "{error}");
    assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 0);
}
