//! Tests of the predictor with a fake model, whose embedding is the brightness of an image.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crossbeam_channel::bounded;
use dlc_image::InputImage;
use dlc_model::backend::{Backend, BackendError, BackendLoader, Backends, Placement};
use dlc_model::manifest::{Bundle, ExtraModel, Manifest};
use dlc_model::postprocess::{OutputRequest, embedding};
use dlc_model::tensor::{NamedTensors, Tensor};
use dlc_model::weights::WeightsFile;
use dlc_sandbox::SandboxError;
use dlc_types::failure::{Failure, Fault};
use dlc_types::model::ModelOrigin;
use dlc_types::model::precision::Precision;
use parking_lot::Mutex;

use crate::quarantine::{BROKEN_RUNNERS_MAX, SURPLUS_AT_FAULT_MAX};
use crate::*;

// The brightnesses on which the model fails.
const JAMS_EVERY_RUNNER: u8 = 250;
const REJECTED: u8 = 251;
const PANICS: u8 = 252;
const KILLS_EVERY_RUNNER: u8 = 253;
const KILLS_FIRST_RUNNERS: u8 = 254;
/// The brightnesses below this value are those of good images.
const GOOD_END: u8 = JAMS_EVERY_RUNNER;

/// What a runner does with every request, once it is jammed.
#[derive(Clone, Copy, Debug, Default)]
enum Symptom {
    #[default]
    ReportsError,
    ReturnsNan,
    Dies,
    /// The runner claims that it had ended before the request.
    ForgesError,
}

/// A fault of the device, which jams runners whatever their images are.
#[derive(Clone, Copy, Debug, Default)]
struct DeviceFault {
    symptom: Symptom,
    /// The number of runners that jam, before the device recovers.
    runners: usize,
    /// The number of requests that each of these runners serves before it jams.
    good_requests: usize,
}

#[derive(Default)]
struct FakeLoader {
    loads: usize,
    fault: DeviceFault,
    /// How many models fit into the memory, if that is limited.
    capacity: Option<usize>,
}

/// Returns the files of a model, whose content the fake loader ignores.
pub(crate) fn weights(content: &[u8]) -> [WeightsFile; 1] {
    [WeightsFile::from_bytes(content).unwrap()]
}

impl BackendLoader for FakeLoader {
    fn load(
        &mut self,
        _: &mut Manifest,
        _: &WeightsFile,
        _: Precision,
    ) -> Result<Backends, BackendError> {
        if self.capacity == Some(self.loads) {
            return Err(BackendError::ModelOutOfMemory);
        }
        self.loads += 1;
        let is_faulty = self.loads <= self.fault.runners;
        let good_requests = if is_faulty { self.fault.good_requests } else { usize::MAX };
        Ok(Backends::only(Arc::new(FakeRunner {
            number: self.loads as u32,
            symptom: self.fault.symptom,
            good_requests: good_requests.into(),
            is_dead: false.into(),
        })))
    }

    fn has_room_for(&self, _: u64) -> bool {
        true
    }

    fn parallelism(&self) -> u16 {
        1
    }
}

struct FakeRunner {
    /// Which call of `FakeLoader::load` has created this runner, counted from 1.
    number: u32,
    symptom: Symptom,
    /// The number of requests that are left until the runner is jammed.
    good_requests: Mutex<usize>,
    is_dead: AtomicBool,
}

impl FakeRunner {
    fn die(&self) -> BackendError {
        self.is_dead.store(true, Ordering::SeqCst);
        SandboxError::Crashed(libc::SIGSEGV).into()
    }

    /// Serves one request, and returns the embedding of each brightness.
    fn request(&self, brightnesses: &[u8]) -> Result<Vec<f32>, BackendError> {
        let mut good_requests = self.good_requests.lock();
        if self.has_exited() {
            return Err(SandboxError::Gone.into());
        }
        if brightnesses.contains(&JAMS_EVERY_RUNNER) {
            *good_requests = 0;
        }
        if *good_requests == 0 {
            return match self.symptom {
                Symptom::ReportsError => Err(BackendError::Rejected("it is jammed".into())),
                Symptom::ReturnsNan => Ok(vec![f32::NAN; brightnesses.len()]),
                Symptom::Dies => Err(self.die()),
                Symptom::ForgesError => Err(SandboxError::Gone.into()),
            };
        }
        *good_requests -= 1;
        let embed = |brightness: &u8| match *brightness {
            REJECTED => Err(BackendError::Rejected("too bright".into())),
            PANICS => panic!("the fake model has a bug"),
            KILLS_EVERY_RUNNER => Err(self.die()),
            KILLS_FIRST_RUNNERS if self.number <= BROKEN_RUNNERS_MAX => Err(self.die()),
            brightness => Ok(brightness.into()),
        };
        brightnesses.iter().map(embed).collect()
    }
}

