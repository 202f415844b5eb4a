//! Lines of a path and a class number, as in the lists of ImageNet, Caffe and DALI.
//!
//! A file's name may have spaces too. So a line has a label only if an image's extension precedes
//! the number, and no file has the whole line as its name.

use std::path::Path;

use crate::address;
use crate::shards::section::{Content, Sample, truth};
use dlc_storage::names::has_image_extension;

/// Separates the path from the label in each line of one range of a text file that lists images.
pub(super) struct LabelledLines {
    /// The absolute path or the address of the list.
    list: String,
    /// Whether an earlier line had a label. If so, later lines are split without the slow check for
    /// a file that has the whole line as its name.
    has_labels: bool,
}

impl LabelledLines {
    pub(super) fn new(list: String) -> LabelledLines {
        LabelledLines { list, has_labels: false }
    }

    /// If `sample` is a line of the form `PATH NUMBER`, returns a sample for the path, with the
    /// number as its ground-truth label. Otherwise returns `sample` unchanged. May block.
    pub(super) fn split(&mut self, sample: Sample) -> Sample {
        let Content::Address(line) = &sample.content else { return sample };
        let Some((path, label)) = split_line(line) else { return sample };
        if !self.has_labels && address::names_local_file(&self.list, line) {
            return sample;
        }
        self.has_labels = true;
        Sample { truth: truth(label), ..Sample::bare(Content::Address(path.into())) }
    }
}

fn split_line(line: &str) -> Option<(&str, &str)> {
    let (path, label) = line.trim_end().rsplit_once([' ', '\t'])?;
    let path = path.trim_end_matches([' ', '\t']);
    (label.parse::<i64>().is_ok() && has_image_extension(Path::new(path))).then_some((path, label))
}
