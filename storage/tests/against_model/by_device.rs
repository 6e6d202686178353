//! Checks scans in the order of device and time against the model.

use storage::RunColumns;
use storage::scan::{DeviceRows, DeviceScan};

use super::parallel::expand_runs;
use super::*;

/// Checks that the streams together return each row once, that each is ordered, and that no device is
/// in two of them. With batches of one row, most devices are too large for the buffer.
pub(super) fn check_scans_by_device(view: &ReadView, model: &Model, request: &ScanRequest) {
    let tags = request.table.tags();
    let routing_tag = tags
        .iter()
        .find(|tag| tag.kind == ColumnKind::Tag { position: 0 });
    let choice = request.batch_rows;
    let Some(routing_tag) = routing_tag.filter(|_| choice.is_multiple_of(2)) else {
        return;
    };
    let keys = [ScanColumn::Column(routing_tag.id), ScanColumn::Time];
    let request = ScanRequest {
        projection: [&keys[..], &request.projection].concat(),
        batch_rows: [1, 1, 2, 3, 50][choice % 5],
        ..request.clone()
    };
    let options = DeviceScan {
        rows: match choice % 7 {
            0 => DeviceRows::WithoutDevice,
            1 | 2 => DeviceRows::WithDevice,
            _ => DeviceRows::All,
        },
        max_streams: 1 + choice % 3,
        runs: [RunColumns::None, RunColumns::Tags][choice / 2 % 2],
    };

    // The streams are read in turn, or the first would take all tasks.
    let mut streams = view.scan_by_device(&request, options).unwrap();
    let mut batches = Vec::from_iter(streams.iter().map(|_| Vec::new()));
    let mut has_more = true;
    while std::mem::take(&mut has_more) {
        for (rows, batches) in streams.iter_mut().zip(&mut batches) {
            let batch = rows.next().map(|batch| batch.map(expand_runs));
            has_more |= batch.is_some();
            batches.extend(batch);
        }
    }

    let mut actual = Vec::new();
    let mut stream_of = BTreeMap::new();
    for (stream, batches) in batches.into_iter().enumerate() {
        let rows = read(batches, &request);
        assert!(rows.is_sorted_by_key(|row| key(row)), "{request:?}");
        for (device, _) in rows.iter().map(|row| key(row)) {
            assert_eq!(*stream_of.entry(device).or_insert(stream), stream);
        }
        actual.extend(rows);
    }

    let mut expected = model.scan(&request);
    expected.retain(|row| match options.rows {
        DeviceRows::All => true,
        DeviceRows::WithDevice => row[0].is_some(),
        DeviceRows::WithoutDevice => row[0].is_none(),
    });
    for rows in [&mut actual, &mut expected] {
        rows.sort_by_cached_key(|row| format!("{row:?}"));
    }
    assert_eq!(actual, expected, "{options:?} {request:?}");
}

fn key(row: &[Option<FieldValue>]) -> (Option<String>, i64) {
    match &row[..2] {
        [None, Some(FieldValue::I64(time))] => (None, *time),
        [Some(FieldValue::Str(device)), Some(FieldValue::I64(time))] => {
            (Some(device.clone()), *time)
        }
        other => panic!("expected a device and a time: {other:?}"),
    }
}
