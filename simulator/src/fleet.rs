//! Seeded devices in simulated time: the schedule of their reports, including lines that arrive
//! late, twice or in a burst.
//!
//! Lines are produced in the order in which a server would receive them. The timestamps of one
//! device are strictly increasing and have millisecond precision, like real device clocks. Each
//! line that is not a duplicate therefore becomes a distinct row.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::devices::{Device, DeviceKind};
use crate::line::{Value, write_fields, write_time};

const MS: i64 = 1_000_000;
/// Mean duration of an offline period, in report intervals.
const OFFLINE_INTERVALS: f64 = 30.0;
/// Maximum number of lines that an offline device buffers. Older lines are dropped, as in real
/// firmware.
const BUFFERED_LINES: usize = 1_000;
/// Simulated time between reconnect storms, and the fraction of the fleet that each storm takes
/// offline.
const STORM_INTERVAL_NS: i64 = 1_800_000 * MS;
const STORM_FRACTION: f64 = 0.1;
/// In a fleet with faults, one in this many devices of a kind fails.
const DEVICES_PER_FAULT: usize = 20;

/// Configuration of a simulated fleet. Percentages are in `0..=100`.
#[derive(Clone, Debug)]
pub struct FleetOptions {
    /// Number of devices, spread evenly over `kinds`.
    pub devices: u32,
    /// Device kinds to simulate.
    pub kinds: Vec<DeviceKind>,
    /// Number of lines to generate, including duplicates. `None` means unlimited.
    pub points: Option<u64>,
    /// Report interval of a phone, in simulated nanoseconds. Other kinds use multiples of it.
    pub interval_ns: i64,
    /// Simulated start time, in nanoseconds since the Unix epoch.
    pub start_ns: i64,
    /// RNG seed. The same seed produces the same bytes.
    pub seed: u64,
    /// Percentage of lines that arrive minutes to hours after their timestamp.
    pub late_pct: f64,
    /// Percentage of lines that are sent a second time later.
    pub duplicate_pct: f64,
    /// Percentage of devices that are offline at any time. They send their buffered lines when they
    /// reconnect.
    pub offline_pct: f64,
    /// If set, some models lack sensors, devices are offline for hours on some days, and every
    /// twentieth one shows the [fault of its kind](DeviceKind::fault), beginning with the first.
    /// The value is the simulated time from the start to the faults, in nanoseconds.
    pub faults_after_ns: Option<i64>,
}

/// Identity and content hash of a generated point, as recorded in the ledger.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PointInfo {
    /// Device kind, which determines the table.
    pub kind: DeviceKind,
    /// Index of the device in the fleet.
    pub device: u32,
    /// Timestamp in nanoseconds since the Unix epoch.
    pub time_ns: i64,
    /// Hash of the point's tags and fields.
    pub hash: u64,
}

/// Generates the line protocol stream of a simulated fleet.
pub struct Fleet {
    options: FleetOptions,
    devices: Vec<DeviceState>,
    /// Pending events, earliest first.
    events: BinaryHeap<Reverse<ScheduledEvent>>,
    scheduled: u64,
    late: Vec<Option<Line>>,
    free_slots: Vec<usize>,
    ready: VecDeque<Line>,
    rng: SmallRng,
    generated: u64,
    draining: bool,
    /// Set when an event would have overflowed the timestamp range.
    time_overflowed: bool,
    values: Vec<Value>,
    text: Vec<u8>,
}

struct DeviceState {
    device: Device,
    last_time_ms: i64,
    offline_until_ns: i64,
    buffered: VecDeque<Line>,
}

#[derive(Clone)]
struct Line {
    point: PointInfo,
    text: Box<[u8]>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Event {
    Report(u32),
    Deliver(usize),
}

/// An entry of the event queue. The order of the fields is the sort order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct ScheduledEvent {
    /// Simulated time in nanoseconds since the Unix epoch.
    at: i64,
    /// Number of events that were scheduled earlier. It breaks ties.
    sequence: u64,
    event: Event,
}

