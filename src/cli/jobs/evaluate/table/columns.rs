//! Finds the task of a table from the names of its columns.

use dlc_model::postprocess::classification::USUAL_TOP;
use dlc_protocol::job::{BoxField, OutputSpec};
use dlc_protocol::model::OutputKind;
use dlc_source::{SavedTable, SavedTableError};

/// Returns the task of `table`, and the columns that an evaluation or a report needs.
pub(super) fn find_output(table: &SavedTable) -> Result<OutputSpec, SavedTableError> {
    let columns = table.newest().read(|reader| Ok(reader.columns().to_vec()))?;
    let mut output = of_columns(&Vec::from_iter(columns.iter().map(String::as_str)));
    if output.kind != OutputKind::Detection {
        return Ok(output);
    }
    for file in table.files() {
        let Some(fields) = file.read(|reader| reader.element_fields("boxes"))? else { continue };
        let has = |name: &str| fields.iter().any(|field| field == name);
        let details = [BoxField::Mask, BoxField::Keypoints, BoxField::Corners];
        output.box_field = details.into_iter().find(|field| has(field.name()));
        // Of a crop, a report shows only a classifier's label.
        output.each_box = has("crop").then_some(OutputKind::Classification);
        break;
    }
    Ok(output)
}

/// The names alone would mislead, because `--keep` can copy the true `label` or `boxes` of a
/// dataset into any table. But only the model's scalar results stand before `error`, and its other
/// results follow at once.
fn of_columns(columns: &[&str]) -> OutputSpec {
    let error = columns.iter().position(|name| *name == "error").unwrap_or(columns.len());
    let (scalars, rest) = columns.split_at(error);
    let has_scalars = |names: [&str; 2]| names.iter().all(|name| scalars.contains(name));
    // After any other column, `label` may be a true label that the user has joined to the table.
    let has_prediction = scalars.windows(3).any(|names| names == ["file", "label", "confidence"]);
    let kind = match rest {
        _ if has_prediction => OutputKind::Classification,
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
