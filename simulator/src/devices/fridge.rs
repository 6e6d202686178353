//! A fridge. Its compressor cycles, it is opened mostly at meal times, and it reports every six
//! intervals.

use rand::Rng;
use rand::rngs::SmallRng;

use super::{DeviceBehavior, ReportTime};
use crate::line::{FieldKind, FieldSpec, Value};

pub(super) const FIELDS: [FieldSpec; 6] = [
    FieldSpec {
        name: "inside_temp",
        kind: FieldKind::Fixed(2),
    },
    FieldSpec {
        name: "freezer_temp",
        kind: FieldKind::Fixed(2),
    },
    FieldSpec {
        name: "compressor",
        kind: FieldKind::Bool,
    },
    FieldSpec {
        name: "is_open",
        kind: FieldKind::Bool,
    },
    FieldSpec {
        name: "open_count",
        kind: FieldKind::Int,
    },
    FieldSpec {
        name: "power_w",
        kind: FieldKind::Fixed(1),
    },
];

pub(super) const MODELS: [(&str, &str); 3] = [
    ("coolbox-300", "rtos-4"),
    ("arctic-l", "rtos-5"),
    ("smartfrost-2", "tizen-9"),
];

pub(super) struct Fridge {
    inside: f64,
    freezer: f64,
    compressor: bool,
    is_open: bool,
    open_count: i64,
    /// Whether it has lost its refrigerant, so that the compressor runs without cooling.
    has_failed: bool,
}

impl Fridge {
    pub(super) fn new(rng: &mut SmallRng) -> Fridge {
        Fridge {
            inside: rng.random_range(3.0..6.0),
            freezer: rng.random_range(-21.0..-17.0),
            compressor: false,
            is_open: false,
            open_count: 0,
            has_failed: false,
        }
    }
}

impl DeviceBehavior for Fridge {
    fn report(&mut self, now: ReportTime, rng: &mut SmallRng, values: &mut [Value]) {
        let is_meal_time = [7.5, 12.5, 19.0].iter().any(|m| (now.hour - m).abs() < 1.0);
        self.is_open = rng.random_bool(if is_meal_time { 0.15 } else { 0.01 });
        self.open_count += i64::from(self.is_open);

        let minutes = (now.elapsed_s / 60.0).min(30.0);
        self.inside += if self.is_open { 0.9 } else { 0.04 } * minutes
            - if self.compressor { 0.12 * minutes } else { 0.0 };
        self.freezer += 0.02 * minutes - if self.compressor { 0.06 * minutes } else { 0.0 };
        if self.has_failed {
            self.inside += 0.14 * minutes;
            self.freezer += 0.15 * minutes;
        }
        self.inside = self.inside.clamp(1.0, 22.0);
        self.freezer = self.freezer.clamp(-24.0, 0.0);

        self.compressor = if self.compressor {
            self.inside > 3.5
        } else {
            self.inside > 5.5
        };
        let power = if self.compressor {
            850 + rng.random_range(-40..=40)
        } else {
            21
        };

        values.copy_from_slice(&[
            Value::Fixed((self.inside * 100.0).round() as i64),
            Value::Fixed((self.freezer * 100.0).round() as i64),
            Value::Bool(self.compressor),
            Value::Bool(self.is_open),
            Value::Int(self.open_count),
            Value::Fixed(power),
        ]);
    }

    fn fail(&mut self) {
        self.has_failed = true;
    }

    fn interval_factor(&self, _rng: &mut SmallRng) -> f64 {
        if self.is_open { 1.0 } else { 6.0 }
    }
}
