//! The field numbers and enum values of `onnx.proto` that this crate uses, under their names there.

/// Fields of `ModelProto`.
pub(super) mod model_proto {
    pub const PRODUCER_NAME: u64 = 2;
    pub const GRAPH: u64 = 7;
    pub const METADATA_PROPS: u64 = 14;
    pub const TRAINING_INFO: u64 = 20;
    pub const FUNCTIONS: u64 = 25;
}

/// Fields of `TrainingInfoProto`.
pub(super) mod training_proto {
    pub const INITIALIZATION: u64 = 1;
    pub const ALGORITHM: u64 = 2;
}

/// Fields of `FunctionProto`.
pub(super) mod function_proto {
    pub const NODE: u64 = 7;
    pub const ATTRIBUTE_PROTO: u64 = 11;
}

/// Fields of `GraphProto`.
pub(super) mod graph_proto {
    pub const NODE: u64 = 1;
    pub const INITIALIZER: u64 = 5;
    pub const INPUT: u64 = 11;
    pub const OUTPUT: u64 = 12;
    pub const SPARSE_INITIALIZER: u64 = 15;
}

/// Fields of `NodeProto`.
pub(super) mod node_proto {
    pub const INPUT: u64 = 1;
    pub const OUTPUT: u64 = 2;
    pub const NAME: u64 = 3;
    pub const OP_TYPE: u64 = 4;
    pub const ATTRIBUTE: u64 = 5;
}

/// Fields of `AttributeProto`.
pub(super) mod attribute_proto {
    pub const NAME: u64 = 1;
    pub const I: u64 = 3;
    pub const T: u64 = 5;
    pub const G: u64 = 6;
    pub const INTS: u64 = 8;
    pub const STRINGS: u64 = 9;
    pub const TENSORS: u64 = 10;
    pub const GRAPHS: u64 = 11;
    pub const TYPE: u64 = 20;
    pub const SPARSE_TENSOR: u64 = 22;
    pub const SPARSE_TENSORS: u64 = 23;
}

/// Fields of `TensorProto`.
pub(super) mod tensor_proto {
    pub const DIMS: u64 = 1;
    pub const DATA_TYPE: u64 = 2;
    pub const FLOAT_DATA: u64 = 4;
    pub const NAME: u64 = 8;
    pub const RAW_DATA: u64 = 9;
    pub const EXTERNAL_DATA: u64 = 13;
    pub const DATA_LOCATION: u64 = 14;
}

/// Fields of `SparseTensorProto`.
pub(super) mod sparse_tensor_proto {
    pub const VALUES: u64 = 1;
    pub const INDICES: u64 = 2;
}

/// Fields of `ValueInfoProto`.
pub(super) mod value_info_proto {
    pub const NAME: u64 = 1;
    pub const TYPE: u64 = 2;
}

/// Fields of `TypeProto`.
pub(super) mod type_proto {
    pub const TENSOR_TYPE: u64 = 1;
}

/// Fields of `TypeProto.Tensor`.
pub(super) mod tensor_type_proto {
    pub const ELEM_TYPE: u64 = 1;
    pub const SHAPE: u64 = 2;
}

/// Fields of `TensorShapeProto`.
pub(super) mod shape_proto {
    pub const DIM: u64 = 1;
}

/// Fields of `TensorShapeProto.Dimension`.
pub(super) mod dimension_proto {
    pub const DIM_VALUE: u64 = 1;
}

/// Fields of `StringStringEntryProto`.
pub(super) mod entry_proto {
    pub const KEY: u64 = 1;
    pub const VALUE: u64 = 2;
}

/// Values of `AttributeProto.AttributeType`.
pub(super) mod attribute_type {
    pub const INT: u64 = 2;
    pub const TENSOR: u64 = 4;
    pub const INTS: u64 = 7;
}

/// Values of `TensorProto.DataType`.
pub(super) mod data_type {
    pub const UNDEFINED: u64 = 0;
    pub const FLOAT: u64 = 1;
    pub const UINT8: u64 = 2;
    pub const INT64: u64 = 7;
    pub const FLOAT16: u64 = 10;
    pub const DOUBLE: u64 = 11;
}

/// Values of `TensorProto.DataLocation`.
pub(super) mod data_location {
    pub const DEFAULT: u64 = 0;
}
