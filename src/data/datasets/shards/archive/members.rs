//! Turns the members of one [section](crate::shards::section) of a tar archive into inputs.

use dlc_rows::Value;

use super::sidecars::{Match, Member, find_orphans, match_images, strip_extension};
use crate::shards::section::{Content, KEPT_BYTES_MAX, Name, Sample, truth};

/// The extension of the member that holds a sample's true label.
pub(super) const LABEL_EXTENSION: &str = "cls";

/// Why a member gets an error row.
#[derive(Clone, Debug, thiserror::Error)]
pub(super) enum MemberError {
    #[error(
        "the member is a link or a sparse file: use `tar --dereference --hard-dereference`, \
         without `--sparse`"
    )]
    Indirect,
    #[error("the member exceeds {} MiB, the limit in a compressed archive", .0 >> 20)]
    ImageTooLarge(u64),
    #[error("the member exceeds {KEPT_BYTES_MAX} bytes: keep less")]
    SidecarTooLarge,
    #[error("the member is not text in UTF-8")]
    NotText,
    #[error("cannot keep its `{0}`: {1}")]
    Sidecar(String, Box<MemberError>),
    #[error(
        "cannot match this image with exactly one `{0}` member: give each sample a unique name \
         without dots"
    )]
    Ambiguous(String),
    #[error(
        "this `{0}` member matches no image near it ({1} in this part of the archive), so some rows \
         may lack their values: write the archive with `tar --sort=name`, or remove the member"
    )]
    Orphans(String, usize),
    #[error("{LOST_LABELS}")]
    LostLabels,
}

/// The cause in the error row of an archive whose true labels are far from their images.
pub const LOST_LABELS: &str = "`.cls` members match no image near them, so some images lack their \
                               true labels: write the archive with `tar --sort=name`";

impl MemberError {
    pub(super) fn into_content(self, name: &str) -> Content {
        Content::Invalid { name: Name::Member(name.into()), cause: self.to_string() }
    }
}

#[derive(Default)]
pub(super) struct Members {
    pub(super) images: Vec<Member<Content>>,
    /// The sidecar files whose extensions `--keep` names, and the sidecar files with labels.
    pub(super) sidecars: Vec<Member<Result<String, MemberError>>>,
    /// The index of the WebDataset sample that the end of this section of the archive cuts in two,
    /// or `None` if the section ends between samples. Some sidecar files of that sample may be in
    /// the next section.
    pub(super) split_sample: Option<usize>,
}

impl Members {
    /// Passes each image to `push`, with the text of its sidecar files (such as `a.txt` for
    /// `a.jpg`) whose extensions are in `kept`. One error row follows if any such file has no
    /// image. Returns the names of the members with a label that belongs to no image.
    pub(super) fn into_samples(
        mut self,
        kept: &[String],
        mut push: impl FnMut(Sample),
    ) -> Vec<String> {
        let matches = |extension: &str| match_images(&self.images, &self.sidecars, extension);
        let labels = matches(LABEL_EXTENSION);
        let unused_labels = find_orphans(&self.images, &self.sidecars, LABEL_EXTENSION, &labels);
        let columns = Vec::from_iter(kept.iter().map(|extension| (extension, matches(extension))));
        let orphans = columns.iter().find_map(|(extension, matches)| {
            let mut orphans = find_orphans(&self.images, &self.sidecars, extension, matches);
            // If `de.txt` is kept too, then `a.de.txt` belongs to that column.
            for longer in kept.iter().filter(|other| other.len() > extension.len()) {
                orphans
                    .retain(|index| strip_extension(&self.sidecars[*index].name, longer).is_none());
            }
            let error = MemberError::Orphans(extension.to_string(), orphans.len());
            Some(error.into_content(&self.sidecars[*orphans.first()?].name))
        });
        // The label of a deleted image is harmless, as long as every image has its own.
        let lacks_labels = labels.is_empty() || labels.iter().any(|found| found.index().is_none());
        let lost_labels = unused_labels
            .first()
            .filter(|_| lacks_labels)
            .map(|index| MemberError::LostLabels.into_content(&self.sidecars[*index].name));
        for (index, image) in std::mem::take(&mut self.images).into_iter().enumerate() {
            let label = labels[index].index().map(|label| &self.sidecars[label].content);
            let truth = label.and_then(|text| truth(text.as_ref().ok()?));
            let values = columns
                .iter()
                .map(|(extension, matches)| self.value(image.sample, extension, matches[index]));
            push(match values.collect() {
                Ok(kept) => Sample { content: image.content, truth, kept },
                Err(error) => Sample::bare(MemberError::into_content(error, &image.name)),
            });
        }
        if let Some(content) = orphans.or(lost_labels) {
            push(Sample::bare(content));
        }
        // If the labels are kept, then the error row has reported these members already.
        if kept.iter().any(|extension| extension.eq_ignore_ascii_case(LABEL_EXTENSION)) {
            return Vec::new();
        }
        unused_labels.into_iter().map(|index| self.sidecars[index].name.clone()).collect()
    }

    /// Returns the text of the sidecar file that was `found` for an image, or null if it has none.
    /// If the image's sample continues in the next section of the archive, a better match may
    /// follow there. An image `a.left.png` then needs its own sidecar, such as `a.left.txt`, and
    /// cannot use the whole sample's `a.txt`.
    fn value(&self, sample: usize, extension: &str, found: Match) -> Result<Value, MemberError> {
        let is_whole = self.split_sample != Some(sample);
        let index = match found {
            Match::Own(index) => index,
            Match::Shared(index) if is_whole => index,
            Match::Missing if is_whole => return Ok(Value::Null),
            _ => return Err(MemberError::Ambiguous(extension.into())),
        };
        let text = self.sidecars[index].content.clone();
        text.map(Value::Text).map_err(|error| MemberError::Sidecar(extension.into(), error.into()))
    }
}
