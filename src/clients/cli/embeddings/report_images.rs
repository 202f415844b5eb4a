//! The images of a report about a table of embeddings.

use std::collections::HashMap;

use dlc_evaluation::{Picture, Thumbnails};
use dlc_os::terminal::notice;
use dlc_types::parts::Identity;
use dlc_types::row::RowImage;

use super::EmbeddingTable;
use crate::CommandError;
use crate::jobs::evaluate::DatasetImages;

/// The identities that a table records for some rows, by their column `file`.
pub(crate) type Versions = HashMap<String, Identity>;

/// Where a report finds its images.
pub(super) enum ReportImages {
    Nowhere,
    /// The user has named this dataset.
    Named(DatasetImages),
    /// The table names this dataset, and a stranger may have written the table. So an image is
    /// shown only in the version from which its row was computed.
    Recorded(DatasetImages, Versions),
}

impl Thumbnails for ReportImages {
    fn picture(&mut self, image: &RowImage, side: u32) -> Option<Picture> {
        match self {
            ReportImages::Nowhere => None,
            ReportImages::Named(images) => images.picture(image, side),
            ReportImages::Recorded(images, _) if image.is_versioned() => {
                images.picture(image, side)
            }
            ReportImages::Recorded(images, versions) => {
                let identity = *versions.get(&image.file)?;
                images.picture(&RowImage::of_table(&image.file, identity), side)
            }
        }
    }
}

impl EmbeddingTable {
    /// Opens the dataset for a report: `dataset`, whose images are in `column`, or else the dataset
    /// that the table records.
    pub(super) fn open_images(
        &self,
        dataset: Option<&str>,
        column: Option<&str>,
        versions: Versions,
    ) -> Result<ReportImages, CommandError> {
        if self.job.has_several_datasets {
            notice(
                "the report has no images, because the table's names come from several datasets",
            );
            return Ok(ReportImages::Nowhere);
        }
        if let Some(dataset) = dataset {
            return DatasetImages::open(dataset, column).map(ReportImages::Named);
        }
        Ok(self.open_recorded_images(versions).unwrap_or_else(|| {
            notice("the report has no images: add --dataset to show them");
            ReportImages::Nowhere
        }))
    }

    /// Opens the dataset that the table records, if that is readable and has all its names.
    pub(super) fn open_recorded_images(&self, versions: Versions) -> Option<ReportImages> {
        let dataset = self.job.lasting_dataset().filter(|_| !self.job.has_several_datasets)?;
        let images = DatasetImages::open(dataset, self.job.column.as_deref()).ok()?;
        notice(&format!("the report shows the images of {dataset} that have not changed"));
        Some(ReportImages::Recorded(images, versions))
    }
}
