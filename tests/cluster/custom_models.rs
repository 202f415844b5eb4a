//! User-supplied ONNX models: importing, publishing and removing them, and fetching them from
//! Hugging Face.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, channel};

use image::{Rgb, RgbImage};
use test_support::onnx::{columns, save_model};
use test_support::{Cluster, TIMEOUT, dlc_command, wait_until, write_examples};

/// Writes four 4x4 images, each with a different bright column.
pub fn draw_bars(dir: &Path) {
    std::fs::create_dir_all(dir).unwrap();
    for column in 0..4 {
        let bright = |x| Rgb([if x == column { 200 } else { 9 }; 3]);
        let image = RgbImage::from_fn(4, 4, |x, _| bright(x));
        image.save(dir.join(format!("bar{column}.png"))).unwrap();
    }
}

/// Writes a model that predicts the brightest column, and a `config.json` with its labels.
fn write_model(dir: &Path, labels: &str) {
    std::fs::create_dir_all(dir).unwrap();
    save_model(dir.join("model.onnx"), columns(3, 4));
    let config = format!("{{\"id2label\": {labels}}}");
    std::fs::write(dir.join("config.json"), config).unwrap();
}

#[test]
fn an_onnx_file_is_published_on_its_first_use() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    draw_bars(&dir.join("bars"));
    write_model(&dir.join("first"), r#"{"0": "a", "1": "b", "2": "c", "3": "d"}"#);
    write_model(&dir.join("second"), r#"{"3": "z", "2": "y", "1": "x", "0": "w"}"#);
    let mut cluster = Cluster::with_nodes(dir, 3);
    let labels = |node: &str, model: &str, cluster: &Cluster| -> String {
        let rows = cluster.ok(node, &["infer", model, "bars", "--out", "-"]);
        let labels = rows.lines().skip(1).map(|row| row.split(',').nth(1).unwrap());
        labels.collect()
    };
    assert_eq!(labels("n1", "first/model.onnx", &cluster), "abcd");
    // A second model with the same file name gets another name, and does not replace the first.
    assert_eq!(labels("n2", "second/model.onnx", &cluster), "wxyz");
    assert_eq!(labels("n3", "first/model.onnx", &cluster), "abcd");
    assert_eq!(labels("n3", "second", &cluster), "wxyz");
    let names = |cluster: &Cluster| -> Vec<String> {
        let models = cluster.json("n1", &["models"])["models"].clone();
        let models = models.as_array().unwrap().clone();
        assert!(
            models.iter().all(|model| model["labels"] == 4 && model["bytes"].as_u64() > Some(50))
        );
        models.iter().map(|model| model["name"].as_str().unwrap().to_string()).collect()
    };
    assert_eq!(names(&cluster), ["model", "second"]);

    // A labels file that is added or changed later applies to the same model.
    save_model(dir.join("late.onnx"), columns(3, 4));
    assert_eq!(labels("n1", "late.onnx", &cluster), "0123");
    std::fs::write(dir.join("labels.txt"), "e\nf\ng\nh\n").unwrap();
    assert_eq!(labels("n2", "late", &cluster), "efgh");
    std::fs::write(dir.join("labels.txt"), "i\nj\nk\nl\n").unwrap();
    assert_eq!(labels("n2", "late.onnx", &cluster), "ijkl");
    assert_eq!(labels("n3", "late", &cluster), "ijkl");
    cluster.ok("n2", &["models", "remove", "late"]);

    draw_bars(&dir.join("many"));
    test_support::repeat_files(&dir.join("many/bar.png"), 4, 40);
    cluster.ok("n1", &["upload_data", "many/bar.png", "40"]);
    let submitted = cluster.json("n2", &["infer", "second/model.onnx", "bar.png", "3"]);
    let job = submitted["job"].as_u64().unwrap();
    cluster.wait_for_jobs("n1", TIMEOUT);
    let rows = cluster.result("n2", job);
    let expected = ["w", "x", "y", "z"].iter().cycle().take(40).enumerate();
    for (number, label) in expected {
        assert_eq!(rows[&format!("bar{number}.png")], Ok(label.to_string()));
    }

    // A published model survives the deletion of its SDFS files and a restart of all nodes.
    for file in cluster.json("n1", &["ls"])["files"].as_array().unwrap() {
        let name = file["file"].as_str().unwrap();
        if name.starts_with("models/") {
            cluster.ok("n1", &["delete", name]);
        }
    }
    cluster.kill_all(&["n1", "n2", "n3"]);
    cluster.start_nodes(3);
    std::fs::remove_dir_all(dir.join("cache")).ok();
    assert_eq!(labels("n3", "model", &cluster), "abcd");
    cluster.ok("n2", &["models", "remove", "model"]);
    assert_eq!(names(&cluster), ["second"]);
    let gone = cluster.refused("n1", &["infer", "model", "bar.png", "3"]);
    assert!(gone.contains("no model \"model\"") && gone.contains("second"), "{gone}");
}

#[test]
fn models_remove_deletes_no_file_outside_its_directory() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let cluster = Cluster::with_nodes(dir, 1);
    // This is where `../x/Cargo` leads from the directory of the user's probes.
    let victim = dir.join("kept/dlc/x/Cargo.toml");
    for directory in ["kept/dlc/models", "kept/dlc/x"] {
        std::fs::create_dir_all(dir.join(directory)).unwrap();
    }
    std::fs::write(&victim, "[package]").unwrap();
    // The control case shows that `models remove` does delete files in that directory.
    let saved = dir.join("kept/dlc/models/saved.toml");
    std::fs::write(&saved, "").unwrap();
    cluster.ok("n1", &["models", "remove", "saved"]);
    assert!(!saved.exists());
    for name in ["../x/Cargo", victim.with_extension("").to_str().unwrap()] {
        let output = cluster.dlc("n1", &["models", "remove", name]);
        assert!(victim.exists(), "{name}: {output:?}");
        assert!(output.status == 1 && output.stderr.contains("model name"), "{output:?}");
    }
}

