//! The arguments that several commands share, and advice for mistyped commands.

pub(crate) mod arguments;
pub(crate) mod labels;
pub mod mistakes;
