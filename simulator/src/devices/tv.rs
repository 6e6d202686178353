//! A TV. It is on in the evening, and reports rarely while it is off.

use rand::RngExt;
use rand::rngs::SmallRng;

use super::routine::{Activity, MINUTE};
use super::{DeviceBehavior, Span, idle_interval_s, integer};
use crate::line::{FieldKind, FieldSpec, Value};

pub(super) const FIELDS: [FieldSpec; 5] = [
    FieldSpec {
        name: "on",
        kind: FieldKind::Bool,
    },
    FieldSpec {
        name: "source",
        kind: FieldKind::Text,
    },
    FieldSpec {
        name: "volume",
        kind: FieldKind::Int,
    },
    FieldSpec {
        name: "bitrate_mbps",
        kind: FieldKind::Fixed(2),
    },
    FieldSpec {
        name: "dropped_frames",
        kind: FieldKind::Int,
    },
];

pub(super) const MODELS: [(&str, &str); 3] = [
    ("bravia-9", "android-tv-16"),
    ("oled-c7", "webos-26"),
    ("frame-55", "tizen-9"),
];

const SOURCES: [&str; 6] = [
    "tuner 1",
    "tuner 2",
    "hdmi 1",
    "stream: films",
    "stream: sport, live",
    "aerial \\ cable",
];

pub(super) const MISSING_SENSORS: (&str, &[&str]) = ("frame-55", &["dropped_frames"]);

const PROGRAMME_S: f64 = 30.0 * MINUTE;

#[derive(Default)]
pub(super) struct Tv {
    dropped_frames: f64,
}

fn is_on(span: &Span<'_>) -> bool {
    matches!(
        span.period.activity,
        Activity::Television | Activity::Bedtime
    )
}

impl DeviceBehavior for Tv {
    fn advance(&mut self, span: &Span<'_>) {
        if is_on(span) {
            self.dropped_frames += 0.002 * span.seconds();
        }
    }

    fn report(&mut self, now: &Span<'_>, rng: &mut SmallRng, values: &mut [Value]) {
        if !is_on(now) {
            values[0] = Value::Bool(false);
            return;
        }

        // The owner turns it down before they go to bed.
        let programme = now.owner.seed.named("programme").slot(now.to, PROGRAMME_S);
        let volume = now.owner.habit("volume", 18.0, 40.0) + programme.between(-2.0, 2.0)
            - if now.period.activity == Activity::Bedtime {
                8.0
            } else {
                0.0
            };
        values.copy_from_slice(&[
            Value::Bool(true),
            Value::Text(programme.choose(&SOURCES)),
            integer(volume),
            Value::Fixed(rng.random_range(300..=2_400)),
            integer(self.dropped_frames),
        ]);
    }

    fn next_report(&self, now: &Span<'_>, interval_s: f64) -> f64 {
        let delay_s = idle_interval_s(interval_s, if is_on(now) { 1.0 } else { 30.0 });
        (now.to + delay_s).min(now.period.end)
    }
}
