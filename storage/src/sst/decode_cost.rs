//! A model of the time that decoding a column takes, and the policy that trades size for that time
//! (docs/design/reasons.md#files).
//!
//! The model has fixed constants, so the same rows give the same file on every machine. They are
//! typical CPU times of `parquet` 59 on an AMD EPYC, for fleet telemetry in pages of 2,048 and 4,096
//! rows. Only their ratios matter.

use parquet::basic::{Compression, Encoding};

/// The share by which the columns may together exceed their smallest size.
const MAX_GROWTH: f64 = 0.05;
/// The nanoseconds that one more byte must save, in each round of [`choose_within_budget`].
const BYTE_PRICES_NS: [f64; 5] = [64.0, 32.0, 16.0, 8.0, 4.0];
/// The time that zstd takes to build the entropy tables of a page.
const ZSTD_PAGE_NS: f64 = 2_000.0;

/// A sample of a column in one format.
#[derive(Clone, Copy, Debug)]
pub(super) struct EncodedSample {
    pub(super) encoding: Encoding,
    pub(super) compression: Compression,
    pub(super) is_text: bool,
    /// Number of values that are not NULL.
    pub(super) values: usize,
    pub(super) pages: usize,
    /// The size before compression.
    pub(super) encoded_bytes: u64,
    /// The size in the file.
    pub(super) bytes: u64,
}

impl EncodedSample {
    /// Estimates the decoding time in nanoseconds, without the part that all formats share.
    fn decode_ns(&self) -> f64 {
        let value_ns = match self.encoding {
            Encoding::RLE_DICTIONARY => 2.6,
            _ if self.is_text => 6.0,
            Encoding::BYTE_STREAM_SPLIT => 1.8,
            Encoding::DELTA_BINARY_PACKED => 1.4,
            _ => 1.0,
        };
        // Split bytes have long runs, which zstd restores quickly and LZ4 slowly.
        let is_split = self.encoding == Encoding::BYTE_STREAM_SPLIT;
        let (byte_ns, page_ns) = match self.compression {
            Compression::ZSTD(_) => (if is_split { 0.3 } else { 1.4 }, ZSTD_PAGE_NS),
            _ => (if is_split { 1.4 } else { 0.5 }, 0.0),
        };
        value_ns * self.values as f64
            + byte_ns * self.encoded_bytes as f64
            + page_ns * self.pages as f64
    }
}

/// Returns the bytes that columns may add to their smallest size, which is `bytes` in total.
pub(super) fn growth_budget(bytes: u64) -> u64 {
    (bytes as f64 * MAX_GROWTH) as u64
}

/// Returns the index of the chosen sample for each column. Together they take at most `budget` bytes
/// more than the first samples. The bytes go first to the columns where they save the most time.
pub(super) fn choose_within_budget(columns: &[Vec<EncodedSample>], mut budget: u64) -> Vec<usize> {
    let mut choices = vec![0; columns.len()];
    for price in BYTE_PRICES_NS {
        let cost = |sample: &EncodedSample| sample.decode_ns() + price * sample.bytes as f64;
        for (samples, choice) in columns.iter().zip(&mut choices) {
            let max_bytes = samples[*choice].bytes + budget;
            for (index, sample) in samples.iter().enumerate() {
                if sample.bytes <= max_bytes && cost(sample) < cost(&samples[*choice]) {
                    *choice = index;
                }
            }
            budget = max_bytes - samples[*choice].bytes;
        }
    }
    choices
}

#[cfg(test)]
mod tests {
    use parquet::basic::ZstdLevel;

    use super::*;

    /// Returns 10,000 integers that are plain with zstd, and then deltas with LZ4.
    fn column(plain_bytes: u64, delta_bytes: u64) -> Vec<EncodedSample> {
        let plain = EncodedSample {
            encoding: Encoding::PLAIN,
            compression: Compression::ZSTD(ZstdLevel::default()),
            is_text: false,
            values: 10_000,
            pages: 1,
            encoded_bytes: 80_000,
            bytes: plain_bytes,
        };
        let delta = EncodedSample {
            encoding: Encoding::DELTA_BINARY_PACKED,
            compression: Compression::LZ4_RAW,
            encoded_bytes: delta_bytes,
            bytes: delta_bytes,
            ..plain
        };
        vec![plain, delta]
    }

    #[test]
    fn budget_goes_to_the_columns_that_gain_most_per_byte() {
        let columns = [15_000, 11_000, 12_000].map(|delta_bytes| column(10_000, delta_bytes));
        let choose = |budget| choose_within_budget(&columns, budget);
        assert_eq!(choose(999), [0, 0, 0]);
        assert_eq!(choose(2_999), [0, 1, 0]);
        assert_eq!(choose(5_000), [0, 1, 1]);
        assert_eq!(choose(8_000), [1, 1, 1]);
    }

    #[test]
    fn spare_budget_is_not_spent_on_a_small_gain() {
        let columns = [column(10_000, 50_000)];
        assert_eq!(choose_within_budget(&columns, 1 << 20), [0]);
    }
}