impl Fleet {
    /// Minimum memory use per device in bytes, before any point is generated.
    pub const DEVICE_BYTES: u64 = 480;

    /// Returns the kind and the id of each device that has a fault, or will have one.
    pub fn faulty_devices(&self) -> impl Iterator<Item = (DeviceKind, String)> {
        self.devices
            .iter()
            .zip(0..)
            .filter(|(state, _)| state.device.has_fault())
            .map(|(state, index)| (state.device.kind, state.device.kind.device_id(index)))
    }

    /// Returns the ids of all devices.
    pub fn device_ids(&self) -> impl Iterator<Item = String> {
        self.devices
            .iter()
            .zip(0..)
            .map(|(state, index)| state.device.kind.device_id(index))
    }

    /// Creates a fleet at its start time.
    ///
    /// # Panics
    ///
    /// Panics if `options` specifies no devices or no kinds.
    pub fn new(options: FleetOptions) -> Fleet {
        assert!(
            options.devices > 0 && !options.kinds.is_empty(),
            "a fleet needs at least one device and one kind"
        );

        let mut rng = SmallRng::seed_from_u64(options.seed);
        let mut events = BinaryHeap::with_capacity(options.devices as usize);
        let mut time_overflowed = false;
        let devices = (0..options.devices)
            .map(|i| {
                let kind = options.kinds[i as usize % options.kinds.len()];
                let first = options
                    .start_ns
                    .checked_add(rng.random_range(0..options.interval_ns.max(1)));
                match first {
                    Some(first) => events.push(Reverse(ScheduledEvent {
                        at: first,
                        sequence: u64::from(i),
                        event: Event::Report(i),
                    })),
                    None => time_overflowed = true,
                }

                let mut device = Device::new(kind, i, options.seed);
                if let Some(after_ns) = options.faults_after_ns
                    && kind.fault().is_some()
                    && (i as usize / options.kinds.len()).is_multiple_of(DEVICES_PER_FAULT)
                {
                    device.fail_at(options.start_ns.saturating_add(after_ns));
                }
                DeviceState {
                    device,
                    last_time_ms: i64::MIN,
                    offline_until_ns: i64::MIN,
                    buffered: VecDeque::new(),
                }
            })
            .collect();

        let scheduled = u64::from(options.devices);
        Fleet {
            options,
            devices,
            events,
            scheduled,
            late: Vec::new(),
            free_slots: Vec::new(),
            ready: VecDeque::new(),
            rng,
            generated: 0,
            draining: false,
            time_overflowed,
            values: Vec::new(),
            text: Vec::new(),
        }
    }

    /// Returns `true` if the fleet stopped early because simulated time overflowed 64-bit
    /// nanoseconds. The result is meaningful once [`next_line`](Fleet::next_line) has returned
    /// `None`.
    pub fn has_time_overflowed(&self) -> bool {
        self.time_overflowed && !self.draining
    }

    /// Appends the next line to `out` and returns its point. Returns `None` once all points have
    /// been generated and delivered.
    pub fn next_line(&mut self, out: &mut Vec<u8>) -> Option<PointInfo> {
        self.next_line_until(i64::MAX, out)
    }

