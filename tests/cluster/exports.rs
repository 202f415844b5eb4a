//! Export on first use, with a shell script in place of Python. `make test SUITE=models` has the
//! real one.
//!
//! The script talks to the tests through files, so it runs with `DLC_SANDBOX=off`.
//! `tests/python/test_untrusted_models.py` tests the exporter's sandbox.

use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use dlc_client::{Client, registry};
use dlc_datasets::RecordedModel;
use dlc_types::model::ModelIdentity;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use tempfile::TempDir;
use test_support::onnx::{file, graph, integer, integers, node, value};
use test_support::{Cluster, TIMEOUT, dlc_command, wait_until};

use crate::custom_models::{draw_bars, serve_hub, serve_recording_hub};
use crate::dashboard::start;
use crate::http_jobs::call;

/// A script that stands in for the exporter. It records its process id, waits while the file `hold`
/// exists, and copies the prepared files to the output.
const EXPORTER: &str = r#"#!/bin/sh
cd "$(dirname "$0")"
echo $$ >>calls
while [ -e hold ]; do sleep 0.05; done
if [ -e greedy ]; then exec python3 -c 'import time; b = b"x" * (3 << 30); time.sleep(600)'; fi
if [ -e crash ]; then echo Traceback >&2; echo 'failed: KeyError'; exit 1; fi
ls "$4" >visible
cp prepared/* "$5"
"#;
const DESCRIPTION: &str = "prepared/description.json";
const NOWHERE: &str = "http://127.0.0.1:9";

/// A node, a user's cache, and the checkpoint `hub/some/bars`, whose export finds bright columns.
struct Fixture {
    cluster: Cluster,
    directory: TempDir,
}

impl Fixture {
    /// Creates the fixture, with an exported model whose output is named `output`.
    fn new(output: &str) -> Fixture {
        let directory = tempfile::tempdir().unwrap();
        let fixture = Fixture { cluster: Cluster::with_nodes(directory.path(), 1), directory };
        draw_bars(&fixture.path("bars"));
        fixture.write("python", EXPORTER);
        fs::set_permissions(fixture.path("python"), fs::Permissions::from_mode(0o755)).unwrap();
        fixture.write_checkpoint("bars", json!({"architectures": ["BarsForImageClassification"]}));
        fixture.prepare_export(output);
        fixture
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn write(&self, name: &str, content: impl AsRef<[u8]>) {
        fs::create_dir_all(self.path(name).parent().unwrap()).unwrap();
        fs::write(self.path(name), content).unwrap();
    }

    fn write_checkpoint(&self, name: &str, config: Value) {
        self.write(&format!("hub/some/{name}/config.json"), config.to_string());
        self.write(&format!("hub/some/{name}/preprocessor_config.json"), "{}");
        self.write(&format!("hub/some/{name}/model.safetensors"), "weights");
    }

    fn prepare_export(&self, output: &str) {
        let means = [integers("axes", &[1, 2]), integer("keepdims", 0)];
        let model = graph(
            &[node("ReduceMean", &["image"], &[output], &means)],
            &[],
            &[value("image", 1, &[-1, 3, 4, 4])],
            &[value(output, 1, &[-1, 4])],
        );
        self.write("prepared/model.onnx", file(model));
        self.write("prepared/test.png", fs::read(self.path("bars/bar0.png")).unwrap());
        let row = [200.0f32, 9.0, 9.0, 9.0].map(|level| (level / 255.0).to_le_bytes()).concat();
        self.write("prepared/test.f32", row.repeat(12));
        self.write("prepared/output.f32", row);
        let mut description = json!({
            "input": {"channels": 3, "height": 4, "width": 4, "steps": [{"resize": {"to": [4, 4]}}]},
            "mean": [0, 0, 0], "std": [1, 1, 1], "summary": "images resized to 4x4",
            "task": "embedding", "text_activation": "sigmoid",
            "outputs": [{"name": output, "role": "embedding", "shape": [4]}],
            "samples": [{
                "image": "test.png", "tensor": "test.f32", "shape": [3, 4, 4],
                "outputs": {output: "output.f32"},
            }],
        });
        if output == "logits" {
            let classes = [("a", 0.413), ("b", 0.196), ("c", 0.196), ("d", 0.196)];
            let class = |(label, confidence)| json!({"label": label, "confidence": confidence});
            description["samples"][0]["predictions"] = json!(classes.map(class));
            description["labels"] = json!(classes.map(|(label, _)| label));
            description["task"] = json!("classification");
            description["outputs"][0]["role"] = json!("scores");
            description["text_activation"] = Value::Null;
        }
        self.write(DESCRIPTION, description.to_string());
    }

    fn infer(&self, model: &str, endpoint: &str) -> Command {
        self.command(&["infer", model, "bars", "--out", "-"], endpoint)
    }

    fn command(&self, arguments: &[&str], endpoint: &str) -> Command {
        let node = self.cluster.nodes["n1"].addr;
        let mut command = dlc_command(node, self.directory.path(), arguments);
        command.env("DLC_PYTHON", "./python").env("XDG_CACHE_HOME", self.path("cache"));
        command.env("DLC_SANDBOX", "off");
        command.env("HF_ENDPOINT", endpoint).env("HF_HOME", self.path("huggingface"));
        command.env_remove("HF_HUB_OFFLINE").stdout(Stdio::piped()).stderr(Stdio::piped());
        command
    }

    /// Publishes `model`, whose name must be `name`, removes it again, and returns its identity.
    fn identity(&self, model: &str, name: &str, endpoint: &str) -> ModelIdentity {
        let output = self.infer(model, endpoint).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        let mut client = Client::new(self.cluster.nodes["n1"].addr, test_support::keyring());
        let published = registry::find(&mut client, name).unwrap();
        let identity = registry::identify(&mut client, &published).unwrap();
        self.cluster.ok("n1", &["models", "remove", name]);
        identity
    }

    /// Returns the process ids of the exporter's runs so far.
    fn calls(&self) -> Vec<String> {
        let calls = fs::read_to_string(self.path("calls")).unwrap_or_default();
        calls.lines().map(String::from).collect()
    }

    fn cached_exports(&self) -> Vec<PathBuf> {
        let entries = fs::read_dir(self.path("cache/dlc/export/exports")).into_iter().flatten();
        entries.map(|entry| entry.unwrap().path()).filter(|path| path.is_dir()).collect()
    }
}

/// Returns the concatenated labels of all rows, and the command's stderr.
fn labels(output: Output) -> (String, String) {
    let rows = String::from_utf8(output.stdout).unwrap();
    let labels = rows.lines().skip(1).map(|row| row.split(',').nth(1).unwrap());
    (labels.collect(), String::from_utf8(output.stderr).unwrap())
}

#[track_caller]
fn expect_bars(command: &mut Command) -> String {
    let (labels, messages) = labels(command.output().unwrap());
    assert_eq!(labels, "abcd", "{messages}");
    messages
}

#[track_caller]
fn expect_refusal(command: &mut Command, expected: &str) -> String {
    let output = command.output().unwrap();
    assert_eq!(output.status.code(), Some(1));
    let (labels, messages) = labels(output);
    let last_line = messages.lines().last().unwrap();
    assert!(labels.is_empty() && last_line.contains(expected), "{messages}");
    messages
}

#[test]
fn a_hub_model_is_exported_once_and_then_needs_no_network() {
    let fixture = Fixture::new("logits");
    let hub = serve_hub(fixture.path("hub"));
    expect_refusal(fixture.infer("some/bars", &hub).env("HF_HUB_OFFLINE", "1"), "OFFLINE");
    let messages = expect_bars(&mut fixture.infer("some/bars", &hub));
    assert!(messages.contains("agrees with the original on 1 test images"), "{messages}");
    let step = "exporting some/bars, step 1 of 5: loading the model in Python (TIME so far)";
    assert!(crate::transcript::mask_measurements(&messages).contains(step), "{messages}");
    fixture.cluster.ok("n1", &["models", "remove", "bars"]);
    expect_bars(&mut fixture.infer("some/bars", NOWHERE));
    assert_eq!(fixture.calls().len(), 1);

    // A damaged export is made again.
    fixture.cluster.ok("n1", &["models", "remove", "bars"]);
    let export = fixture.cached_exports()[0].join("bars.onnx");
    fs::write(&export, vec![0; export.metadata().unwrap().len() as usize]).unwrap();
    expect_bars(&mut fixture.infer("some/bars", &hub));
    // A directory is exported again only if it has changed.
    expect_bars(&mut fixture.infer("hub/some/bars", NOWHERE));
    expect_bars(&mut fixture.infer("./hub/some/bars/", NOWHERE));
    assert_eq!(fixture.calls().len(), 3);
    fixture.write("hub/some/bars/model.safetensors", "trained");
    expect_bars(&mut fixture.infer("hub/some/bars", NOWHERE));
    assert_eq!(fixture.calls().len(), 4);
}

#[test]
fn an_interrupted_or_concurrent_export_leaves_nothing_broken() {
    let fixture = Fixture::new("logits");
    fixture.write_checkpoint("other", json!({}));
    fixture.write("hold", "");
    let start = |model| {
        let earlier = fixture.calls().len();
        let command = fixture.infer(model, NOWHERE).spawn().unwrap();
        wait_until("the exporter runs", TIMEOUT, || fixture.calls().len() > earlier);
        command
    };
    for (signal, status, abandoned) in [(Signal::INT, Some(130), 0), (Signal::KILL, None, 1)] {
        let mut command = start("hub/some/other");
        kill_process(Pid::from_child(&command), signal).unwrap();
        assert_eq!(command.wait().unwrap().code(), status);
        // A process that has ended has no executable, even before it is reaped.
        let exporter = Path::new("/proc").join(fixture.calls().last().unwrap()).join("exe");
        wait_until("the exporter has ended", TIMEOUT, || !exporter.exists());
        assert_eq!(fixture.cached_exports().len(), abandoned);
    }

    let first = start("hub/some/bars");
    let log = fs::File::create(fixture.path("second.log")).unwrap();
    let second = fixture.infer("hub/some/bars", NOWHERE).stderr(log).spawn().unwrap();
    wait_until("the second command waits", TIMEOUT, || {
        fs::read_to_string(fixture.path("second.log")).unwrap().contains("waiting for another")
    });
    fs::remove_file(fixture.path("hold")).unwrap();
    for command in [first, second] {
        assert_eq!(labels(command.wait_with_output().unwrap()).0, "abcd");
    }
    assert_eq!((fixture.calls().len(), fixture.cached_exports().len()), (3, 1));
}

#[test]
fn an_exporter_that_takes_too_much_memory_is_ended() {
    let fixture = Fixture::new("logits");
    fixture.write("greedy", "");
    let output = fixture.infer("hub/some/bars", NOWHERE).output().unwrap();
    let message = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{message}");
    assert!(message.starts_with("hub/some/bars needs Python, because dlc ships no"), "{message}");
    assert!(message.contains("GB of memory, which is too much"), "{message}");
}

#[test]
fn an_export_that_differs_from_the_original_is_refused() {
    let fixture = Fixture::new("logits");
    let description = fs::read_to_string(fixture.path(DESCRIPTION)).unwrap();
    let crop = r#""to":[6,6]},"window":{"size":{"pixels":[4,4]}"#;
    for (name, content, expected) in [
        (DESCRIPTION, &description.replace(r#""to":[4,4]"#, crop)[..], "its preprocessing"),
        ("prepared/output.f32", "sixteen bytes...", "the output logits"),
        (DESCRIPTION, &description.replace(r#"["a","b""#, r#"["b","a""#), "a confidence differs"),
        ("crash", "", "the exporter failed (KeyError): see "),
    ] {
        fixture.prepare_export("logits");
        fixture.write(name, content);
        let messages = expect_refusal(&mut fixture.infer("hub/some/bars", NOWHERE), expected);
        assert!(!messages.contains("Traceback") && fixture.cached_exports().is_empty());
    }
    let log = fs::read_to_string(fixture.path("cache/dlc/export/logs/bars.log")).unwrap();
    assert_eq!(log, "Traceback\n");
    assert_eq!(fixture.cluster.json("n1", &["models"])["models"], json!([]));
}

#[test]
fn an_unsupported_model_gets_one_sentence_without_python() {
    let fixture = Fixture::new("logits");
    fixture.write_checkpoint("remote", json!({"auto_map": {"AutoModel": "code.Model"}}));
    fixture.write_checkpoint("masks", json!({"architectures": ["DetrForSegmentation"]}));
    fixture.write("hub/some/text/config.json", r#"{"architectures": ["BertModel"]}"#);
    fixture.write("hub/some/text/model.safetensors", "");
    // The adapter of a repository must not choose one of the user's own checkpoints.
    let base = json!({"base_model_name_or_path": fixture.path("hub/some/bars")});
    fixture.write("hub/some/lora/adapter_config.json", base.to_string());
    fixture.write("hub/some/lora/adapter_model.safetensors", "");
    fixture.write("lora/adapter_config.json", r#"{"base_model_name_or_path": "gone"}"#);
    fixture.write("lora/adapter_model.bin", "");
    fixture.write("weights.pt", "");
    let hub = serve_hub(fixture.path("hub"));
    for (model, expected) in [
        ("some/remote", "remote code"),
        ("hub/some/remote", "remote code"),
        ("some/masks", "DetrForSegmentation is not supported"),
        ("some/text", "choose a model for images"),
        ("./lora", "its base model \"gone\""),
        ("gated/bars", "is gated"),
        ("weights.pt", "torch.onnx.export"),
        ("./bars", "no model.onnx"),
    ] {
        let messages = expect_refusal(&mut fixture.infer(model, &hub), expected);
        assert_eq!(messages.lines().count(), 1, "{messages}");
    }
    expect_refusal(&mut fixture.infer("some/lora", &hub), "only an adapter");
    assert!(fixture.calls().is_empty());
}

#[test]
fn the_exporter_gets_the_files_that_each_library_would_load() {
    let fixture = Fixture::new("logits");
    let index = json!({"weight_map": {"a": "part-1.bin"}}).to_string();
    for (name, content) in [
        ("bars/pytorch_model.bin", "unused"),
        ("pickle/config.json", r#"{"architecture": "resnet18"}"#),
        ("pickle/pytorch_model.bin.index.json", &index),
        ("pickle/part-1.bin", "a pickle of PyTorch 1.5"),
        ("pickle/training_args.bin", ""),
        ("clip/open_clip_config.json", "{}"),
        ("clip/open_clip_model.safetensors", ""),
        ("clip/open_clip_pytorch_model.bin", ""),
        ("lora/adapter_config.json", r#"{"base_model_name_or_path": "some/bars"}"#),
        ("lora/adapter_model.safetensors", ""),
    ] {
        fixture.write(&format!("hub/some/{name}"), content);
    }
    let hub = serve_hub(fixture.path("hub"));
    for (name, files) in [
        ("pickle", "config.json part-1.bin pytorch_model.bin.index.json"),
        ("clip", "open_clip_config.json open_clip_model.safetensors"),
        ("lora", "adapter config.json model.safetensors preprocessor_config.json"),
    ] {
        for model in [format!("some/{name}"), format!("hub/some/{name}")] {
            expect_bars(&mut fixture.infer(&model, &hub));
            let visible = fs::read_to_string(fixture.path("visible")).unwrap();
            assert_eq!(visible.trim().replace('\n', " "), files, "{model}");
        }
    }
}

#[test]
fn only_new_zero_shot_labels_need_python() {
    let fixture = Fixture::new("image_embeds");
    let embeddings = json!({"embeddings": [[1, 0, 0, 0], [0, 0, 0, 1]], "scale": 4, "bias": -2});
    fixture.write("prepared/embeddings.json", embeddings.to_string());
    for (list, calls) in [("left, right", 2), ("left, right", 2), ("left, other", 3)] {
        let mut command = fixture.infer("hub/some/bars", NOWHERE);
        let output = command.args(["--labels", list]).output().unwrap();
        let rows = String::from_utf8_lossy(&output.stdout);
        // The cosine is 0.997, and the sigmoid of 4 * 0.997 - 2 is 0.879.
        assert!(rows.contains("bar0.png,left,0.879"), "{output:?}");
        assert_eq!(fixture.calls().len(), calls);
    }

    let Fixture { mut cluster, directory } = fixture;
    let (addr, token) = start(&mut cluster, directory.path(), "n2", "127.0.0.1:0");
    cluster.wait_for_members(2);
    let job = json!({"model": "bars", "dataset": "bars", "labels": "up, down"});
    let (status, body) = call(addr, &token, "POST /api/jobs", &job);
    assert!(status == 400 && body.to_string().contains("never starts"), "{body}");
}

/// Encodes tensors of one byte each.
fn safetensors(tensors: &[(&str, u8)]) -> Vec<u8> {
    let mut header = json!({"__metadata__": {"count": tensors.len().to_string()}});
    for (index, (name, _)) in tensors.iter().enumerate() {
        header[name] = json!({"dtype": "U8", "shape": [], "data_offsets": [index, index + 1]});
    }
    let header = header.to_string();
    let data = Vec::from_iter(tensors.iter().map(|(_, byte)| *byte));
    [&header.len().to_le_bytes(), header.as_bytes(), &data].concat()
}

#[test]
fn the_identity_of_a_checkpoint_is_what_determines_its_rows() {
    let fixture = Fixture::new("logits");
    fixture.write_checkpoint("bars", json!({"eps": 1.0, "transformers_version": "5.0"}));
    fixture.write("hub/some/bars/model.safetensors", safetensors(&[("a", 1), ("b", 2)]));
    let mut last = fixture.identity("some/bars", "bars", &serve_hub(fixture.path("hub")));
    assert_eq!(last.commit.as_ref().unwrap().repository, "some/bars");

    let index = json!({"weight_map": {"b": "1.safetensors", "a": "2.safetensors"}});
    fixture.write("copy/model.safetensors.index.json", index.to_string());
    fixture.write("copy/1.safetensors", safetensors(&[("b", 2)]));
    fixture.write("copy/2.safetensors", safetensors(&[("a", 1)]));
    fixture.write("copy/preprocessor_config.json", "{ }");
    for (file, content, expected) in [
        ("config.json", &br#"{ "_name_or_path": "x", "eps": 1 }"#[..], ""),
        ("config.json", br#"{"eps": 2}"#, "configuration"),
        ("2.safetensors", &safetensors(&[("a", 3)]), "weights"),
        ("adapter_model.safetensors", &safetensors(&[("c", 1)]), "adapters"),
    ] {
        fixture.write(&format!("copy/{file}"), content);
        let identity = fixture.identity("./copy", "copy", NOWHERE);
        let mut changed = identity.aspects.clone();
        changed.retain(|name, digest| last.aspects.get(name) != Some(digest));
        assert_eq!(String::from_iter(changed.into_keys()), expected);
        last = identity;
    }
}

#[test]
fn a_standing_cluster_never_runs_old_weights_silently() {
    let fixture = Fixture::new("logits");
    let hub = serve_hub(fixture.path("hub"));
    for (digit, exports) in [("a", 1), ("a", 1), ("b", 2)] {
        fixture.write("hub/COMMIT", digit.repeat(40));
        expect_bars(&mut fixture.infer("some/bars", &hub));
        assert_eq!(fixture.calls().len(), exports);
    }
    let messages = expect_bars(&mut fixture.infer("some/bars", NOWHERE));
    assert!(messages.contains("cannot check for a newer commit"), "{messages}");
    fixture.write("bars/model.safetensors", "fine-tuned");
    expect_refusal(&mut fixture.infer("bars", &hub), "write ./bars");
    let commit = fixture.identity("some/bars", "bars", NOWHERE).commit.unwrap();
    assert_eq!(commit.commit, "b".repeat(40));
}

#[test]
fn a_table_keeps_its_commit_until_the_model_may_change() {
    let mut fixture = Fixture::new("logits");
    let table = fixture.path("table");
    let bars = fixture.path("bars");
    let [share, writable] = [&bars, &table].map(|path| path.to_str().unwrap());
    fixture
        .cluster
        .start_with("n2", &["--join", "--share", share, "--writable", writable])
        .unwrap();
    fixture.cluster.wait_for_members(2);
    wait_until("a node may write", TIMEOUT, || {
        let mut client = Client::new(fixture.cluster.nodes["n1"].addr, test_support::keyring());
        dlc_client::jobs::find_writers(&mut client, table.to_str().unwrap()).is_ok()
    });
    let hub = serve_hub(fixture.path("hub"));
    let change = ["--allow-change", "model"];
    for (newest, options, recorded) in [("a", &[][..], "a"), ("b", &[], "a"), ("b", &change, "b")] {
        fixture.write("hub/COMMIT", newest.repeat(40));
        fixture.write("hub/some/bars/model.safetensors", newest);
        // A web address keeps the table's commit, as the name does.
        let model = if newest == recorded { "some/bars" } else { "hf.co/some/bars/tree/main" };
        let mut infer = fixture.command(&["infer", model, "bars", "--out", "table/"], &hub);
        let output = infer.args(options).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        let has_notice = String::from_utf8_lossy(&output.stderr).contains("has a newer commit");
        assert_eq!(has_notice, newest != recorded, "{output:?}");
        let manifest = fs::read(table.join("_manifest.json")).unwrap();
        let manifest: Value = serde_json::from_slice(&manifest).unwrap();
        assert_eq!(manifest["commit"]["commit"], recorded.repeat(40));
    }

    // Two models of one repository each keep their own commit.
    fs::remove_dir_all(&table).unwrap();
    fs::create_dir(&table).unwrap();
    let old = format!("some/bars@{}", "a".repeat(40));
    for newest in ["b", "c"] {
        fixture.write("hub/COMMIT", newest.repeat(40));
        fixture.write("hub/some/bars/model.safetensors", newest);
        let arguments = ["infer", &old, "bars", "--also=new=some/bars", "--out", "table/"];
        let output = fixture.command(&arguments, &hub).output().unwrap();
        assert!(output.status.success(), "{output:?}");
    }
}

#[test]
fn a_download_must_have_the_digest_that_the_hub_announces() {
    let fixture = Fixture::new("logits");
    let hub = serve_hub(fixture.path("hub"));
    let git_id = "9e26dfeeb6e641a33dae4961196235bdb965b21b";
    let sha256 = "9a129038d9a00aed0cf6a7ea059ca50a813449061ab87848cf1a13eafdf33b2c";
    let processor = "hub/some/bars/preprocessor_config.json";
    fixture.write(&format!("{processor}.head"), format!("200 OK\r\nETag: W/\"{git_id}\""));
    let redirect = format!("302 Found\r\nLocation: /storage\r\nX-Linked-Etag: \"{sha256}\"");
    fixture.write("hub/some/bars/model.safetensors.head", redirect);
    fixture.write("hub/storage.head", format!("200 OK\r\nETag: \"{}\"", "0".repeat(64)));
    for (file, original) in [("hub/storage", "weights"), (processor, "{}")] {
        fixture.write(file, "[]");
        expect_refusal(&mut fixture.infer("some/bars", &hub), "does not have the digest");
        fixture.write(file, original);
    }
    expect_bars(&mut fixture.infer("some/bars", &hub));
}

#[test]
fn a_damaged_download_without_a_digest_does_not_stay_in_the_cache() {
    let fixture = Fixture::new("logits");
    let hub = serve_hub(fixture.path("hub"));
    // dlc itself reads the weights of a ResNet, and those of the fixture are no safetensors file.
    let resnet = json!({"model_type": "resnet", "architectures": ["ResNetForImageClassification"]});
    fixture.write_checkpoint("bars", resnet);
    expect_refusal(&mut fixture.infer("some/bars", &hub), "download it anew");
    fixture.write_checkpoint("bars", json!({"architectures": ["BarsForImageClassification"]}));
    expect_bars(&mut fixture.infer("some/bars", &hub));
}

#[test]
fn a_model_directory_neither_reads_nor_writes_other_files() {
    let fixture = Fixture::new("logits");
    let snapshot = "./repository/snapshots/0";
    fixture.write(&format!("{snapshot}/sitecustomize.py"), "");
    fs::rename(fixture.path("hub/some/bars"), fixture.path("repository/blobs")).unwrap();
    let files = ["config.json", "model.safetensors", "preprocessor_config.json"];
    for name in files {
        symlink(format!("../../blobs/{name}"), fixture.path(snapshot).join(name)).unwrap();
    }
    expect_bars(&mut fixture.infer(snapshot, NOWHERE));
    assert!(fs::read_to_string(fixture.path("visible")).unwrap().lines().eq(files));
    fixture.write("notes.json", "{}");
    let notes = fixture.path("notes.json");
    symlink(&notes, fixture.path(snapshot).join("processor_config.json")).unwrap();
    expect_refusal(&mut fixture.infer(snapshot, NOWHERE), "points outside");

    // This is how `dlc.Model` hands over its export.
    fs::create_dir(fixture.path("module")).unwrap();
    fs::rename(fixture.path("prepared"), fixture.path("module/dlc-export")).unwrap();
    symlink(&notes, fixture.path("module/module.onnx")).unwrap();
    expect_bars(&mut fixture.infer("./module", NOWHERE));
    assert_eq!(fs::read(notes).unwrap(), b"{}");
    assert_eq!(fs::read_dir(fixture.path("module")).unwrap().count(), 2);
    let reference = fixture.path("module/dlc-export/description.json");
    let text = fs::read_to_string(&reference).unwrap();
    fs::write(reference, text.replace("test.png", "../../bars/bar0.png")).unwrap();
    expect_refusal(&mut fixture.infer("./module", NOWHERE), "points outside");
}

#[test]
fn no_installer_starts_in_the_working_directory() {
    let fixture = Fixture::new("logits");
    // This Python lacks the exporter's packages, and claims to create environments.
    let script = "#!/bin/sh\npwd -P >>\"$0.log\"\n[ \"$2\" != dlc_export ]\n";
    fixture.write("python", script);
    let mut command = fixture.infer("hub/some/bars", NOWHERE);
    expect_refusal(command.env_remove("DLC_PYTHON").env("PATH", fixture.path("")), "cannot run");
    let log = fs::read_to_string(fixture.path("python.log")).unwrap();
    assert!(log.lines().all(|directory| directory.contains("/cache/dlc/export/")), "{log}");
}

#[test]
fn a_table_leads_back_to_its_checkpoint_or_its_commit() {
    let fixture = Fixture::new("image_embeds");
    let embeddings = json!({"embeddings": [[1, 0, 0, 0], [0, 0, 0, 1]], "scale": 4, "bias": -2});
    fixture.write("prepared/embeddings.json", embeddings.to_string());
    fixture.write("hub/COMMIT", "a".repeat(40));
    let hub = serve_hub(fixture.path("hub"));
    let record = |model: &str, options: &[&str]| {
        let mut infer = fixture.command(&["infer", model, "bars", "--out", "rows.parquet"], &hub);
        let output = infer.args(options).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        let table = fixture.path("rows.parquet");
        let (recorded, _) = dlc_datasets::model_of_table(table.to_str().unwrap()).unwrap();
        fs::remove_file(table).unwrap();
        recorded
    };
    let expected = RecordedModel::Hub { repository: "some/bars".into(), commit: "a".repeat(40) };
    assert_eq!(record("some/bars", &[]), expected);
    // This is the name under which the model is published.
    assert_eq!(record("bars", &[]), expected);
    assert_eq!(record("some/bars", &["--labels", "left, right", "--embeddings"]), expected);
    assert_eq!(record("some/bars", &["--also", "local=hub/some/bars"]), expected);

    // A stranger's archive has the table, and a directory that is named like its commit.
    fixture.write_checkpoint("bars", json!({"model_type": "clip"}));
    let pinned = format!("some/bars@{}", "a".repeat(40));
    let mut infer = fixture.command(&["infer", "some/bars", "bars", "-o", "theirs.parquet"], &hub);
    assert!(infer.status().unwrap().success());
    fixture.write(&format!("{pinned}/config.json"), "this is not the model");
    fixture.write(&format!("{pinned}/model.safetensors"), "");
    let mut search = fixture.command(&["embed-text", "theirs.parquet", "a", "b"], &hub);
    let messages = expect_refusal(&mut search, "has no text tower");
    assert!(
        messages.starts_with(&format!("theirs.parquet was computed by {pinned}")),
        "{messages}"
    );

    fixture.write_checkpoint("local", json!({}));
    let local = record("hub/some/local", &[]);
    let RecordedModel::Checkpoint { path, digest } = local.clone() else { panic!("{local:?}") };
    assert_eq!(Path::new(&path), fixture.path("hub/some/local").canonicalize().unwrap());
    assert_eq!(record("local", &["--also", "remote=some/bars"]), local);
    // The cluster still has the model under its old path.
    fs::rename(&path, fixture.path("hub/local")).unwrap();
    let path = path.replace("hub/some/local", "hub/local");
    assert_eq!(record("./hub/local", &[]), RecordedModel::Checkpoint { path, digest });
}

#[test]
fn a_web_address_is_the_same_model_as_its_name() {
    let fixture = Fixture::new("logits");
    let (hub, requests) = serve_recording_hub(fixture.path("hub"));
    expect_bars(&mut fixture.infer("some/bars", &hub));
    requests.try_iter().for_each(drop);
    let models = fixture.cluster.json("n1", &["models"])["models"].take();
    for address in ["https://huggingface.co/some/bars/?library=timm", "hf.co/some/bars/tree/main"] {
        expect_bars(&mut fixture.infer(address, &hub));
        let shown = fixture.command(&["models", "show", address], &hub).output().unwrap();
        assert!(shown.status.success(), "{shown:?}");
        // Each of the two commands only asks for the newest commit.
        let expected = ["HEAD /some/bars/resolve/main/config.json HTTP/1.1"; 2];
        assert_eq!(Vec::from_iter(requests.try_iter()), expected);
    }
    let later = fixture.cluster.json("n1", &["models"])["models"].take();
    assert_eq!(later.as_array().unwrap().len(), models.as_array().unwrap().len());
    assert_eq!(fixture.calls().len(), 1);

    let dataset = "https://huggingface.co/datasets/some/bars";
    expect_refusal(&mut fixture.infer(dataset, &hub), "is the address of a dataset");
    assert_eq!(requests.try_iter().count(), 0);
}

#[test]
fn a_model_that_needs_a_prompt_is_refused_before_its_weights_are_downloaded() {
    let fixture = Fixture::new("logits");
    fixture.write_checkpoint("sam", json!({"model_type": "sam2", "architectures": ["Sam2Model"]}));
    fixture.write_checkpoint("blip", json!({"model_type": "blip"}));
    let classes = ["Qwen3VLForConditionalGeneration"];
    fixture.write_checkpoint("qwen", json!({"model_type": "qwen3_vl", "architectures": classes}));
    fixture.write_checkpoint("both", json!({"model_type": "owlv2"}));
    fixture.write("hub/some/both/onnx/model.onnx", "graph");
    fixture.write("hub/some/onnx/config.json", r#"{"model_type": "grounding-dino"}"#);
    fixture.write("hub/some/onnx/model.onnx", "graph");
    let (hub, requests) = serve_recording_hub(fixture.path("hub"));
    for (model, expected, downloads) in [
        ("some/sam", "`sam2` needs a prompt", 4),
        ("some/blip", "`blip` generates text", 4),
        ("some/qwen", "--endpoint URL --prompt TEXT", 4),
        ("some/both", "`owlv2` needs a text", 4),
        ("some/onnx", "`grounding-dino` needs a text", 1),
        ("hub/some/sam", "choose a model for semantic segmentation", 0),
        ("hub/some/both", "choose a detector", 0),
        ("hub/some/onnx", "choose a detector", 0),
    ] {
        let messages = expect_refusal(&mut fixture.infer(model, &hub), expected);
        assert_eq!(messages.lines().count(), 1, "{messages}");
        let gets = Vec::from_iter(requests.try_iter().filter(|line| line.starts_with("GET")));
        assert!(gets.iter().all(|line| line.contains("config.json ")), "{gets:?}");
        assert_eq!(gets.len(), downloads, "{gets:?}");
    }
    assert!(fixture.calls().is_empty());
}
