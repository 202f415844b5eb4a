//! The fuzz targets: every decoder of untrusted input, with its seed corpus.

use std::io::{Cursor, Write as _};
use std::net::{Shutdown, TcpStream};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::{Arc, LazyLock, Mutex};
use std::time::Duration;

use dlc_cli::command;
use dlc_daemon::Journal;
use dlc_datasets::{LABELS_FILE, Labels};
use dlc_messages::client::{ConnectionRequest, Reply, Request};
use dlc_messages::log::LogCommand;
use dlc_messages::membership::{MembershipReply, MembershipRequest};
use dlc_messages::peer::{BlobReply, BlobRequest, Hello, PeerMessage, Purpose};
use dlc_messages::{Frame, PROTOCOL_VERSION, decode_datagram, read_frame, write_message};
use dlc_model::manifest::Manifest;
use dlc_model::onnx;
use dlc_node::state::ReplicatedState;
use dlc_storage::MemoryFile;
use dlc_transport::secure::{Channel, DatagramSessions, Key, Keyring};
use dlc_types::encoding::stored::Stored as _;
use dlc_types::outcome::{Outcome, RowBytes};
use dlc_types::row::Row;
use dlc_types::source::listing::RelativePath;
use dlc_types::{Rng, Time, decode, encode};
use image::{DynamicImage, ImageFormat};
use test_support::bombs;

use crate::limits::Limits;
use crate::{exif, shard_bombs, shards, weights};

const MIB: usize = 1 << 20;
const SECOND: Duration = Duration::from_secs(1);
/// The CPU time limit of the targets that parse text. These targets read an input in several
/// formats, and the instrumentation traces several comparisons for each byte of text.
const TEXT_TIME_MAX: Duration = Duration::from_secs(120);

pub struct Decoder {
    pub name: &'static str,
    pub decode: fn(&[u8]),
    pub seeds: fn() -> Vec<Vec<u8>>,
    /// Further seeds, which would exceed the limits if the decoder had no limits of its own.
    pub bombs: fn() -> Vec<Vec<u8>>,
    pub limits: Limits,
}

impl Decoder {
    /// Creates a fuzz target without seeds. `bytes` is the maximum size of a single allocation.
    const fn new(name: &'static str, decode: fn(&[u8]), bytes: usize) -> Decoder {
        let limits = Limits { bytes, cpu_time: Duration::from_secs(10) };
        Decoder { name, decode, seeds: Vec::new, bombs: Vec::new, limits }
    }
}

