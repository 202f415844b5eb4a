//! Everything that a new user reads: in a first run, in a second run, and after the usual mistakes.

use std::fs;
use std::path::{Path, PathBuf};

use serde_json::Value;
use tempfile::TempDir;
use test_support::onnx::columns;
use test_support::{Cluster, skipped};

use crate::custom_models::{draw_bars, serve_hub};
use crate::standalone::{dlc, text};
use crate::transcript::mask_measurements;

const NOWHERE: &str = "http://127.0.0.1:9";
const PROCESSOR: &str = r#"{"size": 4, "image_mean": 0, "image_std": 1}"#;
const LABELS: &str = "a\nb\nc\nd\n";

/// A user without Python, a cache or a cluster, who has four images in `photos`.
struct User {
    home: TempDir,
    /// The URL of a server that stands in for Hugging Face.
    hub: Option<String>,
}

impl User {
    fn new() -> User {
        let user = User { home: tempfile::tempdir().unwrap(), hub: None };
        draw_bars(&user.path("photos"));
        user
    }

    fn path(&self, name: impl AsRef<Path>) -> PathBuf {
        self.home.path().join(name)
    }

    fn write(&self, name: &str, content: impl AsRef<[u8]>) {
        fs::create_dir_all(self.path(name).parent().unwrap()).unwrap();
        fs::write(self.path(name), content).unwrap();
    }

    /// Runs `dlc` with the arguments in `line`. Returns its exit status and all that it prints.
    fn run(&self, line: &str) -> (i32, String) {
        let mut command = dlc(self.home.path(), &Vec::from_iter(line.split(' ')));
        command.env("PATH", "/nonexistent").env_remove("DLC_PYTHON").env_remove("HF_HOME");
        command.envs(self.hub.as_ref().map(|hub| ("HF_ENDPOINT", hub)));
        let output = command.output().unwrap();
        let printed = text(&output.stderr) + &text(&output.stdout);
        // Only some machines print these: progress after 30 s, and the warning of an old kernel.
        let occasional =
            ["download: ", "embedding: ", "still loading ", "the job waits: ", "this kernel "];
        let lines =
            printed.lines().filter(|line| !occasional.iter().any(|start| line.starts_with(start)));
        (output.status.code().unwrap(), mask_measurements(&Vec::from_iter(lines).join("\n")))
    }

    #[track_caller]
    fn ok(&self, line: &str) -> String {
        let (status, printed) = self.run(line);
        assert_eq!(status, 0, "{printed}");
        printed
    }
}

