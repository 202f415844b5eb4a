//! The progress of one image whose regions the models see.
//!
//! ```text
//! New ──► Tiles ──► Crops ──► Finished
//! ```
//!
//! A job skips the stage that it does not have, and an error finishes the image at once.
//!
//! A detector runs on the tiles or on the whole image. A second model (`--each-box`) runs on the
//! crop of each detected box.

use std::sync::Arc;

use dlc_image::{DecodedImage, Geometry};
use dlc_model::postprocess::detection::tiles::Tiles;
use dlc_model::postprocess::detection::{DEFAULT_THRESHOLD, Detections};
use dlc_model::postprocess::{StopSignal, detection, schema};
use dlc_rows::Schema;
use dlc_types::job::OutputSpec;
use dlc_types::outcome::{Outcome, RESULT_BYTES_MAX};

use crate::warning::Warning;

/// The maximum number of boxes in all tiles of an image before they are merged. A row has room for
/// about a tenth of this number.
const UNMERGED_BOXES_MAX: usize = 1 << 20;

/// An image whose regions are being computed, with its results so far.
pub(crate) struct RegionInput {
    /// The encoded file, until it is decoded.
    file: Option<Vec<u8>>,
    /// The decoded pixels, until the image's last tile or crop is cut out.
    image: Option<Arc<DecodedImage>>,
    stage: Stage,
    pub(crate) warning: Option<Warning>,
}

/// Whether an image's tiles or the crops of its boxes are computed next.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum RegionKind {
    /// A tile, for the detector.
    Tile,
    /// The crop of a detected box, for the model of `--each-box`.
    Crop,
}

enum Stage {
    New,
    Tiles(Tiles),
    Crops(Crops),
    Finished(Outcome),
}

/// The detected boxes of an image, while the model of `--each-box` runs on their crops.
struct Crops {
    found: Detections,
    /// The output columns of the model that runs on each detected box (`--each-box MODEL`).
    schema: Schema,
    /// The number of boxes that have a result from the model of `--each-box`.
    done: usize,
    /// The total size of the crops' results so far, in bytes.
    bytes: usize,
}

impl RegionInput {
    pub(crate) fn new(file: Vec<u8>) -> RegionInput {
        RegionInput { file: Some(file), image: None, stage: Stage::New, warning: None }
    }

    /// Returns the size in bytes of the file or the pixels that are held in memory.
    pub(crate) fn bytes(&self) -> usize {
        let file_bytes = self.file.as_ref().map_or(0, Vec::len);
        file_bytes + self.image.as_ref().map_or(0, |image| image.bytes())
    }

    pub(crate) fn has_begun(&self) -> bool {
        !matches!(self.stage, Stage::New)
    }

    /// Returns whether tiles or crops come next, or `None` if the image is finished.
    pub(crate) fn next_kind(&self) -> Option<RegionKind> {
        match self.stage {
            Stage::New | Stage::Tiles(_) => Some(RegionKind::Tile),
            Stage::Crops(_) => Some(RegionKind::Crop),
            Stage::Finished(_) => None,
        }
    }

    /// Returns the number of tiles or crops that the current stage has left.
    pub(crate) fn regions_left(&self) -> usize {
        match &self.stage {
            Stage::Tiles(tiles) => tiles.remaining().len(),
            Stage::Crops(crops) => crops.found.boxes.len() - crops.done,
            Stage::New | Stage::Finished(_) => 0,
        }
    }

    pub(crate) fn outcome(&self) -> Option<&Outcome> {
        if let Stage::Finished(outcome) = &self.stage { Some(outcome) } else { None }
    }

    /// Takes the encoded file for decoding, or returns `None` if it is gone already. Pass the
    /// decoded image to [`RegionInput::set_image`].
    pub(crate) fn take_file(&mut self) -> Option<Vec<u8>> {
        self.file.take()
    }

    pub(crate) fn set_image(&mut self, image: DecodedImage, spec: &OutputSpec) {
        if let Some(tiling) = spec.tiling {
            self.stage = Stage::Tiles(Tiles::new(image.geometry(), tiling));
        }
        self.image = Some(image.into());
    }

