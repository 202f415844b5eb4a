//! What the report and the sorted directory are made of.

use dlc_client::images::files::InputFile;

/// An image and its classification result.
pub(super) struct ClassifiedImage<'a> {
    /// The image file.
    pub(super) file: &'a InputFile,
    /// The top label and its probability, or the reason why classification failed.
    pub(super) prediction: Result<&'a (String, f32), &'a str>,
    /// The group of the top label, such as `animals` for `dog`. Only default labels have one.
    pub(super) group: Option<&'a str>,
}
