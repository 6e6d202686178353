//! The state of `approx_distinct`: a theta sketch of Apache DataSketches with 4,096 hashes.
//!
//! It keeps the smallest hashes, so it does not depend on the order or the grouping of rows.
//!
//! ```text
//! state  1, a compact ordered theta sketch in serial version 3, with the default seed
//! ```
//!
//! A string is hashed as its bytes. A number is hashed as eight little-endian bytes: those of an
//! integer if it is whole, so that widening its column changes nothing, and otherwise its bits.

use std::collections::BTreeSet;

use arrow::array::{Array, ArrayRef, AsArray, BinaryViewArray, Int64Array};
use arrow::compute::cast;
use arrow::datatypes::{DataType, Float64Type, Int64Type, UInt64Type};
use arrow::error::ArrowError;
use datasketches::common::ResizeFactor;
use datasketches::hash::value::raw_bytes;
use datasketches::theta::{
    CompactThetaSketch, ThetaSketch, ThetaSketchBuilder, ThetaUnion, ThetaUnionBuilder,
};

use crate::stored::InvalidState;

const FORMAT: u8 = 1;
/// The binary logarithm of the number of hashes.
const LG_K: u8 = 12;
/// The same for a sketch that only hashes single values.
const SINGLE_LG_K: u8 = 5;
const VALID_PARAMETERS: &str = "the parameters of the sketch are valid";

/// A column in the form in which its values are hashed.
#[derive(Debug)]
pub enum CanonicalValues {
    /// Numbers, booleans and times.
    Words(Int64Array),
    /// Strings and binary values, and the text of any other type.
    Bytes(BinaryViewArray),
}

impl CanonicalValues {
    /// Converts `values`.
    ///
    /// # Errors
    ///
    /// Fails for a type that has no text.
    pub fn new(values: &ArrayRef) -> Result<CanonicalValues, ArrowError> {
        let data_type = values.data_type();
        let words = if data_type.is_floating() {
            let floats = cast(values, &DataType::Float64)?;
            floats.as_primitive::<Float64Type>().unary(float_word)
        } else if let Some(unsigned) = values.as_primitive_opt::<UInt64Type>() {
            unsigned.unary(u64::cast_signed)
        } else if data_type.is_integer()
            || matches!(data_type, DataType::Boolean | DataType::Timestamp(..))
        {
            cast(values, &DataType::Int64)?
                .as_primitive::<Int64Type>()
                .clone()
        } else {
            let bytes = match data_type {
                DataType::Binary | DataType::LargeBinary | DataType::BinaryView => values.clone(),
                _ => cast(values, &DataType::Utf8View)?,
            };
            let bytes = cast(&bytes, &DataType::BinaryView)?;
            return Ok(CanonicalValues::Bytes(bytes.as_binary_view().clone()));
        };
        Ok(CanonicalValues::Words(words))
    }

    /// Returns the hash of each value, for [`SmallestHashes`]. No value may be NULL.
    pub fn hashes(&self) -> Vec<u64> {
        let rows = match self {
            CanonicalValues::Words(words) => words.len(),
            CanonicalValues::Bytes(bytes) => bytes.len(),
        };
        // The library shows a hash only as the entry of a sketch.
        let builder = ThetaSketchBuilder::default().lg_k(SINGLE_LG_K);
        let mut sketch = builder.build().expect(VALID_PARAMETERS);
        let hash = |row| {
            sketch.reset();
            self.add_to(&mut sketch, row);
            sketch.iter().next().map_or(0, |entry| entry.hash())
        };
        (0..rows).map(hash).collect()
    }

    fn add_to(&self, sketch: &mut ThetaSketch, row: usize) {
        match self {
            CanonicalValues::Words(words) => {
                sketch.update(raw_bytes::from_slice(&words.value(row).to_le_bytes()));
            }
            CanonicalValues::Bytes(bytes) => sketch.update(raw_bytes::from_slice(bytes.value(row))),
        }
    }
}

fn float_word(value: f64) -> i64 {
    if value.is_nan() {
        f64::NAN.to_bits().cast_signed()
    } else if value.fract() == 0.0 && (i64::MIN as f64..u64::MAX as f64).contains(&value) {
        value as i128 as i64
    } else {
        value.to_bits().cast_signed()
    }
}

