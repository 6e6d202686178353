//! A car. It is parked most of the day and reports rarely. Trips are most likely at rush hour, and
//! it reports frequently during them.

use rand::Rng;
use rand::rngs::SmallRng;

use super::{DeviceBehavior, Position, ReportTime, random_walk};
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

const FAULTS: [&str; 4] = [
    "tyre pressure, front left",
    "window \"rear right\" open",
    "washer fluid low",
    "camera blocked",
];

/// One degree in the unit of positions.
const DEGREE: i64 = 100_000;

pub(super) struct Car {
    speed: i64,
    heading: i64,
    lat: i64,
    lon: i64,
    /// The latitude and longitude of its city.
    home: [i64; 2],
    charge: i64,
    temp: i64,
    odometer: i64,
    /// Remaining reports of the current trip.
    trip_reports_left: u32,
}

impl Car {
    /// Creates a car within a degree of `city`.
    pub(super) fn new(city: Position, rng: &mut SmallRng) -> Car {
        let home = city.map(|degrees| (degrees * DEGREE as f64) as i64);
        Car {
            speed: 0,
            heading: rng.random_range(0..360),
            lat: home[0] + rng.random_range(-DEGREE..=DEGREE),
            lon: home[1] + rng.random_range(-DEGREE..=DEGREE),
            home,
            charge: rng.random_range(200..=1_000),
            temp: 200,
            odometer: rng.random_range(0..=200_000_000),
            trip_reports_left: 0,
        }
    }

    fn turn_home_if_far(&mut self) {
        let north = self.home[0] - self.lat;
        let east = self.home[1] - self.lon;
        if north.abs().max(east.abs()) > DEGREE {
            let bearing = (east as f64).atan2(north as f64).to_degrees();
            self.heading = (bearing as i64).rem_euclid(360);
        }
    }
}

impl DeviceBehavior for Car {
    fn report(&mut self, now: ReportTime, rng: &mut SmallRng, values: &mut [Value]) {
        let is_rush_hour = (7.0..9.5).contains(&now.hour) || (16.0..19.0).contains(&now.hour);
        if self.trip_reports_left > 0 {
            self.trip_reports_left -= 1;
            random_walk(&mut self.speed, 80, 0, 1_400, rng);
            random_walk(&mut self.heading, 12, 0, 359, rng);
            let metres = (self.speed as f64 / 36.0 * now.elapsed_s.min(60.0)) as i64;
            self.odometer += metres;
            let angle = (self.heading as f64).to_radians();
            self.lat = (self.lat + (metres as f64 * 0.9 * angle.cos()) as i64)
                .clamp(-9_000_000, 9_000_000);
            self.lon = (self.lon + (metres as f64 * 1.2 * angle.sin()) as i64)
                .clamp(-18_000_000, 18_000_000);

            self.charge = (self.charge - rng.random_range(0..=1)).max(0);
            random_walk(&mut self.temp, 9, 150, 1_100, rng);
            if self.trip_reports_left == 0 {
                self.speed = 0;
            }
        } else {
            self.charge = (self.charge + 12).min(1_000);
            if !now.is_night() && rng.random_bool(if is_rush_hour { 0.25 } else { 0.05 }) {
                self.trip_reports_left = rng.random_range(20..=600);
                self.speed = 150;
                self.turn_home_if_far();
            }
        }

        values.copy_from_slice(&[
            Value::Fixed(self.speed),
            Value::Int(self.heading),
            Value::Fixed(self.lat),
            Value::Fixed(self.lon),
            Value::Fixed(self.charge),
            Value::Fixed(self.temp),
            Value::Int(self.odometer),
            Value::Bool(self.trip_reports_left > 0),
            if rng.random_bool(0.01) {
                Value::Text(FAULTS[rng.random_range(0..FAULTS.len())])
            } else {
                Value::Missing
            },
        ]);
    }

    fn interval_factor(&self, rng: &mut SmallRng) -> f64 {
        if self.trip_reports_left > 0 {
            0.1
        } else {
            rng.random_range(10.0..30.0)
        }
    }
}
