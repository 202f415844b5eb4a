//! The names and types of the columns of a table.

use std::collections::BTreeSet;

use dlc_types::source::kept::KeptColumn;

use crate::record::{Record, Value};

/// The type of a column, of a list's elements, or of a struct's field.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ColumnType {
    /// UTF-8 text.
    Text,
    /// True or false.
    Boolean,
    /// A 64-bit integer.
    Integer,
    /// A 32-bit float.
    Float,
    /// A 64-bit float.
    Double,
    /// A date and a time without a time zone, in microseconds.
    Timestamp,
    /// Any number of elements of this type.
    List(Box<ColumnType>),
    /// This many 32-bit floats. In Parquet they are all null in an error row, because pyarrow
    /// cannot read a null list of a fixed size.
    Vector(u32),
    /// Fields with these names and types.
    Struct(Vec<(String, ColumnType)>),
    /// The bytes of a PNG file. A table stores them in Hugging Face's image format: a struct of
    /// `bytes` and a null `path`. This type must not be nested in a `List`.
    Png,
    /// A field of a struct, or an element of a list, that has this type or is null. A top-level
    /// column can be null without this wrapper.
    Optional(Box<ColumnType>),
}

impl ColumnType {
    /// Returns the type of a list of `element`.
    pub fn list(element: ColumnType) -> ColumnType {
        ColumnType::List(element.into())
    }

    /// Returns the type of a struct with these fields.
    pub fn fields<const N: usize>(fields: [(&str, ColumnType); N]) -> ColumnType {
        ColumnType::Struct(fields.map(|(name, kind)| (name.into(), kind)).into())
    }

    pub(crate) fn is_scalar(&self) -> bool {
        !matches!(
            self,
            ColumnType::List(_) | ColumnType::Vector(_) | ColumnType::Struct(_) | ColumnType::Png
        )
    }
}

/// A column of model results, such as `label` or `embedding`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Column {
    /// The column's name in the table.
    pub name: String,
    /// The index of the column's value in each [`Record`]. A schema may thus show only some of the
    /// values.
    pub position: usize,
    /// The type of the column's values.
    pub kind: ColumnType,
    /// For a *ranking*, the number of ranks to show. A ranking is a list of structs, best first,
    /// and the scalar columns repeat the first rank. CSV has numbered columns for the lower ranks.
    pub ranks: Option<usize>,
    /// Whether CSV shows all digits of the column's floats. Otherwise it shows six decimals, as for
    /// confidences.
    pub is_exact: bool,
    /// Whether the column lists the boxes of a detector, each of which gets a line in CSV.
    pub has_boxes: bool,
    /// Whether a reader takes a value of any type for this column of texts, and gives it as JSON.
    pub is_untyped: bool,
}

impl Column {
    /// Creates a column that is not a top-k ranking.
    pub fn new(name: &str, position: usize, kind: ColumnType) -> Column {
        Column {
            name: name.into(),
            position,
            kind,
            ranks: None,
            is_exact: false,
            has_boxes: false,
            is_untyped: false,
        }
    }

    /// Returns the CSV columns of a top-k ranking after its best entry, such as `label2`. Each has
    /// its name, its rank from 0, and the position of its field.
    pub(crate) fn lower_ranks(&self) -> Vec<(String, usize, usize)> {
        let mut columns = Vec::new();
        for rank in 1..self.ranks.unwrap_or(0) {
            for (position, (name, _)) in self.element_fields().into_iter().flatten().enumerate() {
                columns.push((format!("{name}{}", rank + 1), rank, position));
            }
        }
        columns
    }

    /// Returns the fields of each element, or `None` if this is not a list of structs.
    pub(crate) fn element_fields(&self) -> Option<&[(String, ColumnType)]> {
        match &self.kind {
            ColumnType::List(element) if let ColumnType::Struct(fields) = &**element => {
                Some(fields)
            }
            _ => None,
        }
    }
}

/// The columns of a table, apart from `file` and `error`, which every table has.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Schema {
    /// The columns of the model's results.
    pub columns: Vec<Column>,
    /// The kept columns. A row stores their values separately from the model's results.
    pub kept: Vec<KeptColumn>,
}

/// One column of the table, in the order in which all formats write them.
#[derive(Clone, Copy)]
pub(crate) enum Field<'a> {
    File,
    Error,
    Column(&'a Column),
    /// A kept column, with its position in the record of kept values.
    Kept(usize, &'a KeptColumn),
}

impl Schema {
    /// Creates a schema without kept columns.
    pub fn new(columns: Vec<Column>) -> Schema {
        Schema { columns, ..Schema::default() }
    }

    /// Sets the kept columns. A column whose name is taken gets the prefix `input_`. Names are
    /// compared ignoring case, as in Spark and DuckDB.
    pub fn keeping(mut self, kept: &[KeptColumn]) -> Schema {
        self.kept.clear();
        let ranks = self.columns.iter().flat_map(Column::lower_ranks).map(|(name, ..)| name);
        let names = self.fields().map(|field| field.name().into()).chain(ranks);
        let mut taken = BTreeSet::from_iter(names.map(|name| name.to_lowercase()));
        for column in kept {
            // For tar shards, `--keep` names file extensions, which may have a leading dot.
            let mut name = column.name.trim_start_matches('.').to_string();
            while !taken.insert(name.to_lowercase()) {
                name.insert_str(0, "input_");
            }
            self.kept.push(KeptColumn { name, ..column.clone() });
        }
        self
    }

    /// Returns the type of a struct that has these columns as its fields, in the order of a table.
    pub fn to_struct_type(&self) -> ColumnType {
        let mut fields = Vec::new();
        for Column { name, kind, .. } in self.ordered_columns() {
            fields.push((name.clone(), ColumnType::Optional(kind.clone().into())));
        }
        ColumnType::Struct(fields)
    }

    /// Turns a row with this schema into a value of [`Schema::to_struct_type`].
    pub fn to_struct(&self, row: &Record) -> Value {
        Value::Struct(
            self.ordered_columns().map(|column| row.get(column.position).clone()).collect(),
        )
    }

    fn ordered_columns(&self) -> impl Iterator<Item = &Column> {
        self.fields().filter_map(|field| match field {
            Field::Column(column) => Some(column),
            _ => None,
        })
    }

    /// Drops all but the scalar columns.
    pub fn scalars(mut self) -> Schema {
        self.columns.retain(|column| column.kind.is_scalar());
        self
    }

    /// Iterates over all columns in table order: `file`, the scalar results, `error`, the other
    /// results, and the kept columns.
    pub(crate) fn fields(&self) -> impl Iterator<Item = Field<'_>> {
        let columns = |are_scalar| {
            let columns = self.columns.iter();
            columns.filter(move |column| column.kind.is_scalar() == are_scalar).map(Field::Column)
        };
        let before_error = [Field::File].into_iter().chain(columns(true));
        let kept = self.kept.iter().enumerate().map(|(position, kept)| Field::Kept(position, kept));
        before_error.chain([Field::Error]).chain(columns(false)).chain(kept)
    }
}

impl<'a> Field<'a> {
    pub(crate) fn name(self) -> &'a str {
        match self {
            Field::File => "file",
            Field::Error => "error",
            Field::Column(column) => &column.name,
            Field::Kept(_, column) => &column.name,
        }
    }
}
