//! `infer` on local images that no node shares. The simulator covers clients that die at each step.

use std::fs;
use std::io::Write as _;
use std::path::Path;
use std::process::Stdio;

use dlc_client::{Client, ClientError, jobs};
use dlc_messages::client::Refusal;
use dlc_messages::datasets::TEMPORARY_TTL;
use dlc_types::job::{JobSpec, SinkSpec};
use dlc_types::model::ModelKey;
use dlc_types::parts::PartsSpec;
use dlc_types::{Digest, ModelName};
use image::{Rgb, RgbImage};
use test_support::onnx::{columns, save_model};
use test_support::{Cluster, TIMEOUT, dlc_command, keyring, wait_until};

/// Starts a node that shares `shared`. The directory `local` has the same files.
fn start(dir: &Path) -> Cluster {
    save_model(dir.join("net.onnx"), columns(3, 4));
    for root in ["shared", "local"].map(|name| dir.join(name)) {
        for (class, name) in [(0, "0/1.png"), (0, "0/line\nbreak.png"), (1, "1/2.png")] {
            fs::create_dir_all(root.join(class.to_string())).unwrap();
            let pixel = |x, _| Rgb([if x == class { 255 } else { 0 }; 3]);
            RgbImage::from_fn(4, 4, pixel).save(root.join(name)).unwrap();
        }
        fs::write(root.join("1/damaged.png"), "text").unwrap();
        fs::write(root.join("1/notes.txt"), "text").unwrap();
    }
    let mut cluster = Cluster::without_models(dir);
    let share = dir.join("shared").display().to_string();
    cluster.start_with("n1", &["--join", "--share", &share, "--writable", &share]).unwrap();
    cluster.wait_for_voters();
    cluster
}

fn has_upload(cluster: &Cluster) -> bool {
    ["datasets", "ls"].iter().any(|command| cluster.ok("n1", &[command]).contains("dlc-temporary"))
}

#[test]
fn uploaded_images_get_the_rows_that_they_get_in_place() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let cluster = start(dir);
    let infer = |dataset: String| {
        let output = cluster.dlc("n1", &["--json", "infer", "net.onnx", &dataset]);
        assert_eq!(
            output.stderr.contains("uploading"),
            dataset.starts_with("local"),
            "{}",
            output.stderr
        );
        let submitted: serde_json::Value = serde_json::from_str(&output.stdout).unwrap();
        let job = &submitted["job"].to_string();
        let summary = cluster.dlc("n1", &["--json", "wait", job]).stdout;
        let summary: serde_json::Value = serde_json::from_str(&summary).unwrap();
        cluster.ok("n1", &["results", job, "o.csv"]);
        let correct = cluster.json("n1", &["evaluate", job])["correct"].take();
        (fs::read_to_string(dir.join("o.csv")).unwrap(), summary["omissions"].clone(), correct)
    };
    for glob in ["", "/*/[1d]*.png"] {
        assert_eq!(infer(format!("local{glob}")), infer(format!("shared{glob}")));
    }

    cluster.ok("n1", &["evaluate", "0", "--report", "page.html"]);
    assert!(fs::read_to_string(dir.join("page.html")).unwrap().contains("data:image/jpeg"));

    std::os::unix::fs::symlink("nowhere", dir.join("local/1/broken.png")).unwrap();
    assert_eq!(cluster.json("n1", &["infer", "net", "local"])["job"], 4);
    let notices = cluster.dlc("n1", &["wait", "4"]).stderr;
    assert!(notices.contains("2 error rows") && notices.contains("notes.txt"), "{notices}");
    cluster.ok("n1", &["results", "4", "o.csv"]);
    let rows = fs::read_to_string(dir.join("o.csv")).unwrap();
    let row = rows.lines().find(|row| row.starts_with("1/broken.png")).unwrap();
    assert!(row.contains("broken symbolic link"), "{row}");

    fs::write(dir.join("secret"), "a password").unwrap();
    for list in ["local/list.txt", "local/list.parquet"] {
        std::os::unix::fs::symlink("../secret", dir.join(list)).unwrap();
        let refusal = cluster.refused("n1", &["infer", "net", list]);
        assert!(refusal.contains("is not uploaded"), "{refusal}");
    }

    let parts = cluster.refused("n1", &["infer", "net", "local", "--out", "shared/table/"]);
    assert!(parts.contains("no live node shares"), "{parts}");
    fs::File::create(dir.join("local/sparse.png")).unwrap().set_len(1_000_000_000).unwrap();
    let large = cluster.refused("n1", &["infer", "net", "local"]);
    for advice in ["--share", "upload_data", "--node private"] {
        assert!(large.contains(advice), "{large}");
    }
    assert!(!has_upload(&cluster));
}

#[test]
fn the_command_and_the_coordinator_refuse_a_table_of_uploaded_images() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = start(dir.path());
    cluster.ok("n1", &["upload_data", "local/1", "--name", "stored"]);
    let root = dir.path().join("shared/table").display().to_string();
    let mut client = Client::new(cluster.nodes["n1"].addr, keyring());
    for dataset in ["stored", "stored/*.png"] {
        let refusal =
            cluster.refused("n1", &["infer", "net.onnx", dataset, "--out", "shared/table/"]);
        assert!(refusal.contains("is uploaded") && refusal.contains("--share"), "{refusal}");

        let model = ModelKey::new(ModelName::new("net").unwrap(), Digest::of(b""));
        let sink = SinkSpec::Parts(PartsSpec { root: root.clone(), ..PartsSpec::default() }.into());
        let spec = JobSpec { sink, ..JobSpec::new(model, dataset) };
        let refusal = jobs::submit(&mut client, spec).unwrap_err();
        assert!(matches!(refusal, ClientError::Refused(Refusal::TableOfUpload(_))), "{refusal}");
    }
    assert!(!Path::new(&root).exists());
}

#[test]
fn the_upload_of_a_killed_client_expires() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let cluster = start(dir);
    for number in 0..900 {
        let mut file = fs::File::create(dir.join(format!("local/sparse-{number}.png"))).unwrap();
        // Only what begins like an image is uploaded.
        file.write_all(b"\x89PNG\r\n\x1a\n").unwrap();
        file.set_len(1_000_000).unwrap();
    }
    let mut command = dlc_command(cluster.nodes["n1"].addr, dir, &["infer", "net.onnx", "local"]);
    let mut client = command.stderr(Stdio::null()).spawn().unwrap();
    wait_until("some images are stored", TIMEOUT, || cluster.ok("n1", &["ls"]).contains("sparse"));
    client.kill().unwrap();
    client.wait().unwrap();
    assert!(cluster.finished_queries("n1").is_empty(), "the upload has finished");
    wait_until("the upload expires", TEMPORARY_TTL + TIMEOUT, || !has_upload(&cluster));
    wait_until("only the model's files remain", TIMEOUT, || cluster.blobs("n1").len() == 2);
}
