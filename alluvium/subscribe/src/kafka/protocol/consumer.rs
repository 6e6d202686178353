//! The consumer of one topic. It follows leaders and new partitions, and repairs positions that the
//! log no longer has.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use kafka_protocol::ResponseError;
use kafka_protocol::messages::fetch_request::{FetchPartition, FetchTopic};
use kafka_protocol::messages::fetch_response::PartitionData;
use kafka_protocol::messages::metadata_response::MetadataResponseTopic;
use kafka_protocol::messages::{BrokerId, TopicName};

use super::batch::{AbortedTransaction, Batch, split_batches};
use super::brokers::Brokers;
use super::error::{Error, check_code};
use super::options::PartitionSet;

const METADATA_MAX_AGE: Duration = Duration::from_secs(5);
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// The time for which a broker without new records holds a fetch.
const MAX_WAIT_MS: i32 = 250;
const MAX_PARTITION_BYTES: i32 = 2 << 20;

/// The progress in one partition, from which a consumer can resume.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Deserialize, serde::Serialize)]
pub struct Position {
    /// The offset of the next record.
    pub next_offset: i64,
    /// The number of offsets from there to the end of the partition, if it is known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lag: Option<i64>,
    /// The total number of offsets that Kafka removed before they were read, if any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expired: Option<i64>,
    /// The id of the topic, by which a re-created topic is detected.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub topic_id: Option<String>,
    /// The leader epoch of the previous record, by which a truncated log is detected.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub leader_epoch: Option<i32>,
    /// Whether the caller may have lost earlier records, so that they must be read again.
    #[serde(skip)]
    pub needs_replay: bool,
}

/// The new data of one partition.
pub struct PartitionFetch {
    /// The partition.
    pub partition: i32,
    /// The batches of committed records, in order. There are none if only the position has changed.
    pub batches: Vec<Batch>,
    /// The position after the batches.
    pub position: Position,
}

/// An occurrence that the operator should see.
pub enum Event {
    /// The topic was found, or its number of partitions has changed.
    Assigned {
        /// The partitions that are read.
        partitions: Vec<i32>,
        /// The number of all partitions.
        total: usize,
    },
    /// The topic has a new id, and is read from its start.
    Recreated,
    /// A position was moved: forward if its records have expired, and back to read them again.
    Moved {
        /// The partition.
        partition: i32,
        /// The old offset.
        from: i64,
        /// The new offset.
        to: i64,
    },
    /// A request has failed and will be repeated.
    Retrying(Error),
}

/// Reads some partitions of one topic, and passes each [`Event`] to `F`.
pub struct Consumer<F> {
    brokers: Brokers,
    name: TopicName,
    selection: PartitionSet,
    positions: BTreeMap<i32, Position>,
    on_event: F,
    topic: MetadataResponseTopic,
    /// The time at which `topic` was requested, or `None` if it is known to be stale.
    refreshed_at: Option<Instant>,
    /// For each partition, the last poll that returned batches of it.
    last_served: BTreeMap<i32, u64>,
    polls: u64,
}

impl<F: FnMut(Event)> Consumer<F> {
    /// Creates a consumer. A partition that is not in `positions` starts at its oldest record.
    pub fn new(
        brokers: Brokers,
        topic: &str,
        selection: PartitionSet,
        mut positions: BTreeMap<i32, Position>,
        on_event: F,
    ) -> Consumer<F> {
        positions.retain(|partition, _| selection.contains(*partition));
        for position in positions.values_mut() {
            position.lag = None;
        }
        Consumer {
            brokers,
            name: TopicName(topic.to_owned().into()),
            selection,
            positions,
            on_event,
            topic: MetadataResponseTopic::default(),
            refreshed_at: None,
            last_served: BTreeMap::new(),
            polls: 0,
        }
    }

    /// Returns the partitions whose position has changed, after a short wait if there are none.
    /// The consumer must not be used again if this future is cancelled.
    ///
    /// # Errors
    ///
    /// Only errors that are not [transient](Error::is_transient) are returned.
    pub async fn poll(&mut self) -> Result<Vec<PartitionFetch>, Error> {
        let mut fetched = Vec::new();
        let mut errors = Vec::new();
        match self.refresh().await {
            Ok(()) => self.fetch(&mut fetched, &mut errors).await,
            Err(error) => errors.push(error),
        }

        for error in errors {
            if !error.is_transient() {
                return Err(error);
            }
            self.refreshed_at = None;
            (self.on_event)(Event::Retrying(error));
        }

        let has_partitions =
            (0..self.topic.partitions.len() as i32).any(|index| self.selection.contains(index));
        if fetched.is_empty() && (self.refreshed_at.is_none() || !has_partitions) {
            tokio::time::sleep(RETRY_DELAY).await;
        }
        Ok(fetched)
    }

    /// Requests the metadata of the topic if it is stale.
    async fn refresh(&mut self) -> Result<(), Error> {
        if self
            .refreshed_at
            .is_some_and(|at| at.elapsed() < METADATA_MAX_AGE)
        {
            return Ok(());
        }
        let known_total = self.topic.partitions.len();
        self.topic = self.brokers.describe(&self.name).await?;
        self.refreshed_at = Some(Instant::now());

        let total = self.topic.partitions.len();
        if let Some(id) = self.topic_id() {
            let stale = self.positions.extract_if(..total as i32, |_, position| {
                position.topic_id.as_ref().is_some_and(|old| *old != id)
            });
            if stale.count() > 0 {
                (self.on_event)(Event::Recreated);
            }
        }

        if total != known_total {
            let selected = (0..total as i32).filter(|index| self.selection.contains(*index));
            let partitions: Vec<i32> = selected.collect();
            if partitions.is_empty() && matches!(self.selection, PartitionSet::List(_)) {
                return Err(Error::Unsupported(format!(
                    "none of the selected partitions exists: select numbers below {total}"
                )));
            }
            (self.on_event)(Event::Assigned { partitions, total });
        }
        Ok(())
    }

