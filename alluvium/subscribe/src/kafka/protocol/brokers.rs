//! The connections to the brokers of a cluster, and the requests that a consumer sends on them.

use std::collections::{BTreeMap, HashMap};

use kafka_protocol::ResponseError;
use kafka_protocol::messages::fetch_request::FetchTopic;
use kafka_protocol::messages::fetch_response::PartitionData;
use kafka_protocol::messages::list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic};
use kafka_protocol::messages::metadata_request::MetadataRequestTopic;
use kafka_protocol::messages::metadata_response::MetadataResponseTopic;
use kafka_protocol::messages::{
    BrokerId, FetchRequest, ListOffsetsRequest, MetadataRequest, MetadataResponse, TopicName,
};

use super::connection::{Connection, Request};
use super::error::{Error, check_code};
use super::options::{KafkaUrl, Security};

/// The newest versions that are used. Metadata and fetches have topic ids in them.
const METADATA_VERSION: i16 = 12;
const FETCH_VERSION: i16 = 13;
const LIST_OFFSETS_VERSION: i16 = 6;
/// The first version of a fetch that detects a truncated log, and the last that names its topic.
const FETCH_BY_NAME_VERSION: i16 = 12;

/// The size of one fetch from all brokers together. Each returns at least one whole batch.
const MAX_FETCH_BYTES: usize = 16 << 20;
const READ_COMMITTED: i8 = 1;
const EARLIEST_TIMESTAMP: i64 = -2;

/// The brokers of one cluster. Connections are opened on demand.
pub struct Brokers {
    bootstrap: Vec<String>,
    security: Security,
    cluster_id: Option<String>,
    addresses: HashMap<BrokerId, String>,
    /// The idle connections, by address. A request takes one out, and returns it after success.
    idle: HashMap<String, Connection>,
}

impl Brokers {
    /// Creates the handle, without connecting.
    pub fn new(url: &KafkaUrl, security: Security) -> Brokers {
        Brokers {
            bootstrap: url.addresses.clone(),
            security,
            cluster_id: None,
            addresses: HashMap::new(),
            idle: HashMap::new(),
        }
    }

    /// Returns the id of the cluster, which is empty if the brokers report none.
    ///
    /// # Errors
    ///
    /// Fails if no broker responds.
    pub async fn cluster_id(&mut self) -> Result<String, Error> {
        let metadata = self.metadata(Vec::new()).await?;
        Ok(metadata.cluster_id.unwrap_or_default().to_string())
    }

    /// Returns the id of a topic and the leaders of its partitions.
    pub(crate) async fn describe(
        &mut self,
        name: &TopicName,
    ) -> Result<MetadataResponseTopic, Error> {
        let topic = MetadataRequestTopic::default().with_name(Some(name.clone()));
        let topic = self
            .metadata(vec![topic])
            .await?
            .topics
            .pop()
            .ok_or(Error::Broker(ResponseError::UnknownTopicOrPartition))?;
        check_code(topic.error_code).map(|()| topic)
    }

    async fn metadata(
        &mut self,
        topics: Vec<MetadataRequestTopic>,
    ) -> Result<MetadataResponse, Error> {
        let request = MetadataRequest::default()
            .with_topics(Some(topics))
            .with_allow_auto_topic_creation(false);
        let known = self.idle.keys().chain(self.addresses.values());
        let candidates: Vec<String> = known.chain(&self.bootstrap).cloned().collect();

        let mut response = Err(Error::Broker(ResponseError::BrokerNotAvailable));
        for address in candidates {
            response = self.request(address, &request, METADATA_VERSION).await;
            if response.is_ok() {
                break;
            }
        }
        let response = response?;

        let id = response.cluster_id.as_deref().unwrap_or_default();
        if self.cluster_id.get_or_insert_with(|| id.to_owned()) != id {
            return Err(Error::Unsupported(format!(
                "the brokers now belong to another cluster, '{id}': start again to read from it"
            )));
        }
        let addresses = response
            .brokers
            .iter()
            .map(|broker| (broker.node_id, format!("{}:{}", broker.host, broker.port)));
        self.addresses = addresses.collect();
        Ok(response)
    }

