//! Decoding arbitrary bytes yields a log entry or an error. The encoding of an entry is canonical.

use bytes::Bytes;
use storage::log_entry::Entry;

pub(crate) fn check(data: &[u8]) {
    let Ok(entry) = Entry::decode(&Bytes::copy_from_slice(data)) else {
        return;
    };
    let mut bytes = Vec::new();
    entry.encode(&mut bytes);
    let decoded = Entry::decode(&Bytes::copy_from_slice(&bytes)).expect("an encoded entry decodes");
    let mut reencoded = Vec::new();
    decoded.encode(&mut reencoded);
    assert_eq!(bytes, reencoded);
}
