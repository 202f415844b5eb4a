//! Runs the models on the tiles and crops of some images, in short steps.
//!
//! A step fills one batch for each runner, with the regions of as many images as that takes. An
//! image is decoded at its full size only when its turn has come, so few are in memory at once.

use std::collections::BTreeMap;
use std::panic::resume_unwind;
use std::sync::Arc;
use std::time::{Duration, Instant};

use dlc_image::{InputSpec, View};
use dlc_os::compute_threads;
use dlc_types::outcome::Outcome;

use crate::decoder;
use crate::model::{BatchError, FailedBatch, LoadedModel, PassContext, RowSize, RowSpec};
use crate::region_input::{RegionInput, RegionKind};

/// The target duration of a step, which computes one batch of tiles or crops per model subprocess.
/// The batch size doubles while steps are faster. Steps must stay short, because a task can end
/// only between two steps.
const STEP_TIME_TARGET: Duration = Duration::from_millis(250);
/// The size in bytes of the decoded, unfinished images above which no further image is decoded to
/// fill a batch of tiles or crops.
const OPEN_BYTES_MAX: usize = 256 << 20;

/// Runs the models on the regions of one batch of images.
pub(crate) struct Regions<'a> {
    model: &'a LoadedModel,
    spec: &'a RowSpec,
    context: PassContext<'a>,
    /// The images by index, except those that are in `failed_batches`.
    pub(crate) inputs: BTreeMap<u32, Box<RegionInput>>,
    pub(crate) failed_batches: Vec<FailedBatch>,
    /// The time spent on decoding and resizing.
    pub(crate) cutting: Duration,
    /// The next batch size for each [`RegionKind`], indexed by its discriminant.
    batch_sizes: [usize; 2],
}

/// The tiles or crops that the model computes at once.
#[derive(Default)]
struct Step {
    /// The index of the image of each tile or crop, with an error if it could not be cut out.
    regions: Vec<(u32, Option<Outcome>)>,
    /// The resized pixels of each entry of `regions` that has no error, in the same order.
    views: Vec<Arc<View>>,
}

