//! Zero-shot classification and text search. Each photo is embedded once, and every later command
//! reuses the cached embedding.

use std::path::Path;

use test_support::Cluster;

/// Runs a command, and returns the file name and label of each CSV row.
fn rows(cluster: &Cluster, args: &[&str]) -> Vec<(String, String)> {
    let rows = cluster.ok("n1", args);
    let rows = rows.lines().skip(1).map(|row| {
        let (file, rest) = row.split_once(',').unwrap();
        let name = file.rsplit('/').next().unwrap();
        (name.into(), rest.split(',').next().unwrap().into())
    });
    rows.collect()
}

/// Checks `find` on the four `photos`.
fn check_search(cluster: &Cluster, photos: &Path) {
    let directory = photos.to_str().unwrap();
    let good_matches = |args: &[&str]| {
        let rows = rows(cluster, &[&["find"], args].concat()).into_iter();
        Vec::from_iter(rows.filter(|(_, label)| label != "weak match").map(|(name, _)| name))
    };
    assert_eq!(good_matches(&["a rocket at night", directory]), ["rocket.jpg"]);
    assert!(good_matches(&["giraffe", directory]).is_empty());
    assert_eq!(rows(cluster, &["find", "giraffe", directory]).len(), 4);

    let copies = cluster.dir.join("copies");
    std::fs::create_dir(&copies).unwrap();
    for number in 0..23 {
        std::fs::copy(photos.join("chelsea.png"), copies.join(format!("{number}.png"))).unwrap();
    }
    let similar = good_matches(&["--like", "copies/0.png", "--top", "99", "copies"]);
    assert_eq!((similar.len(), similar[0].as_str()), (22, "1.png"));
    let sorted = cluster.dlc("n1", &["find", "--sort-into", "found", "cat", "copies", directory]);
    assert_eq!(sorted.stdout.lines().skip(1).count(), 20);
    assert!(sorted.stderr.contains("--top 24"), "{sorted:?}");
    assert_eq!(std::fs::read_dir(cluster.dir.join("found/cat")).unwrap().count(), 24);
    assert!(!cluster.dir.join("found/weak match").exists());

    std::fs::write(cluster.dir.join("bad.jpg"), "corrupt").unwrap();
    assert!(cluster.refused("n1", &["find", "cat", "bad.jpg"]).contains("no image in bad.jpg"));
    let partial = cluster.dlc("n1", &["find", "cat", "bad.jpg", directory]);
    assert!(partial.status == 0 && partial.stderr.contains("1 image could not"), "{partial:?}");

    let long = "a cat and ".repeat(30);
    // The second use of a text finds its embedding in the cache, if that is allowed.
    for (text, notice) in [("no cats", "ignores \"no\""), (&long, "too long"), (&long, "too long")]
    {
        let output = cluster.dlc("n1", &["find", text, directory]);
        assert!(output.status == 0 && output.stderr.contains(notice), "{output:?}");
    }
    assert!(cluster.refused("n1", &["find", "???", directory]).contains("no letters"));
}

/// Checks that a probe abstains on the client and on the node alike.
fn check_probe(cluster: &Cluster, photos: &str) {
    for (class, name) in [("cat", "chelsea.png"), ("cup", "coffee.png")] {
        let directory = cluster.dir.join("classes").join(class);
        std::fs::create_dir_all(&directory).unwrap();
        let image = image::open(Path::new(photos).join(name)).unwrap();
        for margin in (0..5).map(|step| 20 * step) {
            let crop = image.crop_imm(margin, margin, image.width(), image.height());
            crop.save(directory.join(format!("{margin}.png"))).unwrap();
        }
    }
    let trained = cluster.dlc("n1", &["train", "two", "classes"]);
    assert!(trained.stdout.contains("cross-validation"), "{trained:?}");
    assert!(!trained.stderr.contains("skipped"), "{trained:?}");
    // A probe as the backbone stands for SigLIP, so the new one abstains too.
    cluster.ok("n1", &["train", "second", "classes", "--model", "two"]);
    let second = cluster.dlc("n1", &["classify", "--model", "second", photos]);
    assert!(second.stderr.contains("2 of 4 images are `not sure`"), "{second:?}");
    assert!(!second.stderr.contains("--labels"), "{second:?}");
    let job = cluster.json("n1", &["infer", "two", "photo*"])["job"].to_string();
    cluster.ok("n1", &["wait", &job]);
    for command in [&["classify", "--model", "two", photos][..], &["results", &job, "-"]] {
        let labels = Vec::from_iter(rows(cluster, command).into_iter().map(|(_, label)| label));
        assert_eq!(labels, ["not sure", "cat", "cup", "not sure"], "{command:?}");
    }
}

