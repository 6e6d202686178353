//! Building blocks of the device models.
//!
//! Everything but [`Noise`] is a function of a seed and a time, so it does not depend on how often
//! a device reports. Times are in seconds.

use rand::RngExt;
use rand::rngs::SmallRng;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// A source of random numbers that are looked up by a key, in any order.
#[derive(Clone, Copy, Debug)]
pub(super) struct Seed(pub(super) u64);

impl Seed {
    /// Returns an independent seed for the purpose `name`.
    pub(super) fn named(self, name: &str) -> Seed {
        Seed(xxh3_64_with_seed(name.as_bytes(), self.0))
    }

    /// Returns an independent seed for a day, a slot or a street.
    pub(super) fn at(self, index: i64) -> Seed {
        Seed(xxh3_64_with_seed(&index.to_le_bytes(), self.0))
    }

    /// Returns the seed of the slot of `slot_s` seconds that contains `time`.
    pub(super) fn slot(self, time: f64, slot_s: f64) -> Seed {
        self.at((time / slot_s).floor() as i64)
    }

    /// Returns this seed as a number in `low..high`.
    pub(super) fn between(self, low: f64, high: f64) -> f64 {
        low + (high - low) * (self.0 >> 11) as f64 / (1u64 << 53) as f64
    }

    /// Returns one of `choices`, which must not be empty.
    pub(super) fn choose<T: Copy>(self, choices: &[T]) -> T {
        choices[(self.0 % choices.len() as u64) as usize]
    }

    /// Returns a smooth curve between -1 and 1 that has a new random value every `step_s`.
    pub(super) fn drift(self, time: f64, step_s: f64) -> f64 {
        let step = (time / step_s).floor();
        let progress = time / step_s - step;
        let from = self.at(step as i64).between(-1.0, 1.0);
        let to = self.at(step as i64 + 1).between(-1.0, 1.0);
        from + (to - from) * progress * progress * (3.0 - 2.0 * progress)
    }
}

/// Something that happens once in every slot, at a random moment, such as a look at the phone.
#[derive(Clone, Copy, Debug)]
pub(super) struct Bursts {
    pub(super) seed: Seed,
    pub(super) slot_s: f64,
    /// Duration of a burst, at most `slot_s`.
    pub(super) length_s: f64,
}

impl Bursts {
    /// Returns the start of the burst in the slot that contains `time`.
    fn start(self, time: f64) -> f64 {
        let slot = (time / self.slot_s).floor();
        let latest = self.slot_s - self.length_s;
        slot * self.slot_s + self.seed.at(slot as i64).between(0.0, latest).floor()
    }

    pub(super) fn is_on(self, time: f64) -> bool {
        (0.0..self.length_s).contains(&(time - self.start(time)))
    }

    /// Returns the seconds between `from` and `to` that belong to a burst.
    pub(super) fn seconds(self, from: f64, to: f64) -> f64 {
        let slots = (to / self.slot_s).floor() - (from / self.slot_s).floor();
        let in_slot = |time: f64| (time - self.start(time)).clamp(0.0, self.length_s);
        slots * self.length_s + in_slot(to) - in_slot(from)
    }

    /// Returns the first time after `time` at which a burst starts or ends.
    pub(super) fn next_change(self, time: f64) -> f64 {
        let start = self.start(time);
        if time < start {
            start
        } else if time < start + self.length_s {
            start + self.length_s
        } else {
            self.start(time + self.slot_s)
        }
    }
}

/// The error of a sensor. It changes with each reading and stays near zero.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Noise(f32);

impl Noise {
    /// Returns the next error, which differs from the previous one by about `step` at most.
    pub(super) fn next(&mut self, step: f32, rng: &mut SmallRng) -> f64 {
        self.0 = 0.85 * self.0 + step * (2.0 * rng.random::<f32>() - 1.0);
        f64::from(self.0)
    }
}

/// Moves `value` towards `target` for `seconds`, as a first-order lag with a time constant.
pub(super) fn approach(value: &mut f64, target: f64, seconds: f64, time_constant_s: f64) {
    *value = target + (*value - target) * (-seconds / time_constant_s).exp();
}
