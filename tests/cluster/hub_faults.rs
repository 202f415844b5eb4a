//! Downloads from a hub that throttles, fails, hangs up or is down.

use std::collections::VecDeque;
use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;
use std::path::Path;
use std::process::Output;
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, SystemTime};

use test_support::onnx::{
    IMAGENET_SETTINGS, columns, external, file, graph, integer, integers, node, value,
};

use crate::custom_models::draw_bars;
use crate::standalone::{dlc, text};

const COMMIT: &str = "0123456789012345678901234567890123456789";
const NOWHERE: &str = "http://me:hunter2@127.0.0.1:9";

/// How the hub spoils one request for the content of the model.
#[derive(Clone, Copy)]
enum Fault {
    /// The response has this status and these headers.
    Status(&'static str),
    /// The connection ends after this many bytes of the body.
    Cut(usize),
    /// The response has the whole file, although a range was requested.
    IgnoredRange,
}

/// Serves `model.onnx` in any repository, with `faults` in its first downloads. Returns the hub's
/// URL, and the offsets that the downloads have asked for.
fn serve(faults: &[Fault]) -> (String, Receiver<usize>) {
    serve_files(vec![("model.onnx", columns(3, 4))], faults)
}

/// Serves `files` by their names, like [`serve`].
fn serve_files(files: Vec<(&'static str, Vec<u8>)>, faults: &[Fault]) -> (String, Receiver<usize>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let (sender, offsets) = channel();
    let mut faults = VecDeque::from(faults.to_vec());
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let lines = BufReader::new(&stream).lines().map_while(Result::ok);
            let request = Vec::from_iter(lines.take_while(|line| !line.is_empty()));
            let file = files.iter().find(|(name, _)| request[0].contains(&format!("/{name} ")));
            let (head, body) = match file {
                None if request[0].contains("/preprocessor_config.json ") => {
                    respond(IMAGENET_SETTINGS.as_bytes(), 0, Some(Fault::IgnoredRange))
                }
                None => ("404 Not Found".into(), &[][..]),
                Some(_) if request[0].starts_with("HEAD") => ("200 OK".into(), &[][..]),
                Some((_, content)) => {
                    let range = request.iter().find_map(|line| line.strip_prefix("range: bytes="));
                    let offset =
                        range.map_or(0, |range| range.trim_end_matches('-').parse().unwrap());
                    sender.send(offset).unwrap();
                    respond(content, offset, faults.pop_front())
                }
            };
            let head =
                format!("HTTP/1.1 {head}\r\nX-Repo-Commit: {COMMIT}\r\nConnection: close\r\n\r\n");
            let _ = stream.write_all(&[head.as_bytes(), body].concat());
        }
    });
    (url, offsets)
}

fn respond(model: &[u8], offset: usize, fault: Option<Fault>) -> (String, &[u8]) {
    let size = model.len();
    let (offset, end) = match fault {
        Some(Fault::Status(status)) => return (status.into(), &[]),
        Some(Fault::Cut(bytes)) => (offset, offset + bytes),
        Some(Fault::IgnoredRange) => (0, size),
        None => (offset, size),
    };
    let status = match offset {
        0 => "200 OK".into(),
        _ => format!("206 Part\r\nContent-Range: bytes {offset}-{}/{size}", size - 1),
    };
    (format!("{status}\r\nContent-Length: {}", size - offset), &model[offset..end])
}

fn infer(home: &Path, endpoint: &str, model: &str) -> Output {
    draw_bars(&home.join("bars"));
    let mut command = dlc(home, &["infer", model, "bars", "--task", "embedding", "--out", "-"]);
    command.arg("--json").env("HF_ENDPOINT", endpoint).env("HF_HUB_CACHE", home.join("hub"));
    command.env_remove("HF_HUB_OFFLINE").output().unwrap()
}