    /// Like [`next_line`](Fleet::next_line), but also returns `None` if the next line arrives after
    /// the simulated time `until_ns`. A later call continues from there.
    pub fn next_line_until(&mut self, until_ns: i64, out: &mut Vec<u8>) -> Option<PointInfo> {
        loop {
            if let Some(line) = self.ready.pop_front() {
                out.extend_from_slice(&line.text);
                return Some(line.point);
            }

            if !self.draining
                && self
                    .options
                    .points
                    .is_some_and(|points| self.generated >= points)
            {
                self.draining = true;
            }

            if self
                .events
                .peek()
                .is_some_and(|Reverse(next)| next.at > until_ns)
            {
                return None;
            }

            let Some(Reverse(ScheduledEvent { at, event, .. })) = self.events.pop() else {
                self.drain_buffers()?;
                continue;
            };
            match event {
                Event::Deliver(slot) => {
                    let line = self.late[slot]
                        .take()
                        .expect("each line is delivered only once");
                    self.free_slots.push(slot);
                    out.extend_from_slice(&line.text);
                    return Some(line.point);
                }
                Event::Report(_) if self.draining => {}
                Event::Report(device) => {
                    if let Some(point) = self.report(device, at, out) {
                        return Some(point);
                    }
                }
            }
        }
    }

    /// Changes [`FleetOptions::interval_ns`] at the simulated time `now_ns`, up to which all lines
    /// have been taken. Each device reports within the new interval.
    pub fn set_interval(&mut self, now_ns: i64, interval_ns: i64) {
        self.options.interval_ns = interval_ns;

        let mut events = std::mem::take(&mut self.events).into_vec();
        for Reverse(scheduled) in &mut events {
            if let Event::Report(_) = scheduled.event {
                let delay_ns = self.rng.random_range(0..interval_ns.max(1));
                scheduled.at = scheduled.at.min(now_ns.saturating_add(delay_ns));
            }
        }
        self.events = events.into();
    }

    /// Stops generating new points. Buffered and late lines are still delivered.
    pub fn finish(&mut self) {
        self.draining = true;
    }

    /// Generates one report of a device. Returns the point if its line is delivered immediately.
    fn report(&mut self, index: u32, at: i64, out: &mut Vec<u8>) -> Option<PointInfo> {
        let state = &mut self.devices[index as usize];
        let kind = state.device.kind;
        self.values.clear();
        self.values.resize(kind.fields().len(), Value::Missing);
        let jitter = self.rng.random_range(0.995..1.005);
        let interval_s = self.options.interval_ns as f64 / 1e9 * jitter;
        let delay_s = state.device.report(at, interval_s, &mut self.values);
        if self.options.faults_after_ns.is_some() {
            state.device.remove_missing_sensors(&mut self.values);
        }

        let time_ms = (at.saturating_add(state.device.skew_ns) / MS).max(state.last_time_ms + 1);
        let Some(time_ns) = time_ms.checked_mul(MS) else {
            self.time_overflowed = true;
            return None;
        };
        state.last_time_ms = time_ms;

        self.text.clear();
        self.text.extend_from_slice(&state.device.line_prefix);
        let fields_hash = write_fields(&mut self.text, kind.fields(), &self.values)
            .expect("a report has at least one field");
        write_time(&mut self.text, time_ns);
        let point = PointInfo {
            kind,
            device: index,
            time_ns,
            hash: state.device.tags_hash.wrapping_add(fields_hash),
        };
        self.generated += 1;

        // The extra microseconds keep a report of a change from being rounded to before it.
        match at.checked_add((((delay_s + 1e-5) * 1e9) as i64).max(MS)) {
            Some(next) => self.schedule(next, Event::Report(index)),
            None => self.time_overflowed = true,
        }

        if self
            .rng
            .random_bool((self.options.duplicate_pct / 100.0).clamp(0.0, 1.0))
            && self.can_generate_more()
        {
            self.generated += 1;
            let line = Line {
                point,
                text: self.text.as_slice().into(),
            };
            let deliver_at = at.saturating_add(self.rng.random_range(1_000..120_000) * MS);
            self.deliver_later(deliver_at, line);
        }

        if self.is_offline(index, at) {
            let state = &mut self.devices[index as usize];
            if state.buffered.len() == BUFFERED_LINES {
                // Drop the oldest buffered line. It was never sent, so it does not count as
                // generated.
                state.buffered.pop_front();
                self.generated -= 1;
            }
            state.buffered.push_back(Line {
                point,
                text: self.text.as_slice().into(),
            });
            return None;
        }

        let state = &mut self.devices[index as usize];
        if !state.buffered.is_empty() {
            // The device is back online. Deliver its buffered lines before this one.
            self.ready.extend(state.buffered.drain(..));
            self.ready.push_back(Line {
                point,
                text: self.text.as_slice().into(),
            });
            return None;
        }

        if self
            .rng
            .random_bool((self.options.late_pct / 100.0).clamp(0.0, 1.0))
        {
            let line = Line {
                point,
                text: self.text.as_slice().into(),
            };
            let deliver_at = at.saturating_add(self.rng.random_range(60_000..3 * 3_600_000) * MS);
            self.deliver_later(deliver_at, line);
            return None;
        }

        out.extend_from_slice(&self.text);
        Some(point)
    }

