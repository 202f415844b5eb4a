//! A GPU that decodes JPEG files. The first value of a row is the brightness of its image, and the
//! second says who has decoded it.

use dlc_image::leave_encoded;
use dlc_types::input_result::{InputFailure, InputResult};
use jpeg_encoder::{ColorType, Encoder};

use super::*;
use crate::decoder::Prepared;
use crate::{LoadedModel, Pass};

const MANIFEST: &str = r#"name = "m"
    architecture = "onnx"
    weights = "m.onnx"
    input = { channels = 3, height = 8, width = 8, resize = [8, 8] }
    mean = [0.0, 0.0, 0.0]
    std = [1.0, 1.0, 1.0]"#;
const BY_CPU: f32 = 1_000.0;
const BY_GPU: f32 = 1_001.0;
const BATCH_SIZE: usize = 12;

#[derive(Clone, Copy, PartialEq)]
enum Decoder {
    Works,
    Disagrees,
    Fails,
    Crashes,
    /// The runner must never get a file.
    Absent,
}

struct Runner {
    decoder: Decoder,
    is_dead: AtomicBool,
    batches_with_files: AtomicUsize,
}

impl Runner {
    fn compute(&self, image: &InputImage) -> Result<[f32; 2], BackendError> {
        if !image.is_encoded() {
            return Ok([image.bytes[0].into(), BY_CPU]);
        }
        let failure = GpuError::Nvjpeg(3);
        match self.decoder {
            Decoder::Works => {
                let view = dlc_image::prepare(&image.bytes, &manifest().input).or(Err(failure))?;
                Ok([view.image.bytes[0].into(), BY_GPU])
            }
            Decoder::Disagrees => Ok([1_000.0, 0.0]),
            Decoder::Fails => Err(failure.into()),
            Decoder::Crashes => {
                self.is_dead.store(true, Ordering::SeqCst);
                Err(SandboxError::Crashed(libc::SIGSEGV).into())
            }
            Decoder::Absent => panic!("the reference has got a file"),
        }
    }
}

impl Backend for Runner {
    fn run(&self, images: &[InputImage], _: &[&str]) -> Result<Vec<NamedTensors>, BackendError> {
        if self.has_exited() {
            return Err(SandboxError::Gone.into());
        }
        let has_files = images.iter().any(InputImage::is_encoded);
        self.batches_with_files.fetch_add(has_files.into(), Ordering::SeqCst);
        let name = |values: [f32; 2]| [("y".into(), Tensor::vector(values.into()))].into();
        images.iter().map(|image| self.compute(image).map(name)).collect()
    }

    fn placement(&self) -> &Placement {
        static PLACEMENT: Placement = Placement {
            runners: 1,
            batch_size: BATCH_SIZE,
            is_on_gpu: true,
            description: String::new(),
        };
        &PLACEMENT
    }

    fn has_exited(&self) -> bool {
        self.is_dead.load(Ordering::SeqCst)
    }
}

fn manifest() -> Manifest {
    Manifest::parse(format!("{MANIFEST}\n{EMBEDDER}").as_bytes(), "m.toml").unwrap()
}

/// Returns an image whose upper half has this `brightness`.
fn photograph(brightness: u8) -> Vec<u8> {
    let mut file = Vec::new();
    let pixels = [[brightness; 64 * 32], [255; 64 * 32]].concat();
    Encoder::new(&mut file, 100).encode(&pixels, 64, 64, ColorType::Luma).unwrap();
    file
}

struct Job {
    model: Arc<LoadedModel>,
    checks: Arc<CandidateChecks>,
    gpu: Arc<Runner>,
}

impl Job {
    fn new(decoder: Decoder) -> Job {
        let [reference, gpu] = [Decoder::Absent, decoder].map(|decoder| {
            Arc::new(Runner { decoder, is_dead: false.into(), batches_with_files: 0.into() })
        });
        let execution =
            Execution { arithmetic: Arithmetic::Float16, decodes_jpegs: true, ..Execution::GPU };
        let started = StartedCandidate { backend: gpu.clone(), timing: None };
        let candidate = Candidate::new(execution, || Ok(started));
        candidate.start().unwrap();
        let backends = Backends { reference, candidates: vec![candidate] };
        let model = LoadedModel::new(backends, manifest(), Precision::Half).into();
        Job { model, checks: Arc::default(), gpu }
    }