#[test]
fn a_download_survives_faults_and_requests_no_byte_twice() {
    use Fault::{Cut, IgnoredRange, Status};
    let throttled = Status("429 Slow Down\r\nRetry-After: 1");
    for (faults, expected) in [
        (&[Status("503 Down"), throttled, Cut(10), Cut(5)][..], &[0, 0, 0, 10, 15][..]),
        (&[Cut(10), IgnoredRange], &[0, 10]),
        // The hub's own header counts.
        (&[Status("429 No\r\nRateLimit: \"resolvers\";r=0;t=1\r\nRetry-After: 9999")], &[0, 0]),
        // Progress renews the retries.
        (&[Cut(1); 7], &[0, 1, 2, 3, 4, 5, 6, 7]),
    ] {
        let home = tempfile::tempdir().unwrap();
        let (hub, offsets) = serve(faults);
        let output = infer(home.path(), &hub, "some/bars:model.onnx");
        assert!(output.status.success(), "{output:?}");
        assert_eq!(Vec::from_iter(offsets.try_iter()), expected);
    }
}

#[test]
fn a_refusal_has_the_reason_of_the_hub() {
    for (status, expected) in [
        ("401 No\r\nX-Error-Message: It has expired", "refuses your token (It has expired)"),
        ("402 No\r\nX-Error-Message: No allowance", "(No allowance): check your account"),
        ("401 No\r\nX-Error-Code: RepoNotFound\r\nX-Error-Message: Invalid", "does not exist"),
    ] {
        let home = tempfile::tempdir().unwrap();
        fs::create_dir_all(home.path().join(".cache/huggingface")).unwrap();
        fs::write(home.path().join(".cache/huggingface/token"), "hf_test").unwrap();
        let (hub, _offsets) = serve(&[Fault::Status(status)]);
        let message = text(&infer(home.path(), &hub, "some/bars:model.onnx").stderr);
        assert!(message.contains(expected), "{message}");
    }
}

#[test]
fn the_next_command_resumes_a_download_that_has_failed() {
    let home = tempfile::tempdir().unwrap();
    let (hub, offsets) = serve(&[Fault::Cut(10), Fault::Status("429 No\r\nRetry-After: 9999")]);
    let failed = infer(home.path(), &hub, "some/bars:model.onnx");
    assert!(text(&failed.stderr).contains("returned 429"), "{failed:?}");
    let resumed = infer(home.path(), &hub, "some/bars:model.onnx");
    assert!(resumed.status.success(), "{resumed:?}");
    assert_eq!(Vec::from_iter(offsets.try_iter()), [0, 10, 10]);
}

#[test]
fn finished_files_wait_for_the_next_command_but_not_forever() {
    let weights = ["a", "b"].map(|name| external(name, &[4], &format!("{name}.data"), 0));
    let nodes = [
        node("ReduceMean", &["x"], &["mean"], &[integers("axes", &[1, 2]), integer("keepdims", 0)]),
        node("Sum", &["mean", "a", "b"], &["y"], &[]),
    ];
    let model = graph(&nodes, &weights, &[value("x", 1, &[1, 3, 4, 4])], &[value("y", 1, &[1, 4])]);
    let files = vec![("model.onnx", file(model)), ("a.data", vec![0; 16]), ("b.data", vec![0; 16])];
    // A request from the start has no range to ignore, so the first two files arrive whole.
    let refusal = Fault::Status("429 No\r\nRetry-After: 9999");
    let faults = [Fault::IgnoredRange, Fault::IgnoredRange, Fault::Cut(10), refusal, refusal];
    let (hub, offsets) = serve_files(files, &faults);
    let home = tempfile::tempdir().unwrap();
    let partial = home.path().join(".cache/dlc/partial");
    for expected in [&[0, 0, 0, 10][..], &[10]] {
        assert!(!infer(home.path(), &hub, "some/bars:model.onnx").status.success());
        assert_eq!(Vec::from_iter(offsets.try_iter()), expected);
    }
    let abandoned = fs::File::create(partial.join("abandoned")).unwrap();
    abandoned.set_modified(SystemTime::now() - Duration::from_secs(8 * 24 * 3_600)).unwrap();
    let resumed = infer(home.path(), &hub, "some/bars:model.onnx");
    assert!(resumed.status.success(), "{resumed:?}");
    assert_eq!(Vec::from_iter(offsets.try_iter()), [10]);
    assert_eq!(fs::read_dir(partial).unwrap().count(), 0);
}

