//! Converts between our types and values and those of Arrow.
//!
//! Arrays always have the *plain* types that Parquet stores. Large, dictionary, fixed-length and
//! extension types exist only in the Arrow schema that a file *declares* in its metadata, so there
//! is one conversion per Parquet type.
//!
//! | | types | values |
//! |---|---|---|
//! | to Arrow | [`fields`] | [`arrays`] |
//! | from Arrow | [`file_schema`] | [`values`] |

pub(crate) mod arrays;
pub(crate) mod fields;
pub(crate) mod file_schema;
pub(crate) mod values;
