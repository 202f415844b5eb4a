//! A model with the options of its rows, as a series of [frames](crate::local::frames).
//!
//! `dlc models pack` writes this file, and Python's `dlc.Predictor` carries it to the workers of
//! Ray, Daft or Spark. A release of dlc can parse every file that it has written, so a frame that
//! does not parse is reported as coming from another release.

use std::io::{self, Read, Write};

use dlc_messages::PROTOCOL_VERSION;
use dlc_model::manifest::Manifest;
use dlc_model::postprocess::classification::LabelSet;
use dlc_model::postprocess::embedding;
use dlc_model::weights::WeightsFile;
use dlc_predictor::RowSpec;
use dlc_rows::Schema;
use dlc_types::model::precision::Precision;

use super::PredictorError;
use crate::local::frames::{read_frame, read_length, write_frame, write_length};

/// All that a `dlc.Predictor` in a worker of Ray, Daft or Spark needs to compute rows.
pub(super) struct Package {
    pub(super) manifest: Manifest,
    pub(super) spec: RowSpec,
    pub(super) precision: Precision,
    /// The length of each embedding. `None` if the rows have no embeddings, or if the length
    /// depends on the image.
    pub(super) embedding_length: Option<u32>,
    pub(super) weights: Vec<WeightsFile>,
}

impl Package {
    pub(super) fn schema(&self) -> Schema {
        let mut schema = self.spec.schema();
        if let Some(length) = self.embedding_length {
            embedding::fix_length(&mut schema, length);
        }
        schema
    }

    pub(super) fn write(&self, output: &mut impl Write) -> io::Result<()> {
        let rows = dlc_types::encode(&(&self.spec.output, self.precision, self.embedding_length));
        let labels = self.spec.labels.as_deref().map(LabelSet::to_bytes).unwrap_or_default();
        let frames = [&vec![PROTOCOL_VERSION], &self.manifest.to_bytes(), &rows, &labels];
        frames.into_iter().try_for_each(|frame| write_frame(output, frame))?;
        // The last frame has the weights of all models, one after the other.
        write_length(output, self.weights.iter().map(WeightsFile::bytes).sum())?;
        self.weights.iter().try_for_each(|file| io::copy(&mut file.reader(), output).map(drop))
    }

    pub(super) fn read(input: &mut impl Read) -> Result<Package, PredictorError> {
        use PredictorError::OtherRelease;
        if read_frame(input)? != [PROTOCOL_VERSION] {
            return Err(OtherRelease);
        }
        let manifest = Manifest::parse(&read_frame(input)?, "").or(Err(OtherRelease))?;
        let (output, precision, embedding_length) =
            dlc_types::decode(&read_frame(input)?).or(Err(OtherRelease))?;
        let labels = match &read_frame(input)?[..] {
            [] => None,
            labels => Some(LabelSet::parse(labels).ok_or(OtherRelease)?.into()),
        };
        let spec = RowSpec { output, labels };
        let length = read_length(input)?;
        let weights =
            WeightsFile::in_memory(|file| io::copy(&mut input.take(length), file).map(drop))?;
        if weights.bytes() < length {
            return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
        }
        Ok(Package { manifest, spec, precision, embedding_length, weights: vec![weights] })
    }
}
