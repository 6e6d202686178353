//! A lower bound on the time for each of some devices, which hides the rows that a resold device
//! sent for its earlier customers (docs/design/reasons.md#access).
//!
//! The bound is a filter on a tag and the time, so it may be applied before or after a merge.

use std::sync::Arc;

use hashbrown::HashMap;
use model::ColumnId;

/// The first visible time of some of the devices that a request lists in its filter on their tag.
#[derive(Debug)]
pub struct DeviceStarts {
    tag: ColumnId,
    /// Never empty.
    times: HashMap<String, i64>,
    /// The maximum of `times`.
    latest: i64,
}

impl DeviceStarts {
    /// Creates the bounds for these values of `tag`. Returns `None` if there are none.
    pub fn new(
        tag: ColumnId,
        times: impl IntoIterator<Item = (String, i64)>,
    ) -> Option<Arc<DeviceStarts>> {
        let times: HashMap<String, i64> = times.into_iter().collect();
        let latest = *times.values().max()?;
        Some(Arc::new(DeviceStarts { tag, times, latest }))
    }

    /// Returns the tag that names the devices.
    pub fn tag(&self) -> ColumnId {
        self.tag
    }

    /// Returns each device with its first visible time, in no order.
    pub fn iter(&self) -> impl Iterator<Item = (&str, i64)> {
        self.times.iter().map(|(id, time)| (id.as_str(), *time))
    }

    /// Returns the time from which all devices are visible.
    pub(crate) fn latest(&self) -> i64 {
        self.latest
    }

    /// Returns the first visible time of a value of the tag.
    pub(crate) fn start_of(&self, device: Option<&str>) -> i64 {
        let start = device.and_then(|device| self.times.get(device));
        start.copied().unwrap_or(i64::MIN)
    }
}
