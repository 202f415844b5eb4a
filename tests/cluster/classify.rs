//! `classify` and `train NAME DIRECTORY` on real processes: unusual directory trees, the result
//! cache, and crashes of the client and of a node.

use std::io::{BufRead as _, BufReader};
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::process::Stdio;

use test_support::digits::{Split, write_digits};
use test_support::{Cluster, TIMEOUT, dlc_command, wait_until, write_examples};

use crate::long_runs::wait_for_fingerprint;

fn inferences(cluster: &Cluster) -> u64 {
    cluster.json("n1", &["stats"])["images_classified"].as_u64().unwrap()
}

#[test]
fn every_image_gets_one_row_and_no_image_is_computed_twice() {
    let dir = tempfile::tempdir().unwrap();
    let at = |name: &str| dir.path().join(name);
    let Some(labels) = write_digits(&at("my digits/a ü"), Split::Test, 60) else {
        return;
    };
    std::fs::create_dir(at("my digits/more")).unwrap();
    for number in 0..80 {
        let digit = at(&format!("my digits/a ü/digit{}.png", number % 20));
        std::fs::copy(digit, at(&format!("my digits/more/copy{number}"))).unwrap();
    }
    std::fs::remove_file(at("my digits/a ü/labels.csv")).unwrap();
    std::fs::write(at("my digits/text.jpg"), "this is not a picture").unwrap();
    std::fs::write(at("my digits/empty.png"), "").unwrap();
    std::fs::write(at("my digits/notes.txt"), "for me").unwrap();
    std::fs::write(at("my digits/.preview.png"), "of another program").unwrap();
    std::fs::write(at("my digits/x.heic"), b"\0\0\0\x18ftypheic\0\0\0\0").unwrap();
    symlink(at("my digits"), at("my digits/loop")).unwrap();
    // One node, because a second one may repeat tasks speculatively.
    let cluster = Cluster::with_nodes(dir.path(), 1);
    // The model is not published yet; `classify` publishes it.
    let classify = ["classify", "--model", "lenet", "my digits"];
    let first = cluster.dlc("n1", &classify);
    assert_eq!(first.status, 3, "{first:?}");
    for skipped in ["notes.txt: not an image", "unless you name them: 1 here", "loop"] {
        assert!(first.stderr.contains(skipped), "{skipped}: {first:?}");
    }
    let rows: Vec<&str> = first.stdout.lines().collect();
    assert_eq!(rows[0], "file,label,confidence,error");
    let (bad, good): (Vec<&str>, Vec<&str>) = rows[1..].iter().partition(|row| row.contains(",,,"));
    let names = bad.iter().map(|row| row.split([',', '/']).nth(1).unwrap());
    let bad_names = ["empty.png", "text.jpg", "x.heic"];
    assert_eq!(names.collect::<Vec<_>>(), bad_names, "{bad:#?}");
    assert_eq!(good.len(), 80 + 60, "{rows:#?}");
    let more = (0..80).map(|number| (format!("more/copy{number}"), labels[number % 20]));
    let digits = labels.iter().enumerate();
    let digits = digits.map(|(number, label)| (format!("a ü/digit{number}.png"), *label));
    let mut correct = 0;
    for (row, (name, label)) in good.iter().zip(digits.chain(more)) {
        let row = row.strip_prefix(&format!("my digits/{name},"));
        correct += usize::from(row.expect(&name).starts_with(&label.to_string()));
    }
    assert!(correct >= 135, "{correct} of 140 correct");
    assert_eq!(inferences(&cluster), 60);

    let fresh = dir.path().join("fresh");
    write_digits(&fresh, Split::Test, 61).expect("there are some");
    std::fs::rename(fresh.join("digit60.png"), at("my digits/new.png")).unwrap();
    let second = cluster.dlc("n1", &classify);
    assert_eq!(second.stdout.lines().count(), rows.len() + 1);
    assert_eq!(inferences(&cluster), 61);
    // The sorted directory may be inside an input directory, even once it contains images.
    let sort = ["--sort-into", "my digits/sorted"];
    for _ in 0..2 {
        let sorted = cluster.dlc("n1", &[&classify[..], &sort[..]].concat());
        assert_eq!(sorted.stdout, second.stdout);
        let links = list_files(&[at("my digits/sorted")]);
        assert_eq!(links.len(), 141, "{links:?}");
        let row = good[0].split(',').nth(1).unwrap();
        assert!(links.contains(&at(&format!("my digits/sorted/{row}/digit0.png"))));
    }
    assert_eq!(inferences(&cluster), 61);
    let refused = cluster.refused("n1", &["classify", "--sort-into", ".", "my digits"]);
    assert!(refused.contains("choose another directory"), "{refused}");
    let jobs = cluster.json("n1", &["job_info"]);
    assert_eq!(jobs["jobs"], serde_json::json!([]), "no job is left behind");
}

