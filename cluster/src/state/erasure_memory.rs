//! The memory of erased devices in the cluster state (docs/design/reasons.md#erasure).
//!
//! It holds a keyed hash of each id and the time of its erasure, until `erasure_memory` has passed.
//! The write path reads it through `service::erasure_block`, and a restore repeats its erasures.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use hashbrown::HashTable;
use model::policy::split_policy;
use model::{Catalog, ColumnKind, DatabaseId, DatabaseSchema, TableId, TableSchema, Timestamp};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use storage::tombstone::device_hash;

use super::erased_devices::{ErasedDevices, fingerprint};
use super::erasure_scope::ErasureScope;
use super::erasures::ErasureRequest;

/// Maximum number of devices that a cluster remembers. Each takes about 55 bytes in a snapshot.
pub(crate) const MAX_REMEMBERED_DEVICES: usize = 1_000_000;
/// Number of parts of a [`DeviceTable`]. A change copies only the parts that it affects.
const TABLE_PARTS: usize = 64;

/// The tags by which an erasure selected rows: the policy, the table or `None` for all of its
/// tables, and the position in the series key.
pub(crate) type ErasedTags = BTreeSet<(DatabaseId, Option<TableId>, u16)>;

/// The latest erasure of one device.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RememberedDevice {
    /// The [`device_hash`] of the id under the key of its database.
    pub(crate) hash: u128,
    fingerprint: u32,
    /// The id of the erasure.
    pub(crate) erasure: u64,
    /// The time of the request.
    pub(crate) erased_at: Timestamp,
    /// Whether `ALLOW DEVICE` has lifted the block. The entry stays, because a restore needs it.
    pub(crate) is_allowed: bool,
}

/// The devices that were erased from one database, or from only one of its retention policies.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DatabaseMemory {
    /// The key of the hashes. A database and its policies share it.
    pub(crate) key: u128,
    /// The id of the latest erasure.
    pub(crate) last_erasure: u64,
    /// No device was erased before `earliest` or after `latest`.
    earliest: Timestamp,
    pub(crate) latest: Timestamp,
    devices: DeviceTable,
    /// The tags of the erasures from each id on. A restore needs them, because they can change.
    #[serde(default)]
    tags: BTreeMap<u64, Arc<ErasedTags>>,
    /// The names that those tags had. A restored or re-created table may not have them as device tags.
    #[serde(default)]
    pub(crate) tag_names: BTreeSet<Arc<str>>,
}

impl DatabaseMemory {
    /// Returns the tags of the erasure `id`, and the first id that had them.
    pub(crate) fn tags_of(&self, id: u64) -> Option<(u64, &ErasedTags)> {
        let (since, tags) = self.tags.range(..=id).next_back()?;
        Some((*since, tags))
    }

    /// Looks up the device `id`, if its erasure has selected the rows of `table` by the tag at
    /// `position`, whatever that tag is called and whether or not it names the devices now. The routing
    /// tag of a whole policy does not count, because it also covers tables that were created later.
    pub(crate) fn find_in_tag(
        &self,
        id: &str,
        table: &TableSchema,
        position: u16,
    ) -> Option<&RememberedDevice> {
        let device = self.find(id)?;
        let (_, tags) = self.tags_of(device.erasure)?;
        tags.contains(&(table.database, Some(table.id), position))
            .then_some(device)
    }

    /// Returns all devices, in no particular order.
    pub(crate) fn devices(&self) -> impl Iterator<Item = &RememberedDevice> {
        self.devices.iter()
    }

    /// Looks up the device `id`. Computes its SHA-256 only if an entry has the same fingerprint.
    #[inline]
    pub(crate) fn find(&self, id: &str) -> Option<&RememberedDevice> {
        let fingerprint = fingerprint(self.key, id);
        let part = &self.devices.parts[part_of(fingerprint)];
        part.find(spread(fingerprint), |device| {
            device.fingerprint == fingerprint && device.hash == device_hash(self.key, id)
        })
    }
}

/// The erased devices of all databases. A clone shares them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ErasureMemory {
    /// By `D` or `D/P`. A memory thus also applies to a later database or policy of that name.
    databases: BTreeMap<Arc<str>, Arc<DatabaseMemory>>,
    /// The policies that each memory has covered. `UNDROP` may give them another name.
    policies: Arc<BTreeSet<(DatabaseId, Arc<str>)>>,
    /// Grows with each erasure. A shard refuses the writes that were checked against a generation
    /// before that of its latest erasure.
    pub(crate) generation: u64,
    /// The memory has all erasures after `forgotten_through` and up to `last_erasure`.
    pub(crate) forgotten_through: u64,
    pub(crate) last_erasure: u64,
}

impl ErasureMemory {
    /// Returns whether no erasure was ever remembered.
    pub(crate) fn is_unused(&self) -> bool {
        self.generation == 0
    }

