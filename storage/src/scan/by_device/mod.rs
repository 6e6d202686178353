//! Scans in the order of device and time (docs/design/reasons.md#scans).
//!
//! Every source is sorted by device, and the [independent groups](ReadView::independent_groups)
//! share no row. Their merge therefore compares only devices and times, and reads no tag that the
//! request does not project.
//!
//! | Module | Contents |
//! |---|---|
//! | `ranges` | The division of a shard into ranges of devices, for several threads |
//! | `cursor` | The inputs of the merge, which are read one device after the other |
//! | `merge` | The merge, which buffers one device at a time |
//! | `time_order` | The order of the buffered rows |
//! | `large_device` | The devices that do not fit in the buffer |

mod cursor;
mod large_device;
mod merge;
mod ranges;
mod time_order;

use std::collections::VecDeque;
use std::sync::Arc;

use model::point::KeyTags;
use model::{ColumnId, ColumnKind, TableSchema};
use serde::{Deserialize, Serialize};

use self::cursor::Input;
use self::merge::{DeviceMerge, MAX_BUFFER_BYTES};
use self::ranges::DeviceRange;
use super::parallel::{ScanTask, share_tasks, tasks_for};
use super::read_view::{MAX_FILES_PER_RANGE, row_bytes};
use super::{BatchIter, ReadView, RunColumns, ScanRequest, TagFilter};
use crate::Result;
use crate::scan_request::chain_streams;

/// The rows that a scan by device returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DeviceRows {
    /// All rows. Those without the routing tag come first, and count as one device.
    All,
    /// The rows that have the routing tag.
    WithDevice,
    /// The rows without the routing tag. Unlike those of a device, they can be in any shard.
    WithoutDevice,
}

/// The options of [`ReadView::scan_by_device`].
#[derive(Clone, Copy, Debug)]
pub struct DeviceScan {
    /// The rows to return.
    pub rows: DeviceRows,
    /// Maximum number of streams.
    pub max_streams: usize,
    /// The columns that a batch may have as runs. The time is never among them.
    pub runs: RunColumns,
}

/// A value of the routing tag.
type Device = Option<String>;

impl ReadView {
    /// Returns one or more streams that together have the rows of [`scan`](ReadView::scan). Each is
    /// sorted by (routing tag, time) with NULL first, and no device is in two of them. Rows of one
    /// device with equal times have no defined order.
    ///
    /// Each stream must be read. They share their work, so a slow one delays no other. Their memory
    /// does not depend on the size of a device. Blocks while it examines new rows.
    ///
    /// # Panics
    ///
    /// If the table has no routing tag.
    pub fn scan_by_device(
        &self,
        request: &ScanRequest,
        options: DeviceScan,
    ) -> Result<Vec<BatchIter>> {
        let mut request = self.prepare_request(request)?;
        if options.rows == DeviceRows::WithoutDevice {
            if !self.may_lack_routing_tag(request.table.id) || !accepts_device(&request, &None) {
                return Ok(vec![Box::new(std::iter::empty())]);
            }
            request = for_device(&request, None);
        }

        let rows = self.estimate_rows(&request);
        let options = DeviceScan {
            max_streams: tasks_for(rows, &request, options.max_streams),
            ..options
        };
        let has_many_files = self.matching_files(&request).count() > MAX_FILES_PER_RANGE;
        let is_divided =
            has_many_files || (options.max_streams > 1 && request.selects_few_devices());
        let tasks = match is_divided.then(|| self.few_devices(&request)).flatten() {
            Some(devices) => self.device_tasks(&request, devices, options),
            None => self.range_tasks(&request, options)?,
        };
        Ok(share_tasks(tasks, options.max_streams, &request))
    }

    /// Returns about how many files each stream of [`scan_by_device`](ReadView::scan_by_device)
    /// reads at once. Based on statistics only.
    pub fn files_per_device_stream(&self, request: &ScanRequest) -> usize {
        let files = self.matching_files(request).count();
        if files > MAX_FILES_PER_RANGE && self.few_devices(request).is_some() {
            MAX_FILES_PER_RANGE
        } else {
            files
        }
    }

    /// Estimates the memory in bytes in which a stream of
    /// [`scan_by_device`](ReadView::scan_by_device) buffers a device.
    pub fn estimate_device_buffer_bytes(&self, request: &ScanRequest) -> usize {
        let rows = usize::try_from(self.estimate_rows(request)).unwrap_or(usize::MAX);
        MAX_BUFFER_BYTES.min(rows.saturating_mul(row_bytes(request)))
    }

