//! Decodes one file into a view for each model. If the file suits only some of the models, the
//! error names a model that refuses it.

use std::sync::Arc;

use dlc_image::convert::convert;
use dlc_image::isolated::DecodeError;
use dlc_image::{InputImage, InputSpec, View, isolated};
use dlc_types::job::{Decoding, DecodingScale};

/// Specifies how a job decodes and preprocesses each image file.
#[derive(Clone)]
pub struct DecodeSpec {
    /// The preprocessing of the whole image for each model, in order. The job's first model is left
    /// out if it runs on tiles.
    pub(crate) views: Arc<[ViewSpec]>,
    /// Whether the job's first model runs on tiles.
    pub(crate) is_tiled: bool,
    /// Whether the metadata of the file is read.
    pub(crate) has_metadata: bool,
    /// Whether tiles or boxes are cut from the image later. Until then only its file is kept, which
    /// is far smaller.
    pub(crate) has_regions: bool,
}

impl DecodeSpec {
    /// Describes how a job with this `decoding` prepares whole images for a single `input`.
    pub fn of_input(mut input: InputSpec, decoding: Decoding) -> DecodeSpec {
        input.is_full_decode |= decoding.scale == DecodingScale::Full;
        DecodeSpec { has_metadata: decoding.has_metadata, ..input.into() }
    }

    /// Returns the largest size of one image's preprocessed pixels for all models together, in
    /// bytes.
    pub fn view_bytes_max(&self) -> usize {
        self.views.iter().map(|view| InputImage::decoded_bytes_max(&view.input)).sum()
    }
}

impl From<InputSpec> for DecodeSpec {
    fn from(input: InputSpec) -> DecodeSpec {
        let views = [ViewSpec { model: String::new(), input }].into();
        DecodeSpec { views, is_tiled: false, has_metadata: false, has_regions: false }
    }
}

/// The preprocessing of a whole image for one model.
pub(crate) struct ViewSpec {
    /// The name of the model in error rows.
    pub(crate) model: String,
    pub(crate) input: InputSpec,
}

/// Returns the image in `file`, resized and cropped for each model of `spec`. If `is_isolated`,
/// sandboxes decode the file.
pub(crate) fn decode(
    file: &[u8],
    spec: &DecodeSpec,
    is_isolated: bool,
) -> Result<Vec<Arc<View>>, DecodeError> {
    if spec.views.is_empty() {
        return Ok(Vec::new());
    }
    if is_isolated {
        return decode_separately(spec, |input| isolated::prepare(file, input));
    }
    let file = convert(file)?;
    let inputs = Vec::from_iter(spec.views.iter().map(|view| &view.input));
    match dlc_image::prepare_all(&file, &inputs) {
        // A huge file may suit some of the models, and the error must name the others.
        Err(_) if spec.views.len() > 1 || spec.is_tiled => {
            decode_separately(spec, |input| Ok(dlc_image::prepare(&file, input)?))
        }
        result => Ok(result?),
    }
}

/// Decodes a file for each model alone. An error names its model, unless all models fail alike.
fn decode_separately(
    spec: &DecodeSpec,
    prepare: impl Fn(&InputSpec) -> Result<View, DecodeError>,
) -> Result<Vec<Arc<View>>, DecodeError> {
    let mut views = Vec::new();
    let mut refusals = Vec::new();
    for ViewSpec { model, input } in spec.views.iter() {
        match prepare(input) {
            Ok(view) => views.push(view.into()),
            Err(error @ (DecodeError::Invalid(_) | DecodeError::Rejected(_))) => {
                refusals.push((model, error));
            }
            // The decoder itself has failed, and would fail for the next model too.
            Err(error) => return Err(error),
        }
    }
    let Some((model, error)) = refusals.first() else { return Ok(views) };
    // A model that runs on tiles has no view here, and accepts larger images than the other models.
    let may_suit_tiles = spec.is_tiled && matches!(error, DecodeError::Rejected(_));
    if views.is_empty() && !may_suit_tiles && refusals.iter().all(|(_, other)| other == error) {
        return Err(error.clone());
    }
    // Unlike an invalid file, a rejected file is tried again by a later run, whose models may
    // differ.
    Err(DecodeError::Rejected(format!("model {model}: {error}")))
}
