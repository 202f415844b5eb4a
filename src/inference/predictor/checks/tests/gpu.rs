//! The three candidates of a GPU. Each marks its rows in the second value of the embedding.

use super::*;

const ORIGINAL: Execution =
    Execution { processor: Processor::Gpu, batch_size: Some(12), ..Execution::REFERENCE };
const TUNED: Execution = Execution { graph: GraphForm::Rewritten, ..ORIGINAL };
const FLOAT16: Execution = Execution { arithmetic: Arithmetic::Float16, ..TUNED };

type Functions = [fn(u8) -> Option<Tensor>; 3];

fn tuned(number: u8) -> Option<Tensor> {
    Some(Tensor::vector(vec![number.into(), 1_002.0]))
}

fn original(number: u8) -> Option<Tensor> {
    Some(Tensor::vector(vec![number.into(), 1_003.0]))
}

fn wrong(_: u8) -> Option<Tensor> {
    Some(Tensor::vector(vec![1_000.0, 0.0]))
}

fn run_on_gpu(functions: [Function; 3], calls: &[Vec<Vec<u8>>], speedup: f64) -> Finished {
    let candidates = [FLOAT16, TUNED, ORIGINAL].into_iter().zip(functions).collect();
    run_candidates(EMBEDDER, Box::new(exact), candidates, calls, Some(speedup))
}

/// Counts the rows of the reference and of each candidate. Fails unless each image has its row.
fn rows(finished: &Finished, numbers: Range<u8>) -> [usize; 4] {
    let mut counts = [0; 4];
    assert_eq!(finished.outcomes.len(), numbers.len());
    for (outcome, number) in finished.outcomes.iter().zip(numbers) {
        let embedding = embedding::of_row(outcome).unwrap();
        assert_eq!(embedding[0], f32::from(number));
        counts[embedding[1] as usize - 1_000] += 1;
    }
    counts
}

#[test]
fn the_cpu_computes_eight_images_which_the_gpu_runs_within_a_full_batch() {
    let functions: [Function; 3] = [Box::new(rounded), Box::new(tuned), Box::new(original)];
    let finished = run_on_gpu(functions, &[images(0..96)], 3.0);
    assert_eq!(rows(&finished, 0..96), [8, 88, 0, 0]);
    assert_eq!(finished.images, [8, 12 + 88, 0, 0]);
    assert_eq!(finished.choice.arithmetic, Arithmetic::Float16);
}

#[test]
fn a_candidate_that_crashes_is_slower_or_disagrees_costs_no_row() {
    let crash = |_| None;
    let cases: [(Functions, _, _, _); 5] = [
        ([crash, tuned, original], 3.0, [8, 0, 40, 0], "float32, because float16 has failed"),
        ([rounded, tuned, original], 0.4, [8, 0, 40, 0], "float32, because float16 is not clearly"),
        ([wrong, tuned, original], 3.0, [8, 0, 40, 0], "float32, because float16 changes the rows"),
        ([wrong, wrong, original], 3.0, [8, 0, 0, 40], "float32, because float16 changes the rows"),
        ([wrong, wrong, wrong], 3.0, [48, 0, 0, 0], "the CPU, because float32 on the GPU changes"),
    ];
    for (functions, speedup, expected, reason) in cases {
        let functions = functions.map(|function| Box::new(function) as Function);
        let finished = run_on_gpu(functions, &[images(0..12), images(12..48)], speedup);
        assert_eq!(rows(&finished, 0..48), expected, "{reason}");
        assert_eq!(finished.choice.arithmetic, Arithmetic::Float32);
        assert!(finished.choice.reasons[0].contains(reason), "{:?}", finished.choice);
    }
}

