//! The accuracy of LeNet and ResNet-50 on their test sets, as jobs on one node.

use std::path::Path;

use test_support::digits::{Split, write_digits};
use test_support::measurements::record;
use test_support::{Cluster, flowers_dir, models, skipped, test_split};

pub fn measure(dir: &Path) {
    let cluster = Cluster::with_nodes(dir, 1);
    if write_digits(&dir.join("digits"), Split::Test, 10_000).is_some() {
        record("accuracy.lenet.right", evaluate(&cluster, "lenet", "digits"), "%");
    }
    let Some(flowers) = flowers_dir().filter(|_| models::has_pretrained_resnet()) else {
        return skipped("the accuracy of ResNet-50 needs `make data-flowers models`");
    };
    for (number, (class, bytes)) in test_split(&flowers).iter().enumerate() {
        let class_dir = dir.join("flowers").join(class);
        std::fs::create_dir_all(&class_dir).expect("create the directory");
        std::fs::write(class_dir.join(format!("{number}.jpg")), bytes).expect("write the file");
    }
    record("accuracy.resnet50.right", evaluate(&cluster, "resnet50", "flowers"), "%");
}

/// Returns the accuracy of `model` on the directory `dataset`, in percent.
fn evaluate(cluster: &Cluster, model: &str, dataset: &str) -> f64 {
    cluster.ok("n1", &["train", model]);
    cluster.ok("n1", &["upload_data", dataset]);
    let job = cluster.json("n1", &["infer", model, dataset, "16"])["job"].to_string();
    cluster.ok("n1", &["wait", &job]);
    let evaluation = cluster.json("n1", &["evaluate", &job]);
    assert_eq!(evaluation["unlabelled"], 0, "{evaluation}");
    println!("{model}: {} of {} are right", evaluation["correct"], evaluation["labelled"]);
    100.0 * evaluation["accuracy"].as_f64().expect("a number")
}
