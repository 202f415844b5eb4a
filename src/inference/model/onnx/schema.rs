//! The field numbers and enum values of `onnx.proto` that this crate uses, under their names there.

/// Fields of `ModelProto`.
pub(super) mod model_proto {
    pub(crate) const PRODUCER_NAME: u64 = 2;
    pub(crate) const GRAPH: u64 = 7;
    pub(crate) const OPSET_IMPORT: u64 = 8;
    pub(crate) const METADATA_PROPS: u64 = 14;
    pub(crate) const TRAINING_INFO: u64 = 20;
    pub(crate) const FUNCTIONS: u64 = 25;
}

/// Fields of `OperatorSetIdProto`.
pub(super) mod operator_set_proto {
    pub(crate) const DOMAIN: u64 = 1;
    pub(crate) const VERSION: u64 = 2;
}

/// Fields of `TrainingInfoProto`.
pub(super) mod training_proto {
    pub(crate) const INITIALIZATION: u64 = 1;
    pub(crate) const ALGORITHM: u64 = 2;
}

/// Fields of `FunctionProto`.
pub(super) mod function_proto {
    pub(crate) const INPUT: u64 = 4;
    pub(crate) const OUTPUT: u64 = 5;
    pub(crate) const NODE: u64 = 7;
    pub(crate) const DOC_STRING: u64 = 8;
    pub(crate) const ATTRIBUTE_PROTO: u64 = 11;
    pub(crate) const VALUE_INFO: u64 = 12;
    pub(crate) const METADATA_PROPS: u64 = 14;
}

/// Fields of `GraphProto`.
pub(super) mod graph_proto {
    pub(crate) const NODE: u64 = 1;
    pub(crate) const NAME: u64 = 2;
    pub(crate) const INITIALIZER: u64 = 5;
    pub(crate) const DOC_STRING: u64 = 10;
    pub(crate) const INPUT: u64 = 11;
    pub(crate) const OUTPUT: u64 = 12;
    pub(crate) const VALUE_INFO: u64 = 13;
    pub(crate) const SPARSE_INITIALIZER: u64 = 15;
    pub(crate) const METADATA_PROPS: u64 = 16;
}

/// Fields of `NodeProto`.
pub(super) mod node_proto {
    pub(crate) const INPUT: u64 = 1;
    pub(crate) const OUTPUT: u64 = 2;
    pub(crate) const NAME: u64 = 3;
    pub(crate) const OP_TYPE: u64 = 4;
    pub(crate) const ATTRIBUTE: u64 = 5;
    pub(crate) const DOC_STRING: u64 = 6;
    pub(crate) const DOMAIN: u64 = 7;
    pub(crate) const METADATA_PROPS: u64 = 9;
}

/// Fields of `AttributeProto`.
pub(super) mod attribute_proto {
    pub(crate) const NAME: u64 = 1;
    pub(crate) const F: u64 = 2;
    pub(crate) const I: u64 = 3;
    pub(crate) const S: u64 = 4;
    pub(crate) const T: u64 = 5;
    pub(crate) const G: u64 = 6;
    pub(crate) const FLOATS: u64 = 7;
    pub(crate) const INTS: u64 = 8;
    pub(crate) const STRINGS: u64 = 9;
    pub(crate) const TENSORS: u64 = 10;
    pub(crate) const GRAPHS: u64 = 11;
    pub(crate) const DOC_STRING: u64 = 13;
    pub(crate) const TYPE: u64 = 20;
    pub(crate) const SPARSE_TENSOR: u64 = 22;
    pub(crate) const SPARSE_TENSORS: u64 = 23;
}

/// Fields of `TensorProto`.
pub(super) mod tensor_proto {
    pub(crate) const DIMS: u64 = 1;
    pub(crate) const DATA_TYPE: u64 = 2;
    pub(crate) const FLOAT_DATA: u64 = 4;
    pub(crate) const INT32_DATA: u64 = 5;
    pub(crate) const INT64_DATA: u64 = 7;
    pub(crate) const NAME: u64 = 8;
    pub(crate) const RAW_DATA: u64 = 9;
    pub(crate) const DOUBLE_DATA: u64 = 10;
    pub(crate) const DOC_STRING: u64 = 12;
    pub(crate) const EXTERNAL_DATA: u64 = 13;
    pub(crate) const DATA_LOCATION: u64 = 14;
    pub(crate) const METADATA_PROPS: u64 = 16;
}

/// Fields of `SparseTensorProto`.
pub(super) mod sparse_tensor_proto {
    pub(crate) const VALUES: u64 = 1;
    pub(crate) const INDICES: u64 = 2;
}

/// Fields of `ValueInfoProto`.
pub(super) mod value_info_proto {
    pub(crate) const NAME: u64 = 1;
    pub(crate) const TYPE: u64 = 2;
}

/// Fields of `TypeProto`.
pub(super) mod type_proto {
    pub(crate) const TENSOR_TYPE: u64 = 1;
}

/// Fields of `TypeProto.Tensor`.
pub(super) mod tensor_type_proto {
    pub(crate) const ELEM_TYPE: u64 = 1;
    pub(crate) const SHAPE: u64 = 2;
}

/// Fields of `TensorShapeProto`.
pub(super) mod shape_proto {
    pub(crate) const DIM: u64 = 1;
}

/// Fields of `TensorShapeProto.Dimension`.
pub(super) mod dimension_proto {
    pub(crate) const DIM_VALUE: u64 = 1;
    pub(crate) const DIM_PARAM: u64 = 2;
}

/// Fields of `StringStringEntryProto`.
pub(super) mod entry_proto {
    pub(crate) const KEY: u64 = 1;
    pub(crate) const VALUE: u64 = 2;
}

/// Values of `AttributeProto.AttributeType`.
pub(super) mod attribute_type {
    pub(crate) const FLOAT: u64 = 1;
    pub(crate) const INT: u64 = 2;
    pub(crate) const TENSOR: u64 = 4;
    pub(crate) const INTS: u64 = 7;
}

/// Values of `TensorProto.DataType`.
pub(super) mod data_type {
    pub(crate) const UNDEFINED: u64 = 0;
    pub(crate) const FLOAT: u64 = 1;
    pub(crate) const UINT8: u64 = 2;
    pub(crate) const INT8: u64 = 3;
    pub(crate) const INT32: u64 = 6;
    pub(crate) const INT64: u64 = 7;
    pub(crate) const BOOL: u64 = 9;
    pub(crate) const FLOAT16: u64 = 10;
    pub(crate) const DOUBLE: u64 = 11;
    const UINT32: u64 = 12;
    const UINT64: u64 = 13;

    pub(crate) fn is_float(element_type: u64) -> bool {
        matches!(element_type, FLOAT | FLOAT16 | DOUBLE)
    }

    /// Returns whether the type is an integer or a Boolean. All enum values from `UINT8` to `INT64`
    /// are integer types.
    pub(crate) fn is_integer(element_type: u64) -> bool {
        matches!(element_type, UINT8..=INT64 | BOOL | UINT32 | UINT64)
    }
}

/// Values of `TensorProto.DataLocation`.
pub(super) mod data_location {
    pub(crate) const DEFAULT: u64 = 0;
    pub(crate) const EXTERNAL: u64 = 1;
}
