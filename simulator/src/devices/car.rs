//! An electric car. It drives to work on weekdays and to the shops on weekends, and charges at
//! night. It reports ten times per interval during a trip, and rarely while it is parked.

use std::f64::consts::TAU;

use rand::RngExt;
use rand::rngs::SmallRng;

use super::routine::{Activity, DAY, HOUR, MINUTE, Owner};
use super::signal::{Noise, approach};
use super::{DeviceBehavior, Span, fixed, idle_interval_s, integer};
use crate::line::{FieldKind, FieldSpec, Value};

pub(super) const FIELDS: [FieldSpec; 9] = [
    FieldSpec {
        name: "speed_kmh",
        kind: FieldKind::Fixed(1),
    },
    FieldSpec {
        name: "heading_deg",
        kind: FieldKind::Int,
    },
    FieldSpec {
        name: "lat",
        kind: FieldKind::Fixed(5),
    },
    FieldSpec {
        name: "lon",
        kind: FieldKind::Fixed(5),
    },
    FieldSpec {
        name: "charge_pct",
        kind: FieldKind::Fixed(1),
    },
    FieldSpec {
        name: "motor_temp",
        kind: FieldKind::Fixed(1),
    },
    FieldSpec {
        name: "odometer_m",
        kind: FieldKind::Int,
    },
    FieldSpec {
        name: "moving",
        kind: FieldKind::Bool,
    },
    FieldSpec {
        name: "fault",
        kind: FieldKind::Text,
    },
];

pub(super) const MODELS: [(&str, &str); 4] = [
    ("id-4", "car-os-6"),
    ("zoe-3", "car-os-5"),
    ("model-y", "mcu-4"),
    ("ioniq-7", "ccnc-3"),
];

pub(super) const MISSING_SENSORS: (&str, &[&str]) = ("zoe-3", &["motor_temp"]);

/// A car has one of these warnings on one day in five. It reports its status now and then.
const WARNINGS: [&str; 4] = [
    "tyre pressure, front left",
    "window \"rear right\" open",
    "washer fluid low",
    "camera blocked",
];

/// The level in percent at which charging stops.
const CHARGE_LIMIT: f64 = 90.0;
const CHARGE_PER_KM: f64 = 0.35;

pub(super) struct Car {
    /// Degrees clockwise from north.
    heading: f64,
    charge: f64,
    /// Degrees Celsius by which the motor is warmer than the air.
    heat: f64,
    odometer_m: f64,
    temp_noise: Noise,
}

impl Car {
    pub(super) fn new(owner: &Owner) -> Car {
        Car {
            heading: owner.bearing(0) + 180.0,
            charge: CHARGE_LIMIT,
            heat: 0.0,
            odometer_m: owner.habit("odometer", 0.0, 200e6),
            temp_noise: Noise::default(),
        }
    }
}

impl DeviceBehavior for Car {
    fn advance(&mut self, span: &Span<'_>) {
        let Span { owner, period, .. } = span;
        if period.activity != Activity::Drive {
            approach(&mut self.heat, 0.0, span.seconds(), 70.0 * MINUTE);
            if period.activity == Activity::Sleep {
                self.charge = (self.charge + 8.0 * span.seconds() / HOUR).min(CHARGE_LIMIT);
            }
            return;
        }

        let streets = period.streets_from_home(span.to);
        let metres = (streets - period.streets_from_home(span.from)).abs() * owner.street_m;
        self.odometer_m += metres;
        self.charge -= CHARGE_PER_KM * metres / 1_000.0;
        approach(&mut self.heat, 48.0, span.seconds(), 8.0 * MINUTE);

        // At a corner, the car still points along the street that it came from.
        self.heading = if period.leads_home() {
            owner.bearing(streets as u8) + 180.0
        } else {
            owner.bearing((streets - 1e-9) as u8)
        };
    }

    fn report(&mut self, now: &Span<'_>, rng: &mut SmallRng, values: &mut [Value]) {
        let Span { owner, period, .. } = now;
        let speed_kmh = 3.6 * period.velocity(now.to).abs() * owner.street_m;
        let position = owner.position(period.streets_from_home(now.to));
        let air_temp = 16.0 - 5.0 * (TAU * (now.to - 3.0 * HOUR) / DAY).cos();
        let today = owner.seed.named("warning").slot(now.to, DAY);
        let status = if today.between(0.0, 5.0) < 1.0 {
            today.choose(&WARNINGS)
        } else {
            "none"
        };

        values.copy_from_slice(&[
            fixed(speed_kmh * rng.random_range(0.97..1.03), 1),
            Value::Int(self.heading.rem_euclid(360.0) as i64),
            fixed(position[0], 5),
            fixed(position[1], 5),
            fixed(self.charge, 1),
            fixed(air_temp + self.heat + self.temp_noise.next(0.9, rng), 1),
            integer(self.odometer_m),
            Value::Bool(period.activity == Activity::Drive),
            Value::Text(status).only_if(rng.random_bool(0.01)),
        ]);
    }

    fn next_report(&self, now: &Span<'_>, interval_s: f64) -> f64 {
        let delay_s = match now.period.activity {
            Activity::Drive => 0.1 * interval_s,
            _ => idle_interval_s(interval_s, 20.0),
        };
        (now.to + delay_s).min(now.period.end)
    }
}
