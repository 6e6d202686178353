//! A phone. It travels with its owner, drains while its screen is on, and charges at night.
//!
//! Its fault is a process that keeps the processor busy.

use std::f64::consts::PI;

use rand::RngExt;
use rand::rngs::SmallRng;

use super::routine::{Activity, HOUR, MINUTE, Owner, moved};
use super::signal::{Bursts, Noise, approach};
use super::{DeviceBehavior, Position, Span, fixed, integer};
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

pub(super) const MISSING_SENSORS: (&str, &[&str]) = ("galaxy-a58", &["steps"]);

pub(super) struct Phone {
    battery: f64,
    /// Percent per hour while the screen is on.
    screen_drain: f64,
    temp: f64,
    steps: f64,
    /// The distance from home in streets, and its position, which is slow to compute.
    place: (f64, Position),
    temp_noise: Noise,
    load_noise: Noise,
    memory_noise: Noise,
    signal_noise: Noise,
}

impl Phone {
    pub(super) fn new(owner: &Owner) -> Phone {
        Phone {
            battery: 70.0,
            screen_drain: owner.habit("screen drain", 8.0, 22.0),
            temp: 28.0,
            steps: 0.0,
            place: (0.0, owner.position(0.0)),
            temp_noise: Noise::default(),
            load_noise: Noise::default(),
            memory_noise: Noise::default(),
            signal_noise: Noise::default(),
        }
    }

    fn position(&mut self, now: &Span<'_>) -> Position {
        let streets = now.period.streets_from_home(now.to);
        if streets != self.place.0 {
            self.place = (streets, now.owner.position(streets));
        }

        // A walk or a run leads away and back.
        let farthest_m = match now.period.activity {
            Activity::Walk => 500.0,
            Activity::Workout => 2_000.0,
            _ => return self.place.1,
        };
        let metres = farthest_m * (PI * now.period.progress(now.to)).sin();
        moved(self.place.1, now.owner.habit("park", 0.0, 360.0), metres)
    }
}

/// Returns the times at which the screen is on during the activity of `span`.
fn screen(span: &Span<'_>) -> Bursts {
    let minutes = match span.period.activity {
        Activity::Sleep | Activity::Workout => 0.0,
        Activity::Away | Activity::Walk | Activity::Home => 3.0,
        Activity::Television | Activity::Bedtime | Activity::Drive => 6.0,
    };
    Bursts {
        seed: span.owner.seed.named("screen"),
        slot_s: 15.0 * MINUTE,
        length_s: minutes * MINUTE,
    }
}

impl DeviceBehavior for Phone {
    fn advance(&mut self, span: &Span<'_>) {
        if span.period.starts_the_day() {
            self.steps = 0.0;
        }
        // The phone is not always carried.
        self.steps += 0.85 * span.owner.steps(span.period, span.from, span.to);

        let screen = screen(span);
        let idle_drain = if span.is_faulty { 9.0 } else { 1.2 };
        let change = match span.period.activity {
            Activity::Sleep => 45.0 * span.seconds(),
            _ => {
                -idle_drain * span.seconds()
                    - self.screen_drain * screen.seconds(span.from, span.to)
            }
        };
        self.battery = (self.battery + change / HOUR).clamp(1.0, 100.0);

        let temp = match span.period.activity {
            _ if span.is_faulty => 54.0,
            Activity::Workout => 33.0,
            _ => 28.0 + 20.0 * screen.length_s / screen.slot_s,
        };
        approach(&mut self.temp, temp, span.seconds(), 12.0 * MINUTE);
    }

    fn report(&mut self, now: &Span<'_>, rng: &mut SmallRng, values: &mut [Value]) {
        let seed = now.owner.seed;
        let is_asleep = now.period.activity == Activity::Sleep;
        let is_screen_on = screen(now).is_on(now.to);
        let use_level = f64::from(u8::from(is_screen_on));

        let load = if now.is_faulty { 88.0 } else { 6.0 } + 32.0 * use_level;
        let load = load
            + self
                .load_noise
                .next(if is_screen_on { 6.0 } else { 0.8 }, rng);
        let temp = self.temp + now.owner.habit("temperature", -2.0, 2.0) + 1.5 * use_level;
        let memory = now.owner.habit("memory", 1_800.0, 6_000.0) - 500.0 * use_level
            + 150.0 * seed.named("memory").drift(now.to, HOUR);

        let position = self.position(now);
        let coverage = seed.named("coverage").drift(self.place.0, 1.0);
        let signal = now.owner.habit("signal", -98.0, -72.0) + 9.0 * coverage;
        // At night the phone is indoors and sometimes has no position.
        let has_position = !is_asleep || rng.random_bool(0.9);

        values.copy_from_slice(&[
            fixed(self.battery, 2),
            Value::Bool(is_asleep),
            fixed(temp + self.temp_noise.next(0.12, rng), 2),
            fixed(load.clamp(0.5, 100.0), 2),
            integer(memory + self.memory_noise.next(40.0, rng)),
            integer(signal + self.signal_noise.next(2.5, rng)),
            integer(self.steps),
            fixed(position[0], 4).only_if(has_position),
            fixed(position[1], 4).only_if(has_position),
            Value::Bool(is_screen_on),
        ]);
    }
}