    /// Fetches once. A leader or partition that fails does not stop the others.
    async fn fetch(&mut self, fetched: &mut Vec<PartitionFetch>, errors: &mut Vec<Error>) {
        // An idle leader must not delay a busy one.
        let is_busy = self.last_served.values().any(|poll| *poll == self.polls);
        let max_wait_ms = if is_busy { 0 } else { MAX_WAIT_MS };
        self.polls += 1;

        let requests = self.requests_by_leader();
        for outcome in self.brokers.fetch(requests, max_wait_ms).await {
            match outcome {
                Err(error) => errors.push(error),
                Ok((leader, partitions)) => {
                    for data in partitions {
                        match self.advance(leader, data).await {
                            Ok(change) => fetched.extend(change),
                            Err(error) => errors.push(error),
                        }
                    }
                }
            }
        }
    }

    fn requests_by_leader(&self) -> BTreeMap<BrokerId, FetchTopic> {
        let mut partitions: Vec<_> = self.topic.partitions.iter().collect();
        partitions.retain(|partition| self.selection.contains(partition.partition_index));
        // A broker fills its response in this order, and exceeds the size limits only for the first
        // batch. So the partition that has waited longest comes first.
        partitions.sort_by_key(|partition| self.last_served.get(&partition.partition_index));

        let mut requests = BTreeMap::new();
        for partition in partitions {
            let position = self.positions.get(&partition.partition_index);
            let request = FetchPartition::default()
                .with_partition(partition.partition_index)
                .with_current_leader_epoch(partition.leader_epoch)
                .with_fetch_offset(position.map_or(0, |position| position.next_offset))
                .with_last_fetched_epoch(position.and_then(|p| p.leader_epoch).unwrap_or(-1))
                .with_partition_max_bytes(MAX_PARTITION_BYTES);
            let topic = requests.entry(partition.leader_id).or_insert_with(|| {
                FetchTopic::default()
                    .with_topic(self.name.clone())
                    .with_topic_id(self.topic.topic_id)
            });
            topic.partitions.push(request);
        }
        requests
    }

    /// Applies the response for one partition. Returns `None` if its position stays the same.
    async fn advance(
        &mut self,
        leader: BrokerId,
        data: PartitionData,
    ) -> Result<Option<PartitionFetch>, Error> {
        let partition = data.partition_index;
        let mut position = self.positions.get(&partition).cloned().unwrap_or_default();
        position.topic_id = self.topic_id();

        let mut batches = Vec::new();
        let is_out_of_range = data.error_code == ResponseError::OffsetOutOfRange.code();
        if position.needs_replay || is_out_of_range || data.diverging_epoch.end_offset >= 0 {
            self.repair(leader, &data, &mut position).await?;
        } else {
            check_code(data.error_code)?;
            batches = read_batches(data, &mut position)?;
        }

        if !batches.is_empty() {
            self.last_served.insert(partition, self.polls);
        }
        batches.retain(|batch| batch.is_committed_data);
        let previous = self.positions.insert(partition, position.clone());
        Ok(
            (previous.as_ref() != Some(&position)).then_some(PartitionFetch {
                partition,
                batches,
                position,
            }),
        )
    }

    /// Moves an invalid position to the latest offset that skips no record.
    async fn repair(
        &mut self,
        leader: BrokerId,
        data: &PartitionData,
        position: &mut Position,
    ) -> Result<(), Error> {
        let partition = data.partition_index;
        let from = position.next_offset;
        let to = if !position.needs_replay
            && position.leader_epoch == Some(data.diverging_epoch.epoch)
        {
            data.diverging_epoch.end_offset.min(from)
        } else {
            self.brokers
                .earliest_offset(leader, &self.name, partition)
                .await?
        };

        if to != from && self.positions.contains_key(&partition) {
            (self.on_event)(Event::Moved {
                partition,
                from,
                to,
            });
            if to > from {
                let total = position.expired.get_or_insert(0);
                *total = total.saturating_add(to.saturating_sub(from));
            }
        }
        position.next_offset = to;
        position.needs_replay = false;
        position.leader_epoch = None;
        position.lag = None;
        Ok(())
    }

    fn topic_id(&self) -> Option<String> {
        let id = self.topic.topic_id;
        (!id.is_nil()).then(|| id.to_string())
    }
}

/// Returns all batches of a response, and moves `position` past them.
fn read_batches(data: PartitionData, position: &mut Position) -> Result<Vec<Batch>, Error> {
    let aborted = data
        .aborted_transactions
        .iter()
        .flatten()
        .map(|transaction| AbortedTransaction {
            producer_id: transaction.producer_id.0,
            first_offset: transaction.first_offset,
        });
    let offset = position.next_offset;
    let batches = split_batches(data.records.unwrap_or_default(), offset, aborted.collect())
        .map_err(|cause| Error::Unreadable {
            partition: data.partition_index,
            offset,
            cause,
        })?;

    // The header also counts the offsets of markers, and of records that compaction has removed.
    if let Some(last) = batches.last() {
        position.next_offset = last.offsets.end;
        position.leader_epoch = Some(last.leader_epoch).filter(|epoch| *epoch >= 0);
    }
    position.lag = Some(
        data.high_watermark
            .saturating_sub(position.next_offset)
            .max(0),
    );
    Ok(batches)
}
