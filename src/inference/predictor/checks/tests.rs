//! Tests of the choice among candidates, with fake runners whose outputs follow from the number
//! of an image.

mod gpu;

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;

use dlc_image::InputImage;
use dlc_model::backend::{
    Backend, BackendError, BackendLoader, Backends, GraphForm, Obstacle, Placement,
    StartedCandidate,
};
use dlc_model::manifest::Manifest;
use dlc_model::postprocess::{OutputRequest, embedding};
use dlc_model::tensor::{NamedTensors, Tensor};
use dlc_model::weights::WeightsFile;
use dlc_os::compute_threads;
use dlc_sandbox::SandboxError;
use dlc_types::outcome::Outcome;

use super::*;
use crate::Predictor;

const EMBEDDER: &str = r#"task = "embedding"
    outputs = [{ name = "y", role = "embedding" }]"#;
const CLASSIFIER: &str = r#"task = "multi-label"
    outputs = [{ name = "y", role = "scores", activation = "none" }]"#;
const DETECTOR: &str = r#"task = "detection"
    outputs = [{ name = "y", role = "boxes" }]
    detector = { layout = "end-to-end" }"#;
const POSES: &str = r#"task = "detection"
    outputs = [{ name = "y", role = "boxes" }]
    detector = { layout = "end-to-end", head = { pose = [1, 2] } }"#;
const DEPTH: &str = r#"task = "depth"
    outputs = [{ name = "y", role = "map" }]"#;
const RAW: &str = r#"task = "raw"
    outputs = [{ name = "y", shape = [2] }]"#;

/// Computes the output for the number of an image. `None` crashes the runner.
type Function = Box<dyn Fn(u8) -> Option<Tensor> + Send + Sync>;

struct FakeRunner {
    function: Function,
    images: AtomicUsize,
    is_dead: AtomicBool,
}

impl Backend for FakeRunner {
    fn run(&self, images: &[InputImage], _: &[&str]) -> Result<Vec<NamedTensors>, BackendError> {
        self.images.fetch_add(images.len(), Ordering::SeqCst);
        let outputs = images
            .iter()
            .map(|image| Some([("y".into(), (self.function)(image.bytes[0])?)].into()));
        let outputs: Option<Vec<NamedTensors>> = outputs.collect();
        self.is_dead.fetch_or(outputs.is_none(), Ordering::SeqCst);
        outputs.filter(|_| !self.has_exited()).ok_or(SandboxError::Crashed(libc::SIGSEGV).into())
    }

    fn check_health(&self) -> Result<(), BackendError> {
        self.run(&[], &[]).map(drop)
    }

    fn placement(&self) -> &Placement {
        static PLACEMENT: Placement =
            Placement { runners: 1, batch_size: 12, is_on_gpu: false, description: String::new() };
        &PLACEMENT
    }

    fn has_exited(&self) -> bool {
        self.is_dead.load(Ordering::SeqCst)
    }
}

/// A runner of one load. It has its own address, as a restarted process has.
struct Restarted(Arc<FakeRunner>);

impl Backend for Restarted {
    fn run(&self, images: &[InputImage], _: &[&str]) -> Result<Vec<NamedTensors>, BackendError> {
        self.0.run(images, &[])
    }

    fn check_health(&self) -> Result<(), BackendError> {
        self.0.check_health()
    }

    fn placement(&self) -> &Placement {
        self.0.placement()
    }

    fn has_exited(&self) -> bool {
        self.0.has_exited()
    }
}

const BFLOAT16: Execution = Execution { arithmetic: Arithmetic::Bfloat16, ..Execution::REFERENCE };

struct FakeLoader {
    reference: Arc<FakeRunner>,
    candidates: Vec<(Execution, Arc<FakeRunner>)>,
    /// The timing of each candidate in 16 bits.
    speedup: Option<f64>,
}

impl BackendLoader for FakeLoader {
    fn load(
        &mut self,
        _: &mut Manifest,
        _: &WeightsFile,
        _: Precision,
    ) -> Result<Backends, BackendError> {
        let mut candidates = Vec::new();
        for (execution, runner) in self.candidates.clone() {
            runner.is_dead.store(false, Ordering::SeqCst);
            let runner = Arc::new(Restarted(runner));
            let speedup = self.speedup.filter(|_| execution.is_half());
            let timing = speedup.map(|speedup| Timing { speedup, images_per_second: 100.0 });
            candidates.push(Candidate::new(execution, move || match speedup {
                Some(speedup @ ..0.5) => Err(Obstacle::NotFaster(execution, speedup)),
                _ => Ok(StartedCandidate { backend: runner, timing }),
            }));
        }
        Ok(Backends { reference: self.reference.clone(), candidates })
    }