#[test]
fn a_later_batch_that_is_not_finite_is_computed_again_in_float32() {
    let overflowing = except(rounded, 30, Some([f32::INFINITY, 0.0]));
    let calls = [images(0..24), images(24..36), images(36..48)];
    let finished = run_on_gpu([overflowing, Box::new(tuned), Box::new(original)], &calls, 3.0);
    // The CPU computes eight more images, to check the next candidate.
    assert_eq!(rows(&finished, 0..48), [16, 16, 16, 0]);
    assert!(finished.choice.reasons[0].contains("NaN or infinite"), "{:?}", finished.choice);
}

#[test]
fn an_image_on_which_float32_fails_later_gets_the_row_of_the_cpu() {
    for output in [None, Some([f32::NAN; 2])] {
        let candidates = vec![(TUNED, except(tuned, 30, output))];
        let calls = [images(0..12), images(12..48)];
        let finished = run_candidates(EMBEDDER, Box::new(exact), candidates, &calls, None);
        assert_eq!(rows(&finished, 0..48), [9, 0, 39, 0]);
        assert!(finished.choice.reasons.is_empty(), "{:?}", finished.choice);
    }
}

#[test]
fn float32_is_restarted_after_a_kill_and_given_up_if_it_keeps_crashing() {
    for (crashes, has_original_rows) in [(1, false), (usize::MAX, true)] {
        let calls = AtomicUsize::new(0);
        let function = move |number| {
            let has_crashed = number == 0 && calls.fetch_add(1, Ordering::SeqCst) < crashes;
            tuned(number).filter(|_| !has_crashed)
        };
        let candidates: Vec<(_, Function)> =
            vec![(TUNED, Box::new(function)), (ORIGINAL, Box::new(original))];
        let calls = [images(0..8), images(8..48)];
        let finished = run_candidates(EMBEDDER, Box::new(exact), candidates, &calls, None);
        let [_, _, tuned_rows, original_rows] = rows(&finished, 0..48);
        assert_eq!((tuned_rows > 0, original_rows > 0), (!has_original_rows, has_original_rows));
    }
}

#[test]
fn without_suitable_images_only_float32_runs_after_a_generated_image() {
    let blank = [images(251..255)];
    let finished =
        run_on_gpu([Box::new(rounded), Box::new(tuned), Box::new(original)], &blank, 3.0);
    assert_eq!(
        (rows(&finished, 251..255), &finished.images[..]),
        ([0, 0, 4, 0], &[1, 0, 16, 0][..])
    );
    let finished =
        run_on_gpu([Box::new(rounded), Box::new(wrong), Box::new(original)], &blank, 3.0);
    assert_eq!(rows(&finished, 251..255), [0, 0, 0, 4]);
}

#[test]
fn each_arithmetic_has_its_own_limits() {
    let is_accepted = |execution, task, expected: [f32; 2], actual: [f32; 2]| {
        let constant = |values: [f32; 2]| -> Function {
            Box::new(move |_| Some(Tensor::vector(values.into())))
        };
        let candidates = vec![(execution, constant(actual))];
        let finished =
            run_candidates(task, constant(expected), candidates, &[images(0..8)], Some(3.0));
        !finished.choice.reasons.iter().any(|reason| reason.contains("because"))
    };
    for (execution, task, expected, within, beyond) in [
        (FLOAT16, EMBEDDER, [1.0, 0.0], [1.0, 0.04], [1.0, 0.05]),
        (FLOAT16, CLASSIFIER, [0.9, 0.1], [0.875, 0.1], [0.865, 0.1]),
        (FLOAT16, RAW, [1.0, 0.0], [1.04, 0.0], [1.06, 0.0]),
        (TUNED, CLASSIFIER, [0.9, 0.1], [0.885, 0.1], [0.875, 0.1]),
        (TUNED, RAW, [1.0, 0.0], [1.004, 0.0], [1.006, 0.0]),
    ] {
        assert!(is_accepted(execution, task, expected, within), "{execution}: {within:?}");
        assert!(!is_accepted(execution, task, expected, beyond), "{execution}: {beyond:?}");
    }
}
