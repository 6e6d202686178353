//! A phone. Its battery drains by day and charges at night, its owner takes walks, and its signal
//! strength varies.

use rand::Rng;
use rand::rngs::SmallRng;

use super::{DeviceBehavior, Position, ReportTime, random_walk};
use crate::line::{FieldKind, FieldSpec, Value};

pub(super) const FIELDS: [FieldSpec; 10] = [
    FieldSpec {
        name: "battery_pct",
        kind: FieldKind::Fixed(2),
    },
    FieldSpec {
        name: "charging",
        kind: FieldKind::Bool,
    },
    FieldSpec {
        name: "cpu_temp",
        kind: FieldKind::Fixed(2),
    },
    FieldSpec {
        name: "cpu_load",
        kind: FieldKind::Fixed(2),
    },
    FieldSpec {
        name: "mem_free_mb",
        kind: FieldKind::Int,
    },
    FieldSpec {
        name: "signal_dbm",
        kind: FieldKind::Int,
    },
    FieldSpec {
        name: "steps",
        kind: FieldKind::Int,
    },
    FieldSpec {
        name: "lat",
        kind: FieldKind::Fixed(4),
    },
    FieldSpec {
        name: "lon",
        kind: FieldKind::Fixed(4),
    },
    FieldSpec {
        name: "screen_on",
        kind: FieldKind::Bool,
    },
];

pub(super) const MODELS: [(&str, &str); 6] = [
    ("pixel-11", "android-17"),
    ("galaxy-s27", "android-17"),
    ("galaxy-a58", "android-16"),
    ("iphone-18", "ios-20"),
    ("iphone-17", "ios-20"),
    ("fairphone-7", "android-16"),
];

/// One degree in the unit of positions.
const DEGREE: i64 = 10_000;

pub(super) struct Phone {
    /// Stored as a float, because the change within a short interval is less than one unit.
    battery: f64,
    charging: bool,
    temp: i64,
    load: i64,
    memory: i64,
    signal: i64,
    steps: i64,
    lat: i64,
    lon: i64,
    screen: bool,
    /// Remaining reports of the current walk.
    walk_reports_left: u32,
}

impl Phone {
    /// Creates a phone within a degree of `city`.
    pub(super) fn new(city: Position, rng: &mut SmallRng) -> Phone {
        let [lat, lon] = city.map(|degrees| (degrees * DEGREE as f64) as i64);
        Phone {
            battery: rng.random_range(2_000..=10_000_i64) as f64,
            charging: false,
            temp: rng.random_range(2_800..=3_600),
            load: rng.random_range(100..=4_000),
            memory: rng.random_range(600..=6_000),
            signal: rng.random_range(-105..=-65),
            steps: 0,
            lat: lat + rng.random_range(-DEGREE..=DEGREE),
            lon: lon + rng.random_range(-DEGREE..=DEGREE),
            screen: false,
            walk_reports_left: 0,
        }
    }
}

impl DeviceBehavior for Phone {
    fn report(&mut self, now: ReportTime, rng: &mut SmallRng, values: &mut [Value]) {
        let awake = !now.is_night();
        if self.walk_reports_left > 0 {
            self.walk_reports_left -= 1;
            self.steps += rng.random_range(8..=22) * (now.elapsed_s / 10.0).ceil() as i64;
            random_walk(&mut self.lat, 2, -900_000, 900_000, rng);
            random_walk(&mut self.lon, 2, -1_800_000, 1_800_000, rng);
        } else if awake && rng.random_bool(0.02 * now.daylight()) {
            self.walk_reports_left = rng.random_range(6..=180);
        }
        if now.hour < 0.2 {
            self.steps = 0;
        }

        self.screen = if awake {
            rng.random_bool(0.3)
        } else {
            rng.random_bool(0.01)
        };

        self.charging = if self.charging {
            self.battery < 10_000.0 || now.is_night()
        } else {
            self.battery < 1_500.0 || (now.is_night() && rng.random_bool(0.02))
        };
        let drain = if self.screen { 0.3 } else { 0.05 } * now.elapsed_s;
        let gain = 0.9 * now.elapsed_s;
        let change = if self.charging { gain } else { -drain };
        self.battery = (self.battery + change * 2.0).clamp(0.0, 10_000.0);

        random_walk(
            &mut self.load,
            if self.screen { 600 } else { 80 },
            50,
            10_000,
            rng,
        );
        random_walk(&mut self.temp, 12, 2_000, 5_500, rng);
        random_walk(&mut self.memory, 40, 150, 8_000, rng);
        random_walk(&mut self.signal, 2, -120, -50, rng);

        // At night the phone is indoors and sometimes has no position.
        let has_position = awake || rng.random_bool(0.9);
        values.copy_from_slice(&[
            Value::Fixed(self.battery as i64),
            Value::Bool(self.charging),
            Value::Fixed(self.temp),
            Value::Fixed(self.load),
            Value::Int(self.memory),
            Value::Int(self.signal),
            Value::Int(self.steps),
            if has_position {
                Value::Fixed(self.lat)
            } else {
                Value::Missing
            },
            if has_position {
                Value::Fixed(self.lon)
            } else {
                Value::Missing
            },
            Value::Bool(self.screen),
        ]);
    }
}
