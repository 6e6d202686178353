//! Device models: the measurements of each device kind and their timing.
//!
//! Each kind is a small state machine that advances with the local time of day and its own RNG, and
//! then reports. Traffic differs by kind: a phone reports every interval, a parked car rarely, and
//! a fridge more often while it is open.

mod car;
mod fridge;
mod phone;
mod tv;
mod watch;

use std::fmt;

use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};

use crate::line::{FieldSpec, Value};

/// Kind of a simulated device. Each kind writes to its own table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum DeviceKind {
    /// Reports battery, signal strength and position.
    Phone,
    /// Reports heart rate, steps and workouts.
    Watch,
    /// Reports speed, position and charge.
    Car,
    /// Reports temperatures and whether it is open.
    Fridge,
    /// Reports power state, source and volume.
    Tv,
}

impl DeviceKind {
    /// All device kinds.
    pub const ALL: [DeviceKind; 5] = [
        DeviceKind::Phone,
        DeviceKind::Watch,
        DeviceKind::Car,
        DeviceKind::Fridge,
        DeviceKind::Tv,
    ];

    /// Returns the name of this kind's table.
    pub fn table(self) -> &'static str {
        match self {
            DeviceKind::Phone => "phone",
            DeviceKind::Watch => "watch",
            DeviceKind::Car => "car",
            DeviceKind::Fridge => "fridge",
            DeviceKind::Tv => "tv",
        }
    }

    /// Returns the id of the device at `index` in the fleet, which is of this kind.
    pub fn device_id(self, index: u32) -> String {
        format!("{self}-{index:06}")
    }

    /// Returns the fields of this kind, in the order in which they are written.
    pub fn fields(self) -> &'static [FieldSpec] {
        match self {
            DeviceKind::Phone => &phone::FIELDS,
            DeviceKind::Watch => &watch::FIELDS,
            DeviceKind::Car => &car::FIELDS,
            DeviceKind::Fridge => &fridge::FIELDS,
            DeviceKind::Tv => &tv::FIELDS,
        }
    }

    /// Returns the available pairs of model and operating system.
    fn models(self) -> &'static [(&'static str, &'static str)] {
        match self {
            DeviceKind::Phone => &phone::MODELS,
            DeviceKind::Watch => &watch::MODELS,
            DeviceKind::Car => &car::MODELS,
            DeviceKind::Fridge => &fridge::MODELS,
            DeviceKind::Tv => &tv::MODELS,
        }
    }

    fn build(self, city: Position, rng: &mut SmallRng) -> Box<dyn DeviceBehavior> {
        match self {
            DeviceKind::Phone => Box::new(phone::Phone::new(city, rng)),
            DeviceKind::Watch => Box::new(watch::Watch::new(rng)),
            DeviceKind::Car => Box::new(car::Car::new(city, rng)),
            DeviceKind::Fridge => Box::new(fridge::Fridge::new(rng)),
            DeviceKind::Tv => Box::new(tv::Tv::new(rng)),
        }
    }
}

impl fmt::Display for DeviceKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.table())
    }
}

/// Time of a report from the device's point of view.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReportTime {
    /// Local hour of the day, in `0.0..24.0`.
    pub(crate) hour: f64,
    /// Seconds since the device's previous report.
    pub(crate) elapsed_s: f64,
}

impl ReportTime {
    /// Returns the activity level: 0 at 02:00 and 1 at 14:00.
    fn daylight(self) -> f64 {
        0.5 - 0.5 * ((self.hour - 2.0) / 24.0 * std::f64::consts::TAU).cos()
    }

    fn is_night(self) -> bool {
        !(7.0..23.0).contains(&self.hour)
    }
}

/// Behavior of one device kind.
pub(crate) trait DeviceBehavior: Send {
    /// Advances the state to `now` and writes one value per field.
    fn report(&mut self, now: ReportTime, rng: &mut SmallRng, values: &mut [Value]);

    /// Makes the device malfunction from now on, if its kind has a fault.
    fn fail(&mut self) {}

    /// Returns the time until the next report, as a multiple of the fleet's interval.
    fn interval_factor(&self, rng: &mut SmallRng) -> f64 {
        let _ = rng;
        1.0
    }
}

/// A latitude and a longitude in degrees.
type Position = [f64; 2];

/// Regions, their UTC offsets in hours, and an inland city in each.
const REGIONS: [(&str, f64, Position); 8] = [
    ("eu-north", 1.0, [52.52, 13.40]),
    ("eu-south", 2.0, [42.70, 23.32]),
    ("us-east", -5.0, [33.75, -84.39]),
    ("us-west", -8.0, [36.17, -115.14]),
    ("sa-east", -3.0, [-15.79, -47.88]),
    ("ap-south", 5.5, [17.39, 78.49]),
    ("ap-east", 8.0, [30.59, 114.31]),
    ("af-south", 2.0, [-26.20, 28.05]),
];

