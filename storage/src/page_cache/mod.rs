//! A bounded cache of decoded Parquet pages, shared by the queries of a node
//! (docs/design/reasons.md#scans).
//!
//! Only verified pages are decoded, so the cache holds no corrupt data. The pages are stored in
//! slots that belong to the open file: a hit takes no shared lock, and the pages of a file are
//! freed when it is deleted, replaced or closed. Consecutive pages that were decoded together are one
//! entry, of which scans return slices. An evicted entry counts as used memory until its last slice
//! is dropped.
//!
//! While there is room, the first pages of a small scan are admitted, and every page at its second use.
//! After that, a page may only displace pages that have not been used since its own previous use,
//! which is the rule of LIRS (Jiang and Zhang, 2002). A scan that runs once therefore evicts
//! nothing, and a new working set is admitted on its second pass. A scan that is [larger than the
//! cache](PageCache::for_scan_of) does not count as a use, so it evicts nothing however often it
//! runs, and its pages give way to all others.

mod time_index;

use std::collections::VecDeque;
use std::fmt;
use std::ops::{Range, RangeInclusive};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::sync::{Arc, Weak};

use arrow::array::{Array, ArrayData, MutableArrayData, StringViewArray};
use arrow::buffer::{Buffer, NullBuffer};
use arrow::datatypes::DataType;
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::{Registry, Unit};

use self::time_index::TimeIndex;
use crate::sparse::SparseColumn;

/// The tick of a page without a use, and of the scans that do not count as one.
const UNUSED: u64 = 0;
/// Bytes charged per entry for its headers and its queue entry.
const PAGE_OVERHEAD_BYTES: usize = 512;
/// Bytes that a small scan may admit at their first use. Filling fresh memory costs more than decoding,
/// and many scans run once.
const EAGER_BYTES: usize = 1 << 20;
/// Number of recently used pages that an admission passes over before it is refused.
const MAX_SKIPPED_PAGES: usize = 16;
/// Number of queue entries of closed files that never triggers their removal.
const MAX_STALE_ENTRIES: usize = 1_024;

/// The values of consecutive data pages of a column chunk. Rows are numbered within the row group.
#[derive(Debug)]
pub(crate) struct DecodedPages {
    pub(crate) pages: Range<usize>,
    pub(crate) rows: Range<usize>,
    pub(crate) values: DecodedValues,
    /// Only cached pages of the time column may have an index.
    time_index: Option<TimeIndex>,
    _charge: Option<CacheCharge>,
}

/// The forms in which pages hold their values.
#[derive(Debug)]
pub(crate) enum DecodedValues {
    /// Times, numbers or booleans, with one value per row.
    Plain(ArrayData),
    /// A tag or a text field, with the end row and the value of each run.
    Runs(Vec<u32>, StringViewArray),
    /// A field that is mostly null, while a wide scan holds it. It is not cached in this form.
    Sparse(SparseColumn),
}

impl DecodedPages {
    /// Creates pages that are not in the cache.
    pub(crate) fn new(pages: Range<usize>, rows: Range<usize>, values: DecodedValues) -> Self {
        DecodedPages {
            pages,
            rows,
            values,
            time_index: None,
            _charge: None,
        }
    }

    /// Returns the positions of `rows` among the values.
    pub(crate) fn offsets(&self, rows: &Range<usize>) -> Range<usize> {
        rows.start - self.rows.start..rows.end - self.rows.start
    }

    /// Returns the values of pages that are [plain](DecodedValues::Plain).
    pub(crate) fn plain(&self) -> &ArrayData {
        match &self.values {
            DecodedValues::Plain(values) => values,
            _ => unreachable!("the pages have a value for each row"),
        }
    }

    /// Returns the ascending parts of `rows` of the time column that are within `range`, if the pages
    /// have an index.
    pub(crate) fn find_times(
        &self,
        rows: &Range<usize>,
        range: RangeInclusive<i64>,
    ) -> Option<impl Iterator<Item = Range<usize>> + use<'_>> {
        let index = self.time_index.as_ref()?;
        let found = index.find(self.values.times()?, self.offsets(rows), range);
        let first_row = self.rows.start;
        Some(found.map(move |offsets| first_row + offsets.start..first_row + offsets.end))
    }

    /// Returns the ends and the values of pages that are [runs](DecodedValues::Runs).
    pub(crate) fn runs(&self) -> (&[u32], &StringViewArray) {
        match &self.values {
            DecodedValues::Runs(ends, values) => (ends, values),
            _ => unreachable!("strings are decoded into runs"),
        }
    }

    /// Returns the index of the run that has `row`.
    pub(crate) fn run_at(&self, row: usize) -> usize {
        self.runs().0.partition_point(|end| *end as usize <= row)
    }

    /// Returns the index of each run that overlaps `rows`, and the overlap.
    pub(crate) fn runs_in(
        &self,
        rows: Range<usize>,
    ) -> impl Iterator<Item = (usize, Range<usize>)> {
        let Range { mut start, end } = rows;
        let first = self.run_at(start);
        let ends = (first..).zip(&self.runs().0[first..]);
        ends.map_while(move |(run, run_end)| {
            let rows = start..end.min(*run_end as usize);
            start = rows.end;
            (!rows.is_empty()).then_some((run, rows))
        })
    }
}