pub const DECODERS: [Decoder; 17] = [
    Decoder::new("datagram", datagram, MIB),
    Decoder::new("handshake", handshake, MIB),
    Decoder { seeds: frame_seeds, ..Decoder::new("frame", frame, 32 * MIB) },
    Decoder::new("log", log, 32 * MIB),
    Decoder {
        seeds: || vec![ReplicatedState::default().to_stored()],
        ..Decoder::new("snapshot", |bytes| drop(ReplicatedState::from_stored(bytes)), 32 * MIB)
    },
    Decoder {
        seeds: || vec![LENET.into(), RESNET50.into()],
        ..Decoder::new("manifest", |bytes| drop(Manifest::parse(bytes, "net.toml")), MIB)
    },
    Decoder {
        seeds: || vec![test_support::onnx::columns(3, 4)],
        bombs: bombs::models,
        ..Decoder::new("onnx", onnx_file, 32 * MIB)
    },
    Decoder {
        seeds: || vec![b"infer lenet digit.png 10 --weight 2".into(), b"put 'a b' c".into()],
        ..Decoder::new("command", command_line, MIB)
    },
    Decoder {
        seeds: || {
            let outcome = Outcome::Row(RowBytes(b"rose"[..].into()));
            let row = Row {
                index: 0,
                file: "a.png".into(),
                truth: Some("rose".into()),
                kept: None,
                outcome,
                identity: None,
            };
            vec![vec![row].to_stored()]
        },
        ..Decoder::new("segment", |bytes| drop(Vec::<Row>::from_stored(bytes)), 64 * MIB)
    },
    Decoder {
        name: "image",
        decode: image_file,
        seeds: image_seeds,
        bombs: || bombs::images().into_iter().map(|(_, file)| file).collect(),
        // A valid image may have 64 MiB of pixels here, and instrumented decoders are slow.
        limits: Limits { bytes: 512 * MIB, cpu_time: Duration::from_secs(20) },
    },
    Decoder {
        seeds: exif::seeds,
        bombs: exif::bombs,
        ..Decoder::new("exif", exif::read, 32 * MIB)
    },
    Decoder {
        seeds: || vec![b"file,label\na.png,cat\n./b.png,\"a dog\"\n".into()],
        bombs: shard_bombs::lists,
        ..Decoder::new("labels", load_labels, 64 * MIB)
    },
    Decoder {
        seeds: shards::archive_seeds,
        bombs: shard_bombs::archives,
        ..Decoder::new("tar", shards::archive, 8 * MIB)
    },
    Decoder {
        name: "list",
        decode: shards::list,
        seeds: shards::list_seeds,
        bombs: shard_bombs::lists,
        limits: Limits { bytes: 8 * MIB, cpu_time: TEXT_TIME_MAX },
    },
    // A small file may have several valid images of 64 MiB.
    Decoder {
        name: "compressed",
        decode: shards::compressed,
        seeds: shards::compressed_seeds,
        bombs: shard_bombs::compressed_files,
        limits: Limits { bytes: 256 * MIB, cpu_time: TEXT_TIME_MAX },
    },
    // In production, the Parquet reader's sandbox limits its memory.
    Decoder {
        seeds: shards::parquet_seeds,
        bombs: shard_bombs::parquet_files,
        ..Decoder::new("parquet", shards::parquet, usize::MAX)
    },
    Decoder {
        seeds: weights::seeds,
        bombs: weights::bombs,
        ..Decoder::new("pickle", weights::pickle, 32 * MIB)
    },
];

const LENET: &[u8] = include_bytes!("../../models/lenet.toml");
const RESNET50: &[u8] = include_bytes!("../../models/resnet50.toml");

fn onnx_file(bytes: &[u8]) {
    let _ = onnx::inline_external_data::<onnx::OnnxError>(bytes, &mut |external| {
        Ok(external.length.unwrap_or_default())
    });
    let _ = onnx::describe(bytes).and_then(|graph| onnx::adapt(bytes, &graph));
}

fn keyring() -> Keyring {
    Keyring::new(Path::new("key"), vec![Key::new([1; 32])])
}

/// Treats the input both as an encrypted datagram and as a decrypted payload.
fn datagram(bytes: &[u8]) {
    static SESSIONS: LazyLock<Mutex<DatagramSessions>> =
        LazyLock::new(|| Mutex::new(DatagramSessions::new(keyring(), [1; 32])));
    let mut sessions = SESSIONS.lock().expect("no panic");
    let from = ([10, 0, 0, 1], 7000).into();
    sessions.open(Time(0), from, bytes);
    while sessions.poll_output().is_some() {}
    let _ = decode_datagram(bytes);
}

/// Feeds the input to the handshake in three ways: from an unauthenticated client, after a valid
/// first message, and from an unauthenticated server.
fn handshake(bytes: &[u8]) {
    let pair = || {
        let (one, other) = UnixStream::pair().expect("sockets");
        let stream = |socket| TcpStream::from(OwnedFd::from(socket));
        (stream(one), stream(other))
    };
    let send = |mut stream: &TcpStream, bytes: &[u8]| {
        let _ = stream.write_all(bytes);
        let _ = stream.shutdown(Shutdown::Write);
    };
    let key = [1; 32];
    let pattern = "Noise_NNpsk0_25519_AESGCM_SHA256".parse().expect("valid");
    let builder = snow::Builder::new(pattern).psk(0, &key).expect("once");
    let mut first = [0; 48];
    let mut noise = builder.build_initiator().expect("complete");
    noise.write_message(&[], &mut first).expect("it fits");
    for prefix in [&[][..], &first] {
        let (remote, local) = pair();
        send(&remote, &[prefix, bytes].concat());
        let accepted = Channel::accept(&Arc::new(local), &keyring(), SECOND);
        assert!(accepted.is_err(), "an invalid handshake was accepted");
    }
    let (remote, local) = pair();
    send(&remote, bytes);
    assert!(Channel::connect(local, &keyring(), SECOND).is_err());
}

