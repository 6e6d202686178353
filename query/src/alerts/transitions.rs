//! The changes of state that one result of an alert's query causes. Pure.

use std::collections::BTreeMap;

use model::Timestamp;

use crate::catalog::alert::AlertState::{self, Inactive, Pending, Resolved};

/// Maximum number of firing instances of one alert that its target is told about.
pub const MAX_NOTIFIED: usize = 1_000;

/// A row of the history: one instance of an alert in one state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Instance {
    /// The time of the row.
    pub time: Timestamp,
    /// The value of the device tag.
    pub(super) device: Option<String>,
    /// The identity of the instance, as a JSON object of strings with sorted keys.
    pub labels: String,
    /// The other columns, in the same form.
    pub annotations: String,
    /// The state from `time` on.
    pub state: AlertState,
    /// The time at which it became pending or firing, whichever was later.
    pub since: Timestamp,
    /// Whether it is among the [`MAX_NOTIFIED`]. It then stays so until it resolves.
    pub(super) notify: bool,
}

/// A row of the query, apart from its labels.
pub(super) struct Match {
    pub device: Option<String>,
    pub annotations: String,
}

/// The rows of the query by their labels.
pub(super) type Matches = BTreeMap<String, Match>;

/// The firing instances of an alert.
#[derive(Clone, Debug, Default)]
pub struct FiringInstances {
    /// Those that the target is told about.
    pub notified: Vec<Instance>,
    /// The number of all.
    pub total: usize,
}

impl FiringInstances {
    pub(super) fn of(instances: &[Instance]) -> FiringInstances {
        let firing = instances
            .iter()
            .filter(|instance| instance.state == AlertState::Firing);
        FiringInstances {
            total: firing.clone().count(),
            notified: firing.filter(|instance| instance.notify).cloned().collect(),
        }
    }
}

/// The effect of one run.
pub(super) struct Step {
    /// The rows to append to the history.
    pub changes: Vec<Instance>,
    /// The rows that end an instance under its former device. They are appended after `changes`,
    /// because the devices may be in different shards.
    pub superseded: Vec<Instance>,
    pub firing: FiringInstances,
}

/// Applies the `matches` of a run at `now` to the pending and firing instances, whose rows are all
/// older.
pub(super) fn advance(
    mut active: Vec<Instance>,
    mut matches: Matches,
    now: Timestamp,
    for_ns: i64,
) -> Step {
    let record = |instance: &Instance, state| Instance {
        time: now,
        state,
        ..instance.clone()
    };

    let supersede = |instance: &Instance| Instance {
        notify: false,
        ..record(instance, Inactive)
    };

    // An earlier run may have failed between its two writes.
    let mut superseded = Vec::new();
    active.sort_by(|a, b| a.labels.cmp(&b.labels).then(b.time.cmp(&a.time)));
    active.dedup_by(|older, newer| {
        let is_superseded = older.labels == newer.labels;
        // A change at `now` replaces the row of a device to which the instance returns.
        let returns = || {
            matches
                .get(&older.labels)
                .is_some_and(|row| row.device == older.device)
        };
        superseded.extend((is_superseded && !returns()).then(|| supersede(older)));
        is_superseded
    });

    let mut changes = Vec::new();
    let mut current = Vec::with_capacity(matches.len());
    for mut instance in active {
        let Some(row) = matches.remove(&instance.labels) else {
            changes.push(record(
                &instance,
                if instance.state == Pending {
                    Inactive
                } else {
                    Resolved
                },
            ));
            continue;
        };

        // The annotations must be stored under the device that they describe, for `ERASE`.
        if row.device != instance.device {
            superseded.push(supersede(&instance));
            instance.device = row.device;
            instance.time = now;
        }
        instance.annotations = row.annotations;
        current.push(instance);
    }

    current.extend(matches.into_iter().map(|(labels, row)| Instance {
        time: now,
        device: row.device,
        labels,
        annotations: row.annotations,
        state: Pending,
        since: now,
        notify: false,
    }));

    let mut notified = current.iter().filter(|instance| instance.notify).count();
    for instance in &mut current {
        let before = instance.state;
        if before != AlertState::Firing && now.0.saturating_sub(instance.since.0) >= for_ns {
            instance.state = AlertState::Firing;
            instance.since = now;
        }

        let gets_slot =
            instance.state == AlertState::Firing && !instance.notify && notified < MAX_NOTIFIED;
        instance.notify |= gets_slot;
        notified += usize::from(gets_slot);
        if instance.time == now || instance.state != before || gets_slot {
            changes.push(record(instance, instance.state));
        }
    }
    Step {
        changes,
        superseded,
        firing: FiringInstances::of(&current),
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use model::time::SECOND;

    use super::*;

    /// The latest row of each active instance.
    #[derive(Default)]
    struct Table(BTreeMap<String, Instance>);

    impl Table {
        fn run(&mut self, second: i64, devices: Range<usize>) -> Vec<Instance> {
            let row = || Match {
                device: None,
                annotations: String::new(),
            };
            let matches = devices
                .map(|device| (format!("{device:06}"), row()))
                .collect();
            let active = self.0.values().cloned().collect();
            let Step { changes, .. } = advance(
                active,
                matches,
                Timestamp::from_seconds(second),
                10 * SECOND,
            );

            self.0
                .extend(changes.iter().map(|row| (row.labels.clone(), row.clone())));
            self.0
                .retain(|_, row| !matches!(row.state, Inactive | Resolved));
            changes
        }
    }

    #[test]
    fn instance_fires_only_after_an_uninterrupted_wait() {
        let mut table = Table::default();
        for (second, rows, expected) in [
            (0, 1, Some(Pending)),
            (5, 0, Some(Inactive)),
            (10, 1, Some(Pending)),
            (19, 1, None),
            (20, 1, Some(AlertState::Firing)),
            (40, 1, None),
            (50, 0, Some(Resolved)),
            (60, 0, None),
        ] {
            assert_eq!(
                table.run(second, 0..rows).pop().map(|row| row.state),
                expected,
                "{second}"
            );
        }
    }

    #[test]
    fn cap_displaces_no_instance_and_passes_free_slots_on() {
        let notified = |changes: Vec<Instance>, state| {
            changes
                .iter()
                .filter(|row| row.notify && row.state == state)
                .count()
        };
        let mut table = Table::default();
        table.run(0, 500..1_500);
        assert_eq!(
            notified(table.run(10, 0..1_500), AlertState::Firing),
            MAX_NOTIFIED
        );
        assert!(table.run(20, 0..1_500).iter().all(|row| !row.notify));

        let changes = table.run(30, 0..1_400);
        assert_eq!(notified(changes.clone(), Resolved), 100);
        assert_eq!(notified(changes, AlertState::Firing), 100);
        assert_eq!(table.0["000000"].since, Timestamp::from_seconds(20));
    }
}
