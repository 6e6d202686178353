//! Halves a batch that is too large for the server's memory.

use std::io::Cursor;

use arrow::array::RecordBatch;
use arrow::ipc::reader::StreamReader;
use arrow::ipc::writer::StreamWriter;
use bytes::Bytes;
use ingest::JsonDecoder;
use serde::de::IgnoredAny;

use crate::error::Result;
use crate::grammar::Grammar;
use crate::item::{Batch, BodyFormat, Positions};

/// The bodies of the halves of a batch.
struct Halves {
    first: Bytes,
    second: Bytes,
    /// The number of lines or records by which the server's numbers for `second` are too low.
    offset: usize,
}

/// Returns whether `batch` can be halved. The records of malformed JSON have no certain boundaries.
pub(crate) fn can_halve(batch: &Batch) -> bool {
    let is_well_formed = || {
        let values = serde_json::Deserializer::from_slice(&batch.body);
        values.into_iter::<IgnoredAny>().all(|value| value.is_ok())
    };
    batch.records > 1 && (batch.target.format != BodyFormat::Json || is_well_formed())
}

/// Returns the halves of a batch that [can be halved](can_halve).
pub(crate) fn halve(batch: &Batch) -> Result<[Batch; 2]> {
    let records = batch.records / 2;
    let halves = match batch.target.format {
        BodyFormat::LineProtocol => split_lines(&batch.body, records as usize),
        BodyFormat::Json => split_json(&batch.body, records as usize),
        BodyFormat::Arrow => split_arrow(&batch.body, records as usize)?,
    };

    let offset = halves.offset;
    let [first_positions, second_positions] = match &batch.positions {
        Positions::StartingAt(first) => [*first, first + offset as u64].map(Positions::StartingAt),
        Positions::Listed(all) => {
            let (first, second) = all.split_at(offset.min(all.len()));
            [first.to_vec(), second.to_vec()].map(Positions::Listed)
        }
    };

    let half = |body, records, positions| Batch {
        target: batch.target.clone(),
        body,
        records,
        positions,
    };
    Ok([
        half(halves.first, records, first_positions),
        half(halves.second, batch.records - records, second_positions),
    ])
}

fn split_lines(body: &Bytes, records: usize) -> Halves {
    let grammar = Grammar::LineProtocol;
    let mut end = 0;
    let mut seen = 0;
    while seen < records
        && let Some(line) = grammar.first_line(&body[end..], true)
    {
        seen += usize::from(grammar.is_record(&body[end..end + line.length]));
        end += line.length;
    }

    Halves {
        first: body.slice(..end),
        second: body.slice(end..),
        offset: body[..end].iter().filter(|byte| **byte == b'\n').count(),
    }
}

fn split_json(body: &Bytes, records: usize) -> Halves {
    let all: Vec<&[u8]> = JsonDecoder::split_records(body).collect();
    let (first, second) = all.split_at(records.min(all.len()));
    let to_array = |records: &[&[u8]]| [&b"["[..], &records.join(&b','), b"]"].concat().into();
    Halves {
        first: to_array(first),
        second: to_array(second),
        offset: records,
    }
}

fn split_arrow(body: &Bytes, records: usize) -> Result<Halves> {
    let mut reader = StreamReader::try_new(Cursor::new(body), None)?;
    let rows = reader.next().expect("a body has one record batch")?;
    let encode = |rows: RecordBatch| -> Result<Bytes> {
        let mut writer = StreamWriter::try_new(Vec::new(), &rows.schema())?;
        writer.write(&rows)?;
        Ok(writer.into_inner()?.into())
    };

    Ok(Halves {
        first: encode(rows.slice(0, records))?,
        second: encode(rows.slice(records, rows.num_rows() - records))?,
        offset: records,
    })
}