    /// Returns up to `count` tiles or crops to compute. Each needs a [`RegionInput::record`] before
    /// the next call.
    pub(crate) fn next_regions(
        &mut self,
        count: usize,
        spec: &OutputSpec,
    ) -> Vec<(Arc<DecodedImage>, Geometry)> {
        let Some(image) = self.image.clone() else { return Vec::new() };
        let regions = match &self.stage {
            Stage::Tiles(tiles) => tiles.remaining().take(count).collect(),
            Stage::Crops(Crops { found, done, .. }) => {
                let boxes = found.boxes[*done..].iter().take(count);
                boxes.map(|found| found.region(image.geometry())).collect()
            }
            Stage::New | Stage::Finished(_) => Vec::new(),
        };
        let is_last_stage = matches!(self.stage, Stage::Crops(_)) || spec.each_box.is_none();
        // After the last regions, the pixels are no longer needed.
        if is_last_stage && self.regions_left() <= count {
            self.image = None;
        }
        regions.into_iter().map(|region| (image.clone(), region)).collect()
    }

    /// Records a model's row or error for the next tile or crop. Before any tiles or crops have
    /// begun, `outcome` is the detector's row for the whole image.
    pub(crate) fn record(&mut self, outcome: Outcome, spec: &OutputSpec, stop: &StopSignal) {
        match &mut self.stage {
            Stage::New => match detection::of_row(&outcome) {
                Ok(found) => self.begin_crops(found, spec),
                Err(_) => self.finish(outcome),
            },
            Stage::Tiles(tiles) => {
                // Without one of its tiles, the row would silently lack objects.
                let Ok(found) = detection::of_row(&outcome) else { return self.finish(outcome) };
                tiles.add(found.boxes);
                if tiles.box_count() > UNMERGED_BOXES_MAX {
                    self.finish(too_many_boxes());
                } else if tiles.remaining().len() == 0 {
                    match tiles.merge(spec.threshold.unwrap_or(DEFAULT_THRESHOLD), stop) {
                        Ok(found) => self.begin_crops(found, spec),
                        Err(error) => self.finish(error.into()),
                    }
                }
            }
            Stage::Crops(crops) => {
                if outcome.is_error() {
                    self.warning = Some(Warning::FailedCrop);
                }
                if let Some(row) = crops.record(&outcome) {
                    self.finish(row);
                }
            }
            Stage::Finished(_) => {}
        }
    }

    /// Moves on to the crops of the `found` boxes. Finishes the image instead if there are no
    /// boxes, or the job has no `--each-box`.
    fn begin_crops(&mut self, found: Detections, spec: &OutputSpec) {
        match spec.of_crops() {
            Some(crops) if !found.boxes.is_empty() => {
                self.stage =
                    Stage::Crops(Crops { found, schema: schema(&crops), done: 0, bytes: 0 });
            }
            _ => self.finish(detection::row(found)),
        }
    }

    pub(crate) fn finish(&mut self, mut outcome: Outcome) {
        outcome.limit();
        self.file = None;
        self.image = None;
        self.stage = Stage::Finished(outcome);
    }
}

impl Crops {
    /// Records the `outcome` of the next crop. Returns the outcome of the whole image after the
    /// last crop, or as soon as the row is too large.
    fn record(&mut self, outcome: &Outcome) -> Option<Outcome> {
        self.found.boxes[self.done].set_crop(&self.schema, outcome);
        self.done += 1;
        self.bytes += outcome.bytes();
        if self.bytes > RESULT_BYTES_MAX {
            return Some(too_many_boxes());
        }
        if self.done < self.found.boxes.len() {
            return None;
        }
        Some(detection::row(self.found.clone()))
    }
}

fn too_many_boxes() -> Outcome {
    let limit = RESULT_BYTES_MAX >> 20;
    Outcome::Error(format!(
        "the image has too many boxes for a row, whose limit is {limit} MiB: use a higher \
         --threshold, or split the image"
    ))
}
