//! The report of embeddings, as its reader sees it.

use dlc_model::postprocess::embedding;
use dlc_rows::Floats;
use dlc_types::Rng;
use dlc_types::job::OutputSpec;
use dlc_types::outcome::Outcome;
use dlc_types::row::Row;

use crate::report;
use crate::tests::summary;

/// Builds a row for each vector, whose file is named after its position.
fn rows_of(vectors: &[Vec<f32>]) -> Vec<Row> {
    Vec::from_iter(vectors.iter().enumerate().map(|(position, vector)| Row {
        file: position.to_string(),
        outcome: embedding::row(Floats::new(vector)),
        index: position as u32,
        truth: None,
        kept: None,
        identity: None,
    }))
}

fn render(mut rows: Vec<Row>) -> String {
    let mut summary = summary(rows.len());
    summary.output = OutputSpec::embedding();
    report::render(&mut rows, &summary).unwrap()
}

/// An image of a page, and the images beside it with their similarities.
#[derive(Debug)]
struct Group {
    first: usize,
    others: Vec<(usize, f64)>,
}

/// Parses the groups in the section of a report that has this `heading`.
fn groups(html: &str, heading: &str) -> Vec<Group> {
    let after = |text: &str, start: &str| -> String {
        text.split_once(start).unwrap().1.split(['"', '<']).next().unwrap().into()
    };
    let file = |figure| after(figure, "alt=\"").parse().unwrap();
    let section = html.split("<h2>").find(|section| section.starts_with(heading)).unwrap();
    let mut groups = Vec::new();
    for group in section.split("class=\"neighbors\"").skip(1) {
        let figures = Vec::from_iter(group.split("<figure>").skip(1));
        let others = figures[1..].iter().filter(|figure| !figure.contains("not comparable"));
        let others = others.map(|other| (file(other), after(other, "<b>").parse().unwrap()));
        groups.push(Group { first: file(figures[0]), others: others.collect() });
    }
    groups
}

fn cosine(a: &[f32], b: &[f32]) -> f64 {
    let dot = |a: &[f32], b: &[f32]| -> f64 {
        a.iter().zip(b).map(|(a, b)| f64::from(*a) * f64::from(*b)).sum()
    };
    dot(a, b) / (dot(a, a) * dot(b, b)).sqrt()
}

#[test]
fn neighbors_and_pairs_equal_those_of_a_naive_search() {
    let mut random = Rng::new(152);
    let mut vectors = Vec::new();
    for position in 0..600 {
        // The squares of some of these values do not fit `f32`.
        let scale = [1e-30, 1.0, 1e30][position % 3];
        vectors.push(Vec::from_iter((0..20).map(|_| scale * (random.next_f32() - 0.5))));
    }
    // Near-duplicates at both ends, and on both sides of the edge of a block.
    for (noise, (original, copy)) in
        [(0, 1), (3, 256), (255, 257), (7, 599)].into_iter().enumerate()
    {
        vectors[copy] = vectors[original].clone();
        vectors[copy][noise] *= 2.0;
    }
    let ranking = |own: usize, end: usize| {
        let others = (0..end).filter(|other| *other != own);
        let mut ranking =
            Vec::from_iter(others.map(|other| (other, cosine(&vectors[own], &vectors[other]))));
        ranking.sort_by(|a, b| b.1.total_cmp(&a.1));
        ranking
    };
    let assert_close = |shown: (usize, f64), expected: (usize, f64)| {
        assert!(
            shown.0 == expected.0 && (shown.1 - expected.1).abs() < 6e-4,
            "{shown:?} {expected:?}"
        );
    };
    let html = render(rows_of(&vectors));
    assert!(html.contains("all rows, and compares 600 embeddings"));

    let images = groups(&html, "Nearest neighbors");
    assert!(images.iter().map(|group| group.first).eq((0..600).step_by(25)));
    for Group { first, others } in images {
        assert_eq!(others.len(), 3);
        others.into_iter().zip(ranking(first, 600)).for_each(|(a, b)| assert_close(a, b));
    }
    let mut expected = Vec::from_iter((1..600).map(|later| (later, ranking(later, later)[0])));
    expected.sort_by(|(_, a), (_, b)| b.1.total_cmp(&a.1));
    let pairs = groups(&html, "Closest pairs");
    assert_eq!(pairs.len(), 24);
    for (pair, (later, (earlier, similarity))) in pairs.into_iter().zip(expected) {
        assert_eq!(pair.first, earlier);
        assert_close(pair.others[0], (later, similarity));
    }
}

#[test]
fn rows_without_a_direction_are_counted_and_are_nobodys_neighbor() {
    let mut rows = rows_of(&[
        vec![0.0, 0.0],
        vec![f32::NAN, 1.0],
        vec![f32::INFINITY, 1.0],
        vec![],
        vec![1.0, 0.0],
        vec![1.0, 0.0, 0.0],
        vec![1.0, 0.0],
        vec![-2.0, 0.0],
    ]);
    rows[6].outcome = Outcome::Error("not an image".into());
    let html = render(rows.clone());
    assert!(html.contains("compares 2 embeddings") && html.contains("omits 5 rows"), "{html}");
    assert!(html.contains(">not an image<") && html.matches("not comparable").count() == 5);
    let images = groups(&html, "Nearest neighbors");
    assert_eq!(
        Vec::from_iter(images.iter().map(|image| &image.others[..])),
        [[(7, -1.0)], [(4, -1.0)]]
    );

    for (position, images) in [(0, 1), (4, 1), (6, 0)] {
        let html = render(vec![rows[position].clone()]);
        assert!(html.contains("no two embeddings") && html.matches("<img ").count() == images);
    }
}

#[test]
fn the_sample_is_limited_in_rows_and_in_bytes() {
    let html = render(rows_of(&vec![vec![1.0]; 12_000]));
    assert!(html.contains("random sample of the 12,000 results, and compares 10,000 embeddings"));
    assert!(groups(&html, "Nearest neighbors")[23].first > 11_000, "the sample spans the job");
    let html = render(rows_of(&vec![vec![1.0; 1_000_000]; 10]));
    assert!(html.contains("random sample of the 10 results, and compares 8 embeddings"));
}

#[test]
fn hostile_names_of_neighbors_stay_text() {
    let mut rows = rows_of(&[vec![1.0], vec![2.0]]);
    rows[0].file = "\"'><hr>\x1b".into();
    rows[1].file = "https://user:secret@host/a.png?key=secret".into();
    let html = render(rows);
    assert!(html.contains("aria-label=\"&#34;&#39;&#62;&#60;hr&#62;"));
    assert!(!html.contains("<hr") && !html.contains('\x1b') && !html.contains("secret"));
}