    /// Returns whether all devices of the erasure `id` are remembered.
    pub(crate) fn has_erasure(&self, id: u64) -> bool {
        self.forgotten_through < id && id <= self.last_erasure
    }

    /// Returns the memories of all databases and policies, each with its name.
    pub(crate) fn all(&self) -> impl Iterator<Item = (&Arc<str>, &Arc<DatabaseMemory>)> {
        self.databases.iter()
    }

    /// Prepares the memory for a restored cluster with the older `catalog`. Removes the ids of the
    /// policies that it lacks, which are assigned again, and adds its names for the erased tags.
    pub(crate) fn adapt_to(&mut self, catalog: &Catalog) {
        Arc::make_mut(&mut self.policies).retain(|(id, _)| catalog.stored_database(*id).is_some());

        for memory in self.databases.values_mut() {
            let memory = Arc::make_mut(memory);
            for &(_, table, position) in memory.tags.values().flat_map(|tags| tags.iter()) {
                let table = table.and_then(|id| catalog.table(id));
                let mut columns = table.iter().flat_map(|(_, table)| table.columns());
                let tag = columns.find(|column| column.kind == ColumnKind::Tag { position });
                memory.tag_names.extend(tag.map(|tag| tag.name.clone()));
            }
        }
    }

    /// Returns the number of remembered devices.
    pub(crate) fn device_count(&self) -> usize {
        let memories = self.databases.values();
        memories.map(|memory| memory.devices.len()).sum()
    }