    fn can_generate_more(&self) -> bool {
        self.options
            .points
            .is_none_or(|points| self.generated < points)
    }

    /// Returns `true` if the device is offline at time `at`. May take it offline, either at random
    /// or in a reconnect storm.
    fn is_offline(&mut self, index: u32, at: i64) -> bool {
        if self.options.faults_after_ns.is_some()
            && self.devices[index as usize].device.is_in_outage()
        {
            return true;
        }

        let fraction = (self.options.offline_pct / 100.0).clamp(0.0, 0.95);
        if fraction == 0.0 {
            return false;
        }

        let elapsed = at.saturating_sub(self.options.start_ns);
        let storm = elapsed / STORM_INTERVAL_NS;
        let storm_ends = (at - elapsed % STORM_INTERVAL_NS).saturating_add(240_000 * MS);
        let state = &mut self.devices[index as usize];
        if at < state.offline_until_ns {
            return true;
        }

        let mut storm_rng =
            SmallRng::seed_from_u64(self.options.seed ^ (storm as u64) << 32 ^ u64::from(index));
        if storm > 0 && at < storm_ends && storm_rng.random_bool(STORM_FRACTION) {
            state.offline_until_ns = storm_ends;
            return true;
        }

        let disconnect_probability = fraction / (OFFLINE_INTERVALS * (1.0 - fraction));
        if self.rng.random_bool(disconnect_probability.min(1.0)) {
            let intervals = self.rng.random_range(1.0..2.0 * OFFLINE_INTERVALS);
            state.offline_until_ns =
                at.saturating_add((intervals * self.options.interval_ns as f64) as i64);
            return true;
        }
        false
    }

    fn schedule(&mut self, at: i64, event: Event) {
        self.events.push(Reverse(ScheduledEvent {
            at,
            sequence: self.scheduled,
            event,
        }));
        self.scheduled += 1;
    }

    fn deliver_later(&mut self, at: i64, line: Line) {
        let slot = self.free_slots.pop().unwrap_or_else(|| {
            self.late.push(None);
            self.late.len() - 1
        });
        self.late[slot] = Some(line);
        self.schedule(at, Event::Deliver(slot));
    }

