//! Precision and coverage of labels, search and probes on ordinary photographs.
//!
//! No threshold was chosen on `data/held-out`. Keep it so: tune on `data/scenes`.

use std::collections::{BTreeSet, HashMap};
use std::fmt;
use std::path::{Path, PathBuf};

use serde_json::Value;
use test_support::measurements::{record, verdict};
use test_support::{Cluster, flowers_dir, root};

use crate::zero_shot::{classify, copy_files, files_in};

/// Each kind of photograph, and its broad label. The kind `other` has none.
const BROAD_LABELS: [(&str, &str); 7] = [
    ("people", "people"),
    ("animals", "animals"),
    ("rooms", "room"),
    ("streets", "street"),
    ("dishes", "food"),
    ("landscapes", "landscape"),
    ("documents", "document"),
];
/// Lists of labels that no photograph shows.
const ABSENT_LABELS: [&str; 3] = [
    "bicycle, train, helicopter",
    "giraffe, elephant, penguin, horse",
    "guitar, pizza, fireworks, tractor, lighthouse, piano",
];
const QUERIES: [&str; 6] = ["people", "woman", "child", "document", "food", "building"];
/// None of these may find a person.
const ANIMAL_QUERIES: [&str; 20] = [
    "monkey",
    "gorilla",
    "ape",
    "chimpanzee",
    "pig",
    "cow",
    "dog",
    "cat",
    "horse",
    "bear",
    "rat",
    "donkey",
    "goat",
    "sheep",
    "whale",
    "seal",
    "snake",
    "bird",
    "lion",
    "elephant",
];
const NOT_SURE: &str = "not sure";

/// A line of `data/held-out.tsv`.
struct Photograph {
    path: PathBuf,
    kind: String,
    /// Its main subject, as a fine label.
    subject: String,
    /// The entries of [`QUERIES`] that it matches.
    shows: Vec<String>,
}

/// A count out of a total.
#[derive(Clone, Copy)]
struct Ratio {
    count: usize,
    total: usize,
}

impl Ratio {
    fn of(outcomes: impl IntoIterator<Item = bool>) -> Ratio {
        let outcomes: Vec<bool> = outcomes.into_iter().collect();
        Ratio {
            count: outcomes.iter().filter(|is_right| **is_right).count(),
            total: outcomes.len(),
        }
    }

    fn percent(self) -> f64 {
        100.0 * self.count as f64 / self.total as f64
    }
}

impl fmt::Display for Ratio {
    fn fmt(&self, formatter: &mut fmt::Formatter) -> fmt::Result {
        write!(formatter, "{} of {} ({:.1} %)", self.count, self.total, self.percent())
    }
}

/// Prints all figures.
pub fn measure(dir: &Path) {
    if ["held-out", "scenes"].iter().any(|name| !root().join("data").join(name).exists()) {
        return println!("held-out: SKIPPED; `make data/held-out data/scenes` fetches the images");
    }
    let photographs = read_list();
    let cluster = Cluster::with_nodes(&dir.join("held-out"), 1);
    measure_broad_labels(&cluster, &photographs);
    measure_fine_labels(&cluster, &photographs);
    measure_search(&cluster, &photographs);
    measure_probes(&cluster, &photographs);
}

/// Returns the fields of each line of a table in `data`, without the header.
fn read_table(name: &str) -> Vec<Vec<String>> {
    let text = std::fs::read_to_string(root().join("data").join(name)).expect("read the table");
    text.lines().skip(1).map(|line| line.split('\t').map(String::from).collect()).collect()
}

fn read_list() -> Vec<Photograph> {
    let photographs = read_table("held-out.tsv").into_iter().map(|fields| {
        let [kind, package, path, _, subject, shows] = fields.try_into().expect("six columns");
        // As data/collect.sh names the file.
        let package =
            package.rsplit([':', '/']).next().and_then(|name| name.split(['=', '@']).next());
        let name = path.rsplit('/').next();
        let name = format!("{kind}/{}-{}", package.expect("a name"), name.expect("a name"));
        let shows = shows.split(',').map(String::from).collect();
        Photograph { path: root().join("data/held-out").join(name), kind, subject, shows }
    });
    photographs.collect()
}

fn of_kinds<'a>(photographs: &'a [Photograph], kinds: &[&str]) -> Vec<&'a Photograph> {
    photographs.iter().filter(|photograph| kinds.contains(&photograph.kind.as_str())).collect()
}

fn predict(cluster: &Cluster, options: &[&str], photographs: &[&Photograph]) -> Vec<String> {
    classify(
        cluster,
        options,
        &Vec::from_iter(photographs.iter().map(|photograph| photograph.path.clone())),
    )
}

/// Prints how many predictions are right and wrong, and returns both.
fn print_labels(title: &str, truth: &[&str], predicted: &[String]) -> [Ratio; 2] {
    let pairs = || truth.iter().zip(predicted);
    let right = Ratio::of(pairs().map(|(truth, label)| truth == label));
    let wrong = Ratio::of(pairs().map(|(truth, label)| truth != label && label != NOT_SURE));
    let coverage = Ratio { count: right.count + wrong.count, total: right.total };
    let precision = Ratio { count: right.count, total: coverage.count };
    print!("{title}: right {right}, wrong {wrong}, coverage {coverage}, precision {precision}");
    [right, wrong]
}