    /// Returns the memories that apply to `policy`, which may be hidden, each with its name. A
    /// restored copy also has those of its originals.
    pub(crate) fn of<'a>(
        &'a self,
        policy: &'a DatabaseSchema,
    ) -> impl Iterator<Item = (&'a Arc<str>, &'a Arc<DatabaseMemory>)> {
        let by_name = self
            .of_database(policy.base_name())
            .filter(|(name, _)| policy.is_within(name));
        let by_former_name = self
            .policies
            .range((policy.id, Arc::default())..)
            .take_while(|(id, _)| *id == policy.id)
            .filter(|(_, name)| !policy.is_within(name))
            .filter_map(|(_, name)| self.databases.get_key_value(name));

        let has_covered =
            move |id: DatabaseId, name: &Arc<str>| self.policies.contains(&(id, name.clone()));
        let candidates = policy.options.originals.as_ref().map(|_| &self.databases);
        let of_originals = candidates.into_iter().flatten().filter(move |(name, _)| {
            !policy.is_within(name)
                && !has_covered(policy.id, name)
                && policy.is_copy_of(name, |id| has_covered(id, name))
        });
        by_name.chain(by_former_name).chain(of_originals)
    }

    /// Returns the memories of `database` and of its policies.
    fn of_database<'a>(
        &'a self,
        database: &'a str,
    ) -> impl Iterator<Item = (&'a Arc<str>, &'a Arc<DatabaseMemory>)> {
        self.databases
            .range::<str, _>((Bound::Included(database), Bound::Unbounded))
            .take_while(move |(name, _)| name.starts_with(database))
            .filter(move |(name, _)| split_policy(name).0 == database)
    }

    /// Returns the key for an erasure in the database or policy `name`. The first one is derived
    /// from the id of the `cluster`, so that concurrent requests agree on it.
    pub(crate) fn key_for(&self, name: &str, cluster: u128) -> u128 {
        let database = split_policy(name).0;
        match self.of_database(database).next() {
            Some((_, memory)) => memory.key,
            None => device_hash(cluster, database),
        }
    }

    /// Returns whether [`forget`](Self::forget) may find a device that was erased before `time`.
    pub(crate) fn has_erasure_before(&self, time: Timestamp) -> bool {
        self.databases.values().any(|memory| memory.earliest < time)
    }

    /// Returns whether the memory has room for `request`, and uses the same key.
    pub(super) fn accepts(&self, request: &ErasureRequest) -> bool {
        let Some(devices) = request.remembered_devices() else {
            return true;
        };
        let mut memories = self.of_database(split_policy(&request.database_name).0);
        memories.all(|(_, memory)| memory.key == devices.key)
            && self.device_count() + devices.hashes.len() <= MAX_REMEMBERED_DEVICES
    }

    /// Adds the devices of the erasure `id`, which the memory [accepts](Self::accepts).
    pub(super) fn remember(&mut self, id: u64, request: &ErasureRequest, catalog: &Catalog) {
        let Some(devices) = request.remembered_devices() else {
            return;
        };
        if id != self.last_erasure + 1 {
            self.forgotten_through = id - 1;
        }
        self.last_erasure = id;
        self.generation += 1;

        // A policy may have been named by an alias.
        let name = match catalog.database(&request.database_name) {
            Some(policy) if request.database_name.contains('/') => policy.qualified_name().into(),
            _ => request.database_name.clone(),
        };
        for target in &request.targets {
            let policy = (target.database, name.clone());
            if !self.policies.contains(&policy) {
                Arc::make_mut(&mut self.policies).insert(policy);
            }
        }

        let erased_at = request.requested_at;
        let memory = self.databases.entry(name).or_insert_with(|| {
            Arc::new(DatabaseMemory {
                key: devices.key,
                last_erasure: id,
                earliest: erased_at,
                latest: erased_at,
                devices: DeviceTable::default(),
                tags: BTreeMap::new(),
                tag_names: BTreeSet::new(),
            })
        });
        let memory = Arc::make_mut(memory);
        let tags = request.tags();
        if memory.tags_of(id).is_none_or(|(_, last)| *last != tags) {
            memory.tags.insert(id, Arc::new(tags));
        }
        let scope = ErasureScope::new(catalog, &request.database_name);
        for policy in &scope.policies {
            let tags = policy
                .stored_tables()
                .flat_map(|table| scope.tags(policy, table));
            memory.tag_names.extend(tags.map(|tag| tag.name.clone()));
        }

        memory.last_erasure = id;
        memory.earliest = memory.earliest.min(erased_at);
        memory.latest = memory.latest.max(erased_at);
        for (hash, fingerprint) in devices.with_fingerprints() {
            memory.devices.insert(RememberedDevice {
                hash,
                fingerprint,
                erasure: id,
                erased_at,
                is_allowed: false,
            });
        }
    }

    /// Lifts the block of `devices` in the memory `name`, unless they were erased again after the
    /// erasure `through`.
    pub(super) fn allow(&mut self, name: &str, devices: &ErasedDevices, through: u64) {
        let Some(memory) = self.databases.get_mut(name) else {
            return;
        };
        let table = &mut Arc::make_mut(memory).devices;
        for (hash, fingerprint) in devices.with_fingerprints() {
            let part = Arc::make_mut(&mut table.parts[part_of(fingerprint)]);
            if let Some(device) = part.find_mut(spread(fingerprint), |device| device.hash == hash) {
                device.is_allowed |= device.erasure <= through;
            }
        }
    }

    /// Removes the devices that were erased before `time`.
    pub(super) fn forget(&mut self, time: Timestamp) {
        let is_expired = |device: &RememberedDevice| device.erased_at < time;
        let memories = self.databases.values_mut();
        for memory in memories.filter(|memory| memory.earliest < time) {
            let memory = Arc::make_mut(memory);
            for part in &mut memory.devices.parts {
                let expired = part.iter().filter(|device| is_expired(device));
                if let Some(erasure) = expired.map(|device| device.erasure).max() {
                    self.forgotten_through = self.forgotten_through.max(erasure);
                    Arc::make_mut(part).retain(|device| !is_expired(device));
                }
            }
            let times = memory.devices().map(|device| device.erased_at);
            memory.earliest = times.min().unwrap_or(time);

            let oldest = memory.devices().map(|device| device.erasure).min();
            let needed = oldest.and_then(|id| Some(memory.tags_of(id)?.0));
            memory.tags.retain(|&since, _| Some(since) >= needed);
        }

        self.databases.retain(|_, memory| memory.devices.len() > 0);
        Arc::make_mut(&mut self.policies).retain(|(_, name)| self.databases.contains_key(name));
    }
}

/// A hash table of devices by fingerprint, whose clones share the parts that have not changed.
#[derive(Clone, Debug)]
struct DeviceTable {
    parts: [Arc<HashTable<RememberedDevice>>; TABLE_PARTS],
}

/// The id and the time of an erasure, and whether its block is lifted.
type StoredErasure = (u64, Timestamp, bool);
/// The hashes and the fingerprints of devices, in order.
type StoredDevices = Vec<(u128, u32)>;

fn part_of(fingerprint: u32) -> usize {
    fingerprint as usize % TABLE_PARTS
}

/// Returns the hash of `fingerprint` within its part. The table uses its lowest and highest bits.
fn spread(fingerprint: u32) -> u64 {
    (u64::from(fingerprint) << 32) | (u64::from(fingerprint) / TABLE_PARTS as u64)
}

impl DeviceTable {
    fn len(&self) -> usize {
        self.parts.iter().map(|part| part.len()).sum()
    }

    fn iter(&self) -> impl Iterator<Item = &RememberedDevice> {
        self.parts.iter().flat_map(|part| part.iter())
    }

    /// Adds `device`, or replaces its entry.
    fn insert(&mut self, device: RememberedDevice) {
        let part = Arc::make_mut(&mut self.parts[part_of(device.fingerprint)]);
        let entry = part.entry(
            spread(device.fingerprint),
            |other| other.hash == device.hash,
            |other| spread(other.fingerprint),
        );
        entry.insert(device);
    }