impl<'a> Regions<'a> {
    pub(crate) fn new(
        model: &'a LoadedModel,
        spec: &'a RowSpec,
        context: PassContext<'a>,
    ) -> Regions<'a> {
        Regions {
            model,
            spec,
            context: PassContext { row_size: RowSize::Limited, ..context },
            inputs: BTreeMap::new(),
            failed_batches: Vec::new(),
            cutting: Duration::ZERO,
            batch_sizes: [compute_threads::count(); 2],
        }
    }

    /// Returns whether the first unfinished image needs tiles or crops next, or `None` if all
    /// images are finished.
    pub(crate) fn next_kind(&self) -> Option<RegionKind> {
        self.inputs.values().find_map(|input| input.next_kind())
    }

    /// Records `outcomes`. Each is the index of an image, and the result of that image's next tile
    /// or crop.
    pub(crate) fn record(&mut self, outcomes: impl Iterator<Item = (u32, Outcome)>) {
        let output = &self.spec.output;
        let stop = self.context.stop;
        for (index, outcome) in outcomes {
            self.input(index).record(outcome, output, stop);
        }
    }

    /// Gives up the images of a batch that has failed.
    pub(crate) fn fail(&mut self, mut indices: Vec<u32>, error: BatchError) {
        indices.dedup();
        self.inputs.retain(|index, _| !indices.contains(index));
        self.failed_batches.push(FailedBatch { indices, error });
    }

    /// Computes up to one batch of tiles or crops in each of the model's subprocesses, and records
    /// the outcomes.
    pub(crate) fn step(&mut self, kind: RegionKind) {
        let started = Instant::now();
        let (model, spec) = match (&self.model.each_box, self.spec.of_crops()) {
            (Some(second), Some(spec)) if kind == RegionKind::Crop => (&**second, spec),
            _ => (self.model, self.spec.clone()),
        };
        let runners = model.placement().runners;
        let stage = kind as usize;
        let batch_size = self.batch_sizes[stage].min(model.batch_size_max(&spec));
        let Step { regions, views } = self.cut(kind, runners * batch_size, &model.manifest.input);
        self.cutting += started.elapsed();
        match run_on_all_runners(model, &views, &spec, self.context) {
            Ok(outcomes) => {
                let mut outcomes = outcomes.into_iter();
                self.record(regions.into_iter().map(|(index, error)| {
                    (index, error.or_else(|| outcomes.next()).expect("one outcome per view"))
                }));
            }
            Err(error) => self.fail(regions.into_iter().map(|(index, _)| index).collect(), error),
        }
        if views.len() >= batch_size && started.elapsed() < STEP_TIME_TARGET {
            self.batch_sizes[stage] = 2 * batch_size;
        }
    }

    /// Cuts up to `count` tiles or crops from the first images that need this `kind`.
    fn cut(&mut self, kind: RegionKind, count: usize, input: &InputSpec) -> Step {
        let waiting = self.inputs.iter().filter(|(_, image)| image.next_kind() == Some(kind));
        let waiting = Vec::from_iter(waiting.map(|(index, _)| *index));
        let group_size = match kind {
            // A single image that needs tiles may take most of the memory.
            RegionKind::Tile => 1,
            RegionKind::Crop => compute_threads::count(),
        };
        let mut step = Step::default();
        let mut open_bytes = 0;
        for group in waiting.chunks(group_size) {
            self.decode(group);
            self.add_regions(&mut step, group, count, input);
            open_bytes += group.iter().map(|index| self.inputs[index].bytes()).sum::<usize>();
            if step.regions.len() == count || open_bytes > OPEN_BYTES_MAX {
                break;
            }
        }
        step
    }

    /// Decodes, at full size and in parallel, the images in `group` that are not decoded yet.
    fn decode(&mut self, group: &[u32]) {
        let output = &self.spec.output;
        let mut indices = Vec::new();
        let mut files = Vec::new();
        for &index in group {
            if let Some(file) = self.input(index).take_file() {
                indices.push(index);
                files.push(file);
            }
        }
        for (index, image) in indices.into_iter().zip(decoder::decode_fully(files)) {
            match image {
                Ok(image) => self.input(index).set_image(image, output),
                Err(failure) => self.input(index).finish(failure.into()),
            }
        }
    }

    /// Adds the next tiles or crops of the images in `group` to `step`, until the step has `count`.
    fn add_regions(&mut self, step: &mut Step, group: &[u32], count: usize, input: &InputSpec) {
        let output = &self.spec.output;
        let mut regions = Vec::new();
        let mut indices = Vec::new();
        for &index in group {
            let room = count - step.regions.len() - regions.len();
            regions.extend(self.input(index).next_regions(room, output));
            indices.resize(regions.len(), index);
        }
        for (index, view) in indices.into_iter().zip(decoder::cut(regions, input)) {
            let owner = self.input(index);
            // An inner error fails only this tile or crop. An outer error fails the whole image.
            match view {
                Ok(Ok(view)) => {
                    step.regions.push((index, None));
                    step.views.push(view.into());
                }
                Ok(Err(error)) => {
                    step.regions.push((index, Some(Outcome::Error(error.to_string()))))
                }
                Err(failure) => owner.finish(failure.into()),
            }
        }
    }

    fn input(&mut self, index: u32) -> &mut RegionInput {
        self.inputs.get_mut(&index).expect("an image is removed only at the end of a step")
    }
}

/// Divides the preprocessed `views` evenly among the model's subprocesses, and returns the outcomes
/// in order.
fn run_on_all_runners(
    model: &LoadedModel,
    views: &[Arc<View>],
    spec: &RowSpec,
    context: PassContext,
) -> Result<Vec<Outcome>, BatchError> {
    let size = views.len().div_ceil(model.placement().runners).max(1);
    let mut batches = views.chunks(size);
    let Some(first) = batches.next() else { return Ok(Vec::new()) };
    let run = |batch| model.run(batch, spec, context);
    std::thread::scope(|scope| {
        let others = Vec::from_iter(batches.map(|batch| scope.spawn(move || run(batch))));
        let mut outcomes = run(first)?;
        for thread in others {
            outcomes.extend(thread.join().unwrap_or_else(|panic| resume_unwind(panic))?);
        }
        Ok(outcomes)
    })
}
