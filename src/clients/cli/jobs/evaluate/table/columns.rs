//! Finds the task of a table from the names of its columns.

use dlc_datasets::{SavedTable, SavedTableError, is_of_classifier};
use dlc_model::postprocess;
use dlc_model::postprocess::answer::{RESERVED_COLUMNS, TOKEN_COLUMNS};
use dlc_model::postprocess::classification::USUAL_TOP;
use dlc_rows::{Schema, TableReader};
use dlc_types::job::{BoxField, ExtraColumn, OutputSpec};
use dlc_types::model::OutputKind;
use dlc_types::source::kept::KeptType;

/// Returns the task of `table`, and the columns that an evaluation or a report needs.
pub(crate) fn find_output(table: &SavedTable) -> Result<OutputSpec, SavedTableError> {
    let columns = table.newest().read(|reader| Ok(reader.columns().to_vec()))?;
    let mut output = of_columns(&Vec::from_iter(columns.iter().map(String::as_str)));
    // A dataset's own column `top`, such as the edge of a crop, may stand in the same place.
    if output.top.is_some() && find_element_fields(table, "top")?.is_none() {
        output.top = None;
    }
    if output.kind == OutputKind::Raw
        && let Some(fields) = answer_fields(&columns)
    {
        output.kind = OutputKind::Answer;
        output.answer = fields.into_iter().map(|name| (name.clone(), KeptType::Text)).collect();
        return Ok(output);
    }
    output.also = table.newest().read(|reader| Ok(extra_columns(&reader)))?;
    if output.kind == OutputKind::Detection
        && let Some(fields) = find_element_fields(table, "boxes")?
    {
        let has = |name: &str| fields.iter().any(|field| field == name);
        let details = [BoxField::Mask, BoxField::Keypoints, BoxField::Corners];
        output.box_field = details.into_iter().find(|field| has(field.name()));
        // Of a crop, a report shows only a classifier's label.
        output.each_box = has("crop").then_some(OutputKind::Classification);
    }
    Ok(output)
}

/// Returns the columns to read from a table with this `output`.
pub(super) fn schema_of(output: &OutputSpec) -> Schema {
    let mut schema = postprocess::schema(output);
    if output.calls_endpoint() {
        // Only a page reads the fields, and CSV does not record their types.
        schema.columns.truncate(output.answer.len());
        schema.columns.iter_mut().for_each(|column| column.is_untyped = true);
    }
    schema
}

/// Returns the columns of an answer, if the table is that of a prompt. The kept columns are among
/// them, because nothing tells them from the answer's lists.
fn answer_fields(columns: &[String]) -> Option<Vec<&String>> {
    let error = columns.iter().position(|name| name == "error")?;
    if !columns[..error].windows(2).any(|names| names == TOKEN_COLUMNS) {
        return None;
    }
    let is_field = |name: &&String| !RESERVED_COLUMNS.contains(&name.as_str());
    Some(columns.iter().filter(is_field).collect())
}

/// Returns the columns in which `--also` has put the rows of a classifier. Only Parquet has the
/// types that show them.
fn extra_columns(reader: &TableReader) -> Vec<ExtraColumn> {
    let mut columns = Vec::new();
    for name in reader.columns() {
        if let Some(KeptType::Struct(fields)) = reader.kept_type(name)
            && fields.iter().map(|(field, _)| field).eq(["label", "confidence"])
        {
            let kind = OutputKind::Classification;
            columns.push(ExtraColumn { name: name.clone(), kind, ..ExtraColumn::default() });
        }
    }
    columns
}

/// Returns whether `table` has the boxes of a detector as CSV has them.
pub(super) fn has_line_per_box(table: &SavedTable) -> Result<bool, SavedTableError> {
    let is_box = |names: &[String]| names == ["error", "label", "confidence", "x0"];
    table.newest().read(|reader| Ok(reader.columns().windows(4).any(is_box)))
}

/// Returns the names of the fields of the first struct in any list of `column`.
fn find_element_fields(
    table: &SavedTable,
    column: &str,
) -> Result<Option<Vec<String>>, SavedTableError> {
    for file in table.files() {
        if let Some(fields) = file.read(|reader| reader.element_fields(column))? {
            return Ok(Some(fields));
        }
    }
    Ok(None)
}

/// The names alone would mislead, because `--keep` can copy the true `label` or `boxes` of a
/// dataset into any table. But the order is fixed: `file`, the model's scalar results, `error`,
/// the model's other results, and then the kept columns.
fn of_columns(columns: &[&str]) -> OutputSpec {
    let error = columns.iter().position(|name| *name == "error").unwrap_or(columns.len());
    let (scalars, rest) = columns.split_at(error);
    let has_scalars = |names: [&str; 2]| names.iter().all(|name| scalars.contains(name));
    let kind = match rest {
        _ if is_of_classifier(columns) => OutputKind::Classification,
        [_, "embedding", ..] => return OutputSpec::embedding(),
        _ if !has_scalars(["width", "height"]) => OutputKind::Raw,
        [_, "boxes", ..] => OutputKind::Detection,
        [_, "mask", "areas", ..] => OutputKind::Segmentation,
        [_, "mask", ..] => OutputKind::Matting,
        [_, "depth", ..] => OutputKind::Depth,
        _ => OutputKind::Raw,
    };
    let top = (kind.is_classifier() && rest.get(1) == Some(&"top")).then_some(USUAL_TOP);
    OutputSpec { kind, top, ..OutputSpec::default() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kept_columns_are_not_taken_for_results() {
        for (header, kind) in [
            ("file,label,confidence,error,embedding,input_label", OutputKind::Classification),
            ("label,confidence,error,file", OutputKind::Classification),
            ("file,error,embedding,label,confidence", OutputKind::Embedding),
            ("file,score,error,label,confidence,width,height,boxes", OutputKind::Raw),
            ("file,predicted,label,confidence,error", OutputKind::Raw),
            ("file,width,height,error,mask,boxes", OutputKind::Matting),
            ("file,width,height,error,boxes,mask,label", OutputKind::Detection),
        ] {
            assert_eq!(of_columns(&Vec::from_iter(header.split(','))).kind, kind, "{header}");
        }
    }
}
