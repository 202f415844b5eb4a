//! Support for `--each-box`: the crop of a box, and the field that holds a second model's result
//! for that crop.

use dlc_image::Geometry;
use dlc_rows::{ColumnType, Record, Schema, Value};
use dlc_types::outcome::Outcome;

use super::Detection;
use super::bounds::clip;

/// Returns the type of a box's field `crop`: a struct with the columns of the `--each-box` model,
/// and `error`.
pub(super) fn field_type(schema: Schema) -> ColumnType {
    let columns = schema.columns.into_iter().map(|column| (column.name, column.kind));
    let fields = columns.chain([("error".into(), ColumnType::Text)]);
    let optional = fields.map(|(name, kind)| (name, ColumnType::Optional(kind.into())));
    ColumnType::Struct(optional.collect())
}

impl Detection {
    /// Returns the pixels of `image` that the box covers, which may be none. The corners are
    /// rounded as by Pillow's `Image.crop`.
    pub fn region(&self, image: Geometry) -> Geometry {
        let [left, top, right, bottom] =
            clip(self.bounds, image).map(|corner| corner.round_ties_even() as u32);
        let width = right.saturating_sub(left);
        let height = bottom.saturating_sub(top);
        Geometry { left, top, width, height }
    }

    /// Stores the result or the error of the `--each-box` model for this box. `schema` has that
    /// model's columns.
    pub fn set_crop(&mut self, schema: &Schema, outcome: &Outcome) {
        let (record, error) = match Record::decode(outcome) {
            Ok(record) => (record, Value::Null),
            Err(error) => (Record::default(), Value::Text(error.into())),
        };
        let values = schema.columns.iter().map(|column| record.get(column.position).clone());
        self.crop = Some(Value::Struct(values.chain([error]).collect()));
    }

    /// Returns the best label and its confidence from the model that `--each-box` has run on this
    /// box, if that model is a classifier.
    pub fn crop_prediction(&self) -> Option<(&str, f32)> {
        let Some(Value::Struct(fields)) = &self.crop else { return None };
        match &fields[..] {
            [Value::Text(label), Value::Float(confidence), ..] => Some((label, *confidence)),
            _ => None,
        }
    }
}