    /// Returns the devices in an order that does not depend on the history of the table.
    fn by_erasure(&self) -> BTreeMap<StoredErasure, StoredDevices> {
        let mut groups: BTreeMap<StoredErasure, StoredDevices> = BTreeMap::new();
        for device in self.iter() {
            let group = groups.entry((device.erasure, device.erased_at, device.is_allowed));
            group.or_default().push((device.hash, device.fingerprint));
        }
        groups.values_mut().for_each(|group| group.sort_unstable());
        groups
    }
}

impl Default for DeviceTable {
    fn default() -> DeviceTable {
        DeviceTable {
            parts: std::array::from_fn(|_| Arc::default()),
        }
    }
}

impl PartialEq for DeviceTable {
    fn eq(&self, other: &DeviceTable) -> bool {
        self.by_erasure() == other.by_erasure()
    }
}

impl Eq for DeviceTable {}

impl Serialize for DeviceTable {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.by_erasure())
    }
}

impl<'de> Deserialize<'de> for DeviceTable {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<DeviceTable, D::Error> {
        let groups = Vec::<(StoredErasure, StoredDevices)>::deserialize(deserializer)?;
        let mut table = DeviceTable::default();
        for ((erasure, erased_at, is_allowed), devices) in groups {
            for (hash, fingerprint) in devices {
                table.insert(RememberedDevice {
                    hash,
                    fingerprint,
                    erasure,
                    erased_at,
                    is_allowed,
                });
            }
        }
        Ok(table)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: u128 = 7;

    fn request(key: u128, ids: &[String], at: i64) -> ErasureRequest {
        ErasureRequest {
            request_id: 0,
            database_name: "d".into(),
            devices: Some(Arc::new(ErasedDevices::remembered(key, ids))),
            targets: Vec::new(),
            requested_at: Timestamp(at),
            deadline: None,
            is_deferred: false,
            rows: BTreeMap::new(),
        }
    }

    fn ids(numbers: std::ops::Range<u32>) -> Vec<String> {
        numbers.map(|number| format!("w{number}")).collect()
    }

    /// Erases the devices with these `numbers`. The id of the erasure is also its time.
    fn erase(memory: &mut ErasureMemory, numbers: std::ops::Range<u32>) {
        let id = memory.last_erasure + 1;
        let request = request(KEY, &ids(numbers), id as i64);
        assert!(memory.accepts(&request));
        memory.remember(id, &request, &Catalog::default());
    }

    #[test]
    fn erasure_copies_only_its_part_of_the_table() {
        let mut memory = ErasureMemory::default();
        erase(&mut memory, 0..5_000);
        let before = memory.clone();
        erase(&mut memory, 5_000..5_001);

        let [old, new] = [&before, &memory].map(|memory| &memory.databases["d"]);
        let parts = old.devices.parts.iter().zip(&new.devices.parts);
        assert_eq!(parts.filter(|(a, b)| !Arc::ptr_eq(a, b)).count(), 1);
        assert!(ids(0..5_001).iter().all(|id| new.find(id).is_some()));
        assert_eq!(old.find("w5000"), None);

        let json = serde_json::to_vec(&memory).unwrap();
        assert!(json.len() < 5_001 * 55);
        let decoded: ErasureMemory = serde_json::from_slice(&json).unwrap();
        assert_eq!(decoded, memory);
    }

    #[test]
    fn database_has_one_key() {
        let mut memory = ErasureMemory::default();
        assert_eq!(memory.key_for("d", 1), memory.key_for("d/week", 1));
        assert_ne!(memory.key_for("d", 1), memory.key_for("d2", 1));

        erase(&mut memory, 0..1);
        assert_eq!(memory.key_for("d/week", 2), KEY);
        assert!(!memory.accepts(&request(KEY + 1, &ids(1..2), 2)));
    }

    #[test]
    fn later_erasure_outlasts_the_expiry_and_the_allowance_of_an_earlier_one() {
        let mut memory = ErasureMemory::default();
        erase(&mut memory, 0..2);
        erase(&mut memory, 1..2);
        memory.allow("d", &ErasedDevices::remembered(KEY, &ids(0..2)), 1);
        let is_allowed = |memory: &ErasureMemory| {
            ["w0", "w1"].map(|id| memory.databases["d"].find(id).map(|d| d.is_allowed))
        };
        assert_eq!(is_allowed(&memory), [Some(true), Some(false)]);

        memory.forget(Timestamp(2));
        assert_eq!(is_allowed(&memory), [None, Some(false)]);
        assert_eq!(memory.forgotten_through, 1);
        assert!(!memory.has_erasure_before(Timestamp(2)));

        memory.forget(Timestamp(3));
        assert!(memory.databases.is_empty() && !memory.is_unused());
    }
}
