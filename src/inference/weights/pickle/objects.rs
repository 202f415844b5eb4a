//! The Python objects of a state dict, and our substitutes for the functions that create them.
//!
//! A [`Value`] refers to a container by its index in [`Objects`]. So the memo copies nothing,
//! cycles are harmless, and no code recurses, not even `Drop`.

use std::collections::BTreeMap;

use crate::error::{Unsupported, WeightsError};
use crate::view::View;

const TENSORS_MAX: usize = 20_000;
const DIMENSIONS_MAX: usize = 16;

/// The storage classes of the module `torch`.
static STORAGE_CLASSES: [StorageClass; 10] = [
    StorageClass { name: "FloatStorage", dtype: "F32", value_bytes: 4 },
    StorageClass { name: "HalfStorage", dtype: "F16", value_bytes: 2 },
    StorageClass { name: "BFloat16Storage", dtype: "BF16", value_bytes: 2 },
    StorageClass { name: "DoubleStorage", dtype: "F64", value_bytes: 8 },
    StorageClass { name: "LongStorage", dtype: "I64", value_bytes: 8 },
    StorageClass { name: "IntStorage", dtype: "I32", value_bytes: 4 },
    StorageClass { name: "ShortStorage", dtype: "I16", value_bytes: 2 },
    StorageClass { name: "CharStorage", dtype: "I8", value_bytes: 1 },
    StorageClass { name: "ByteStorage", dtype: "U8", value_bytes: 1 },
    StorageClass { name: "BoolStorage", dtype: "BOOL", value_bytes: 1 },
];

#[derive(PartialEq, Eq)]
pub(crate) struct StorageClass {
    name: &'static str,
    /// The type of the values, as safetensors names it.
    pub(crate) dtype: &'static str,
    pub(crate) value_bytes: u64,
}

/// An array of `count` values, which is the archive's record `data/KEY`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Storage<'a> {
    pub(crate) key: &'a str,
    pub(crate) class: &'static StorageClass,
    pub(crate) count: u64,
}

/// A tensor as the pickle declares it. The view may still exceed the storage.
#[derive(Clone)]
pub(crate) struct PickledTensor<'a> {
    pub(crate) storage: Storage<'a>,
    /// The position of the tensor's first value in the storage.
    pub(crate) start: u64,
    pub(crate) view: View,
}

#[derive(Clone, Copy)]
pub(super) enum Value<'a> {
    None,
    /// `True` or `False`. A state dict uses them only for `requires_grad`.
    Bool,
    Int(i64),
    Text(&'a str),
    Function(Function),
    StorageClass(&'static StorageClass),
    /// The storage with this key.
    Storage(&'a str),
    Tuple(usize),
    Dict(usize),
    Tensor(usize),
}

#[derive(Clone, Copy)]
pub(super) enum Function {
    OrderedDict,
    RebuildTensor,
    RebuildParameter,
}

#[derive(Default)]
pub(super) struct Objects<'a> {
    tuples: Vec<Vec<Value<'a>>>,
    /// The items of each dict, with any duplicate keys.
    dicts: Vec<Vec<(&'a str, Value<'a>)>>,
    storages: BTreeMap<&'a str, Storage<'a>>,
    tensors: Vec<PickledTensor<'a>>,
}

/// Returns the substitute for a Python name. This is the complete list of the accepted names.
pub(super) fn import(module: &str, name: &str) -> Result<Value<'static>, Unsupported> {
    let class = STORAGE_CLASSES.iter().find(|class| class.name == name);
    match (module, name, class) {
        ("collections", "OrderedDict", _) => Ok(Value::Function(Function::OrderedDict)),
        ("torch._utils", "_rebuild_tensor_v2", _) => Ok(Value::Function(Function::RebuildTensor)),
        ("torch._utils", "_rebuild_parameter", _) => {
            Ok(Value::Function(Function::RebuildParameter))
        }
        ("torch", _, Some(class)) => Ok(Value::StorageClass(class)),
        _ => Err(Unsupported::Import(format!("{module}.{name}"))),
    }
}

impl<'a> Objects<'a> {
    pub(super) fn add_tuple(&mut self, items: Vec<Value<'a>>) -> Value<'a> {
        self.tuples.push(items);
        Value::Tuple(self.tuples.len() - 1)
    }

    pub(super) fn add_dict(&mut self) -> Value<'a> {
        self.dicts.push(Vec::new());
        Value::Dict(self.dicts.len() - 1)
    }