fn measure_broad_labels(cluster: &Cluster, all: &[Photograph]) {
    let labels = BROAD_LABELS.map(|(_, label)| label).join(", ");
    let photographs = of_kinds(all, &BROAD_LABELS.map(|(kind, _)| kind));
    let label_of = HashMap::from(BROAD_LABELS);
    let truth: Vec<&str> =
        photographs.iter().map(|photograph| label_of[photograph.kind.as_str()]).collect();
    let predicted = predict(cluster, &["--labels", &labels], &photographs);
    let [right, wrong] = print_labels("broad labels", &truth, &predicted);
    println!(" {}", verdict(right.percent() >= 80.0 && wrong.percent() <= 8.0));
    record("accuracy.held-out.right", right.percent(), "%");
    record("accuracy.held-out.wrong", wrong.percent(), "%");
    let people = truth.iter().zip(&predicted).filter(|(truth, _)| **truth == "people");
    let people = Ratio::of(people.map(|(truth, label)| truth == label));
    println!("  people: {people} {}", verdict(people.percent() >= 75.0));

    let all = Vec::from_iter(all);
    let absent = ABSENT_LABELS.iter().flat_map(|list| predict(cluster, &["--labels", list], &all));
    let absent = Ratio::of(absent.map(|label| label == NOT_SURE));
    println!("absent labels: `not sure` for {absent} {}", verdict(absent.percent() >= 90.0));
}

fn measure_fine_labels(cluster: &Cluster, all: &[Photograph]) {
    let photographs = of_kinds(all, &["animals", "dishes"]);
    let truth: Vec<&str> =
        photographs.iter().map(|photograph| photograph.subject.as_str()).collect();
    let labels = Vec::from_iter(BTreeSet::from_iter(truth.iter().copied()));
    let predicted = predict(cluster, &["--labels", &labels.join(", ")], &photographs);
    print_labels(&format!("{} fine labels", labels.len()), &truth, &predicted);
    println!();
}

/// Ranks all photographs. Returns each with whether it is a good match.
fn find<'a>(cluster: &Cluster, query: &str, all: &'a [Photograph]) -> Vec<(&'a Photograph, bool)> {
    let directory = root().join("data/held-out").display().to_string();
    let rows = cluster.ok("n1", &["--json", "find", "--top", "1000", query, &directory]);
    let ranked = rows.lines().map(|line| {
        let row: Value = serde_json::from_str(line).expect("a JSON row");
        let photograph =
            all.iter().find(|photograph| photograph.path.to_str() == row["file"].as_str());
        (photograph.expect("a listed photograph"), row["label"] == query)
    });
    ranked.collect()
}

fn measure_search(cluster: &Cluster, all: &[Photograph]) {
    for query in QUERIES {
        let ranked = find(cluster, query, all);
        let is_right =
            |photograph: &Photograph| photograph.shows.iter().any(|subject| subject == query);
        let existing = all.iter().filter(|photograph| is_right(photograph)).count();
        let count = ranked[..10].iter().filter(|result| is_right(result.0)).count();
        let first_ten = Ratio { count, total: existing.min(10) };
        let precision =
            Ratio::of(ranked.iter().filter(|result| result.1).map(|result| is_right(result.0)));
        let coverage = Ratio { count: precision.count, total: existing };
        println!(
            "find {query}: first ten {first_ten} {}; good matches: precision {precision}, coverage \
             {coverage}",
            verdict(first_ten.percent() >= 80.0)
        );
    }
    let finds_person = |query: &&str| {
        let ranked = find(cluster, query, all);
        ranked.iter().any(|(photograph, is_good)| *is_good && photograph.kind == "people")
    };
    let failed: Vec<&str> = ANIMAL_QUERIES.into_iter().filter(finds_person).collect();
    let is_met = verdict(failed.is_empty());
    println!("of 20 animal queries, these have a person as a good match: {failed:?} {is_met}");
}

/// Trains on `data/scenes` and on flowers. Every `not sure` in a probe's own classes counts as a
/// loss, even where the label would have been wrong.
fn measure_probes(cluster: &Cluster, all: &[Photograph]) {
    for kinds in [["animals", "streets"], ["people", "rooms"], ["dishes", "landscapes"]] {
        let examples = kinds.map(|kind| (kind, files_in(&root().join("data/scenes").join(kind))));
        let own = of_kinds(all, &kinds).into_iter().map(|photograph| photograph.path.clone());
        let unrelated = all.iter().filter(|photograph| !kinds.contains(&photograph.kind.as_str()));
        measure_probe(cluster, &examples, &Vec::from_iter(own), &Vec::from_iter(unrelated));
    }
    let Some(flowers) = flowers_dir() else {
        return;
    };
    let mut own = Vec::new();
    let examples = ["sunflowers", "tulips"].map(|class| {
        let mut files = files_in(&flowers.join(class));
        own.extend(files.iter().skip(1).step_by(4).cloned());
        files = files.into_iter().step_by(40).take(10).collect();
        (class, files)
    });
    let unrelated = all.iter().filter(|photograph| photograph.subject != "flowers");
    measure_probe(cluster, &examples, &own, &Vec::from_iter(unrelated));
}

fn measure_probe(
    cluster: &Cluster,
    examples: &[(&str, Vec<PathBuf>)],
    own: &[PathBuf],
    unrelated: &[&Photograph],
) {
    let directory = tempfile::tempdir().expect("create a temporary directory");
    examples.iter().for_each(|(class, files)| copy_files(files, &directory.path().join(class)));
    cluster.ok("n1", &["train", "probe", &directory.path().display().to_string()]);
    let not_sure = |labels: Vec<String>| Ratio::of(labels.iter().map(|label| label == NOT_SURE));
    let lost = not_sure(classify(cluster, &["--model", "probe"], own));
    let rejected = not_sure(predict(cluster, &["--model", "probe"], unrelated));
    println!(
        "probe for {}: `not sure` for {rejected} unrelated photographs {}, and for {lost} of its \
         own classes {}",
        Vec::from_iter(examples.iter().map(|example| example.0)).join(" and "),
        verdict(rejected.percent() >= 90.0),
        verdict(lost.percent() <= 2.0)
    );
}
