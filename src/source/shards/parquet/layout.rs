//! Finds the columns of a Parquet file that a selection names.

use dlc_protocol::selection::{KeptColumn, KeptType, Selection};
use parquet::basic::Type as PhysicalType;
use parquet::file::metadata::FileMetaData;
use parquet::file::reader::FileReader;
use parquet::schema::types::SchemaDescriptor;

use super::column::{Cell, Cells, kept_type};
use crate::content::ContentError;
use crate::shards::columns::{self, LABEL_COLUMN, Likeness, SURVEY_ROWS};
use crate::shards::piece::truth;

/// The indexes of the leaf columns to read.
pub(super) struct Layout {
    pub(super) input: InputColumn,
    pub(super) label: Option<usize>,
    /// What the numbers in the label column mean, if the file says.
    class_names: Vec<String>,
    pub(super) kept: Vec<(usize, KeptType)>,
}

/// A column that may hold images or addresses.
#[derive(Clone)]
pub(super) struct InputColumn {
    pub(super) name: String,
    pub(super) leaf: usize,
    pub(super) is_text: bool,
    /// In Hugging Face's struct, the field `path`. It counts where `bytes` is null.
    pub(super) path: Option<usize>,
}

impl Layout {
    /// A kept column may have another type than in `selection` only if that is text.
    pub(super) fn new(
        file: &dyn FileReader,
        selection: &Selection,
    ) -> Result<Layout, ContentError> {
        let metadata = file.metadata().file_metadata();
        let schema = metadata.schema_descr();
        let keep = |kept: &KeptColumn| match find_scalar(schema, &kept.name)? {
            (leaf, kind) if [kind, KeptType::Text].contains(&kept.kind) => Ok((leaf, kept.kind)),
            // A writer cannot know the type of a column that has only nulls.
            (leaf, _) if has_only_nulls(file, leaf) => Ok((leaf, kept.kind)),
            _ => Err(ContentError::OtherType(kept.name.clone())),
        };
        let input = choose_input(file, selection.column.as_deref())?;
        if selection.uploaded.is_some() && !input.is_text {
            return Err(ContentError::UploadedImages);
        }
        Ok(Layout {
            input,
            label: find_scalar(schema, LABEL_COLUMN).ok().map(|(leaf, _)| leaf),
            class_names: class_names(metadata).unwrap_or_default(),
            kept: selection.kept.iter().map(keep).collect::<Result<_, _>>()?,
        })
    }

    /// Returns `selection` with the column and the types of `file`.
    pub(super) fn resolve(&self, file: &dyn FileReader, selection: &Selection) -> Selection {
        let schema = file.metadata().file_metadata().schema_descr();
        let mut resolved = Selection { column: Some(self.input.name.clone()), ..selection.clone() };
        for (kept, (leaf, _)) in resolved.kept.iter_mut().zip(&self.kept) {
            kept.kind = match kept_type(&schema.column(*leaf)) {
                Some(kind) if !has_only_nulls(file, *leaf) => kind,
                _ => KeptType::Text,
            };
        }
        resolved
    }

    /// Iterates over all of its leaf columns: the input, its path, the label, and the kept ones.
    pub(super) fn leaves(&self) -> impl Iterator<Item = usize> {
        let kept = self.kept.iter().map(|(leaf, _)| *leaf);
        [self.input.leaf].into_iter().chain(self.input.path).chain(self.label).chain(kept)
    }

    /// Returns the true label that a value of the label column stands for.
    pub(super) fn truth(&self, label: &Cell) -> Option<String> {
        match label {
            // Hugging Face gives unlabelled rows the class -1.
            Cell::Integer(class) if !self.class_names.is_empty() => {
                truth(self.class_names.get(usize::try_from(*class).ok()?)?)
            }
            _ => truth(&label.to_text()?),
        }
    }
}

fn has_only_nulls(file: &dyn FileReader, leaf: usize) -> bool {
    let column = file.metadata().file_metadata().schema_descr().column(leaf);
    column.logical_type_ref() == Some(&parquet::basic::LogicalType::Unknown)
}

