//! `--report PAGE.html`, of `infer`, `evaluate`, `train` and `search`.

use std::io::Write as _;

use dlc_client::registry::training::find_training;
use dlc_client::{Client, jobs};
use dlc_evaluation::Overlap;
use dlc_evaluation::{
    EndedJob, EvaluationError, Obstacle, Picture, RowsSummary, Thumbnails, report,
};
use dlc_messages::results::ResultSummary;
use dlc_os::atomic_file::{AtomicFile, WriteError};
use dlc_os::progress;
use dlc_os::terminal::notice;
use dlc_rows::TableFormat;
use dlc_types::JobId;
use dlc_types::job::JobSpec;
use dlc_types::row::{Row, RowImage};

use crate::CommandError;
use crate::output::output_file::{self, OutputFileError};

/// A path to which a report can be written.
pub(crate) struct ReportFile(AtomicFile);

impl ReportFile {
    /// Checks `path`, before any long work. Only an earlier report may be replaced.
    ///
    /// # Errors
    /// The path is not writable, or names an existing file that is not an unedited report.
    pub(crate) fn open(path: &str) -> Result<ReportFile, CommandError> {
        let target = output_file::prepare(path, |_| false)?;
        if target.replaces_content() && TableFormat::of_path(path.as_ref()).is_ok() {
            return Err(OutputFileError::ReportOverTable(path.into()).into());
        }
        Ok(ReportFile(target))
    }

    /// Writes the report of an ended job.
    ///
    /// # Errors
    /// The job's rows cannot be read, or the file cannot be written.
    pub(crate) fn write_job(&self, client: &mut Client, job: JobId) -> Result<(), CommandError> {
        let summary = &jobs::results(client, job)?.summary;
        let mut rows = RowsSummary::of_job(summary);
        let JobSpec { model, dataset, .. } = &summary.spec;
        if let Some((training, address)) = find_training(client, model.digest, dataset)?
            && Overlap::find(&training, &address) != Overlap::None
        {
            rows.obstacle = Some(Obstacle::TrainingImages);
        }
        let page = report::render(&mut StoredJob { client, summary }, &rows);
        Ok(self.write(&page?)?)
    }

    /// Writes `page` atomically, and tells the user.
    ///
    /// # Errors
    /// The file cannot be written.
    pub(crate) fn write(&self, page: &str) -> Result<(), WriteError> {
        let ReportFile(target) = self;
        let mut file = target.create()?;
        file.write_all(page.as_bytes()).map_err(|error| target.error(error))?;
        output_file::commit(target, &file)?;
        notice(&format!("the report is in {}", target.display_path));
        Ok(())
    }
}

/// An ended job whose rows are in the cluster.
pub(crate) struct StoredJob<'a> {
    pub(crate) client: &'a mut Client,
    pub(crate) summary: &'a ResultSummary,
}

impl EndedJob for StoredJob<'_> {
    type Error = CommandError;

    fn for_each_row(
        &mut self,
        action: &'static str,
        mut visit: impl FnMut(Row) -> Result<(), EvaluationError>,
    ) -> Result<(), CommandError> {
        let rows = jobs::results(self.client, self.summary.job)?.rows;
        for row in progress::files(self.summary.rows, action).wrap_iter(rows) {
            visit(row?)?;
        }
        Ok(())
    }
}

impl Thumbnails for StoredJob<'_> {
    fn picture(&mut self, image: &RowImage, side: u32) -> Option<Picture> {
        if self.summary.spec.temporary_dataset().is_some() {
            // The uploaded images were deleted when the job ended, so read the local original.
            // Such a job has no table, so it has computed each row itself.
            return jobs::read_local_image(&self.summary.spec.dataset, &image.file)
                .map(Picture::File);
        }
        jobs::thumbnail(self.client, &self.summary.location, image, side)
            .ok()
            .map(Picture::Thumbnail)
    }
}