    fn has_room_for(&self, _: u64) -> bool {
        true
    }

    fn parallelism(&self) -> u16 {
        1
    }
}

struct Finished {
    outcomes: Vec<Outcome>,
    choice: ArithmeticChoice,
    /// How many images the reference has computed, and each candidate.
    images: Vec<usize>,
}

impl Finished {
    /// Counts the rows that [`rounded`] has computed.
    fn rows_in_bfloat16(&self) -> usize {
        let embeddings = self.outcomes.iter().filter_map(|row| embedding::of_row(row).ok());
        embeddings.filter(|embedding| embedding[1] != 1_000.0).count()
    }
}

/// Runs a model with half precision, with one call of its predictor for each entry of `calls`.
fn run(task: &str, functions: [Function; 2], calls: &[Vec<Vec<u8>>]) -> Finished {
    run_with_speedup(task, functions, calls, None)
}

fn run_with_speedup(
    task: &str,
    functions: [Function; 2],
    calls: &[Vec<Vec<u8>>],
    speedup: Option<f64>,
) -> Finished {
    let [float32, bfloat16] = functions;
    run_candidates(task, float32, vec![(BFLOAT16, bfloat16)], calls, speedup)
}

fn run_candidates(
    task: &str,
    reference: Function,
    candidates: Vec<(Execution, Function)>,
    calls: &[Vec<Vec<u8>>],
    speedup: Option<f64>,
) -> Finished {
    let common = r#"name = "m"
        architecture = "onnx"
        weights = "m.onnx"
        input = { channels = 1, height = 10, width = 10, resize = [10, 10] }
        mean = [0.0]
        std = [1.0]"#;
    let manifest = Manifest::parse(format!("{common}\n{task}").as_bytes(), "m.toml").unwrap();
    let spec = RowSpec::new(&OutputRequest::default(), &manifest).unwrap();
    let runner =
        |function| Arc::new(FakeRunner { function, images: 0.into(), is_dead: false.into() });
    let candidates =
        candidates.into_iter().map(|(execution, function)| (execution, runner(function)));
    let mut loader =
        FakeLoader { reference: runner(reference), candidates: candidates.collect(), speedup };
    let mut predictor =
        Predictor::load(&mut loader, manifest, &crate::tests::weights(b"m"), Precision::Half)
            .unwrap();
    let rows = calls.iter().flat_map(|files| predictor.predict(files, &spec).unwrap());
    let outcomes = rows.map(|row| row.outcome).collect();
    let choice = predictor.choice();
    let candidates = loader.candidates.iter().map(|(_, runner)| runner);
    let runners = [&loader.reference].into_iter().chain(candidates);
    let images = runners.map(|runner| runner.images.load(Ordering::SeqCst)).collect();
    Finished { outcomes, choice, images }
}

/// Returns white images whose first pixel is their number. From 251 on, they are blank.
fn images(numbers: Range<u8>) -> Vec<Vec<u8>> {
    numbers.map(|number| [b"P5 10 10 255\n", &[number][..], &[255; 99]].concat()).collect()
}

fn exact(number: u8) -> Option<Tensor> {
    Some(Tensor::vector(vec![number.into(), 1_000.0]))
}

fn rounded(number: u8) -> Option<Tensor> {
    Some(Tensor::vector(vec![number.into(), 1_001.0]))
}

/// Returns `function`, except that the image `odd` has this `output`.
fn except(function: fn(u8) -> Option<Tensor>, odd: u8, output: Option<[f32; 2]>) -> Function {
    Box::new(
        move |number| {
            if number == odd { Some(Tensor::vector(output?.into())) } else { function(number) }
        },
    )
}