impl DecodedValues {
    /// Returns the values of the time column, and `None` for any other column.
    fn times(&self) -> Option<&[i64]> {
        match self {
            DecodedValues::Plain(data) if matches!(data.data_type(), DataType::Timestamp(..)) => {
                Some(&data.buffer::<i64>(0)[..data.len()])
            }
            _ => None,
        }
    }

    /// Returns the maximum size of a [copy](DecodedValues::deep_copy) with its index.
    fn copy_bytes(&self) -> usize {
        let bytes = match self {
            DecodedValues::Plain(data) => data
                .get_slice_memory_size()
                .expect("the values have a fixed width"),
            DecodedValues::Runs(ends, values) => {
                let strings = values.total_buffer_bytes_used().min(buffer_bytes(values));
                ends.len() * size_of::<(u32, [u8; 16])>() + strings
            }
            DecodedValues::Sparse(_) => unreachable!("sparse pages are not cached"),
        };
        bytes + TimeIndex::max_bytes(self.times().map_or(0, <[i64]>::len)) + PAGE_OVERHEAD_BYTES
    }

    /// Copies the values into buffers of their own, without spare capacity.
    fn deep_copy(&self) -> DecodedValues {
        match self {
            DecodedValues::Plain(data) => {
                let mut copy = MutableArrayData::new(vec![data], false, data.len());
                copy.try_extend(0, 0, data.len())
                    .expect("the values have a fixed width");
                DecodedValues::Plain(copy.freeze())
            }
            DecodedValues::Runs(ends, values) => {
                DecodedValues::Runs(ends.clone(), copy_strings(values))
            }
            DecodedValues::Sparse(_) => unreachable!("sparse pages are not cached"),
        }
    }
}

fn buffer_bytes(strings: &StringViewArray) -> usize {
    strings.data_buffers().iter().map(Buffer::len).sum()
}

/// Copies either each string or their buffers, whichever is smaller. The buffer of a dictionary has
/// each value once, so that equal strings keep identical views.
fn copy_strings(strings: &StringViewArray) -> StringViewArray {
    if strings.total_buffer_bytes_used() <= buffer_bytes(strings) {
        let data = strings.to_data();
        let mut views = MutableArrayData::new(vec![&data], false, data.len());
        views
            .try_extend(0, 0, data.len())
            .expect("views have a fixed width");
        return StringViewArray::from(views.freeze()).gc();
    }
    let buffers = strings.data_buffers().iter();
    let buffers = Vec::from_iter(buffers.map(|bytes| Buffer::from(bytes.as_slice())));
    let nulls = strings
        .nulls()
        .map(|nulls| NullBuffer::from_iter(nulls.iter()));
    StringViewArray::new(strings.views().to_vec().into(), buffers, nulls)
}

/// The place of one page in the cache.
#[derive(Default)]
pub(crate) struct PageSlot {
    entry: Mutex<Option<Arc<DecodedPages>>>,
    /// The [tick](PageCache::next_tick) of the last scan that missed the page, or used an entry that
    /// starts with it.
    last_used: AtomicU64,
}

impl PageSlot {
    /// Returns whether the page is cached.
    pub(crate) fn is_filled(&self) -> bool {
        self.entry.lock().is_some()
    }
}

/// Counts an entry towards the size of the cache until it is dropped.
#[derive(Debug)]
struct CacheCharge {
    bytes: i64,
    usage: Arc<CacheUsage>,
}

impl Drop for CacheCharge {
    fn drop(&mut self) {
        self.usage.bytes.dec_by(self.bytes);
        self.usage.entries.dec();
    }
}

#[derive(Debug, Default)]
struct CacheUsage {
    bytes: Gauge,
    entries: Gauge,
}

