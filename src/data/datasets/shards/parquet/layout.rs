//! Finds the columns of a Parquet file that a job needs, and extracts their values: the images or
//! their addresses, the ground-truth label, and the [kept columns](dlc_types::source::kept).

use arrow_array::StructArray;
use dlc_rows::{Value, kept_value};
use dlc_types::encoding::json;
use dlc_types::encoding::json::JsonKind;
use dlc_types::source::kept::KeptType;
use dlc_types::source::listing::{PAGE_BYTES_MAX, PAGE_INPUTS_MAX};
use dlc_types::source::selection::Selection;
use parquet::file::metadata::FileMetaData;

use super::file::{Column, Leaves, ParquetFile};
use super::inputs::{Input, InputType};
use crate::content::ContentError;
use crate::shards::columns::{self, LABEL_COLUMN, Likeness, SURVEY_ROWS};
use crate::shards::section::{Content, NAME_BYTES_MAX, Name, truth};

/// The maximum number of inputs in one row. All inputs of a row must fit into one page.
const LIST_INPUTS_MAX: usize = PAGE_INPUTS_MAX / 2;
/// The maximum total length in bytes of the paths or URLs in one row.
const LIST_ADDRESS_BYTES_MAX: usize = PAGE_BYTES_MAX / 4;

/// The columns to read.
pub(super) struct Layout {
    pub(super) input: Column,
    label: Option<Column>,
    /// What the numbers in the label column mean, if the file says.
    class_names: Vec<String>,
    /// The kept columns, in order. `None` for a column that the file lacks.
    pub(super) kept: Vec<Option<Column>>,
    /// The indexes of the Parquet leaf columns that store the input, the label and the kept
    /// columns.
    pub(super) leaves: Leaves,
}

impl Layout {
    pub(super) fn new(
        file: &mut ParquetFile,
        selection: &Selection,
    ) -> Result<Layout, ContentError> {
        let name = match &selection.column {
            Some(name) => name.clone(),
            None => choose_input(file)?,
        };
        let Some(input) = file.find(&name)? else {
            if file.groups.is_empty() {
                return Err(ContentError::NoRows);
            }
            return Err(ContentError::MissingColumn { name, found: file.column_names() });
        };
        let input_type = InputType::of(&input.kind).ok_or(ContentError::NotAnInputColumn(name))?;
        // A client uploads a Parquet file that the nodes cannot see only as a list of addresses.
        // Workers fetch embedded images from the file's own path, so they could not read them.
        if selection.uploaded.is_some()
            && matches!(input_type, InputType::Binary | InputType::Struct)
        {
            return Err(ContentError::UploadedImages);
        }
        let has_predictions = columns::has_predictions(&file.column_names());
        let label = file.find(LABEL_COLUMN).ok().flatten();
        let label = label.filter(|label| label.kind.is_printable() && !has_predictions);
        let kept = selection.kept.iter().map(|column| file.find(&column.name));
        let kept: Vec<Option<Column>> = kept.collect::<Result<_, _>>()?;
        let leaves =
            file.leaves(&Vec::from_iter(kept.iter().flatten().chain(&label).chain([&input])))?;
        let class_names = class_names(file.footer().file_metadata()).unwrap_or_default();
        Ok(Layout { input, label, class_names, kept, leaves })
    }

    /// Returns the inputs of one row, whose position is `index` in `batch` and `row` in the file. A
    /// list that is too long, or has more than `bytes_max` bytes, yields a single invalid input.
    pub(super) fn contents(
        &self,
        batch: &StructArray,
        index: usize,
        row: u64,
        bytes_max: u64,
    ) -> Vec<Content> {
        let inputs = Input::all(&self.input, batch, index);
        let is_list = matches!(self.input.kind.plain(), KeptType::List(_))
            && self.input.array(batch, index).is_some_and(|lists| lists.is_valid(index));
        if !is_list {
            return inputs.iter().map(|input| input.to_content(&self.input, row, None)).collect();
        }
        let bytes: u64 = inputs.iter().map(|input| input.bytes().len() as u64).sum();
        let addresses = inputs.iter().map(|input| match input {
            Input::Text(text) if text.len() <= NAME_BYTES_MAX => text.len(),
            _ => 0,
        });
        let count = inputs.len();
        if count > LIST_INPUTS_MAX
            || bytes > bytes_max
            || addresses.sum::<usize>() > LIST_ADDRESS_BYTES_MAX
        {
            let cause = format!("its list is too large ({count} inputs, {bytes} bytes): split it");
            return vec![Content::Invalid { name: Name::Row(row), cause }];
        }
        let elements = (0..).zip(inputs);
        elements.map(|(element, input)| input.to_content(&self.input, row, Some(element))).collect()
    }