impl Backend for FakeRunner {
    fn run(
        &self,
        images: &[InputImage],
        names: &[&str],
    ) -> Result<Vec<NamedTensors>, BackendError> {
        assert!(images.len() <= self.placement().batch_size);
        let values = self.request(&Vec::from_iter(images.iter().map(|image| image.bytes[0])))?;
        let tensors = |value| NamedTensors::from([(names[0].into(), Tensor::vector(vec![value]))]);
        Ok(values.into_iter().map(tensors).collect())
    }

    fn check_health(&self) -> Result<(), BackendError> {
        let error = match self.request(&[0]) {
            Ok(values) if values[0].is_finite() => return Ok(()),
            Ok(_) => BackendError::NoLongerFinite("brightness".into()),
            Err(error) => error,
        };
        self.die();
        Err(error)
    }

    fn placement(&self) -> &Placement {
        static PLACEMENT: Placement =
            Placement { runners: 2, batch_size: 4, is_on_gpu: false, description: String::new() };
        &PLACEMENT
    }

    fn has_exited(&self) -> bool {
        self.is_dead.load(Ordering::SeqCst)
    }
}

fn manifest() -> Manifest {
    let text = r#"
        name = "m"
        architecture = "onnx"
        weights = "m.onnx"
        task = "embedding"
        input = { channels = 1, height = 1, width = 1 }
        mean = [0.0]
        std = [1.0]
        outputs = [{ name = "brightness", role = "embedding" }]
    "#;
    Manifest::parse(text.as_bytes(), "m.toml").unwrap()
}

fn spec() -> RowSpec {
    RowSpec::new(&OutputRequest::default(), &manifest()).unwrap()
}

/// Returns a PGM file of one pixel.
fn image(brightness: u8) -> Vec<u8> {
    [b"P5 1 1 255\n", &[brightness][..]].concat()
}

fn predict(loader: &mut FakeLoader, files: &[Vec<u8>]) -> Result<Vec<Row>, Failure> {
    let mut predictor =
        Predictor::load(loader, manifest(), &weights(b"m"), Precision::Full).unwrap();
    predictor.sleep = |_| {};
    predictor.predict(files, &spec())
}

fn brightness(row: &Row) -> Result<u8, &str> {
    embedding::of_row(&row.outcome).map(|embedding| embedding[0] as u8)
}

/// Returns the row of `file` among good images, and asserts that those are not affected.
fn row_among_others(loader: &mut FakeLoader, file: Vec<u8>) -> Row {
    let mut files = Vec::from_iter((0..40).map(image));
    files.insert(5, file);
    let mut rows = predict(loader, &files).unwrap();
    let row = rows.remove(5);
    assert!(rows.iter().map(brightness).eq((0..40).map(Ok)), "{rows:?}");
    row
}

#[test]
fn rows_have_the_order_of_their_files() {
    for count in [0, 1, 7, 2_500] {
        let expected = (0..GOOD_END).cycle().take(count);
        let files = Vec::from_iter(expected.clone().map(image));
        let mut loader = FakeLoader::default();
        let rows = predict(&mut loader, &files).unwrap();
        assert!(rows.iter().map(brightness).eq(expected.map(Ok)), "{count} files");
        assert_eq!(loader.loads, 1);
    }
}

#[test]
fn a_bad_image_costs_only_its_own_row() {
    for (file, reason) in [
        (Vec::new(), "is empty"),
        (b"some text".into(), "not an image"),
        (image(REJECTED), "too bright"),
        (image(PANICS), "panic"),
        (image(KILLS_EVERY_RUNNER), "crashed"),
        (image(JAMS_EVERY_RUNNER), "jammed"),
    ] {
        let row = row_among_others(&mut FakeLoader::default(), file);
        assert!(brightness(&row).is_err_and(|error| error.contains(reason)), "{row:?}");
    }
}