/// `classify` crops large images in the client, and `infer` on the nodes.
#[test]
fn large_images_reach_other_nodes_without_a_disk_and_get_the_same_rows() {
    const IMAGES: usize = 20;
    let dir = tempfile::tempdir().unwrap();
    let digits = dir.path().join("digits");
    if write_digits(&digits, Split::Test, IMAGES).is_none() {
        return;
    }
    std::fs::create_dir(dir.path().join("large")).unwrap();
    for number in 0..IMAGES {
        let digit = image::open(digits.join(format!("digit{number}.png"))).unwrap();
        let large = digit.resize_exact(400, 300, image::imageops::FilterType::Triangle).to_rgb8();
        large.save(dir.path().join(format!("large/digit{number}.bmp"))).unwrap();
    }
    let cluster = Cluster::with_nodes(dir.path(), 2);
    cluster.ok("n1", &["upload_data", "large/digit.bmp", &IMAGES.to_string()]);
    cluster.ok("n1", &["infer", "lenet", "digit.bmp", "4"]);
    cluster.wait_for_jobs("n1", TIMEOUT);
    cluster.ok("n1", &["get", "0.csv", "stored.csv"]);
    let stored = std::fs::read_to_string(dir.path().join("stored.csv")).unwrap();
    let blobs = cluster.blobs("n2");
    let before = inferences(&cluster);
    // The client's own node may do all the work before the other one has loaded the model.
    wait_until("n1 has classified images that n2 holds", TIMEOUT, || {
        let _ = std::fs::remove_dir_all(dir.path().join("cache"));
        let rows = cluster.ok("n2", &["classify", "--model", "lenet", "large"]);
        assert_eq!(rows.lines().count(), 1 + IMAGES);
        for (row, expected) in rows.lines().zip(stored.lines()).skip(1) {
            let [row, expected] = [row, expected].map(|line| Vec::from_iter(line.split(',')));
            assert_eq!(row[1], expected[1]);
            // The size of a task affects the rounding.
            let [confidence, expected] =
                [row[2], expected[2]].map(|text| text.parse::<f32>().unwrap());
            assert!((confidence - expected).abs() < 1e-5, "{row:?}: {expected}");
        }
        inferences(&cluster) > before
    });
    assert_eq!(cluster.blobs("n2").len(), blobs.len());
}

/// Lists the files in these directories, recursively.
fn list_files(directories: &[PathBuf]) -> Vec<PathBuf> {
    let entries = directories.iter().flat_map(|directory| std::fs::read_dir(directory).unwrap());
    let paths = entries.map(|entry| entry.unwrap().path());
    let (directories, files): (Vec<PathBuf>, Vec<PathBuf>) = paths.partition(|path| path.is_dir());
    let below = if directories.is_empty() { Vec::new() } else { list_files(&directories) };
    [files, below].concat()
}

#[test]
fn classify_survives_a_killed_node_and_a_killed_clients_job_expires() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    if write_digits(&dir.join("digits"), Split::Test, 3000).is_none() {
        return;
    }
    let mut cluster = Cluster::with_nodes(dir, 3);
    cluster.json("n1", &["train", "lenet"]);
    let addr = cluster.nodes["n1"].addr;
    // The client cannot end before this test reads its rows, because they do not fit into a pipe.
    let start = || {
        let mut client = dlc_command(addr, dir, &["classify", "--model", "lenet", "digits"]);
        let mut client = client.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let mut rows = BufReader::new(client.stdout.take().unwrap()).lines().skip(1);
        rows.next().expect("a first row").unwrap();
        (client, rows)
    };
    let (mut client, _rows) = start();
    client.kill().unwrap();
    assert_eq!(client.wait().unwrap().code(), None, "it was killed");
    let (client, other_rows) = start();
    // The client has learned the other nodes by now. Kill its own, which may be the coordinator.
    cluster.kill("n1");
    let rows = 1 + other_rows.count();
    let output = client.wait_with_output().unwrap();
    assert!(output.status.success(), "{output:?}");
    assert_eq!(rows, 3000);
    cluster.wait_for_members(2);
    // The killed client's lease expires, and its job is removed along with its inputs.
    wait_until("its job is gone", TIMEOUT, || {
        cluster.json("n2", &["job_info"])["jobs"] == serde_json::json!([])
    });
}

#[test]
fn a_directory_of_examples_trains_a_model() {
    if !test_support::root().join("models/siglip.toml").exists() {
        return test_support::skipped("models/siglip.toml is missing; `make models` fetches it");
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
    let rows = cluster.ok("n1", &["classify", "--model", "mine", "new"]);
    let correct = rows.lines().filter(|row| row.contains(",red,")).count();
    assert!(correct >= 19, "{rows}");
}

/// Regression test: `classify` prints a few thousand rows at a time, and used to fail if the job
/// finished before the last of them was printed.
#[test]
fn extended_many_rows_may_wait_for_one_image() {
    const LINKS: usize = 20_000;
    let dir = tempfile::tempdir().unwrap();
    let cluster = Cluster::with_nodes(dir.path(), 1);
    let directory = dir.path().join("digits");
    if write_digits(&directory, Split::Test, 2).is_none() {
        return;
    }
    let first = directory.join("digit0.png");
    for number in 0..LINKS {
        std::fs::hard_link(&first, directory.join(format!("link{number}.png"))).unwrap();
    }
    // Only this image is new in the last run.
    let last = dir.path().join("digit1.png");
    std::fs::rename(directory.join("digit1.png"), &last).unwrap();
    let classify = ["classify", "--model", "lenet", "--out", "rows.csv"];
    wait_for_fingerprint(&first);
    cluster.ok("n1", &[&classify[..], &["digits"]].concat());
    cluster.ok("n1", &[&classify[..], &["digit1.png", "digits"]].concat());
    let rows = std::fs::read_to_string(dir.path().join("rows.csv")).unwrap();
    assert_eq!(rows.lines().count(), LINKS + 3);
}
