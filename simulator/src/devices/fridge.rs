//! A fridge. A thermostat switches its compressor, and its door is opened while its owner is at
//! home. It reports each such change, and otherwise every six intervals.
//!
//! Its fault is a loss of refrigerant, after which the compressor runs without cooling.

use rand::RngExt;
use rand::rngs::SmallRng;

use super::routine::{Activity, HOUR, MINUTE, Owner};
use super::signal::{Bursts, approach};
use super::{DeviceBehavior, Span, fixed, idle_interval_s};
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

pub(super) const MISSING_SENSORS: (&str, &[&str]) = ("arctic-l", &["power_w"]);

/// The temperatures in degrees Celsius at which the compressor stops and starts.
const COLD: f64 = 3.5;
const WARM: f64 = 5.5;

pub(super) struct Fridge {
    inside: f64,
    /// Degrees per second by which the inside warms while the compressor rests.
    leak: f64,
    /// Degrees by which the freezer has warmed since the fault began.
    thaw: f64,
    compressor: bool,
    is_open: bool,
    open_count: i64,
}

impl Fridge {
    pub(super) fn new(owner: &Owner) -> Fridge {
        Fridge {
            inside: owner.habit("inside", COLD, WARM),
            leak: owner.habit("leak", 1.2, 2.0) / HOUR,
            thaw: 0.0,
            compressor: false,
            is_open: false,
            open_count: 0,
        }
    }

    /// Returns the change of the inside temperature, in degrees per second.
    fn warming(&self) -> f64 {
        let door = if self.is_open { 0.03 } else { 0.0 };
        door + self.leak * if self.compressor { -2.0 } else { 1.0 }
    }

    /// Returns the seconds until the thermostat switches, if the door stays as it is.
    fn seconds_until_switch(&self, span: &Span<'_>) -> f64 {
        if span.is_faulty || (self.compressor && self.is_open) {
            return f64::INFINITY;
        }
        let limit = if self.compressor { COLD } else { WARM };
        (limit - self.inside) / self.warming()
    }
}

/// Returns the times at which the door is open, or `None` if it stays closed during `span`.
fn door(span: &Span<'_>) -> Option<Bursts> {
    let slot_minutes = match span.period.activity {
        Activity::Home => 30.0,
        Activity::Television => 60.0,
        _ => return None,
    };
    Some(Bursts {
        seed: span.owner.seed.named("door"),
        slot_s: slot_minutes * MINUTE,
        length_s: 20.0,
    })
}

impl DeviceBehavior for Fridge {
    fn advance(&mut self, span: &Span<'_>) {
        let door = door(span);
        let mut time = span.from;
        loop {
            let is_open = door.is_some_and(|door| door.is_on(time));
            self.open_count += i64::from(is_open && !self.is_open);
            self.is_open = is_open;
            if time >= span.to {
                break;
            }

            let end = door.map_or(span.to, |door| door.next_change(time).min(span.to));
            let until_switch = self.seconds_until_switch(span);
            if span.is_faulty {
                self.compressor = true;
                approach(&mut self.inside, 20.0, end - time, 6.0 * HOUR);
                approach(&mut self.thaw, 36.0, end - time, 9.0 * HOUR);
                time = end;
            } else if time + until_switch <= end {
                self.inside = if self.compressor { COLD } else { WARM };
                self.compressor = !self.compressor;
                time += until_switch;
            } else {
                self.inside += self.warming() * (end - time);
                time = end;
            }
        }
    }

    fn report(&mut self, now: &Span<'_>, rng: &mut SmallRng, values: &mut [Value]) {
        let freezer = now.owner.habit("freezer", -23.0, -20.0) + 0.5 * self.inside.min(WARM);
        let watts = if self.compressor {
            rng.random_range(81.0..89.0)
        } else {
            2.1
        };
        values.copy_from_slice(&[
            fixed(self.inside, 2),
            fixed(freezer + self.thaw, 2),
            Value::Bool(self.compressor),
            Value::Bool(self.is_open),
            Value::Int(self.open_count),
            fixed(watts, 1),
        ]);
    }

    fn next_report(&self, now: &Span<'_>, interval_s: f64) -> f64 {
        let delay_s = idle_interval_s(interval_s, 6.0).min(self.seconds_until_switch(now));
        let door_change = door(now).map_or(f64::INFINITY, |door| door.next_change(now.to));
        (now.to + delay_s).min(door_change).min(now.period.end)
    }
}