/// A file that ends with these bytes makes the decoder loop forever, in test builds only.
const ENDLESS: &[u8] = b"endless";

pub(crate) fn is_endless(file: &[u8]) -> bool {
    file.ends_with(ENDLESS)
}

/// Simulates a hung decoder if `file` ends with `ENDLESS`: loops forever, while it holds the
/// decoded image.
pub(crate) fn loop_if_endless(file: &[u8]) {
    if is_endless(file) {
        let _image = dlc_image::decode(file);
        loop {
            std::hint::spin_loop();
        }
    }
}

#[test]
fn a_decoder_that_loops_for_ever_costs_one_row_and_blocks_no_large_image() {
    let large = [b"P5 6000 6000 255\n", &vec![9; 36_000_000][..]].concat();
    let row = row_among_others(&mut FakeLoader::default(), [&large, ENDLESS].concat());
    assert!(brightness(&row).is_err_and(|error| error.contains("time limit")), "{row:?}");
    assert_eq!(brightness(&row_among_others(&mut FakeLoader::default(), large)), Ok(9));
}

#[test]
fn dead_runners_are_replaced_without_an_error_row() {
    let mut loader = FakeLoader::default();
    let row = row_among_others(&mut loader, image(KILLS_FIRST_RUNNERS));
    assert_eq!(brightness(&row), Ok(KILLS_FIRST_RUNNERS));
    assert_eq!(loader.loads as u32, BROKEN_RUNNERS_MAX + 1);
}

const SYMPTOMS: [Symptom; 4] =
    [Symptom::ReportsError, Symptom::ReturnsNan, Symptom::Dies, Symptom::ForgesError];

#[test]
fn a_device_that_is_faulty_for_a_while_costs_no_row() {
    for symptom in SYMPTOMS {
        for good_requests in 0..8 {
            let fault = DeviceFault { symptom, runners: 8, good_requests };
            let mut loader = FakeLoader { fault, ..FakeLoader::default() };
            assert_eq!(brightness(&row_among_others(&mut loader, image(7))), Ok(7), "{fault:?}");
            assert!(loader.loads > 1, "{fault:?}");
        }
    }
}

#[test]
fn a_device_that_is_faulty_for_good_fails_the_call_and_blames_no_image() {
    let files = Vec::from_iter((0..40).map(image));
    for symptom in SYMPTOMS {
        for good_requests in 0..8 {
            let fault = DeviceFault { symptom, runners: usize::MAX, good_requests };
            let mut loader = FakeLoader { fault, ..FakeLoader::default() };
            match predict(&mut loader, &files) {
                // Each runner has computed some rows before it jammed.
                Ok(rows) => assert!(rows.iter().map(brightness).eq((0..40).map(Ok)), "{fault:?}"),
                Err(failure) => assert_ne!(failure.fault, Fault::Input, "{fault:?}"),
            }
            assert!(loader.loads < 100, "{fault:?}: {} loads", loader.loads);
        }
    }
}

#[test]
fn a_model_that_breaks_its_runner_on_most_images_fails_the_call() {
    let mut files = vec![image(KILLS_EVERY_RUNNER); 200];
    // A few rows do not excuse the model.
    files[..4].fill(image(1));
    let failure = predict(&mut FakeLoader::default(), &files).unwrap_err();
    assert_eq!(failure.fault, Fault::Model, "{failure}");
}

#[test]
fn many_images_that_break_the_runner_all_get_their_errors() {
    for poison in [KILLS_EVERY_RUNNER, JAMS_EVERY_RUNNER] {
        let mut loader = FakeLoader::default();
        let count = SURPLUS_AT_FAULT_MAX / 5;
        let rows = predict(&mut loader, &vec![image(poison); count]).unwrap();
        assert!(rows.len() == count && rows.iter().all(|row| row.outcome.is_error()));
        assert!(loader.loads <= 1 + count * (1 + BROKEN_RUNNERS_MAX as usize), "{}", loader.loads);
    }
}