/// A simulated device: its tags and its state.
pub(crate) struct Device {
    pub(crate) kind: DeviceKind,
    /// Line prefix: `table,device_id=…,model=…,os=…,region=…`.
    pub(crate) line_prefix: Vec<u8>,
    /// Sum of the tags' cell hashes.
    pub(crate) tags_hash: u64,
    /// Clock skew in nanoseconds.
    pub(crate) skew_ns: i64,
    pub(crate) rng: SmallRng,
    offset_hours: f64,
    pub(crate) behavior: Box<dyn DeviceBehavior>,
}

impl Device {
    pub(crate) fn new(kind: DeviceKind, index: u32, seed: u64) -> Device {
        let mut rng =
            SmallRng::seed_from_u64(seed ^ u64::from(index).wrapping_mul(0x9e37_79b9_7f4a_7c15));
        let (model, os) = kind.models()[rng.random_range(0..kind.models().len())];
        let (region, offset_hours, city) = REGIONS[rng.random_range(0..REGIONS.len())];
        let id = kind.device_id(index);
        let line_prefix = format!(
            "{},device_id={id},model={model},os={os},region={region}",
            kind.table()
        )
        .into_bytes();

        let tags = [
            ("device_id", id.as_str()),
            ("model", model),
            ("os", os),
            ("region", region),
        ];
        let tags_hash = tags.iter().fold(0u64, |sum, (name, value)| {
            sum.wrapping_add(crate::line::cell_hash(name, value.as_bytes()))
        });

        // One device in ten has a clock skew of up to two seconds.
        let skew_ns = if rng.random_bool(0.1) {
            rng.random_range(-2_000..=2_000) * 1_000_000
        } else {
            0
        };
        let behavior = kind.build(city, &mut rng);
        Device {
            kind,
            line_prefix,
            tags_hash,
            skew_ns,
            rng,
            offset_hours,
            behavior,
        }
    }

    /// Adds a tag to all further lines. Its name and value must need no escaping.
    pub(crate) fn add_tag(&mut self, name: &str, value: &str) {
        let tag = format!(",{name}={value}");
        self.line_prefix.extend_from_slice(tag.as_bytes());
        let hash = crate::line::cell_hash(name, value.as_bytes());
        self.tags_hash = self.tags_hash.wrapping_add(hash);
    }

    pub(crate) fn report(&mut self, at_ns: i64, elapsed_s: f64, values: &mut [Value]) {
        let hour = (at_ns as f64 / 3.6e12 + self.offset_hours).rem_euclid(24.0);
        self.behavior
            .report(ReportTime { hour, elapsed_s }, &mut self.rng, values);
    }

    pub(crate) fn interval_factor(&mut self) -> f64 {
        self.behavior.interval_factor(&mut self.rng)
    }
}

/// Changes `value` by a random amount of at most `step` and clamps it to `low..=high`.
pub(crate) fn random_walk(value: &mut i64, step: i64, low: i64, high: i64, rng: &mut SmallRng) {
    *value = (*value + rng.random_range(-step..=step)).clamp(low, high);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_kind_eventually_reports_all_its_fields() {
        for kind in DeviceKind::ALL {
            let mut device = Device::new(kind, 7, 1);
            let mut values = vec![Value::Missing; kind.fields().len()];
            let mut seen = vec![false; values.len()];
            for minute in 0..3 * 1440 {
                values.fill(Value::Missing);
                device.report(
                    crate::DEFAULT_START_NS + minute * 60_000_000_000,
                    60.0,
                    &mut values,
                );
                let mut line = Vec::new();
                assert!(
                    crate::line::write_fields(&mut line, kind.fields(), &values).is_some(),
                    "{kind} reported nothing"
                );
                seen.iter_mut()
                    .zip(&values)
                    .for_each(|(seen, value)| *seen |= *value != Value::Missing);
                assert!(device.interval_factor() > 0.0);
            }
            assert!(
                seen.iter().all(|&s| s),
                "{kind} never measured one of its fields: {seen:?}"
            );
        }
    }

    #[test]
    fn battery_drains_at_any_report_interval() {
        for kind in [DeviceKind::Phone, DeviceKind::Watch] {
            let battery = kind
                .fields()
                .iter()
                .position(|field| field.name == "battery_pct")
                .unwrap();
            let min_battery = |interval_s: i64| {
                let mut device = Device::new(kind, 7, 1);
                let mut values = vec![Value::Missing; kind.fields().len()];
                let levels = (0..2 * 86_400 / interval_s).map(|report| {
                    let at_ns = crate::DEFAULT_START_NS + report * interval_s * 1_000_000_000;
                    device.report(at_ns, interval_s as f64, &mut values);
                    let Value::Fixed(level) = values[battery] else {
                        panic!("{kind} always reports its battery level")
                    };
                    level
                });
                levels.min().unwrap()
            };
            for interval_s in [1, 10] {
                assert!(
                    min_battery(interval_s) < 1_600,
                    "{kind} with a report interval of {interval_s} s"
                );
            }
        }
    }
}
