//! Finds the format of a dataset whose path does not name one, such as a directory.
//!
//! A directory may have both images and shards: previews beside a WebDataset, or a backup and a
//! table of labels beside photographs. The first of these rules that applies decides. None depends
//! on the order of the listing.
//!
//! | the directory has | it is read as |
//! |---|---|
//! | more than 100 images | images. The listing stops there |
//! | no images | shards |
//! | tar files, and the job keeps columns | (skip the next rule) |
//! | shards that do not [outweigh](Source::shards_outweigh) its images | images |
//! | up to 10 images, or no more images than shards | shards |
//! | anything else | it is refused, because either could be meant |
//!
//! These heuristics can guess wrong for a small directory. So a run that updates an existing table
//! never changes between images and shards while the directory still has files of the kind that its
//! table was computed from. The run reads those files again, or is refused if the other files
//! dominate.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::path::Path;

use dlc_types::source::listing::{FilePart, ListedFile, Locator, RelativePath};
use dlc_types::source::selection::{Format, Selection, UnsupportedFormat};

use crate::error::DatasetError;
use crate::managed_tables::TableCheck;
use crate::shard_files::{is_hidden, shard_format};
use crate::shards::{FIRST_SECTION_BYTES, first_cursor, list_shard};
use crate::source::Source;
use dlc_storage::names::has_image_extension;
use dlc_storage::{Entry, EntryKind, FileError, RootError, Skip, SourceError, record_progress};

/// Format detection stops counting images beyond this number. It then takes the images for the
/// dataset and ignores any shards, unless an earlier run has read shards.
const COUNTED_IMAGES_MAX: usize = 100;
/// A directory with up to this many loose images can be read as shards, however few shards it has.
const STRAY_IMAGES_MAX: usize = 10;
/// In a directory with more images than this, a single shard is assumed to be a backup or a
/// description of the images, and not the dataset.
const IMAGES_BESIDE_ONE_SHARD_MAX: usize = 2;
/// Shards are preferred to loose images only if they have more than this many inputs per image.
const INPUTS_PER_IMAGE_MIN: u64 = 2;
/// The number of shards per format that are sampled to estimate the number of inputs.
const SAMPLED_SHARDS: usize = 3;

/// The images and shards that a listing has found, from which the dataset's format is detected.
#[derive(Default)]
struct Census {
    images: Vec<RelativePath>,
    shards: BTreeMap<Format, Shards>,
}

impl Census {
    fn has_many_images(&self) -> bool {
        self.images.len() > COUNTED_IMAGES_MAX
    }
}

/// A summary of the shards that have the same format.
struct Shards {
    first: RelativePath,
    count: usize,
    bytes: u64,
    /// Up to [`SAMPLED_SHARDS`] shards, largest first.
    largest: Vec<FilePart>,
}

impl Shards {
    fn add(&mut self, path: RelativePath, kind: EntryKind) {
        self.count += 1;
        // The census lists the directory as a dataset of images, so a usable shard appears as a
        // skipped file. Other shards are counted, but not sampled.
        let EntryKind::Skipped(Skip::Shard(stamp)) = kind else { return };
        self.bytes = self.bytes.saturating_add(stamp.bytes);
        self.largest.push(FilePart::whole(path, stamp));
        self.largest.sort_by_key(|file| (Reverse(file.stamp.bytes), file.path.clone()));
        self.largest.truncate(SAMPLED_SHARDS);
    }
}

impl Source {
    /// Detects the format of a source whose path does not name a format. The returned source
    /// selects shards if the directory has shards and at most a few stray images.
    ///
    /// # Errors
    /// The directory cannot be read, or it is unclear which of its files are meant, or columns are
    /// selected from images.
    pub fn detect_format(self) -> Result<Source, RootError> {
        if self.format() != Format::Images {
            return Ok(self);
        }
        let census = self.take_census()?;
        let Some(image) = census.images.first() else { return self.with_shards(census.shards) };
        let Some(shards) = self.find_intended_shards(&census)? else { return self.with_images() };
        let has_only_stray_images =
            !census.has_many_images() && census.images.len() <= STRAY_IMAGES_MAX.max(shards.count);
        if !has_only_stray_images || self.earlier_format() == Some(Format::Images) {
            let root = self.store.path().into();
            return Err(
                DatasetError::ImagesAndShards(root, image.clone(), shards.first.clone()).into()
            );
        }
        self.with_shards(census.shards)
    }