/// The metrics of a page cache. Clones share the same values.
#[derive(Clone, Debug, Default)]
pub struct PageCacheMetrics {
    usage: Arc<CacheUsage>,
    /// Number of pages that were served from the cache.
    pub hits: Counter,
    /// Number of pages that were read and decoded.
    pub misses: Counter,
    /// Number of pages that made room for others.
    pub evictions: Counter,
}

impl PageCacheMetrics {
    /// Returns the bytes that the cache holds.
    pub fn used_bytes(&self) -> usize {
        self.usage.bytes.get() as usize
    }

    /// Registers all metrics with `registry`.
    pub fn register(&self, registry: &mut Registry) {
        let counters = [
            (
                "alluvium_page_cache_hits",
                "Pages that queries took from the page cache",
                &self.hits,
            ),
            (
                "alluvium_page_cache_misses",
                "Pages that queries had to read and decode",
                &self.misses,
            ),
            (
                "alluvium_page_cache_evictions",
                "Pages removed from the page cache to make room",
                &self.evictions,
            ),
        ];
        for (name, help, counter) in counters {
            registry.register(name, help, counter.clone());
        }
        registry.register_with_unit(
            "alluvium_page_cache",
            "Memory used by the cache of decoded pages",
            Unit::Bytes,
            self.usage.bytes.clone(),
        );
    }
}

/// A cache of decoded pages. Scans use it through
/// [`ScanRequest::page_cache`](crate::ScanRequest::page_cache). All scans of a shard must use the
/// same one.
pub struct PageCache {
    capacity: usize,
    metrics: PageCacheMetrics,
    run_uncharged: fn(&mut dyn FnMut()),
    /// The next tick, or `None` in the handle of a large scan.
    clock: Option<Arc<AtomicU64>>,
    /// The bytes that may still be admitted at their first use.
    eager_bytes: AtomicUsize,
    queue: Arc<Mutex<EvictionQueue>>,
}

/// The first slot of each entry, in the order in which they are considered for eviction.
type EvictionQueue = VecDeque<(Weak<[PageSlot]>, usize)>;

impl fmt::Debug for PageCache {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PageCache")
            .field("capacity", &self.capacity)
            .finish_non_exhaustive()
    }
}

impl PageCache {
    /// Creates a cache of at most `capacity` bytes.
    ///
    /// `run_uncharged` must call its argument, which allocates a cached page. It lets the caller
    /// keep that memory off the account of the query that happens to read the page first.
    pub fn new(
        capacity: usize,
        metrics: PageCacheMetrics,
        run_uncharged: fn(&mut dyn FnMut()),
    ) -> PageCache {
        PageCache {
            capacity,
            metrics,
            run_uncharged,
            clock: Some(Arc::new(AtomicU64::new(UNUSED + 1))),
            eager_bytes: AtomicUsize::new(usize::MAX),
            queue: Arc::default(),
        }
    }

    /// Returns the handle for a scan that is expected to read `bytes` of decoded values. If those
    /// do not fit, the scan uses cached pages and free room, but evicts nothing.
    pub fn for_scan_of(self: Arc<Self>, bytes: u64) -> Arc<PageCache> {
        let fits = bytes <= self.capacity as u64;
        let eager_bytes = if !fits {
            usize::MAX
        } else if bytes <= EAGER_BYTES as u64 {
            EAGER_BYTES
        } else {
            0
        };
        Arc::new(PageCache {
            clock: self.clock.clone().filter(|_| fits),
            eager_bytes: AtomicUsize::new(eager_bytes),
            metrics: self.metrics.clone(),
            queue: self.queue.clone(),
            ..*self
        })
    }

    /// Removes all pages.
    pub fn clear(&self) {
        for (slots, index) in self.queue.lock().drain(..) {
            if let Some(slots) = slots.upgrade() {
                remove_entry(&slots, index);
            }
        }
    }

    /// Returns the logical time for all page accesses of a new file scan.
    pub(crate) fn next_tick(&self) -> u64 {
        let clock = self.clock.as_ref();
        clock.map_or(UNUSED, |clock| clock.fetch_add(1, Relaxed))
    }

    /// Returns the entry that has the page of `slots[index]`, if that is cached.
    pub(crate) fn get(
        &self,
        slots: &[PageSlot],
        index: usize,
        tick: u64,
    ) -> Option<Arc<DecodedPages>> {
        let entry = slots[index].entry.lock().clone()?;
        slots[entry.pages.start].last_used.fetch_max(tick, Relaxed);
        Some(entry)
    }

    /// Records that a scan has taken this many `pages` from the cache.
    pub(crate) fn record_hits(&self, pages: usize) {
        self.metrics.hits.inc_by(pages as u64);
    }