    /// Returns the true label at `index` in `batch`.
    pub(super) fn truth(&self, batch: &StructArray, index: usize) -> Option<String> {
        match value(self.label.as_ref(), batch, index) {
            // Hugging Face gives unlabelled rows the class -1, which yields `None` here.
            Value::Integer(class) if !self.class_names.is_empty() => {
                truth(self.class_names.get(usize::try_from(class).ok()?)?)
            }
            label => truth(&label.to_text()?),
        }
    }

    /// Returns the values of the kept columns at `index` in `batch`.
    pub(super) fn kept(&self, batch: &StructArray, index: usize) -> Vec<Value> {
        self.kept.iter().map(|column| value(column.as_ref(), batch, index)).collect()
    }
}

fn value(column: Option<&Column>, batch: &StructArray, index: usize) -> Value {
    let array = column.and_then(|column| column.array(batch, index));
    array.map_or(Value::Null, |array| kept_value(array, index).expect("its type can be kept"))
}

/// Returns the name of the column that has the inputs.
fn choose_input(file: &mut ParquetFile) -> Result<String, ContentError> {
    let candidates =
        file.columns().filter_map(|column| Some((InputType::of(&column.kind)?, column)));
    let candidates =
        Vec::from_iter(candidates.filter(|(input_type, _)| *input_type != InputType::Nothing));
    let mut judged = Vec::new();
    for (input_type, column) in &candidates {
        let name = column.name();
        // The first values of a column of images can be large, so they are read only if necessary.
        let is_named_so = ["image", "img", "jpg", "jpeg", "png", "webp"].contains(&&*name);
        let likeness = match input_type {
            InputType::Struct => Likeness::Images,
            InputType::Binary if is_named_so => Likeness::Images,
            _ => likeness(file, column)?,
        };
        judged.push((name, likeness));
    }
    // Spark often writes an empty first shard.
    if file.groups.is_empty() && judged.iter().all(|(_, likeness)| *likeness == Likeness::Other) {
        return Err(ContentError::NoRows);
    }
    Ok(judged.swap_remove(columns::choose(&judged)?).0)
}

/// Reads the first rows of `column` to judge whether it has images, their addresses, or neither.
fn likeness(file: &mut ParquetFile, column: &Column) -> Result<Likeness, ContentError> {
    let leaves = file.leaves(&[column])?;
    let mut rows = Vec::new();
    for group in
        file.groups.clone().iter().take_while(|group| group.rows.start < SURVEY_ROWS as u64)
    {
        let mut scan = file.scan(group, &leaves, group.rows.start)?;
        for row in group.rows.start..group.rows.end.min(SURVEY_ROWS as u64) {
            let (batch, index) = scan.advance_to(row)?;
            rows.push((batch.clone(), index));
        }
    }
    let inputs = rows.iter().flat_map(|(batch, index)| Input::all(column, batch, *index));
    Ok(Likeness::of(inputs.map(Input::bytes)))
}

/// Returns the names of a `ClassLabel` of Hugging Face `datasets`.
fn class_names(metadata: &FileMetaData) -> Option<Vec<String>> {
    let entry = metadata.key_value_metadata()?.iter().find(|entry| entry.key == "huggingface")?;
    let mut value: serde_json::Value =
        json::parse(entry.value.as_ref()?.as_bytes(), JsonKind::Settings).ok()?;
    serde_json::from_value(value.pointer_mut("/info/features/label/names")?.take()).ok()
}
