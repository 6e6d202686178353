//! Building blocks of the binary formats: a bounds-checked reader and checksummed frames.

pub(crate) mod frame;
pub mod hex;
pub(crate) mod reader;