    /// Returns the oldest offset that a partition still has.
    pub(crate) async fn earliest_offset(
        &mut self,
        leader: BrokerId,
        name: &TopicName,
        partition: i32,
    ) -> Result<i64, Error> {
        let partition = ListOffsetsPartition::default()
            .with_partition_index(partition)
            .with_timestamp(EARLIEST_TIMESTAMP);
        let topic = ListOffsetsTopic::default()
            .with_name(name.clone())
            .with_partitions(vec![partition]);
        let request = ListOffsetsRequest::default()
            .with_replica_id(BrokerId(-1))
            .with_topics(vec![topic]);

        let address = self.address_of(leader)?;
        let response = self
            .request(address, &request, LIST_OFFSETS_VERSION)
            .await?;
        let partition = response
            .topics
            .first()
            .and_then(|topic| topic.partitions.first())
            .ok_or(Error::Broker(ResponseError::UnknownTopicOrPartition))?;
        check_code(partition.error_code).map(|()| partition.offset)
    }

    /// Fetches from several leaders at the same time, and returns the outcome for each.
    pub(crate) async fn fetch(
        &mut self,
        topics: BTreeMap<BrokerId, FetchTopic>,
        max_wait_ms: i32,
    ) -> Vec<Result<(BrokerId, Vec<PartitionData>), Error>> {
        let request = FetchRequest::default()
            .with_isolation_level(READ_COMMITTED)
            .with_min_bytes(1)
            .with_max_bytes((MAX_FETCH_BYTES / topics.len().max(1)) as i32)
            .with_max_wait_ms(max_wait_ms);

        let fetches = topics.into_iter().map(|(leader, topic)| {
            let connecting = self.address_of(leader).map(|address| self.connect(address));
            let request = request.clone();
            async move {
                let mut connection = connecting?.await?;
                let partitions = fetch_topic(&mut connection, request, topic).await?;
                Ok::<_, Error>((leader, connection, partitions))
            }
        });
        let outcomes = futures::future::join_all(fetches).await;

        let outcomes = outcomes.into_iter().map(|outcome| {
            let (leader, connection, partitions) = outcome?;
            self.idle.insert(self.address_of(leader)?, connection);
            Ok((leader, partitions))
        });
        outcomes.collect()
    }

    async fn request<R: Request>(
        &mut self,
        address: String,
        request: &R,
        max_version: i16,
    ) -> Result<R::Response, Error> {
        let mut connection = self.connect(address.clone()).await?;
        let response = connection.request(request, max_version).await?;
        self.idle.insert(address, connection);
        Ok(response)
    }

    /// Takes the idle connection to `address`, or opens one.
    fn connect(
        &mut self,
        address: String,
    ) -> impl Future<Output = Result<Connection, Error>> + use<> {
        let idle = self.idle.remove(&address);
        let security = self.security.clone();
        async move {
            match idle {
                Some(connection) => Ok(connection),
                None => Connection::open(&address, &security).await,
            }
        }
    }

    fn address_of(&self, leader: BrokerId) -> Result<String, Error> {
        let address = self.addresses.get(&leader).cloned();
        address.ok_or(Error::Broker(ResponseError::LeaderNotAvailable))
    }
}

async fn fetch_topic(
    connection: &mut Connection,
    request: FetchRequest,
    mut topic: FetchTopic,
) -> Result<Vec<PartitionData>, Error> {
    let max_version = if topic.topic_id.is_nil() {
        FETCH_BY_NAME_VERSION
    } else {
        FETCH_VERSION
    };
    if connection.version_of::<FetchRequest>(max_version)? < FETCH_BY_NAME_VERSION {
        for partition in &mut topic.partitions {
            partition.last_fetched_epoch = -1;
        }
    }

    let request = request.with_topics(vec![topic]);
    let response = connection.request(&request, max_version).await?;
    check_code(response.error_code)?;
    let topics = response.responses.into_iter();
    Ok(topics.flat_map(|topic| topic.partitions).collect())
}
