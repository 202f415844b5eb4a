//! `dlc gallery`: draws the tiles of Python's `dlc.show`, which a report would draw too.
//!
//! Python writes the rows to a table, and says on standard input where the image of each row is.
//! It has already checked that the user allows those files to be read.

use std::io::{self, Read as _};

use dlc_client::ErrorKind;
use dlc_datasets::{Lookup, SavedTable};
use dlc_evaluation::report::render_gallery;
use dlc_evaluation::tile::{Tile, predictions};
use dlc_evaluation::{Picture, Thumbnails};
use dlc_model::postprocess;
use dlc_model::postprocess::class_names::ClassNames;
use dlc_storage::{ShareError, Shares};
use dlc_types::encoding::json;
use dlc_types::encoding::json::JsonKind;
use dlc_types::row::{Row, RowImage};
use dlc_types::source::selection::{Format, Selection};
use serde::Deserialize;
use serde_json::json;

use crate::error::Failure;
use crate::jobs::evaluate::find_output;
use crate::{CommandError, CommandOutput, command_output};

const INPUT_BYTES_MAX: u64 = 32 << 20;

/// The arguments of `dlc gallery`.
#[derive(Clone, Debug, clap::Args)]
pub struct GalleryArguments {
    /// A Parquet file with the rows to draw
    table: String,
}

/// What Python knows about one row.
#[derive(Deserialize)]
struct RowNotes {
    /// The kind of place that has the image, and its absolute path. `None` if there is no image.
    image: Option<(Place, String)>,
    /// The column of the images in a shard.
    column: Option<String>,
    truth: Option<String>,
    /// The names and the values of further columns.
    values: Vec<(String, String)>,
}

#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum Place {
    File,
    /// `ARCHIVE/MEMBER`.
    Member,
    /// `SHARD#ROW`.
    Row,
}

impl GalleryArguments {
    /// Returns the HTML of the tiles in the JSON field `html`.
    ///
    /// # Errors
    /// The table or the standard input is invalid.
    pub fn run(&self) -> Result<CommandOutput, CommandError> {
        let notes = read_notes().map_err(GalleryError::Input)?;
        let table = SavedTable::open(&self.table)?;
        let output = find_output(&table)?;
        let schema = postprocess::schema(&output);
        let rows: Vec<Row> = table.newest().read(|reader| reader.rows(&schema)?.collect())?;
        let predictions = rows.iter().flat_map(|row| predictions(output.kind, &row.outcome));
        let labels = Vec::from_iter(predictions.map(|(label, _)| label));
        let names = ClassNames::new(&labels);
        let mut tiles = Vec::new();
        for (row, RowNotes { truth, values, .. }) in rows.into_iter().zip(&notes) {
            let row = Row { truth: truth.clone(), ..row };
            tiles.push(Tile::new(row, &output, &names).with_values(values));
        }
        let shares = Shares::of_private_node(&["/".into()]).map_err(GalleryError::Share)?;
        let pictured = notes.into_iter().zip(&tiles).filter(|(_, tile)| tile.has_picture());
        let notes = Vec::from_iter(pictured.map(|(notes, _)| notes));
        let mut images =
            NotedImages { notes: notes.into_iter(), shares, lookup: Lookup::default() };
        command_output("", json!({ "html": render_gallery(&mut images, &tiles) }))
    }
}

fn read_notes() -> io::Result<Vec<RowNotes>> {
    let mut input = Vec::new();
    io::stdin().take(INPUT_BYTES_MAX).read_to_end(&mut input)?;
    Ok(json::parse(&input, JsonKind::Message)?)
}

/// The images of the rows, in their order. The names of the rows need not be unique.
struct NotedImages {
    notes: std::vec::IntoIter<RowNotes>,
    shares: Shares,
    lookup: Lookup,
}

impl Thumbnails for NotedImages {
    fn picture(&mut self, _: &RowImage, _: u32) -> Option<Picture> {
        let RowNotes { image, column, .. } = self.notes.next()?;
        let (place, path) = image?;
        let detected = Some(match place {
            Place::File => Format::Images,
            Place::Member => Format::Tar,
            Place::Row => Format::Parquet,
        });
        let selection = Selection { detected, column, ..Selection::default() };
        let image = RowImage::of_dataset(path.strip_prefix('/')?);
        let content = self.lookup.read(&self.shares, "/", selection.into(), &image).ok()?;
        Some(Picture::File(content))
    }
}

#[derive(Debug, thiserror::Error)]
enum GalleryError {
    #[error("cannot read the rows of the gallery ({0}): show fewer rows")]
    Input(io::Error),
    #[error(transparent)]
    Share(ShareError),
}

impl Failure for GalleryError {
    fn kind(&self) -> ErrorKind {
        ErrorKind::InvalidInput
    }
}