#[test]
fn importing_and_removing_a_model_leave_the_users_sdfs_files_alone() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    draw_bars(&dir.join("bars"));
    let cluster = Cluster::sharing(dir, "bars");
    for name in ["models/mine.onnx", "models/mine.onnx", "models/mine.toml"] {
        cluster.ok("n1", &["put", "bars/bar0.png", name]);
    }
    let files = || cluster.json("n1", &["ls"])["files"].as_array().unwrap().clone();
    let before = files();
    let infer = ["infer", "mine.onnx", "bars", "--out", "-"];
    // This passes the client's checks, and fails on the node: the model has four outputs.
    save_model(dir.join("mine.onnx"), columns(3, 4));
    std::fs::write(dir.join("labels.txt"), "a\nb\nc\n").unwrap();
    let error = cluster.refused("n1", &infer);
    assert!(error.contains("has 3 labels, but its output \"columns\" has 4"), "{error}");
    assert_eq!(files(), before, "a failed import leaves nothing, and deletes nothing else");

    std::fs::write(dir.join("labels.txt"), "a\nb\nc\nd\n").unwrap();
    cluster.ok("n1", &infer);
    cluster.ok("n1", &["delete", "0.csv"]);
    let published = files();
    // This import shares its weights with the published model.
    std::fs::write(dir.join("labels.txt"), "a\nb\nc\n").unwrap();
    cluster.refused("n1", &infer);
    assert_eq!(files(), published);
    assert_eq!(published.len(), before.len() + 2);
    let model_file = published.iter().find(|file| !before.contains(file)).unwrap();
    let error = cluster.refused("n1", &["put", "labels.txt", model_file["file"].as_str().unwrap()]);
    assert!(error.contains("is reserved"), "{error}");

    // Publishing it with other labels replaces the manifest, and removing it frees the disk.
    std::fs::write(dir.join("labels.txt"), "e\nf\ng\nh\n").unwrap();
    cluster.ok("n1", &infer);
    cluster.ok("n1", &["delete", "1.csv"]);
    wait_until("the old manifest is deleted", TIMEOUT, || files().len() == published.len());
    assert_ne!(files(), published);
    cluster.ok("n1", &["models", "remove", "mine"]);
    cluster.wait_for_replicas(3);
    assert_eq!(files(), before);
    let versions = cluster.json("n1", &["get-versions", "models/mine.onnx", "5", "copy"]);
    assert_eq!(versions["versions"].as_array().unwrap().len(), 2);
}

#[test]
fn a_directory_of_examples_trains_a_model() {
    if !test_support::models::has_pretrained_resnet() {
        return test_support::skipped(
            "the pretrained ResNet-50 is missing; `make models` fetches it",
        );
    }
    let dir = tempfile::tempdir().unwrap();
    let at = |name: &str| dir.path().join(name);
    let cluster = Cluster::with_nodes(dir.path(), 1);
    write_examples("sunflowers", 10, &at("my flowers/big yellow"));
    let alone = cluster.refused("n1", &["train", "mine", "my flowers"]);
    assert!(alone.contains("at least 2"), "{alone}");
    write_examples("roses", 10, &at("my flowers/red"));
    std::fs::write(at("my flowers/red/notes.txt"), "smell good").unwrap();
    let taken = cluster.refused("n1", &["train", "imagenet", "my flowers"]);
    assert!(taken.contains("is the name of a built-in model"), "{taken}");
    let trained = cluster.json("n1", &["train", "mine", "my flowers"]);
    assert_eq!(trained["labels"], serde_json::json!(["big yellow", "red"]));
    assert_eq!(trained["images"], 20);
    assert!(trained["accuracy"].as_f64().unwrap() > 0.8, "{trained}");
    write_examples("roses", 20, &at("new"));
    let rows = cluster.ok("n1", &["infer", "mine", "new", "--out", "-"]);
    let correct = rows.lines().filter(|row| row.contains(",red,")).count();
    assert!(correct >= 19, "{rows}");
}