    /// Records a miss of the `decoded` pages. Returns their cached copy if they are admitted.
    pub(crate) fn offer(
        &self,
        slots: &Arc<[PageSlot]>,
        decoded: &DecodedPages,
        tick: u64,
    ) -> Option<Arc<DecodedPages>> {
        let own_slots = &slots[decoded.pages.clone()];
        self.metrics.misses.inc_by(own_slots.len() as u64);
        // A second use within one scan says nothing about later scans.
        let uses = own_slots
            .iter()
            .map(|slot| slot.last_used.fetch_max(tick, Relaxed));
        let previous_use = match uses.fold(UNUSED, u64::max) {
            previous if previous == tick || tick == UNUSED => UNUSED,
            previous => previous,
        };
        let bytes = decoded.values.copy_bytes();
        let spend = |eager: usize| eager.checked_sub(bytes);
        if own_slots[0].is_filled()
            || (previous_use == UNUSED
                && self
                    .eager_bytes
                    .try_update(Relaxed, Relaxed, spend)
                    .is_err())
            || !self.reserve(bytes, previous_use)
        {
            return None;
        }

        let mut entry = None;
        (self.run_uncharged)(&mut || {
            entry = Some(Arc::new(DecodedPages {
                pages: decoded.pages.clone(),
                rows: decoded.rows.clone(),
                values: decoded.values.deep_copy(),
                time_index: decoded.values.times().and_then(TimeIndex::new),
                _charge: Some(CacheCharge {
                    bytes: bytes as i64,
                    usage: self.metrics.usage.clone(),
                }),
            }));
        });

        let mut queue = self.queue.lock();
        if own_slots.iter().any(PageSlot::is_filled) {
            return None;
        }
        for slot in own_slots {
            slot.entry.lock().clone_from(&entry);
        }
        queue.push_back((Arc::downgrade(slots), decoded.pages.start));
        if queue.len() > 2 * self.metrics.usage.entries.get() as usize + MAX_STALE_ENTRIES {
            queue.retain(|(slots, _)| slots.strong_count() > 0);
        }
        entry
    }

    /// Counts an entry of `bytes` as cached, after evicting those that have not been used since
    /// `previous_use`. Returns `false` if that does not make enough room.
    fn reserve(&self, bytes: usize, previous_use: u64) -> bool {
        let mut queue = self.queue.lock();
        let mut skipped = 0;
        while self.metrics.used_bytes() + bytes > self.capacity {
            if previous_use == UNUSED || bytes > self.capacity || skipped == MAX_SKIPPED_PAGES {
                return false;
            }
            let Some((weak, index)) = queue.pop_front() else {
                return false;
            };
            let Some(slots) = weak.upgrade() else {
                continue;
            };

            if slots[index].last_used.load(Relaxed) < previous_use {
                let pages = remove_entry(&slots, index);
                self.metrics.evictions.inc_by(pages as u64);
            } else {
                queue.push_back((weak, index));
                skipped += 1;
            }
        }

        self.metrics.usage.bytes.inc_by(bytes as i64);
        self.metrics.usage.entries.inc();
        true
    }
}

/// Empties the slots of the entry that starts at `index`, and returns their number.
fn remove_entry(slots: &[PageSlot], index: usize) -> usize {
    let entry = slots[index].entry.lock().take();
    let pages = entry.map_or(index..index, |entry| entry.pages.clone());
    for slot in &slots[pages.clone()] {
        *slot.entry.lock() = None;
    }
    pages.len()
}

#[cfg(test)]
mod tests {
    use arrow::array::{Int64Array, TimestampNanosecondArray};

    use super::*;

    const PAGE_ROWS: usize = 64;
    const PAGE_BYTES: usize = PAGE_ROWS * 8 + PAGE_OVERHEAD_BYTES;

    fn cache_of(pages: usize) -> PageCache {
        PageCache::new(pages * PAGE_BYTES, PageCacheMetrics::default(), |work| {
            work()
        })
    }

    fn file_of(pages: usize) -> Arc<[PageSlot]> {
        (0..pages).map(|_| PageSlot::default()).collect()
    }

    fn decode(pages: Range<usize>) -> DecodedPages {
        let rows = pages.start * PAGE_ROWS..pages.end * PAGE_ROWS;
        let values = Int64Array::from(vec![7; rows.len()]).to_data();
        DecodedPages::new(pages, rows, DecodedValues::Plain(values))
    }