#[test]
fn exactly_eight_images_run_twice_however_they_arrive() {
    for calls in [
        vec![images(0..100)],
        vec![images(0..5), images(5..100)],
        Vec::from_iter((0..100).map(|number| images(number..number + 1))),
    ] {
        let finished = run(EMBEDDER, [Box::new(exact), Box::new(rounded)], &calls);
        assert_eq!((&finished.images[..], finished.rows_in_bfloat16()), (&[8, 100][..], 92));
        let numbers = finished.outcomes.iter().map(|row| embedding::of_row(row).unwrap()[0] as u8);
        assert!(numbers.eq(0..100));
        assert_eq!(finished.choice.arithmetic, Arithmetic::Bfloat16);
        let [reason] = &finished.choice.reasons[..] else { panic!("{:?}", finished.choice) };
        assert!(reason.ends_with("on 8 of your images, the worst cosine to float32 is 1.0000"));
    }
}

#[test]
fn blank_broken_and_refused_images_do_not_count_and_no_unchecked_row_is_written() {
    let float32 = except(exact, 200, Some([f32::NAN; 2]));
    let bfloat16 = except(rounded, 7, Some([1_000.0, 0.0]));
    let useless = [images(251..255), images(200..201), vec![b"broken".into()]].concat();
    let finished =
        run(EMBEDDER, [float32, bfloat16], &[useless, images(0..7), images(7..8), images(8..50)]);
    assert_eq!((finished.images[1], finished.rows_in_bfloat16()), (8, 0));
    assert_eq!(finished.choice.arithmetic, Arithmetic::Float32);
    assert!(
        finished.choice.reasons[0].ends_with("cosine similarity of only 0.0070"),
        "{:?}",
        finished.choice
    );
}

#[test]
fn a_failure_in_bfloat16_costs_no_row_and_ends_its_use() {
    for output in [None, Some([f32::NAN; 2])] {
        for (odd, rows_in_bfloat16) in [(3, 0), (20, 12)] {
            let calls = [images(0..8), images(8..20), images(20..21), images(21..50)];
            let finished = run(EMBEDDER, [Box::new(exact), except(rounded, odd, output)], &calls);
            assert!(!finished.outcomes.iter().any(Outcome::is_error));
            assert_eq!(finished.rows_in_bfloat16(), rows_in_bfloat16);
            assert_eq!(finished.choice.arithmetic, Arithmetic::Float32);
        }
    }
}

#[test]
fn an_image_that_fails_in_both_arithmetics_does_not_end_bfloat16() {
    let functions = [exact, rounded].map(|function| except(function, 20, Some([f32::NAN; 2])));
    let finished =
        run(EMBEDDER, functions, &[images(0..8), images(8..18), images(18..22), images(22..50)]);
    assert!(finished.outcomes[20].is_error());
    // The whole batch with the image is computed again.
    assert_eq!((&finished.images[..], finished.rows_in_bfloat16()), (&[12, 50][..], 38));
}

#[test]
fn a_single_image_uses_bfloat16_only_if_one_thread_beats_all_threads() {
    let threads = compute_threads::count() as f64;
    for (speedup, rows_in_bfloat16) in [(threads + 0.5, 1), (threads - 0.5, 0)] {
        let functions: [Function; 2] = [Box::new(exact), Box::new(rounded)];
        let finished =
            run_with_speedup(EMBEDDER, functions, &[images(0..8), images(8..9)], Some(speedup));
        assert_eq!(finished.rows_in_bfloat16(), rows_in_bfloat16);
        assert!(
            finished.choice.reasons[0].starts_with(&format!("bfloat16 is {speedup} times as fast"))
        );
    }
}

#[test]
fn sampling_ends_after_a_thousand_empty_results() {
    for (count, arithmetic) in [(999, Arithmetic::Bfloat16), (1_000, Arithmetic::Float32)] {
        let functions = [exact, rounded].map(|function| except(function, 200, Some([0.0; 2])));
        let empty = vec![images(200..201).remove(0); count];
        assert_eq!(run(EMBEDDER, functions, &[empty, images(0..8)]).choice.arithmetic, arithmetic);
    }
}

/// Returns whether a model may use bfloat16, if each image has these outputs of this `shape`.
fn agree(task: &str, shape: &[usize], float32: &[f32], bfloat16: &[f32]) -> bool {
    let constant = |values: &[f32]| -> Function {
        let tensor = Tensor::new(shape.into(), values.into());
        Box::new(move |_| Some(tensor.clone()))
    };
    let finished = run(task, [float32, bfloat16].map(constant), &[images(0..8)]);
    assert!(!finished.outcomes[0].is_error(), "{:?}", finished.outcomes[0]);
    finished.choice.arithmetic == Arithmetic::Bfloat16
}

