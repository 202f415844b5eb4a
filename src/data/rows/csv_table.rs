//! Encodes rows as CSV, whose columns are flat.
//!
//! | in Parquet | in CSV |
//! |---|---|
//! | a ranking | numbered columns from the second rank on, because `label` has the best class |
//! | a struct | one column per field, such as `metadata.taken_at` |
//! | the boxes of a detector | one line per box, and one line for an image without boxes |
//! | a list in a struct or in a box | JSON |
//!
//! Embeddings, images and any other lists are refused.

use std::collections::BTreeSet;

use dlc_types::source::kept::{KeptType, TimeUnit};

use crate::cells::{Cell, Cells};
use crate::formula::FormulaEscape;
use crate::json::JsonValue;
use crate::kept_json::to_json;
use crate::record::Value;
use crate::schema::{Column, ColumnType, Field, Schema};

/// The columns that replace the field `box` of a detection.
const COORDINATES: [&str; 4] = ["x0", "y0", "x1", "y1"];

/// The columns of a table in CSV.
pub(crate) struct CsvTable {
    columns: Vec<CsvColumn>,
    /// The position in [`Schema::fields`] of the column whose elements each get a line.
    boxes: Option<usize>,
}

/// A column of CSV, and where a row has its value.
#[derive(Clone)]
struct CsvColumn {
    name: String,
    /// The position in [`Schema::fields`] of the table's column.
    field: usize,
    /// The positions that lead from that column's value, or from one box, to this value.
    path: Vec<usize>,
    kind: ColumnType,
    /// Whether floats have all their digits. Otherwise they have six decimals.
    is_exact: bool,
}

impl CsvColumn {
    /// Returns the column for the field or the element at `position`.
    fn child(&self, name: String, position: usize, kind: &ColumnType) -> CsvColumn {
        let path = [&self.path[..], &[position]].concat();
        CsvColumn { name, field: self.field, path, kind: kind.clone(), is_exact: true }
    }

    /// Adds one column for each value inside this column's structs.
    fn flatten(self, columns: &mut Vec<CsvColumn>) {
        match self.kind.clone() {
            ColumnType::Optional(kind) => CsvColumn { kind: *kind, ..self }.flatten(columns),
            ColumnType::Struct(fields) => {
                for (position, (name, kind)) in fields.iter().enumerate() {
                    let child = self.child(format!("{}.{name}", self.name), position, kind);
                    CsvColumn { is_exact: name != "confidence", ..child }.flatten(columns);
                }
            }
            _ => columns.push(self),
        }
    }

    /// Adds the columns for the `fields` of a box.
    fn flatten_box(self, fields: &[(String, ColumnType)], columns: &mut Vec<CsvColumn>) {
        for (position, (name, kind)) in fields.iter().enumerate() {
            let child = self.child(name.clone(), position, kind);
            if name != "box" {
                CsvColumn { is_exact: name != "confidence", ..child }.flatten(columns);
                continue;
            }
            for (position, name) in COORDINATES.into_iter().enumerate() {
                columns.push(child.child(name.into(), position, &ColumnType::Float));
            }
        }
    }

    fn fits_csv(&self) -> bool {
        match self.kind {
            ColumnType::List(_) => !self.path.is_empty() && !self.name.ends_with(".embedding"),
            ColumnType::Vector(_) | ColumnType::Png => false,
            _ => true,
        }
    }

    /// Formats the value at the end of `path`, which begins at `value`.
    fn format(&self, path: &[usize], value: &Value) -> String {
        let Some((position, rest)) = path.split_first() else { return self.format_value(value) };
        match value {
            Value::Struct(values) | Value::List(values) => {
                values.get(*position).map(|value| self.format(rest, value)).unwrap_or_default()
            }
            Value::Floats(floats) => {
                let number = floats.values().nth(*position);
                self.format_value(&number.map_or(Value::Null, Value::Float))
            }
            _ => String::new(),
        }
    }

    fn format_value(&self, value: &Value) -> String {
        match value {
            Value::Null => String::new(),
            _ if self.kind == ColumnType::Timestamp => {
                format_kept(&KeptType::Timestamp(TimeUnit::Microsecond, None), value)
            }
            Value::Text(text) => text.clone(),
            Value::Float(number) if self.is_exact => format!("{number:?}"),
            Value::Float(number) => format!("{number:.6}"),
            Value::Double(number) => number.to_string(),
            _ => serde_json::to_string(&JsonValue(&self.kind, value)).unwrap_or_default(),
        }
    }
}