    #[test]
    fn cached_times_are_found_by_their_rows() {
        // The pages start at row 10, and have three series of 300 rows.
        let time_of = |row: usize| (row as i64 - 10) % 300 - 100;
        let values = TimestampNanosecondArray::from_iter_values((10..910).map(time_of));
        let decoded = DecodedPages::new(0..1, 10..910, DecodedValues::Plain(values.to_data()));
        let cache = cache_of(100);
        let cached = cache.offer(&file_of(1), &decoded, cache.next_tick());
        let cached = cached.unwrap();
        assert!(decoded.find_times(&(10..910), 0..=0).is_none());

        let ranges = [-36..=27, -35..=26, -37..=28, 190..=500, i64::MIN..=i64::MAX];
        for times in ranges {
            for rows in [10..910, 74..138, 75..700, 900..909] {
                let expected = rows.clone().filter(|row| times.contains(&time_of(*row)));
                let found = cached.find_times(&rows, times.clone()).unwrap();
                assert!(found.flatten().eq(expected), "{times:?} {rows:?}");
            }
        }
    }

    /// Reads all pages of a file and returns the number of hits.
    fn scan(cache: &PageCache, file: &Arc<[PageSlot]>) -> usize {
        let tick = cache.next_tick();
        let mut hits = 0;
        for index in 0..file.len() {
            match cache.get(file, index, tick) {
                Some(_) => hits += 1,
                None => drop(cache.offer(file, &decode(index..index + 1), tick)),
            }
            assert!(cache.metrics.used_bytes() <= cache.capacity);
        }
        hits
    }

    #[test]
    fn large_scans_do_not_evict_a_working_set() {
        let cache = cache_of(100);
        let dashboard = file_of(80);
        let history = file_of(1_000);
        assert_eq!(scan(&cache, &dashboard), 0);
        for hits in [0, 20, 20] {
            assert_eq!(scan(&cache, &history), hits);
            assert_eq!(scan(&cache, &dashboard), 80);
        }
    }

    #[test]
    fn large_scan_neither_evicts_an_idle_dashboard_nor_keeps_a_new_one_out() {
        let cache = Arc::new(cache_of(100));
        let large = cache.clone().for_scan_of(1_000 * PAGE_BYTES as u64);
        let dashboard = file_of(40);
        let history = file_of(1_000);
        scan(&cache, &dashboard);
        assert_eq!([(); 3].map(|()| scan(&large, &history)), [0, 60, 60]);
        assert_eq!(scan(&cache, &dashboard), 40);

        let new_dashboard = file_of(30);
        let refresh = |()| {
            scan(&large, &history);
            scan(&cache, &dashboard);
            scan(&cache, &new_dashboard)
        };
        assert_eq!([(); 4].map(refresh)[3], 30);
        assert_eq!(scan(&cache, &dashboard), 40);
    }

    #[test]
    fn new_working_set_is_admitted_to_a_full_cache_on_its_second_pass() {
        let cache = cache_of(100);
        let dashboard = file_of(100);
        let history = file_of(1_000);
        scan(&cache, &history);
        assert_eq!([(); 3].map(|()| scan(&cache, &dashboard)), [0, 0, 100]);
    }

    #[test]
    fn large_scan_that_fits_is_admitted_on_its_second_pass() {
        let cache = Arc::new(cache_of(10_000)).for_scan_of(EAGER_BYTES as u64 + 1);
        let history = file_of(100);
        assert_eq!([(); 3].map(|()| scan(&cache, &history)), [0, 0, 100]);
    }

    #[test]
    fn evicted_pages_count_as_used_while_a_scan_holds_them() {
        let cache = cache_of(100);
        let file = file_of(8);
        let held = cache
            .offer(&file, &decode(2..6), cache.next_tick())
            .unwrap();
        assert_eq!(cache.get(&file, 4, UNUSED).unwrap().pages, 2..6);
        assert!(cache.offer(&file, &decode(0..3), UNUSED).is_none());

        cache.clear();
        assert!(!file.iter().any(PageSlot::is_filled));
        assert_eq!(cache.metrics.used_bytes(), held.values.copy_bytes());
        drop(held);
        assert_eq!(cache.metrics.used_bytes(), 0);
    }

    #[test]
    fn closed_files_leave_neither_pages_nor_a_growing_queue() {
        let cache = cache_of(100);
        for _ in 0..100 {
            scan(&cache, &file_of(50));
            assert_eq!(cache.metrics.used_bytes(), 0);
        }
        assert!(cache.queue.lock().len() <= 100 + MAX_STALE_ENTRIES);
        let file = file_of(50);
        scan(&cache, &file);
        cache.clear();
        assert_eq!((cache.metrics.used_bytes(), scan(&cache, &file)), (0, 0));
    }
}
