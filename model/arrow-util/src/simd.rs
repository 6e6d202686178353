//! Kernels that use AVX2 and the bit instructions of x86-64-v3 if the processor has them. The binary
//! itself needs only the baseline, and the results are the same.

use arrow::buffer::{BooleanBuffer, Buffer};

/// Runs `kernel` with the widest instructions that it gains from.
///
/// Only code that is inlined into the closure uses them. The closure therefore needs
/// `#[inline(always)]`, and should consist of plain loops.
#[inline(always)]
pub fn vectorized<R>(kernel: impl FnOnce() -> R) -> R {
    #[cfg(target_arch = "x86_64")]
    if let Some(avx2) = *AVX2 {
        return fearless_simd::Simd::vectorize(avx2, kernel);
    }
    kernel()
}

/// The proof that the processor has AVX2, unless `ALLUVIUM_DISABLED_OPTIMIZATIONS` lists `avx2`.
#[cfg(target_arch = "x86_64")]
static AVX2: std::sync::LazyLock<Option<fearless_simd::Avx2>> = std::sync::LazyLock::new(|| {
    let disabled = std::env::var("ALLUVIUM_DISABLED_OPTIMIZATIONS").unwrap_or_default();
    let is_enabled = disabled.split(',').all(|name| name != "avx2");
    fearless_simd::Level::new().as_avx2().filter(|_| is_enabled)
});

/// Number of values whose results fill one word.
pub const BLOCK_VALUES: usize = 64;

/// Returns the smallest and the largest value, or `(i64::MAX, i64::MIN)` if there is none.
pub fn min_max(values: &[i64]) -> (i64, i64) {
    vectorized(
        #[inline(always)]
        || {
            let mut bounds = (i64::MAX, i64::MIN);
            for value in values {
                bounds = (bounds.0.min(*value), bounds.1.max(*value));
            }
            bounds
        },
    )
}

/// Returns whether each value passes.
pub fn select_values<T: Copy>(values: &[T], passes: impl Fn(T) -> bool) -> BooleanBuffer {
    let (blocks, rest) = values.as_chunks::<BLOCK_VALUES>();
    let mut words = vec![0_u64; blocks.len() + 1];
    vectorized(
        #[inline(always)]
        || {
            for (word, block) in words.iter_mut().zip(blocks) {
                *word = pack_bits(block, &passes);
            }
            words[blocks.len()] = pack_bits(rest, &passes);
        },
    );
    BooleanBuffer::new(Buffer::from_vec(words), 0, values.len())
}

#[inline(always)]
fn pack_bits<T: Copy>(values: &[T], passes: &impl Fn(T) -> bool) -> u64 {
    let mut word = 0;
    for (bit, value) in values.iter().enumerate() {
        word |= u64::from(passes(*value)) << bit;
    }
    word.to_le()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn selection_covers_uniform_mixed_and_partial_blocks() {
        let passes = |value: i64| (70..200).contains(&value) || value == 300;
        for len in [0, 1, 64, 128, 301, 400] {
            let values: Vec<i64> = (0..len).collect();
            let expected = values.iter().map(|value| passes(*value));
            assert!(select_values(&values, passes).iter().eq(expected), "{len}");
        }
    }
}