impl CsvTable {
    pub(crate) fn new(schema: &Schema) -> CsvTable {
        let mut table = CsvTable { columns: Vec::new(), boxes: None };
        for (position, field) in schema.fields().enumerate() {
            let whole = CsvColumn {
                name: field.name().into(),
                field: position,
                path: Vec::new(),
                kind: ColumnType::Text,
                is_exact: false,
            };
            match field {
                Field::Column(column) => table.add_results(column, whole),
                Field::File | Field::Error | Field::Kept(..) => table.columns.push(whole),
            }
        }
        // A kept column, which comes last, may have the name of a field of a box.
        let mut taken = BTreeSet::new();
        for CsvColumn { name, .. } in &mut table.columns {
            while !taken.insert(name.clone()) {
                name.insert_str(0, "input_");
            }
        }
        table
    }

    fn add_results(&mut self, column: &Column, whole: CsvColumn) {
        let whole = CsvColumn { kind: column.kind.clone(), is_exact: column.is_exact, ..whole };
        match column.element_fields() {
            Some(fields) if column.has_boxes => {
                self.boxes = Some(whole.field);
                whole.flatten_box(fields, &mut self.columns);
            }
            Some(fields) if column.ranks.is_some() => {
                for (name, rank, position) in column.lower_ranks() {
                    let kind = fields[position].1.clone();
                    let path = vec![rank, position];
                    self.columns.push(CsvColumn { name, path, kind, ..whole.clone() });
                }
            }
            _ => whole.flatten(&mut self.columns),
        }
    }

    pub(crate) fn header(&self) -> Vec<String> {
        self.columns.iter().map(|column| FormulaEscape::Text.apply(&column.name).into()).collect()
    }

    /// Returns the name of a column that CSV cannot hold, if there is one.
    pub(crate) fn find_unfit_column(&self) -> Option<&str> {
        self.columns.iter().find(|column| !column.fits_csv()).map(|column| column.name.as_str())
    }

    /// Appends the lines of one row. `schema` must be the table's.
    pub(crate) fn append_row(&self, buffer: &mut Vec<u8>, schema: &Schema, cells: &Cells) {
        let cells = Vec::from_iter(schema.fields().map(|field| cells.get(field)));
        let boxes = match self.boxes.map(|field| cells[field]) {
            Some(Cell::Value(_, Value::List(boxes))) if !boxes.is_empty() => &boxes[..],
            _ => &[Value::Null],
        };
        for found in boxes {
            let format = |column: &CsvColumn| match cells[column.field] {
                _ if self.boxes == Some(column.field) => column.format(&column.path, found),
                Cell::Null => String::new(),
                Cell::Text(text) => text.into(),
                Cell::Kept(kind, value) => format_kept(kind, value),
                Cell::Value(_, value) => column.format(&column.path, value),
                Cell::Ranking(_, ranks) => match ranks.get(column.path[0]) {
                    Some(rank) => column.format(&column.path[1..], rank),
                    None => String::new(),
                },
            };
            let fields = self.columns.iter().map(|column| {
                let escape =
                    if column.name == "file" { FormulaEscape::Path } else { FormulaEscape::Text };
                escape.apply(&format(column)).into()
            });
            append_line(buffer, fields);
        }
    }
}

/// Formats a kept value. Lists, structs and maps are JSON.
fn format_kept(kind: &KeptType, value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::Double(number) => number.to_string(),
        _ => match to_json(kind, value) {
            Some(serde_json::Value::String(text)) => text,
            json => json.map(|json| json.to_string()).unwrap_or_default(),
        },
    }
}

pub(crate) fn append_line(buffer: &mut Vec<u8>, fields: impl IntoIterator<Item = String>) {
    // The default capacity is much larger than a row.
    let mut writer = csv::WriterBuilder::new().buffer_capacity(256).from_writer(buffer);
    writer.write_record(fields).expect("writing to a Vec cannot fail");
    writer.flush().expect("writing to a Vec cannot fail");
}