fn frame(mut bytes: &[u8]) {
    while let Ok(frame) = read_frame(&mut bytes) {
        if let Frame::Message(message) = frame {
            let _ = decode::<Hello>(&message);
            let _ = decode::<Request>(&message);
            let _ = decode::<Reply>(&message);
            let _ = decode::<PeerMessage>(&message);
            let _ = decode::<LogCommand>(&message);
            let _ = decode::<BlobRequest>(&message);
            let _ = decode::<BlobReply>(&message);
            let _ = decode::<MembershipRequest>(&message);
            let _ = decode::<MembershipReply>(&message);
        }
    }
}

fn frame_seeds() -> Vec<Vec<u8>> {
    let hello = Hello {
        version: PROTOCOL_VERSION,
        to: ([10, 0, 0, 1], 7000).into(),
        purpose: Purpose::Client,
    };
    let mut both = Vec::new();
    write_message(&mut both, &hello).expect("in memory");
    write_message(&mut both, &Request::from(ConnectionRequest::Stats)).expect("in memory");
    vec![both, encode(&hello)]
}

/// Treats the input as the records of one journal frame. The checksum is computed here, because the
/// fuzzer would never guess it.
fn log(bytes: &[u8]) {
    static DIRECTORY: LazyLock<tempfile::TempDir> =
        LazyLock::new(|| tempfile::tempdir().expect("temporary directory"));
    const HEADER: &[u8] = b"DLCLOG01";
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&(HEADER.len() as u64).to_le_bytes());
    hasher.update(bytes);
    let length = bytes.len() as u32;
    let checksum = hasher.finalize();
    let header = [length.to_le_bytes(), checksum.to_le_bytes()].concat();
    let file = [HEADER, b"\x01fr\x02", &header, bytes].concat();
    std::fs::write(DIRECTORY.path().join("log"), file).expect("written");
    let _ = Journal::open(DIRECTORY.path());
}

fn command_line(bytes: &[u8]) {
    if let Ok(line) = std::str::from_utf8(bytes) {
        let _ = command::parse_line(line);
    }
}

fn image_file(bytes: &[u8]) {
    static MANIFESTS: LazyLock<[Manifest; 2]> = LazyLock::new(|| {
        // This refuses large images, whose legitimate cost would hide that of a bomb.
        dlc_image::revoke_permits(std::thread::current().id());
        [LENET, RESNET50].map(|text| Manifest::parse(text, "net.toml").expect("valid"))
    });
    let _ = MANIFESTS[bytes.len() % 2].preprocess(bytes);
}

fn image_seeds() -> Vec<Vec<u8>> {
    let mut rng = Rng::new(1);
    let mut noise = |image: DynamicImage| {
        let mut pixels = image.to_rgb8();
        pixels.iter_mut().for_each(|byte| *byte = rng.next_u64() as u8);
        DynamicImage::from(pixels)
    };
    let color = noise(DynamicImage::new_rgb8(9, 7));
    let gray = DynamicImage::from(noise(DynamicImage::new_rgb8(9, 7)).to_luma8());
    let formats = [
        ImageFormat::Png,
        ImageFormat::Jpeg,
        ImageFormat::Bmp,
        ImageFormat::Tiff,
        ImageFormat::Pnm,
        ImageFormat::Tga,
    ];
    let encode = |(image, format): (&DynamicImage, ImageFormat)| {
        let mut bytes = Cursor::new(Vec::new());
        image.write_to(&mut bytes, format).expect("in memory");
        bytes.into_inner()
    };
    let all = [&color, &gray].into_iter().flat_map(|image| formats.map(|format| (image, format)));
    let jpeg_tiff = include_bytes!("../../data/fixtures/jpeg_ycbcr.tif").to_vec();
    all.chain([(&color, ImageFormat::Gif)]).map(encode).chain([jpeg_tiff]).collect()
}

fn load_labels(bytes: &[u8]) {
    let name = RelativePath(LABELS_FILE.as_bytes().into());
    drop(Labels::load(Arc::new(MemoryFile::new("/".into(), name, Arc::new(bytes.into())))));
}
