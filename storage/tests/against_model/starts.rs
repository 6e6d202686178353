//! Checks scans with a later start for some devices against the model.

use storage::scan::DeviceStarts;

use super::*;

impl Harness {
    /// Checks each kind of scan with `request`, restricted to the values of the table's first tag.
    /// Most of those start at the time of one of their rows, or directly after it.
    pub(super) fn check_starts(&mut self, view: &ReadView, model: &Model, request: &ScanRequest) {
        let tags = request.table.tags();
        let Some(tag) = tags.first().filter(|_| self.rng.random_bool(0.3)) else {
            return;
        };
        let position = position(&request.table, tag.id).unwrap();
        let mut times: BTreeMap<String, Vec<i64>> = BTreeMap::new();
        for ((tags, time), _) in model.matching_rows(request) {
            if let Some(device) = &tags[position] {
                times.entry(device.clone()).or_default().push(*time);
            }
        }

        let mut request = request.clone();
        request.tags.retain(|filter| filter.column != tag.id);
        request.tags.push(TagFilter {
            column: tag.id,
            values: times.keys().cloned().map(Some).collect(),
        });
        times.retain(|_, _| self.rng.random_bool(0.8));
        let starts = times.into_iter().map(|(device, times)| {
            let time = *times.choose(&mut self.rng).unwrap();
            (device, time.saturating_add(self.rng.random_range(0..2)))
        });
        request.starts = DeviceStarts::new(tag.id, starts);
        if request.starts.is_none() {
            return;
        }

        let rows = read(view.scan(&request).unwrap(), &request);
        assert_eq!(rows, model.scan(&request), "{request:?}");
        parallel::check_parallel_scans(view, rows, &request);
        by_device::check_scans_by_device(view, model, &request);
    }
}

impl Model {
    /// Returns whether a row is not before the start that `request` has for its device.
    pub(super) fn has_started(request: &ScanRequest, tags: &Tags, time: i64) -> bool {
        request.starts.as_ref().is_none_or(|starts| {
            let own = tags[position(&request.table, starts.tag()).unwrap()].as_deref();
            starts
                .iter()
                .all(|(device, start)| own != Some(device) || time >= start)
        })
    }
}