/// The distinct values among rows and encoded states.
#[derive(Debug, Default)]
pub struct DistinctSketch {
    of_rows: Option<Box<ThetaSketch>>,
    of_states: Option<Box<ThetaUnion>>,
}

impl DistinctSketch {
    /// Adds the value in one `row`, which must not be NULL.
    pub fn add(&mut self, values: &CanonicalValues, row: usize) {
        let sketch = self.of_rows.get_or_insert_with(|| {
            let builder = ThetaSketchBuilder::default().lg_k(LG_K);
            Box::new(
                builder
                    .resize_factor(ResizeFactor::X2)
                    .build()
                    .expect(VALID_PARAMETERS),
            )
        });
        values.add_to(sketch, row);
    }

    /// Adds an encoded state.
    ///
    /// # Errors
    ///
    /// Fails if it is invalid.
    pub fn merge(&mut self, encoded: &[u8]) -> Result<(), InvalidState> {
        const INVALID: InvalidState = InvalidState("state of approx_distinct");
        let bytes = encoded.strip_prefix(&[FORMAT]).ok_or(INVALID)?;
        let sketch = CompactThetaSketch::deserialize(bytes).map_err(|_| INVALID)?;
        let union = self.of_states.get_or_insert_with(|| Box::new(new_union()));
        union.update(&sketch).map_err(|_| INVALID)
    }

    /// Returns the size of the allocations in bytes.
    pub fn heap_bytes(&self) -> usize {
        let of_rows = self
            .of_rows
            .as_ref()
            .map_or(0, |sketch| sketch.estimated_size());
        of_rows
            + self
                .of_states
                .as_ref()
                .map_or(0, |union| union.estimated_size())
    }

    /// Returns the sketch with the smallest hashes. A union drops the surplus ones of an update sketch.
    fn trimmed(&self) -> CompactThetaSketch {
        let Some(of_rows) = &self.of_rows else {
            let of_states = self.of_states.as_deref();
            return of_states
                .map_or_else(|| new_union().to_sketch(true), |all| all.to_sketch(true));
        };
        let mut all = self.of_states.as_deref().cloned().unwrap_or_else(new_union);
        all.update(&**of_rows).expect("both have the default seed");
        all.to_sketch(true)
    }

    /// Returns the number of distinct values. It is exact up to 4,096.
    pub fn estimate(&self) -> u64 {
        self.trimmed().estimate().round() as u64
    }

    /// Returns the encoded state, or `None` if nothing was added.
    pub fn encode(&self) -> Option<Vec<u8>> {
        let has_values = self.of_rows.is_some() || self.of_states.is_some();
        has_values.then(|| [&[FORMAT], &*self.trimmed().serialize()].concat())
    }
}

/// The estimate of a [`DistinctSketch`] in logarithmic time, for a window that needs it after each
/// row. It holds the hashes of the sketch, and the next greater one.
#[derive(Debug, Default)]
pub struct SmallestHashes(BTreeSet<u64>);

impl SmallestHashes {
    const SKETCH_HASHES: usize = 1 << LG_K;

    /// Adds one of [`CanonicalValues::hashes`].
    pub fn add(&mut self, hash: u64) {
        if self.0.len() <= Self::SKETCH_HASHES {
            self.0.insert(hash);
        } else if Some(&hash) < self.0.last() && self.0.insert(hash) {
            self.0.pop_last();
        }
    }

    /// Returns the number of distinct values. It is exact up to 4,096.
    pub fn estimate(&self) -> u64 {
        match self.0.last() {
            Some(&theta) if self.0.len() > Self::SKETCH_HASHES => {
                let fraction = theta as f64 / i64::MAX as f64;
                (Self::SKETCH_HASHES as f64 / fraction).round() as u64
            }
            _ => self.0.len() as u64,
        }
    }

    /// Returns the approximate size of the allocations in bytes.
    pub fn heap_bytes(&self) -> usize {
        2 * self.0.len() * size_of::<u64>()
    }
}

fn new_union() -> ThetaUnion {
    let builder = ThetaUnionBuilder::default().lg_k(LG_K);
    builder
        .resize_factor(ResizeFactor::X2)
        .build()
        .expect(VALID_PARAMETERS)
}