    /// Runs one batch, all of whose `files` were left encoded.
    fn run(&self, files: Vec<Vec<u8>>) -> Vec<InputResult> {
        let spec = RowSpec::new(&OutputRequest::default(), &manifest()).unwrap();
        let (drained, _) = crossbeam_channel::bounded(1);
        let mut pass = Pass::new(self.model.clone(), spec, files.len(), drained);
        pass.checks = self.checks.clone();
        for (index, file) in (0..).zip(files) {
            let view = Some(leave_encoded(file, &manifest().input).unwrap().into());
            pass.feed.push(index, Ok(Prepared { view, ..Prepared::default() }));
        }
        pass.feed.close();
        let mut results = pass.run(&Mutex::default(), |_| {}).take_results();
        results.sort_by_key(|(index, _)| *index);
        results.into_iter().map(|(_, result)| result).collect()
    }

    /// Runs a batch of intact files, checks their rows, and returns who has decoded them.
    fn run_photographs(&self) -> f32 {
        let results = self.run((0..BATCH_SIZE as u8).map(photograph).collect());
        let embed =
            |result: InputResult| embedding::of_row(&Outcome::Row(result.unwrap())).unwrap();
        let rows = Vec::from_iter(results.into_iter().map(embed));
        let decoder = rows[0][1];
        assert_eq!(
            rows,
            Vec::from_iter((0..BATCH_SIZE).map(|number| vec![number as f32, decoder]))
        );
        decoder
    }

    fn reasons(&self) -> String {
        self.checks.choice(&self.model).reasons.join("\n")
    }
}

#[test]
#[ignore = "needs downloads"]
fn the_gpu_decodes_once_its_arithmetic_and_its_pixels_have_passed() {
    let job = Job::new(Decoder::Works);
    assert_eq!([(); 3].map(|()| job.run_photographs()), [BY_CPU, BY_GPU, BY_GPU]);
    assert!(job.reasons().contains("the GPU decodes the JPEG files"), "{}", job.reasons());
}

#[test]
#[ignore = "needs downloads"]
fn a_decoder_that_disagrees_fails_or_crashes_costs_no_row_and_gets_no_further_files() {
    for (decoder, batches, cause) in [
        (Decoder::Disagrees, 1, "the GPU's pixels change the rows"),
        (Decoder::Fails, 3, "the GPU's decoder has failed: model m: nvJPEG reports error 3"),
        (Decoder::Crashes, 1, "the GPU's decoder has failed: model m: the sandbox process crashed"),
    ] {
        let job = Job::new(decoder);
        assert_eq!([(); 6].map(|()| job.run_photographs()), [BY_CPU; 6]);
        assert_eq!(job.gpu.batches_with_files.load(Ordering::SeqCst), batches);
        let expected = format!("decoding only on the CPU, because {cause}");
        assert!(job.reasons().contains(&expected), "{}", job.reasons());
    }
}

#[test]
#[ignore = "needs downloads"]
fn a_file_that_the_gpu_rejects_gets_the_error_of_the_cpu() {
    let job = Job::new(Decoder::Works);
    job.run_photographs();
    job.run_photographs();
    let mut damaged = photograph(1);
    damaged.drain(damaged.len() - 20..damaged.len() - 2);
    let reason = dlc_image::decode(&damaged).err().unwrap().to_string();
    let results = job.run(vec![photograph(0), damaged, photograph(2)]);
    assert!(results[0].is_ok() && results[2].is_ok());
    assert_eq!(results[1], Err(InputFailure::Undecodable(reason)));
    assert_eq!(job.run_photographs(), BY_GPU);
}

#[test]
fn a_job_that_needs_the_pixels_of_the_cpu_leaves_no_file_encoded() {
    let model = Job::new(Decoder::Works).model;
    let has_share = |request: OutputRequest| {
        let decoding = RowSpec::new(&request, &manifest()).unwrap().output.decoding();
        model.decode_spec(decoding).gpu_share.is_some()
    };
    assert!(has_share(OutputRequest::default()));
    assert!(!has_share(OutputRequest { full_decode: true, ..OutputRequest::default() }));
}
