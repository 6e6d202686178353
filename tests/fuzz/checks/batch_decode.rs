//! Decoding arbitrary bytes yields a batch or an error. No accessor of a decoded batch panics, and
//! its encoding is canonical.

use model::PointBatch;
use model::point::KeyTags;

pub(crate) fn check(data: &[u8]) {
    let Ok((batch, consumed)) = PointBatch::decode(data) else {
        return;
    };
    assert!(consumed <= data.len());
    for series in 0..batch.series() {
        let _ = KeyTags::new(batch.key(series)).count();
    }
    let mut bytes = Vec::new();
    batch.encode(&mut bytes);
    assert!(bytes.len() <= batch.encoded_len_bound());
    let (decoded, len) = PointBatch::decode(&bytes).expect("an encoded batch decodes");
    assert_eq!(len, bytes.len());
    let mut reencoded = Vec::new();
    decoded.encode(&mut reencoded);
    assert_eq!(bytes, reencoded);
    let mut packed = Vec::new();
    let mut unpacked = Vec::new();
    batch.encode_packed(&mut packed);
    assert!(packed.len() <= bytes.len());
    let (decoded, _) = PointBatch::decode(&packed).expect("a packed batch decodes");
    decoded.encode(&mut unpacked);
    assert_eq!(bytes, unpacked);
    let owners: Vec<u32> = (0..batch.series() as u32).map(|s| s % 3).collect();
    let parts = batch.split(&owners);
    assert_eq!(
        parts.iter().map(|(_, part)| part.rows()).sum::<usize>(),
        batch.rows()
    );
    assert_eq!(batch.slice(0, batch.rows()).times, batch.times);
}