#[test]
fn a_popular_model_needs_no_python_and_a_second_run_prints_one_line() {
    let user = User::new();
    let infer = "infer facebook/dinov2-small photos -o embeddings/";
    let (status, printed) = user.run(infer);
    if printed.contains("is unreachable") {
        return skipped("Hugging Face is unreachable");
    }
    let expected = "\
downloaded facebook/dinov2-small (SIZE), which was verified against transformers in advance, with its real weights
images are resized to 256 pixels (bicubic), and cropped to 224
embeddings/ has 4 rows: 4 computed in TIME (RATE), SIZE";
    assert_eq!((status, &printed[..]), (0, expected));
    fs::copy(user.path("photos/bar0.png"), user.path("photos/new.png")).unwrap();
    assert_eq!(
        user.ok(infer),
        "embeddings/ has 5 rows: 1 computed, 4 unchanged, in TIME (RATE), SIZE"
    );

    for (class, bar) in [("left", 0), ("right", 3)] {
        for number in 0..5 {
            let image = fs::read(user.path(format!("photos/bar{bar}.png"))).unwrap();
            user.write(&format!("sides/{class}/{number}.png"), image);
        }
    }
    assert!(user.ok("train mine sides").contains("100.00 %"));
    let saved = fs::read_to_string(user.path(".local/share/dlc/models/mine.toml")).unwrap();
    assert!(saved.contains(r#"backbone = "facebook/dinov2-small""#));

    fs::remove_dir_all(user.path(".cache")).unwrap();
    let offline = User { hub: Some(NOWHERE.into()), ..user };
    let (status, error) = offline.run("train other sides");
    assert!(
        status != 0 && error.contains("is unreachable") && error.contains("`--model imagenet`"),
        "{error}"
    );
}

#[test]
fn settings_are_required_and_appear_at_the_first_use() {
    let user = User::new();
    user.write("net.onnx", columns(3, 4));
    user.write("labels.txt", LABELS);
    let infer = "infer net.onnx photos -o rows.csv";
    let (status, refusal) = user.run(infer);
    assert!(status == 1 && refusal.contains("save them as preprocessor_config.json"), "{refusal}");
    user.write("preprocessor_config.json", PROCESSOR);
    assert!(user.ok(infer).starts_with("net.onnx: images "));
    assert_eq!(user.ok(infer), "wrote 4 rows to rows.csv in TIME (RATE), SIZE");
    let verbose = user.ok(&format!("{infer} --verbose"));
    assert!(verbose.contains("net.onnx: images ") && verbose.contains("limited by"), "{verbose}");

    let tiny_trial = user.ok(&format!("{infer} --limit 2"));
    assert_eq!(tiny_trial, "wrote 2 rows to rows.csv in TIME (RATE), SIZE");
    draw_bars(&user.path("photos/more"));
    draw_bars(&user.path("photos/most"));
    let expected = "\
no accuracy: the model lacks most of the dataset's classes, which `evaluate` names
wrote 10 rows to rows.csv in TIME (RATE), SIZE
a million such images would take about TIME, and their rows about SIZE";
    assert_eq!(user.ok(&format!("{infer} --limit 10 --batch-size 1 --device cpu")), expected);
    let printed = user.ok(&format!("--json {infer}"));
    let counts: Value = serde_json::from_str(printed.lines().last().unwrap()).unwrap();
    assert!(counts["seconds"].as_f64().unwrap() > 0.0);
    assert_eq!(counts["bytes"], user.path("rows.csv").metadata().unwrap().len());
    assert_ne!(user.run(&format!("{infer} --device cuda:200")).0, 0);
}

#[test]
fn the_rows_of_an_earlier_model_give_its_successor_no_accuracy() {
    let user = User::new();
    draw_bars(&user.path("classes/a"));
    draw_bars(&user.path("classes/b"));
    user.write("net.onnx", columns(3, 4));
    user.write("preprocessor_config.json", PROCESSOR);
    user.write("labels.txt", "w\nx\ny\nz\n");
    user.ok("infer net.onnx classes -o rows/");
    user.write("labels.txt", "a\nb\nc\nd\n");
    let printed = user.ok("infer net.onnx classes -o rows/ --allow-change model");
    assert!(printed.contains("no accuracy: the table has rows of another model"), "{printed}");
}

#[test]
fn the_onnx_file_of_a_repository_is_downloaded_once_and_called_unverified() {
    let mut user = User::new();
    let hub = serve_hub(user.path("hub"));
    user.write("hub/some/clip/onnx/model.onnx", "both towers");
    user.write("hub/some/many/model.safetensors", "not exported");
    user.write(
        "hub/some/many/config.json",
        r#"{"id2label": {"0": "w", "1": "x", "2": "y", "3": "z"}}"#,
    );
    for (model, repository, file, settings) in [
        ("some/plain", "some/plain", "model.onnx", ""),
        ("some/clip", "some/clip", "onnx/vision_model.onnx", ""),
        ("some/many@main:small/net.onnx", "some/many", "small/net.onnx", "small"),
    ] {
        user.write(&format!("hub/{repository}/{file}"), columns(3, 4));
        user.write(&format!("hub/{repository}/{settings}/preprocessor_config.json"), PROCESSOR);
        user.write(&format!("hub/{repository}/{settings}/labels.txt"), LABELS);
        let infer = format!("infer {model} photos -o rows.csv");
        user.hub = Some(hub.clone());
        let printed = user.ok(&infer);
        let expected = format!("downloaded {repository}:{file} (SIZE), which is not verified");
        assert!(printed.starts_with(&expected), "{printed}");
        assert_eq!(user.ok(&infer), "wrote 4 rows to rows.csv in TIME (RATE), SIZE");
        user.hub = Some(NOWHERE.into());
        assert!(user.ok(&infer).contains("Using the cached commit"));
        assert!(fs::read_to_string(user.path("rows.csv")).unwrap().contains("bar3.png,d,"));
    }
    user.hub = Some(hub);
    assert!(user.run("infer some/many:typo.onnx photos -o -").1.contains("has no such file"));
}

#[test]
fn the_row_of_one_image_is_printed_unless_a_cluster_runs() {
    let user = User::new();
    let printed = user.ok("infer lenet photos/bar1.png --embeddings");
    let (summary, row) = printed.split_once('\n').expect(&printed);
    assert_eq!(summary, "computed 1 row in TIME (RATE), SIZE");
    let row: Value = serde_json::from_str(row).unwrap();
    assert!(row["file"] == "bar1.png" && row["label"].is_string() && row["embedding"].is_array());

    let cluster = Cluster::with_nodes(user.home.path(), 1);
    let image = user.path("photos/bar1.png");
    let output = cluster.dlc("n1", &["infer", "lenet", image.to_str().unwrap(), "5"]);
    assert!(output.stdout.starts_with("Inference job submitted"), "{}", output.stderr);
}

#[test]
fn the_built_in_resnet_says_that_it_knows_only_flowers() {
    if !test_support::models::has_pretrained_resnet() {
        return skipped("the pretrained ResNet-50 is missing; `make models` fetches it");
    }
    let printed = User::new().ok("infer resnet photos/bar0.png");
    assert!(printed.starts_with("resnet50 knows only five kinds of flowers"), "{printed}");
}

#[test]
fn each_usual_mistake_gets_one_sentence_that_says_what_to_type() {
    let user = User::new();
    let glob = "`infer` takes one dataset, but got several paths: put a glob in quotes, as in \
                'photos/bar*.png', so that the shell does not expand it";
    let all = "photos/bar0.png photos/bar1.png photos/bar2.png photos/bar3.png";
    let missing =
        |path| format!("cannot open the directory {path}: No such file or directory (os error 2)");
    let download = "If you mean the dataset on Hugging Face, download it first: `hf download \
                    ylecun/mnist --repo-type dataset --local-dir ylecun/mnist`";
    let local = "Without a cluster, several images also need `--out rows.parquet`";
    for (line, status, sentence) in [
        (
            "infer lenet photos -o r.csv --normalise",
            2,
            "there is no option --normalise: did you mean --normalize?",
        ),
        (
            "infer lenet photos --treshold 0.3",
            2,
            "there is no option --treshold: did you mean --threshold?",
        ),
        (
            "infer --lables a,b lenet photos",
            2,
            "there is no option --lables: did you mean --labels?",
        ),
        ("infer lenet photos -x", 2, "there is no option -x: --help lists the options"),
        ("train pets --modle imagenet", 2, "there is no option --modle: did you mean --model?"),
        (
            "infer lenet photos",
            2,
            "`infer` needs a place for its rows, because no cluster is in use: add `--out rows.parquet`",
        ),
        (
            "infer lenet photos --output rows.csv",
            2,
            "--output chooses a tensor of the model: to write the table, type `--out rows.csv`",
        ),
        (
            "infer lenet photos rows.csv",
            2,
            "`infer` takes one dataset: to write the table, type `--out rows.csv`",
        ),
        (&format!("infer lenet {all} -o r.csv"), 2, glob),
        (&format!("infer lenet {all}"), 2, glob),
        (
            "infer lenet photos/bar0.png photos/bar1.png -o r.csv",
            2,
            "`infer` takes one dataset, but got several paths: run it for each of them, or name a \
             list of their files",
        ),
        (
            "infer lenet ylecun/mnist -o r.csv",
            1,
            &format!("{}. {download}", missing("ylecun/mnist")),
        ),
        (
            "infer lenet ylecun/mnist",
            2,
            &format!("{}. {download}. {local}", missing("ylecun/mnist")),
        ),
        ("infer lenet cat.jpg", 2, &format!("no file matches cat.jpg. {local}")),
        (&format!("train pets {all}"), 2, &glob.replace("infer", "train")),
        (&format!("evaluate r.csv --dataset {all}"), 2, &glob.replace("infer", "evaluate")),
        (
            "evaluate r.csv photos/bar0.png --dataset photos",
            2,
            "`evaluate` takes one table, and cannot compare two: evaluate each of them",
        ),
        (
            "infer lenet photos -o r.csv --keep a,b,a",
            2,
            "--keep names the column \"a\" twice: name it once",
        ),
        (
            "evaluate r.csv photos",
            2,
            "`evaluate` takes one table: for true labels, type `--dataset photos`",
        ),
        (
            "evaluate typo.csv",
            1,
            "cannot read the table typo.csv: there is no such file: name the file or the directory \
             that `infer --out` wrote",
        ),
        (
            "evaluate photos/bar0.png",
            1,
            "cannot read the table photos/bar0.png: it is a file, but its name does not end in \
             .parquet, .csv or .jsonl",
        ),
        ("infer lenet photos/mnist -o r.csv", 1, &missing("photos/mnist")),
        ("predict lenet photos", 2, "there is no command `predict`: type `dlc infer` instead"),
        (
            "infer yolov8n.pt photos -o r.jsonl",
            1,
            "yolov8n.pt is a PyTorch file: run `yolo export model=yolov8n.pt format=onnx` and name \
             yolov8n.onnx, or use `dlc.Model.from_torch` or `torch.onnx.export` if it is not a YOLO \
             model",
        ),
    ] {
        assert_eq!(user.run(line), (status, format!("dlc: {sentence}")));
    }
    let cluster = Cluster::with_nodes(user.home.path(), 1);
    let output = cluster.dlc("n1", &["infer", "lenet", "photos", "--device", "cpu"]);
    assert!(output.stderr.contains("`node --device`"), "{}", output.stderr);
    let output = cluster.dlc("n1", &["infer", "lenet", "ylecun/mnist"]);
    assert!(output.stderr.contains(download), "{}", output.stderr);
}