    /// Returns the devices of `request` in ascending order, if it lists a few or the shard has one.
    fn few_devices(&self, request: &ScanRequest) -> Option<Vec<Device>> {
        let mut devices = if request.selects_few_devices() {
            let tag = routing_tag(&request.table);
            let filters = request.tags.iter().filter(|filter| filter.column == tag);
            let shortest = filters.min_by_key(|filter| filter.values.len())?;
            shortest.values.clone()
        } else {
            vec![Some(self.only_device(request)?)]
        };
        devices.retain(|device| accepts_device(request, device));
        devices.sort_unstable();
        devices.dedup();
        Some(devices)
    }

    /// Returns the device that all rows of `request` have, if the keys of the sources prove that.
    fn only_device(&self, request: &ScanRequest) -> Option<String> {
        let files = self.matching_files(request);
        let bounds = files.flat_map(|file| [&file.min_key[..], &file.max_key[..]]);
        let memtables = self.memtable_rows(request.table.id);
        let keys = bounds.chain(memtables.flat_map(|rows| rows.series_keys(1)));

        // A bound that was cut within the routing tag fails to decode.
        let mut devices = keys.map(|key| KeyTags::new(key).next()?.ok()?);
        let first = devices.next()??;
        devices
            .all(|device| device.as_ref() == Some(&first))
            .then(|| first.into_owned())
    }

    /// Returns one task for each of `devices`. It reads one day after the other, so the number of
    /// days does not matter.
    fn device_tasks(
        &self,
        request: &ScanRequest,
        mut devices: Vec<Device>,
        options: DeviceScan,
    ) -> VecDeque<ScanTask> {
        devices.retain(|device| device.is_some() || options.rows != DeviceRows::WithDevice);
        let inputs: Arc<[Input]> = [Input::merged(self.clone())].into();
        let task = |device: Device| -> ScanTask {
            let request = for_device(request, device);
            let days = self.split_at_days(&request, 1);
            let inputs = inputs.clone();
            let days = days.into_iter().map(move |times| {
                let request = ScanRequest {
                    times,
                    ..request.clone()
                };
                DeviceMerge::open(
                    inputs.clone(),
                    request,
                    DeviceRange::default(),
                    options.runs,
                )
            });
            Box::new(move || Ok(chain_streams(days)))
        };
        devices.into_iter().map(task).collect()
    }

    /// Returns one task for each of some ascending ranges of devices.
    fn range_tasks(
        &self,
        request: &ScanRequest,
        options: DeviceScan,
    ) -> Result<VecDeque<ScanTask>> {
        // Merging the rows of a few devices costs less than examining all new rows.
        let inputs: Arc<[Input]> = if request.selects_few_devices() {
            [Input::merged(self.clone())].into()
        } else {
            let groups = self.independent_groups(request)?;
            let input = |group| Input::of_group(self, group, request.table.id);
            groups.iter().map(input).collect()
        };

        let mut ranges = self.device_ranges(request, options.max_streams)?;
        let is_divided = ranges.len() > 1;
        if options.rows == DeviceRows::WithDevice {
            ranges[0].start = Some(String::new());
        }
        let task = |range: DeviceRange| -> ScanTask {
            let inputs = inputs.clone();
            let mut request = request.clone();
            if is_divided {
                request.key_range = Some(range.keys());
            }
            Box::new(move || DeviceMerge::open(inputs, request, range, options.runs))
        };
        Ok(ranges.into_iter().map(task).collect())
    }
}

fn routing_tag(table: &TableSchema) -> ColumnId {
    let mut tags = table.tags().into_iter();
    let tag = tags.find(|column| column.kind == ColumnKind::Tag { position: 0 });
    tag.expect("a scan by device needs the routing tag").id
}

/// Returns whether `device` passes the tag filters of `request`.
fn accepts_device(request: &ScanRequest, device: &Device) -> bool {
    let tag = routing_tag(&request.table);
    let mut filters = request.tags.iter();
    filters.all(|filter| filter.column != tag || filter.values.contains(device))
}

/// Restricts `request` to a device that it accepts.
fn for_device(request: &ScanRequest, device: Device) -> ScanRequest {
    let column = routing_tag(&request.table);
    let mut request = request.clone();
    request.tags.retain(|filter| filter.column != column);
    request.tags.push(TagFilter {
        column,
        values: vec![device],
    });
    request
}