    /// Reconnects all devices at the end of a run. Returns `None` if no buffered line is left.
    fn drain_buffers(&mut self) -> Option<()> {
        for state in &mut self.devices {
            self.ready.extend(state.buffered.drain(..));
        }
        (!self.ready.is_empty()).then_some(())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    fn options() -> FleetOptions {
        FleetOptions {
            devices: 50,
            kinds: DeviceKind::ALL.to_vec(),
            points: Some(20_000),
            interval_ns: 10_000 * MS,
            start_ns: crate::DEFAULT_START_NS,
            seed: 42,
            late_pct: 3.0,
            duplicate_pct: 2.0,
            offline_pct: 5.0,
            faults_after_ns: None,
        }
    }

    fn generate_all(options: FleetOptions) -> (Vec<u8>, Vec<PointInfo>) {
        let mut fleet = Fleet::new(options);
        let mut text = Vec::new();
        let mut points = Vec::new();
        while let Some(line) = fleet.next_line(&mut text) {
            points.push(line);
        }
        (text, points)
    }

    #[test]
    fn pausing_at_a_time_yields_the_same_lines_and_none_early() {
        let mut fleet = Fleet::new(options());
        let mut text = Vec::new();
        for minute in 1..=30 {
            let until_ns = crate::DEFAULT_START_NS + minute * 60_000 * MS;
            let length = text.len();
            while let Some(point) = fleet.next_line_until(until_ns, &mut text) {
                // Device clocks are up to two seconds ahead.
                assert!(point.time_ns <= until_ns + 2_000 * MS);
            }
            assert!(text.len() > length, "no lines in minute {minute}");
        }
        assert!(generate_all(options()).0.starts_with(&text));
    }

    #[test]
    fn time_overflow_is_reported_without_panicking() {
        for start_ns in [
            i64::MAX - 1_000,
            i64::MAX - 30_000_000_000,
            i64::MAX - 3_600_000 * MS,
            i64::MIN,
        ] {
            let mut fleet = Fleet::new(FleetOptions {
                start_ns,
                points: Some(100_000),
                late_pct: 5.0,
                duplicate_pct: 5.0,
                offline_pct: 20.0,
                ..options()
            });
            let mut text = Vec::new();
            let generated = std::iter::from_fn(|| fleet.next_line(&mut text)).count();
            assert_eq!(
                fleet.has_time_overflowed(),
                start_ns > 0,
                "{start_ns}: {generated} lines"
            );
            assert_eq!(
                generated == 100_000,
                start_ns < 0,
                "{start_ns}: {generated} lines"
            );
        }
    }

    #[test]
    fn same_seed_gives_the_same_bytes() {
        assert_eq!(generate_all(options()), generate_all(options()));
        assert_ne!(
            generate_all(options()).0,
            generate_all(FleetOptions {
                seed: 43,
                ..options()
            })
            .0
        );
    }

    #[test]
    fn generates_the_requested_number_of_lines() {
        let (text, points) = generate_all(options());
        assert_eq!(points.len(), 20_000);
        assert_eq!(text.iter().filter(|&&b| b == b'\n').count(), 20_000);
    }

    #[test]
    fn only_duplicates_share_device_and_time() {
        let (_, points) = generate_all(FleetOptions {
            duplicate_pct: 0.0,
            ..options()
        });
        let keys: HashSet<_> = points.iter().map(|s| (s.device, s.time_ns)).collect();
        assert_eq!(keys.len(), points.len());

        let (_, points) = generate_all(options());
        let mut seen = std::collections::HashMap::new();
        let mut duplicates = 0;
        for s in points {
            if let Some(hash) = seen.insert((s.device, s.time_ns), s.hash) {
                assert_eq!(hash, s.hash);
                duplicates += 1;
            }
        }
        assert!(
            (150..=700).contains(&duplicates),
            "{duplicates} duplicates of 20,000"
        );
    }

    #[test]
    fn lines_are_out_of_order_only_when_configured() {
        let out_of_order = |options| {
            let (_, points) = generate_all(options);
            let mut latest = i64::MIN;
            let is_late = |s: &PointInfo| {
                latest = latest.max(s.time_ns);
                s.time_ns + 30_000 * MS < latest
            };
            points.iter().map(is_late).filter(|&b| b).count()
        };
        let in_order = FleetOptions {
            late_pct: 0.0,
            duplicate_pct: 0.0,
            offline_pct: 0.0,
            ..options()
        };
        assert_eq!(out_of_order(in_order.clone()), 0);
        assert!(
            out_of_order(FleetOptions {
                late_pct: 3.0,
                ..in_order.clone()
            }) > 100
        );
        assert!(
            out_of_order(FleetOptions {
                offline_pct: 5.0,
                ..in_order
            }) > 100
        );
    }
}
