//! Device models: the measurements of each device kind and their timing.
//!
//! Each device has an owner with a daily routine (`routine`). Between two reports, its state is
//! advanced through each activity that has passed, in closed form. So its values depend on the time
//! and not on how often it reports, apart from the noise of its sensors.

mod car;
mod fridge;
mod phone;
mod routine;
mod signal;
mod tv;
mod watch;

use std::fmt;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use self::routine::{DAY, HOUR, MINUTE, Owner, Period};
use self::signal::Seed;
use crate::line::{FieldSpec, POWERS_OF_TEN, Value};

/// A device that reports less often than this skips the days in between.
const MAX_ADVANCE_S: f64 = 31.0 * DAY;
/// Fraction of the days on which an imperfect device is offline for some hours.
const OUTAGE_DAYS: f64 = 0.15;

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

    /// Returns the cheapest model, and the fields for which it has no sensor.
    fn missing_sensors(self) -> (&'static str, &'static [&'static str]) {
        match self {
            DeviceKind::Phone => phone::MISSING_SENSORS,
            DeviceKind::Watch => watch::MISSING_SENSORS,
            DeviceKind::Car => car::MISSING_SENSORS,
            DeviceKind::Fridge => fridge::MISSING_SENSORS,
            DeviceKind::Tv => tv::MISSING_SENSORS,
        }
    }

    /// Describes the fault of this kind as the predicate of a sentence, if it has one.
    pub fn fault(self) -> Option<&'static str> {
        match self {
            DeviceKind::Phone => Some("is overheating"),
            DeviceKind::Watch => Some("shows a fever"),
            DeviceKind::Fridge => Some("has stopped cooling"),
            DeviceKind::Car | DeviceKind::Tv => None,
        }
    }

    /// Returns the state of a device at midnight.
    fn build(self, owner: &Owner) -> Box<dyn DeviceBehavior> {
        match self {
            DeviceKind::Phone => Box::new(phone::Phone::new(owner)),
            DeviceKind::Watch => Box::new(watch::Watch::new(owner)),
            DeviceKind::Car => Box::new(car::Car::new(owner)),
            DeviceKind::Fridge => Box::new(fridge::Fridge::new(owner)),
            DeviceKind::Tv => Box::<tv::Tv>::default(),
        }
    }
}

impl fmt::Display for DeviceKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.table())
    }
}

/// A time during which the activity and the health of a device stay the same. Its bounds are in
/// seconds on the owner's wall clock.
struct Span<'a> {
    owner: &'a Owner,
    period: &'a Period,
    from: f64,
    to: f64,
    is_faulty: bool,
}

impl Span<'_> {
    fn seconds(&self) -> f64 {
        self.to - self.from
    }
}

/// Behavior of one device kind.
trait DeviceBehavior: Send {
    /// Advances the state through `span`. The result must be the same if it is divided.
    fn advance(&mut self, span: &Span<'_>);

    /// Writes one value per field. The state has been advanced to the end of `now`.
    fn report(&mut self, now: &Span<'_>, rng: &mut SmallRng, values: &mut [Value]);

    /// Returns the time of the next report, given the fleet's interval.
    fn next_report(&self, now: &Span<'_>, interval_s: f64) -> f64 {
        now.to + interval_s
    }
}

/// Returns the time between the reports of an idle device: `factor` intervals, but at most half an
/// hour, and at least one interval.
fn idle_interval_s(interval_s: f64, factor: f64) -> f64 {
    (interval_s * factor).min(30.0 * MINUTE).max(interval_s)
}

/// Returns the value of a float field that has this number of `decimals`.
fn fixed(value: f64, decimals: usize) -> Value {
    Value::Fixed((value * POWERS_OF_TEN[decimals] as f64).round() as i64)
}

fn integer(value: f64) -> Value {
    Value::Int(value.round() as i64)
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
    rng: SmallRng,
    offset_s: f64,
    owner: Owner,
    /// The time to which `behavior` has been advanced, and the period that contains it.
    time: f64,
    period: Period,
    /// The time at which its fault begins. It is infinite for a healthy device.
    fault_time: f64,
    is_cheapest_model: bool,
    behavior: Box<dyn DeviceBehavior>,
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
        let owner = Owner::new(Seed(rng.random()), city);
        Device {
            kind,
            line_prefix,
            tags_hash,
            skew_ns,
            rng,
            offset_s: offset_hours * HOUR,
            owner,
            time: f64::NEG_INFINITY,
            period: Period::midnight_before(0.0),
            fault_time: f64::INFINITY,
            is_cheapest_model: model == kind.missing_sensors().0,
            behavior: kind.build(&owner),
        }
    }

    /// Makes the device show the fault of its kind from `at_ns` on.
    pub(crate) fn fail_at(&mut self, at_ns: i64) {
        self.fault_time = self.wall_clock(at_ns);
    }

    pub(crate) fn has_fault(&self) -> bool {
        self.fault_time.is_finite()
    }

    /// Writes the values at `at_ns`, which must not decrease between calls. Returns the seconds
    /// until the next report, given the fleet's interval.
    pub(crate) fn report(&mut self, at_ns: i64, interval_s: f64, values: &mut [Value]) -> f64 {
        self.advance_to(self.wall_clock(at_ns));

        let now = Span {
            owner: &self.owner,
            period: &self.period,
            from: self.time,
            to: self.time,
            is_faulty: self.time >= self.fault_time,
        };
        self.behavior.report(&now, &mut self.rng, values);
        self.behavior.next_report(&now, interval_s) - self.time
    }

    /// Removes the values for which the model has no sensor.
    pub(crate) fn remove_missing_sensors(&self, values: &mut [Value]) {
        if !self.is_cheapest_model {
            return;
        }
        for (field, value) in self.kind.fields().iter().zip(values) {
            *value = value.only_if(!self.kind.missing_sensors().1.contains(&field.name));
        }
    }

    /// Returns whether the last report was during one of the device's outages, which last two to
    /// eight hours. A device with a fault has none, so that the fault can be seen.
    pub(crate) fn is_in_outage(&self) -> bool {
        // Outages begin at all hours, so each device has its own days for them.
        let time = self.time + self.owner.habit("outage", 0.0, DAY);
        let today = self.owner.seed.named("outage").slot(time, DAY);
        let seconds = today.named("length").between(2.0 * HOUR, 8.0 * HOUR);
        today.between(0.0, 1.0) < OUTAGE_DAYS && time.rem_euclid(DAY) < seconds && !self.has_fault()
    }

    fn wall_clock(&self, at_ns: i64) -> f64 {
        at_ns as f64 / 1e9 + self.offset_s
    }

    /// Advances the state through every period up to `now`. The first call starts at midnight.
    fn advance_to(&mut self, now: f64) {
        if now - self.time > MAX_ADVANCE_S {
            self.period = Period::midnight_before(now);
            self.time = self.period.end;
        }

        let mut periods = Vec::new().into_iter();
        loop {
            let end = now.min(self.period.end);
            if (self.time..end).contains(&self.fault_time) {
                self.advance_within_period(self.fault_time);
            }
            self.advance_within_period(end);
            if now < self.period.end {
                return;
            }

            if periods.len() == 0 {
                periods = self.owner.plan_day(end).into_iter();
            }
            self.period = periods
                .find(|period| period.end > end)
                .expect("the periods cover the day");
        }
    }

    fn advance_within_period(&mut self, to: f64) {
        self.behavior.advance(&Span {
            owner: &self.owner,
            period: &self.period,
            from: self.time,
            to,
            is_faulty: self.time >= self.fault_time,
        });
        self.time = to;
    }
}
