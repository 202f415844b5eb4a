//! Rows with one column per output of the model, unchanged.

use std::collections::BTreeSet;

use dlc_image::Geometry;
use dlc_rows::{Column, ColumnType, Floats, Record, Schema, Value};
use dlc_types::job::{OutputSpec, SelectedOutput};
use dlc_types::outcome::Outcome;

use super::budget::Budget;
use super::{OutputError, Postprocessor, StopSignal, tensor};
use crate::tensor::{Elements, NamedTensors, Tensor};

/// The column names that dlc itself uses. An output with such a name gets the prefix `output_`.
const RESERVED_NAMES: [&str; 4] = ["file", "error", "model", "digest"];
/// The maximum number of lists at each nesting level of an output. An empty tensor such as
/// `[1000000000, 0]` costs a model nothing, but would become a billion lists.
const LISTS_MAX: usize = 1 << 20;

pub(super) fn schema(spec: &OutputSpec) -> Schema {
    let mut taken = BTreeSet::from(RESERVED_NAMES.map(String::from));
    let mut columns = Vec::new();
    for (position, output) in spec.outputs.iter().enumerate() {
        let element = if output.is_integer { ColumnType::Integer } else { ColumnType::Float };
        let kind = (0..output.rank).fold(element, |kind, _| ColumnType::list(kind));
        let name = column_name(output, spec, &mut taken);
        columns.push(Column { is_exact: true, ..Column::new(&name, position, kind) });
    }
    Schema::new(columns)
}

/// Returns a unique column name for `output`, and adds it to `taken`. That set holds lowercase
/// names, because Spark and DuckDB ignore case.
fn column_name(output: &SelectedOutput, spec: &OutputSpec, taken: &mut BTreeSet<String>) -> String {
    let mut name = output.name.clone();
    while taken.contains(&name.to_lowercase())
        || spec.outputs.iter().any(|other| other.name == name && other != output)
    {
        name.insert_str(0, "output_");
    }
    taken.insert(name.to_lowercase());
    name
}

pub(super) struct Raw<'a>(pub(super) &'a [SelectedOutput]);

impl Postprocessor for Raw<'_> {
    fn outputs(&self) -> Vec<&str> {
        self.0.iter().map(|output| output.name.as_str()).collect()
    }

    fn rows(&self, tensors: Vec<NamedTensors>, _: &[Geometry], stop: &StopSignal) -> Vec<Outcome> {
        let row = |tensors: NamedTensors| {
            let mut budget = Budget::new(stop);
            let values = self.0.iter().map(|output| to_value(output, &tensors, &mut budget));
            let values = values.collect::<Result<_, _>>();
            values.map_or_else(Outcome::from, |values| Record(values).encode())
        };
        tensors.into_iter().map(row).collect()
    }
}

fn to_value(
    output: &SelectedOutput,
    tensors: &NamedTensors,
    budget: &mut Budget,
) -> Result<Value, OutputError> {
    let name = &output.name;
    let tensor = tensor(tensors, name)?;
    let has_type = match &tensor.elements {
        Elements::Floats(values) if values.iter().any(|value| !value.is_finite()) => {
            return Err(OutputError::NotFinite(name.clone()));
        }
        Elements::Floats(_) => !output.is_integer,
        Elements::Integers(_) => output.is_integer,
    };
    if !has_type {
        return Err(OutputError::ElementType(name.clone()));
    }
    let Some(shape) = column_shape(&tensor.shape, output.rank.into()) else {
        return Err(OutputError::shape(name, tensor, "what its manifest declares"));
    };
    reserve(&shape, output, budget)?;
    Ok(nest(&Tensor { shape, elements: tensor.elements.clone() }))
}

/// Charges the image's memory budget for the value that [`nest`] builds from an output with this
/// `shape`.
fn reserve(
    shape: &[usize],
    output: &SelectedOutput,
    budget: &mut Budget,
) -> Result<(), OutputError> {
    // Each list and each integer is a value of its own, which is then encoded.
    let value_bytes = 2 * size_of::<Value>();
    let mut count = 1;
    for size in shape {
        budget.reserve(count, value_bytes)?;
        count = count.saturating_mul(*size);
    }
    budget.reserve(count, if output.is_integer { value_bytes } else { 4 * size_of::<f32>() })
}

/// Reshapes a tensor's `shape` to the `rank` of its column. Rank 1 flattens the tensor, as for an
/// output without a declared shape. Higher ranks get leading dimensions of size 1, because such a
/// dimension may have been removed as the batch dimension. Returns `None` if the shape does not fit
/// the rank, or would need too many lists.
fn column_shape(shape: &[usize], rank: usize) -> Option<Vec<usize>> {
    let product =
        |sizes: &[usize]| sizes.iter().try_fold(1, |all: usize, size| all.checked_mul(*size));
    let length = product(shape)?;
    let lists = |end| product(&shape[..end]).filter(|lists| *lists <= LISTS_MAX);
    match rank {
        0 => (length == 1).then(Vec::new),
        1 => Some(vec![length]),
        _ if (0..shape.len()).any(|end| lists(end).is_none()) => None,
        _ => Some([&vec![1; rank.checked_sub(shape.len())?], shape].concat()),
    }
}

/// Converts a tensor to nested lists, with one level per dimension.
fn nest(tensor: &Tensor) -> Value {
    match (&tensor.shape[..], &tensor.elements) {
        ([], Elements::Floats(values)) => Value::Float(values[0]),
        ([], Elements::Integers(values)) => Value::Integer(values[0]),
        ([_], Elements::Floats(values)) => Value::Floats(Floats::new(values)),
        ([count, ..], _) => Value::List((0..*count).map(|at| nest(&tensor.slice(at))).collect()),
    }
}