#[test]
fn any_model_can_be_the_backbone_of_a_probe() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    draw_bars(&dir.join("bars"));
    for (class, column) in [("left", 0), ("right", 3)] {
        std::fs::create_dir_all(dir.join("sides").join(class)).unwrap();
        for shade in 150..156 {
            let bright = |x| Rgb([if x == column { shade } else { 9 }; 3]);
            let image = RgbImage::from_fn(4, 4, |x, _| bright(x));
            image.save(dir.join(format!("sides/{class}/{shade}.png"))).unwrap();
        }
    }
    save_model(dir.join("columns.onnx"), columns(3, 4));
    let labels = |cluster: &Cluster, model: &str| -> Vec<String> {
        let args = ["infer", model, "./bars/bar{0,3}.png", "--out", "-"];
        let output = test_support::dlc(cluster.nodes["n1"].addr, dir, &args);
        assert_eq!(output.status, 0, "{output:?}");
        output.stdout.lines().skip(1).map(|row| row.split(',').nth(1).unwrap().into()).collect()
    };
    // One backbone runs in ONNX Runtime, and one in libtorch.
    let probes = [("on-onnx", "columns.onnx"), ("on-torch", "lenet")];
    let cluster = Cluster::with_nodes(dir, 1);
    for (probe, backbone) in probes {
        let trained = cluster.json("n1", &["train", probe, "sides", "--model", backbone]);
        assert_eq!(trained["accuracy"], 1.0, "{trained}");
        assert_eq!(labels(&cluster, probe), ["left", "right"]);
    }
    let models = cluster.ok("n1", &["models"]);
    assert!(!models.contains("-backbone-"), "the model without a crop is temporary: {models}");
    check_that_retraining_asks(&cluster);
    // On another cluster, the first use publishes each probe with its backbone.
    let cluster = Cluster::with_nodes(&dir.join("other"), 1);
    for (probe, _) in probes {
        assert_eq!(labels(&cluster, probe), ["left", "right"]);
    }
}

/// Swaps the two classes in `sides`, and trains the probe `on-onnx` on them again.
fn check_that_retraining_asks(cluster: &Cluster) {
    let at = |name: &str| cluster.dir.join(name);
    std::fs::create_dir(at("swapped")).unwrap();
    std::os::unix::fs::symlink(at("sides/left"), at("swapped/right")).unwrap();
    std::os::unix::fs::symlink(at("sides/right"), at("swapped/left")).unwrap();
    for (answer, directory, status, label) in [
        ("n\n", "swapped", 1, ",left,"),
        ("y\n", "swapped", 0, ",right,"),
        ("\n", "sides", 1, ",right,"),
        ("", "sides", 0, ",left,"),
    ] {
        std::fs::write(at("answer"), answer).unwrap();
        let train = ["train", "on-onnx", directory, "--model", "columns.onnx"];
        let mut dlc = dlc_command(cluster.nodes["n1"].addr, &cluster.dir, &train);
        let output = dlc.stdin(std::fs::File::open(at("answer")).unwrap()).output().unwrap();
        assert_eq!(output.status.code(), Some(status), "{answer:?}: {output:?}");
        let rows = cluster.ok("n1", &["infer", "on-onnx", "./bars/bar0.png", "--out", "-"]);
        assert!(rows.contains(label), "{answer:?}: {rows}");
    }
}

/// Serves the repositories in `directory` like huggingface.co, and returns the URL. Downloads from
/// the owner `cut` are truncated, models from `huge` claim 30 GB, and `gated` refuses all.
/// The files `COMMIT` and `FILE.head` override the commit, and the status and headers of FILE.
pub fn serve_hub(directory: PathBuf) -> String {
    serve_recording_hub(directory).0
}