    /// Adds `items`, in which keys and values alternate, to `dict`.
    pub(super) fn set_items(
        &mut self,
        dict: Value<'a>,
        items: &[Value<'a>],
    ) -> Result<(), WeightsError> {
        let Value::Dict(dict) = dict else {
            return Err(Unsupported::Pickle("an assignment to something other than a dict").into());
        };
        let (pairs, []) = items.as_chunks() else { return Err(WeightsError::Damaged) };
        for &[key, value] in pairs {
            let Value::Text(key) = key else {
                return Err(Unsupported::Pickle("a key that is not a string").into());
            };
            self.dicts[dict].push((key, value));
        }
        Ok(())
    }

    /// Accepts only the state that gives a dict the attribute `_metadata`, which has the versions
    /// of the modules. Another attribute could replace a method, such as `items`.
    pub(super) fn check_state(&self, object: Value, state: Value) -> Result<(), Unsupported> {
        if let (Value::Dict(_), Value::Dict(state)) = (object, state)
            && let [("_metadata", _)] = self.dicts[state].as_slice()
        {
            return Ok(());
        }
        Err(Unsupported::Pickle("an attribute other than `_metadata`"))
    }

    /// Resolves a persistent id, which is `("storage", class, key, device, count)`.
    pub(super) fn load_storage(&mut self, id: Value<'a>) -> Result<Value<'a>, Unsupported> {
        use Value::{StorageClass, Text};
        let &[Text("storage"), StorageClass(class), Text(key), Text(_), count] = self.tuple(id)?
        else {
            return Err(Unsupported::Pickle("an unknown kind of persistent id"));
        };
        let storage = Storage { key, class, count: unsigned(count)? };
        // PyTorch would use the first declaration for both.
        if *self.storages.entry(key).or_insert(storage) != storage {
            return Err(Unsupported::Pickle("a storage with two types or sizes"));
        }
        Ok(Value::Storage(key))
    }

    /// Returns what Python would get from `function(*arguments)`.
    pub(super) fn call(
        &mut self,
        function: Value<'a>,
        arguments: Value<'a>,
    ) -> Result<Value<'a>, Unsupported> {
        use Value::{Bool, Dict, Storage, Tensor};
        let Value::Function(function) = function else {
            return Err(Unsupported::Pickle("a call of something other than a function"));
        };
        // The last two arguments are `requires_grad` and the backward hooks, which change no value.
        // PyTorch appends a further argument for a tensor whose values are negated or conjugated.
        match (function, self.tuple(arguments)?) {
            (Function::OrderedDict, []) => Ok(self.add_dict()),
            (Function::RebuildParameter, &[tensor @ Tensor(_), Bool, Dict(_)]) => Ok(tensor),
            (Function::RebuildTensor, &[Storage(key), start, shape, strides, Bool, Dict(_)]) => {
                let view = View::new(self.dimensions(shape)?, self.dimensions(strides)?);
                let view = view.ok_or(Unsupported::Pickle("strides that do not fit a shape"))?;
                let storage = self.storages[key];
                self.add_tensor(PickledTensor { storage, start: unsigned(start)?, view })
            }
            _ => Err(Unsupported::Pickle("a call with arguments that plain weights do not have")),
        }
    }

    /// Returns the tensors of `dict`, which must hold nothing else.
    pub(super) fn list_tensors(
        &self,
        dict: Value<'a>,
    ) -> Result<BTreeMap<&'a str, PickledTensor<'a>>, Unsupported> {
        let Value::Dict(dict) = dict else {
            return Err(Unsupported::Pickle("something other than a dict"));
        };
        if self.dicts[dict].len() > TENSORS_MAX {
            return Err(Unsupported::Pickle("too many tensors"));
        }
        let mut tensors = BTreeMap::new();
        for &(name, value) in &self.dicts[dict] {
            let Value::Tensor(tensor) = value else {
                return Err(Unsupported::Pickle("an item that is not a tensor"));
            };
            if tensors.insert(name, self.tensors[tensor].clone()).is_some() {
                return Err(Unsupported::Pickle("two tensors with the same name"));
            }
        }
        Ok(tensors)
    }

    fn add_tensor(&mut self, tensor: PickledTensor<'a>) -> Result<Value<'a>, Unsupported> {
        if self.tensors.len() == TENSORS_MAX {
            return Err(Unsupported::Pickle("too many tensors"));
        }
        self.tensors.push(tensor);
        Ok(Value::Tensor(self.tensors.len() - 1))
    }

    fn tuple(&self, value: Value<'a>) -> Result<&[Value<'a>], Unsupported> {
        match value {
            Value::Tuple(tuple) => Ok(&self.tuples[tuple]),
            _ => Err(Unsupported::Pickle("another value in place of a tuple")),
        }
    }

    /// Converts a shape or its strides.
    fn dimensions(&self, value: Value<'a>) -> Result<Vec<u64>, Unsupported> {
        let items = self.tuple(value)?;
        if items.len() > DIMENSIONS_MAX {
            return Err(Unsupported::Pickle("a tensor with too many dimensions"));
        }
        items.iter().copied().map(unsigned).collect()
    }
}

fn unsigned(value: Value) -> Result<u64, Unsupported> {
    match value {
        Value::Int(integer @ 0..) => Ok(integer as u64),
        _ => Err(Unsupported::Pickle("a size or a stride that is not a natural number")),
    }
}