/// Finds a column by its name, or a field of a struct as `COLUMN.FIELD`.
fn find_scalar(schema: &SchemaDescriptor, name: &str) -> Result<(usize, KeptType), ContentError> {
    let mut leaves = schema.columns().iter().enumerate();
    let found = leaves.find(|(_, leaf)| leaf.max_rep_level() == 0 && leaf.path().string() == name);
    if let Some(scalar) = found.and_then(|(index, leaf)| Some((index, kept_type(leaf)?))) {
        return Ok(scalar);
    }
    if found.is_none() {
        columns::find(&column_names(schema), name)?;
    }
    Err(ContentError::UnsupportedType(name.into()))
}

fn column_names(schema: &SchemaDescriptor) -> Vec<String> {
    schema.root_schema().get_fields().iter().map(|field| field.name().into()).collect()
}

fn input_columns(schema: &SchemaDescriptor) -> Vec<InputColumn> {
    let leaves = || {
        schema.columns().iter().enumerate().filter(|(_, leaf)| {
            leaf.max_rep_level() == 0 && leaf.physical_type() == PhysicalType::BYTE_ARRAY
        })
    };
    let field = |column: &str, field: &str| {
        leaves().find(|(_, leaf)| leaf.path().parts() == [column, field]).map(|(index, _)| index)
    };
    let columns = leaves().filter_map(|(leaf, column)| {
        let is_text = kept_type(column).is_some();
        match column.path().parts() {
            [name] => Some(InputColumn { name: name.clone(), leaf, is_text, path: None }),
            [name, part] if part == "bytes" => {
                Some(InputColumn { name: name.clone(), leaf, is_text, path: field(name, "path") })
            }
            _ => None,
        }
    });
    columns.collect()
}

fn choose_input(file: &dyn FileReader, name: Option<&str>) -> Result<InputColumn, ContentError> {
    let schema = file.metadata().file_metadata().schema_descr();
    let candidates = input_columns(schema);
    if let Some(name) = name {
        columns::find(&column_names(schema), name)?;
        let named = candidates.into_iter().find(|column| column.name == name);
        return named.ok_or_else(|| ContentError::NotAnInputColumn(name.into()));
    }
    // The first values of a column of images can be large, so they are read only if necessary.
    let has_one_binary = candidates.iter().filter(|column| !column.is_text).count() == 1;
    let is_obvious = |column: &InputColumn| {
        let is_named_so = ["image", "img", "jpg", "jpeg", "png", "webp"].contains(&&*column.name);
        has_one_binary && !column.is_text && (column.path.is_some() || is_named_so)
    };
    if let Some(column) = candidates.iter().find(|column| is_obvious(column)) {
        return Ok(column.clone());
    }
    let judge = |column: &InputColumn| Ok((column.name.clone(), likeness(file, column)?));
    let judged: Vec<_> = candidates.iter().map(judge).collect::<Result<_, ContentError>>()?;
    Ok(candidates[columns::choose(&judged)?].clone())
}

fn likeness(file: &dyn FileReader, column: &InputColumn) -> Result<Likeness, ContentError> {
    let groups = file.metadata().row_groups();
    let Some(index) = groups.iter().position(|group| group.num_rows() > 0) else {
        return Ok(Likeness::Other);
    };
    let mut cells = Cells::open(&*file.get_row_group(index)?, column.leaf, 0)?;
    let count = SURVEY_ROWS.min(groups[index].num_rows() as usize);
    let values: Vec<Cell> = (0..count).map(|_| cells.next()).collect::<Result<_, _>>()?;
    Ok(match Likeness::of(values.iter().filter_map(Cell::bytes)) {
        _ if column.path.is_some() => Likeness::Images,
        likeness => likeness,
    })
}

/// Returns the names of a `ClassLabel` of Hugging Face `datasets`.
fn class_names(metadata: &FileMetaData) -> Option<Vec<String>> {
    let entry = metadata.key_value_metadata()?.iter().find(|entry| entry.key == "huggingface")?;
    let mut value: serde_json::Value = serde_json::from_str(entry.value.as_ref()?).ok()?;
    serde_json::from_value(value.pointer_mut("/info/features/label/names")?.take()).ok()
}