/// Serves a hub like [`serve_hub`]. Also returns the first line of each request.
pub fn serve_recording_hub(directory: PathBuf) -> (String, Receiver<String>) {
    const COMMIT: &str = "0123456789012345678901234567890123456789";
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let addr = listener.local_addr().unwrap();
    let (sender, requests) = channel();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let lines = BufReader::new(&stream).lines().map_while(Result::ok);
            let request: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
            let path = request[0].split(' ').nth(1).unwrap().to_string();
            let _ = sender.send(request[0].clone());
            let read = |name: &str| std::fs::read_to_string(directory.join(name));
            let commit = read("COMMIT").unwrap_or(COMMIT.into());
            let file = path[1..].replace(&commit, "main").replace("/resolve/main", "");
            let found = read(&format!("{file}.head")).unwrap_or("200 OK".into());
            let (status, body) = match std::fs::read(directory.join(file)) {
                _ if path.starts_with("/gated") => ("401 No\r\nX-Error-Code: GatedRepo", vec![]),
                Ok(body) => (&found[..], body),
                Err(_) => ("404 Not Found", Vec::new()),
            };
            let length = body.len() + usize::from(path.starts_with("/cut") && !body.is_empty());
            let is_huge = path.starts_with("/huge") && path.ends_with(".onnx");
            let length = if is_huge { 30 << 30 } else { length };
            let head = format!(
                "HTTP/1.1 {status}\r\nContent-Length: {length}\r\nX-Repo-Commit: {commit}\r\n\
                 Connection: close\r\n\r\n"
            );
            let _ = stream.write_all(&[head.as_bytes(), &body].concat());
        }
    });
    (format!("http://{addr}"), requests)
}

#[test]
fn a_model_is_fetched_by_name_from_hugging_face() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    draw_bars(&dir.join("bars"));
    for owner in ["some", "cut", "huge"] {
        let repository = dir.join("hub").join(owner).join("bars");
        let labels = r#"{"0": "a", "1": "b", "2": "c", "3": "d"}"#;
        write_model(&repository.join("onnx"), labels);
        std::fs::rename(repository.join("onnx/config.json"), repository.join("config.json"))
            .unwrap();
    }
    let cluster = Cluster::with_nodes(dir, 1);
    let infer = |endpoint: &str, model: &str| {
        let args = ["infer", model, "bars", "--out", "-"];
        let mut command = dlc_command(cluster.nodes["n1"].addr, dir, &args);
        let output = command.env("HF_ENDPOINT", endpoint).output().unwrap();
        let text = |bytes| String::from_utf8(bytes).unwrap();
        (text(output.stdout), text(output.stderr))
    };
    let hub = serve_hub(dir.join("hub"));
    let nowhere = "http://127.0.0.1:9";
    for (endpoint, model, expected) in [
        (&hub[..], "some/other", "no file onnx/model.onnx"),
        (&hub[..], "cut/bars", "the download was interrupted"),
        (&hub[..], "huge/bars", "the limit is 16 GB"),
        (nowhere, "some/bars", "is unreachable"),
    ] {
        let (rows, error) = infer(endpoint, model);
        assert!(rows.is_empty() && error.contains(expected), "{model}: {rows}{error}");
        let is_progress = |line: &str| line.contains("retrying") || line.starts_with("download: ");
        assert_eq!(error.lines().filter(|line| !is_progress(line)).count(), 1, "{error}");
    }
    let (rows, notice) = infer(&hub, "some/bars");
    assert!(rows.starts_with("file,label,confidence,error\nbar0.png,a,"), "{rows}{notice}");
    assert_eq!(rows.lines().count(), 5, "{rows}");
    assert_eq!(cluster.json("n1", &["models"])["models"][0]["name"], "bars");
    // The model is now published, so the hub is no longer needed.
    assert_eq!(infer(nowhere, "some/bars").0, rows);
}

#[test]
fn the_task_of_one_job_does_not_become_that_of_a_repository() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    draw_bars(&dir.join("bars"));
    // Two labels do not fit the four outputs, so dlc cannot infer the task from the files.
    let repository = dir.join("hub/some/bars");
    write_model(&repository.join("onnx"), r#"{"0": "a", "1": "b"}"#);
    std::fs::rename(repository.join("onnx/config.json"), repository.join("config.json")).unwrap();
    let hub = serve_hub(dir.join("hub"));
    let cluster = Cluster::with_nodes(dir, 1);
    let infer = |options: &[&str]| {
        let args = ["--json", "infer", "some/bars", "bars", "--out", "-"];
        let mut command = dlc_command(cluster.nodes["n1"].addr, dir, &args);
        command.args(options).env("HF_ENDPOINT", &hub).output().unwrap()
    };
    let chosen = infer(&["--task", "embedding"]);
    assert!(chosen.status.success(), "{chosen:?}");
    assert_ne!(infer(&[]).stdout, chosen.stdout);
}