#[test]
fn without_the_hub_only_a_complete_copy_in_the_cache_of_transformers_runs() {
    let home = tempfile::tempdir().unwrap();
    let repository = home.path().join("hub/models--some--bars");
    let snapshot = repository.join("snapshots").join(COMMIT);
    fs::create_dir_all(&snapshot).unwrap();
    fs::create_dir_all(repository.join("refs")).unwrap();
    fs::write(repository.join("refs/main"), COMMIT).unwrap();
    fs::write(snapshot.join("model.onnx"), columns(3, 4)).unwrap();
    let refusal = text(&infer(home.path(), NOWHERE, "some/bars").stderr);
    assert!(refusal.contains("127.0.0.1:9 is unreachable"), "{refusal}");
    assert!(!refusal.contains("hunter2") && !refusal.contains("Using commit"), "{refusal}");

    // These settings lack the normalization, which a file on the hub may have.
    fs::write(snapshot.join("config.json"), "{}").unwrap();
    fs::write(snapshot.join("preprocessor_config.json"), r#"{"size": 4}"#).unwrap();
    let refusal = text(&infer(home.path(), NOWHERE, "some/bars").stderr);
    assert!(refusal.contains("the Hugging Face cache is incomplete"), "{refusal}");

    let settings = r#"{"size": 4, "image_mean": [0, 0, 0], "image_std": [1, 1, 1]}"#;
    fs::write(snapshot.join("preprocessor_config.json"), settings).unwrap();
    for model in ["some/bars", &format!("some/bars@{COMMIT}")] {
        let output = infer(home.path(), NOWHERE, model);
        assert!(output.status.success(), "{output:?}");
        assert!(text(&output.stderr).contains("from the Hugging Face cache"), "{output:?}");
    }
}

/// Since version 1.32, `huggingface_hub` keeps a large file in a store that all repositories share.
/// In that store, the file's name has 64 digits, but is not the file's SHA-256 digest.
#[test]
fn a_cached_file_is_checked_by_the_name_of_its_repositorys_blob() {
    let home = tempfile::tempdir().unwrap();
    let repository = home.path().join("hub/models--some--bars");
    let snapshot = repository.join("snapshots").join(COMMIT);
    let store = home.path().join("hub/blobs/ab");
    for directory in [&snapshot, &store, &repository.join("blobs")] {
        fs::create_dir_all(directory).unwrap();
    }
    let settings = r#"{"size": 4, "image_mean": [0, 0, 0], "image_std": [1, 1, 1]}"#;
    fs::write(snapshot.join("config.json"), "{}").unwrap();
    fs::write(snapshot.join("preprocessor_config.json"), settings).unwrap();
    let shared = store.join("ab".repeat(32));
    fs::write(&shared, columns(3, 4)).unwrap();
    let digest =
        text(&std::process::Command::new("sha256sum").arg(&shared).output().unwrap().stdout);
    let blob = repository.join("blobs").join(&digest[..64]);
    std::os::unix::fs::symlink(&shared, &blob).unwrap();
    std::os::unix::fs::symlink(&blob, snapshot.join("model.onnx")).unwrap();
    let model = format!("some/bars@{COMMIT}");

    fs::write(&shared, columns(3, 5)).unwrap();
    let refusal = text(&infer(home.path(), NOWHERE, &model).stderr);
    assert!(refusal.contains(shared.to_str().unwrap()), "{refusal}");
    fs::write(&shared, columns(3, 4)).unwrap();
    let output = infer(home.path(), NOWHERE, &model);
    assert!(output.status.success(), "{output:?}");
}