#[test]
fn an_image_that_a_healthy_runner_rejects_costs_no_restart() {
    let mut loader = FakeLoader::default();
    row_among_others(&mut loader, image(REJECTED));
    assert_eq!(loader.loads, 1);

    // A node restarts the runner after any failure that a pass reports.
    let model =
        LoadedModel::load(&mut loader, manifest(), &weights(b"m"), Precision::Full).unwrap();
    let pass = Pass::new(model.into(), spec(), 1, bounded(1).0);
    pass.feed.push(0, decoder::decode(image(REJECTED), &manifest().input.into()));
    pass.feed.close();
    let result = pass.run(&Mutex::default(), |_| {});
    assert_eq!((result.runner_failure, result.outcomes.len()), (None, 1));
}

#[test]
fn a_pass_that_has_used_up_its_memory_begins_no_batch_and_keeps_all_its_rows() {
    let model =
        LoadedModel::load(&mut FakeLoader::default(), manifest(), &weights(b"m"), Precision::Full)
            .unwrap();
    let mut pass = Pass::new(model.into(), spec(), 100, bounded(1).0);
    pass.row_bytes_max = 1;
    for index in 0..100 {
        pass.feed.push(index, decoder::decode(image(0), &manifest().input.into()));
    }
    pass.feed.close();
    let computed = Mutex::new(0);
    let result = pass.run(&Mutex::default(), |size| *computed.lock() += size);
    assert_eq!(result.outcomes.len(), computed.into_inner());
    // Each of the two runners has two batches in flight.
    assert!((4..=16).contains(&result.outcomes.len()), "{} rows", result.outcomes.len());
}

#[test]
fn the_model_starts_before_all_images_are_decoded() {
    let model =
        LoadedModel::load(&mut FakeLoader::default(), manifest(), &weights(b"m"), Precision::Full)
            .unwrap();
    let (drained, has_drained) = bounded(1);
    let pass = Pass::new(model.into(), spec(), 8, drained);
    let feed = pass.feed.clone();
    let capacity = feed.room();
    let running = std::thread::spawn(move || pass.run(&Mutex::default(), |_| {}));
    for index in 0..5 {
        feed.push(index, decoder::decode(image(0), &manifest().input.into()));
    }
    has_drained.recv_timeout(Duration::from_secs(60)).expect("the first batch is taken");
    assert_eq!(feed.room(), capacity - 1, "the fifth image waits for a full batch");
    feed.close();
    assert_eq!(running.join().unwrap().outcomes.len(), 5);
}

/// Returns the manifest of a job that runs the fake model twice: as its first model, and as an
/// extra model (`--also`) with the column `twin`.
fn bundle() -> Manifest {
    let extras = vec![ExtraModel { column: "twin".into(), offset: 1, manifest: manifest() }];
    let bundle =
        Bundle { first_name: manifest().name, first_origin: ModelOrigin::ModelDirectory, extras };
    Manifest { bundle: Some(bundle.into()), ..manifest() }
}

#[test]
fn an_extra_model_that_fails_or_dies_is_named_and_spoils_no_other_row() {
    let spec = RowSpec::new(&OutputRequest::default(), &bundle()).unwrap();
    for failure in [REJECTED, KILLS_EVERY_RUNNER] {
        let files = Vec::from_iter([failure].into_iter().chain(0..20).map(image));
        let mut loader = FakeLoader::default();
        let rows = Predictor::load(&mut loader, bundle(), &weights(b"mm"), Precision::Full)
            .unwrap()
            .predict(&files, &spec)
            .unwrap();
        assert!(brightness(&rows[0]).unwrap_err().starts_with("model m (--also twin): "));
        assert!(rows[1..].iter().map(brightness).eq((0..20).map(Ok)), "{rows:?}");
        for row in &rows[1..] {
            let row = dlc_rows::row_json("", &row.outcome, None, &spec.schema()).unwrap();
            assert_eq!(row["twin"]["embedding"], row["embedding"]);
        }
    }
}

#[test]
fn a_machine_without_the_memory_for_all_models_says_so() {
    let mut loader = FakeLoader { capacity: Some(1), ..FakeLoader::default() };
    let error = LoadedModel::load(&mut loader, bundle(), &weights(b"mm"), Precision::Full).err();
    assert_eq!(error, Some(BackendError::BundleOutOfMemory(2)));
}