#[test]
fn embeddings_and_raw_outputs_have_their_limits() {
    assert!(agree(EMBEDDER, &[2], &[1.0, 0.0], &[1.0, 0.09]));
    assert!(!agree(EMBEDDER, &[2], &[1.0, 0.0], &[1.0, 0.11]));
    assert!(!agree(EMBEDDER, &[2], &[1.0, 0.0], &[2.0, 0.0]), "another length");
    assert!(!agree(EMBEDDER, &[2], &[0.0, 0.0], &[0.0, 0.0]), "zeros show nothing");
    assert!(agree(RAW, &[2], &[1.0, 0.0], &[1.04, 0.0]));
    assert!(!agree(RAW, &[2], &[1.0, 0.0], &[1.06, 0.0]));
    assert!(!agree(RAW, &[2], &[640.0, 0.9], &[640.0, 0.0]), "a score beside a coordinate");
    assert!(!agree(RAW, &[2], &[0.0, 0.0], &[0.0, 0.0]), "zeros show nothing");
}

#[test]
fn all_probabilities_count_and_only_near_ties_may_swap() {
    assert!(agree(CLASSIFIER, &[2], &[0.55, 0.45], &[0.41, 0.59]));
    assert!(!agree(CLASSIFIER, &[2], &[0.9, 0.1], &[0.74, 0.1]));
    assert!(!agree(CLASSIFIER, &[2], &[0.9, 0.1], &[0.9, 0.3]), "a label that the row lacks");
    assert!(!agree(CLASSIFIER, &[2], &[0.1, 0.001], &[0.001, 0.1]), "small, but no tie");
}

#[test]
fn confident_boxes_or_else_the_best_candidates_must_overlap() {
    let found = |left: f32, confidence: f32| [left, 0.0, left + 4.0, 4.0, confidence, 0.0];
    let boxes_agree = |a: [f32; 6], b: [f32; 6]| agree(DETECTOR, &[1, 6], &a, &b);
    for confidence in [0.9, 0.002] {
        assert!(boxes_agree(found(0.0, confidence), found(1.0, confidence)));
        assert!(!boxes_agree(found(0.0, confidence), found(2.0, confidence)));
    }
    assert!(boxes_agree(found(0.0, 0.55), found(0.0, 0.45)), "a box may cross the threshold");
    assert!(!boxes_agree(found(0.0, 0.9), found(0.0, 0.7)));
    assert!(!boxes_agree(found(0.0, 0.0), found(0.0, 0.0)), "no box shows nothing");
    let two = |confidence| [found(0.0, 0.9), found(5.0, confidence)].concat();
    assert!(!agree(DETECTOR, &[2, 6], &two(0.01), &two(0.8)), "an invented box");
    let pose = |x: f32| [&found(0.0, 0.9)[..], &[x, 2.0]].concat();
    assert!(agree(POSES, &[1, 8], &pose(1.0), &pose(1.5)));
    assert!(!agree(POSES, &[1, 8], &pose(1.0), &pose(2.0)));
}

#[test]
fn a_map_may_differ_in_two_percent_of_its_pixels() {
    let map = |count| Vec::from_iter((0..100).map(|pixel| f32::from(pixel < count)));
    assert!(agree(DEPTH, &[10, 10], &map(50), &map(52)));
    assert!(!agree(DEPTH, &[10, 10], &map(50), &map(53)));
    assert!(!agree(DEPTH, &[10, 10], &map(1), &map(0)), "a small object vanishes");
    assert!(!agree(DEPTH, &[10, 10], &map(0), &map(0)), "a uniform map shows nothing");
}

#[test]
fn many_weak_candidates_do_not_hide_the_loss_of_confident_boxes() {
    let detector = |confidence: f32| -> Function {
        Box::new(move |number| {
            let (count, confidence) = if number == 0 { (300, 0.001) } else { (1, confidence) };
            Some(Tensor::new(vec![count, 6], [0.0, 0.0, 4.0, 4.0, confidence, 0.0].repeat(count)))
        })
    };
    let finished = run(DETECTOR, [0.9, 0.0].map(detector), &[images(0..8)]);
    assert!(finished.choice.reasons[0].ends_with("7 of 7 boxes differ"), "{:?}", finished.choice);
}