/// Another user removes the probe `two`. The node's and this user's copies must not revive it.
fn check_removal(cluster: &Cluster, photos: &str, status_over_http: impl Fn() -> u16) {
    assert_eq!(status_over_http(), 200);
    let addr = cluster.nodes["n1"].addr;
    let mut remove = test_support::dlc_command(addr, &cluster.dir, &["models", "remove", "two"]);
    let removed = remove.env("XDG_DATA_HOME", cluster.dir.join("other")).output().unwrap();
    assert!(removed.status.success(), "{removed:?}");
    assert_eq!(status_over_http(), 404);
    cluster.refused("n1", &["classify", "--model", "two", photos]);
    assert!(!cluster.ok("n1", &["models"]).contains(" two "));
}

#[test]
fn default_labels_custom_labels_and_search_share_one_inference() {
    let root = test_support::root();
    if !root.join("models/siglip.onnx").exists() || !root.join("data/photographs").exists() {
        return test_support::skipped("models/siglip.onnx or data/photographs is missing");
    }
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::new(dir.path());
    let options = ["--join", "--http", "127.0.0.1:0", "--threads", "1"];
    cluster.start_with("n1", &options).unwrap();
    cluster.wait_for_members(1);
    let photos = root.join("data/photographs").display().to_string();
    let labels = |args: &[&str]| {
        let args = [args, &[&photos]].concat();
        let rows = rows(&cluster, &args).into_iter();
        let labels: Vec<String> = rows.map(|(_, label)| label).collect();
        labels
    };
    let default_labels = labels(&["classify"]);
    assert_eq!(default_labels[1..], ["cat", "coffee", "rocket"]);
    let threads = format!("/proc/{}/task", cluster.nodes["n1"].child.id());
    let threads = std::fs::read_dir(threads).unwrap().flatten();
    let names =
        threads.filter_map(|thread| std::fs::read_to_string(thread.path().join("comm")).ok());
    let compute_threads: Vec<String> = names.filter(|name| name.starts_with("compute")).collect();
    assert_eq!(compute_threads, ["compute-0\n"]);
    let inferences = cluster.json("n1", &["stats"])["images_classified"].take();

    let custom = labels(&["classify", "--labels", "Katze, rocket, castle"]);
    assert_eq!(custom, ["not sure", "Katze", "not sure", "rocket"]);
    let hint = cluster.dlc("n1", &["classify", "--labels", "Katze", &photos]).stderr;
    assert!(hint.contains("add or reword labels"), "{hint}");
    let reserved = cluster.refused("n1", &["classify", "--labels", "cat, Not sure", &photos]);
    assert!(reserved.contains("reserved"), "{reserved}");
    let file = dir.path().join("words.txt");
    std::fs::write(&file, "Tier = cat, dog\nGetränk = cup of coffee\n").unwrap();
    let translated = labels(&["classify", "--labels", file.to_str().unwrap()]);
    assert_eq!(translated[1..], ["Tier", "Getränk", "not sure"]);
    let person = labels(&["classify", "--labels", "people, animals, landscape, food, document"]);
    assert_eq!(person[..3], ["people", "animals", "food"]);
    let sorted = dir.path().join("sorted");
    labels(&["classify", "--sort-into", sorted.to_str().unwrap()]);
    assert!(sorted.join("cat/chelsea.png").exists());
    check_search(&cluster, Path::new(&photos));
    let cat = format!("{photos}/chelsea.png");
    assert_eq!(cluster.json("n1", &["stats"])["images_classified"], inferences);

    // `infer` applies the same head on the node.
    let names = rows(&cluster, &["classify", &photos]).into_iter().map(|(name, _)| name);
    for (number, name) in names.enumerate() {
        cluster.ok("n1", &["put", &format!("{photos}/{name}"), &format!("photo{number}")]);
    }
    let infer = ["infer", "siglip", "photo*", "--labels", "Katze, rocket, castle"];
    let job = cluster.json("n1", &infer)["job"].to_string();
    cluster.ok("n1", &["wait", &job]);
    let stored = rows(&cluster, &["results", &job, "-"]).into_iter().map(|(_, label)| label);
    assert_eq!(Vec::from_iter(stored), custom);

    check_probe(&cluster, &photos);

    // The HTTP API gives the same results.
    let (addr, token) = crate::dashboard::address_and_token(dir.path(), "n1");
    let post = |path: &str, body: &[u8]| {
        let (status, response) =
            crate::web::send(&addr.to_string(), format!("/api/{path}token={token}"), "", body);
        assert_eq!(status, 200, "{path}: {response}");
        response
    };
    let image = std::fs::read(cat).unwrap();
    assert_eq!(post("classify?", &image)["label"], "cat");
    assert_eq!(post("classify?labels=dog,animal&", &image)["label"], "animal");
    assert_eq!(post("classify?labels=dog,small+cat&", &image)["label"], "small cat");
    check_removal(&cluster, &photos, || {
        let target = format!("/api/classify?model=two&token={token}");
        crate::web::send(&addr.to_string(), target, "", &image).0
    });
}