    /// Returns the format from which an earlier run computed the job's table.
    fn earlier_format(&self) -> Option<Format> {
        self.selection.run?.earlier_format
    }

    /// Lists the source up to its first image or shard. Returns whether there is one.
    ///
    /// # Errors
    /// The dataset cannot be listed, or that shard belongs to a Delta, Hudi or Iceberg table.
    pub fn has_inputs(&self) -> Result<bool, RootError> {
        for entry in self.preview()? {
            let Entry { path, kind } = entry?;
            if !matches!(kind, EntryKind::Skipped(_)) {
                TableCheck::default().check_shard(self, &path)?;
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns the source unchanged, for a dataset of plain image files. Such files have no
    /// columns, so this fails if the job selects any with `--column` or `--keep`.
    fn with_images(self) -> Result<Source, RootError> {
        // In a rerun, the input column may be inherited from the table's earlier dataset, so it is
        // no error.
        let has_column = self.selection.column.is_some() && !self.selection.is_repeated();
        if has_column || !self.selection.kept.is_empty() {
            return Err(DatasetError::NoColumns(self.store.path().into()).into());
        }
        Ok(self)
    }

    /// Selects the format of `shards`. Fails if it is unsupported, or if there are several formats.
    fn with_shards(self, mut shards: BTreeMap<Format, Shards>) -> Result<Source, RootError> {
        let root = self.store.path();
        // A spreadsheet or a ZIP file is mentioned only if there is nothing to read.
        if !shards.keys().all(is_attachment) {
            shards.retain(|format, _| !is_attachment(format));
        }
        let mut examples = shards.into_iter().map(|(format, shards)| (format, shards.first));
        let Some((format, first)) = examples.next() else { return Ok(self) };
        if let Format::Unsupported(cause) = format {
            return Err(DatasetError::Format(root.join(first.as_path()), cause).into());
        }
        if let Some((_, second)) = examples.next() {
            // If the root is a Delta, Hudi or Iceberg table, report that instead.
            TableCheck::default().check(self.store(), Path::new(""))?;
            return Err(DatasetError::MixedShards(root.into(), first, second).into());
        }
        self.with_format(format)
    }

    /// Counts the directory's images and shards, until further files cannot change which format is
    /// detected for the dataset.
    fn take_census(&self) -> Result<Census, RootError> {
        let glob = self.glob()?;
        let earlier_shards = self.earlier_format().filter(|format| *format != Format::Images);
        let mut census = Census::default();
        for entry in self.preview()? {
            record_progress();
            let Entry { path, kind } = entry?;
            let name = path.as_path();
            match kind {
                EntryKind::File(..) => census.images.push(path),
                EntryKind::Failed(_) if has_image_extension(name) => census.images.push(path),
                EntryKind::Failed(_) | EntryKind::Skipped(Skip::Shard(_) | Skip::Unusable(_)) => {
                    if let Some(format) = shard_format(name)
                        && !is_hidden(name, glob.as_ref())
                    {
                        let first = path.clone();
                        let none = Shards { first, count: 0, bytes: 0, largest: Vec::new() };
                        census.shards.entry(format).or_insert(none).add(path, kind);
                    }
                }
                EntryKind::Skipped(_) => {}
            }
            census.images.truncate(COUNTED_IMAGES_MAX + 1);
            // The shards that an earlier run has read may be listed after any number of images.
            let awaits_shards =
                earlier_shards.is_some_and(|format| !census.shards.contains_key(&format));
            if census.has_many_images() && !awaits_shards {
                break;
            }
        }
        Ok(census)
    }

    /// Returns the shards that the user may mean, although the directory has images too.
    fn find_intended_shards<'a>(
        &self,
        census: &'a Census,
    ) -> Result<Option<&'a Shards>, RootError> {
        if let Some(shards) = self.earlier_format().and_then(|format| census.shards.get(&format)) {
            return Ok(Some(shards));
        }
        if census.has_many_images() {
            return Ok(None);
        }
        // Image files have no columns, so `--keep` must refer to the members of the tar archives.
        if !self.selection.kept.is_empty()
            && let Some(shards) = census.shards.get(&Format::Tar)
        {
            return Ok(Some(shards));
        }
        // A single shard among other kinds of files is a backup or a description of the images.
        let has_both_kinds =
            [Format::Tar, Format::Parquet].iter().all(|format| census.shards.contains_key(format));
        let is_mixed = has_both_kinds || census.images.len() > IMAGES_BESIDE_ONE_SHARD_MAX;
        let shards_min = if is_mixed { 2 } else { 1 };
        for (format, shards) in &census.shards {
            if self.shards_outweigh(*format, shards, shards_min, &census.images)? {
                return Ok(Some(shards));
            }
        }
        Ok(None)
    }

    /// Estimates from the start of a few `shards` whether they have far more inputs than there are
    /// loose `images`. An input does not count if it has the name of a loose image, or is a path
    /// into the dataset's directory. At least `shards_min` shards must have inputs that count.
    fn shards_outweigh(
        &self,
        format: Format,
        shards: &Shards,
        shards_min: usize,
        images: &[RelativePath],
    ) -> Result<bool, RootError> {
        if matches!(format, Format::Unsupported(_)) || shards.count < shards_min {
            return Ok(false);
        }
        let source = self.with_format(format)?;
        // A column to keep that the shards lack must not make them look empty.
        let source =
            source.selecting(&Selection { kept: Vec::new(), ..(*source.selection).clone() });
        let names = images.iter().filter_map(|image| image.as_path().file_name());
        let names = BTreeSet::from_iter(names.map(OsString::from));
        let mut shards_with_inputs = 0;
        let mut sampled = Sampled::default();
        for shard in &shards.largest {
            let Sampled { inputs, bytes } = source.sample(shard, &names)?;
            shards_with_inputs += usize::from(inputs > 0);
            sampled.inputs += inputs;
            sampled.bytes += bytes;
        }
        // Extrapolate from the sampled bytes to the total size of the shards.
        let inputs = sampled.inputs.saturating_mul(shards.bytes) / sampled.bytes.max(1);
        Ok(shards_with_inputs >= shards_min && inputs > INPUTS_PER_IMAGE_MIN * images.len() as u64)
    }

    /// Counts the inputs at the start of `shard`, except inputs that may repeat the dataset's plain
    /// image files: paths into the dataset's directory, and inputs with one of those files'
    /// `names`.
    fn sample(&self, shard: &FilePart, names: &BTreeSet<OsString>) -> Result<Sampled, RootError> {
        record_progress();
        let listed = list_shard(self, &first_cursor(shard), &[])?;
        // An outage must not make the shards look empty. A damaged shard has no inputs.
        if let Some(SourceError::File(FileError::Download(cause))) = listed.error
            && cause.is_transient()
        {
            let address = self.store.path().join(shard.path.as_path()).display().to_string();
            return Err(RootError::Bucket { address, cause });
        }
        let is_further_input = |file: &&ListedFile| match &file.locator {
            Err(_) => false,
            Ok(Locator::Address(path)) if Path::new(&**path).starts_with(self.store.path()) => {
                false
            }
            Ok(_) => Path::new(&file.key).file_name().is_none_or(|name| !names.contains(name)),
        };
        let inputs = listed.page.files.iter().filter(is_further_input).count() as u64;
        let image_bytes = listed.images.iter().map(|(_, image)| image.len() as u64).sum();
        let bytes = match listed.page.findings.next {
            Some(_) => FIRST_SECTION_BYTES.max(image_bytes).min(shard.stamp.bytes),
            None => shard.stamp.bytes,
        };
        Ok(Sampled { inputs, bytes })
    }
}

/// The number of inputs found in a sample of shards, and the approximate size of the sample.
#[derive(Default)]
struct Sampled {
    inputs: u64,
    bytes: u64,
}

/// Returns whether `format` is an unsupported kind of file, such as a spreadsheet or a ZIP file,
/// rather than a shard with an unsupported compression.
fn is_attachment(format: &Format) -> bool {
    matches!(format, Format::Unsupported(cause) if *cause != UnsupportedFormat::Compression)
}
