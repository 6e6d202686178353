//! The subscriptions of the broker's session, across connections.
//!
//! A broker that has lost the session creates an empty one for the next CONNECT, and reports it as
//! present from then on. That flag therefore proves the subscriptions only if they were acknowledged,
//! and no connection since then can have replaced the session unnoticed.

use std::io;

use anyhow::bail;
use rumqttc::{AsyncClient, ConnectionError, Packet, QoS, SubscribeFilter, SubscribeReasonCode};

use super::MqttSource;
use crate::report::Reporter;

/// The subscriber's knowledge of its session.
pub(super) struct Session<'a> {
    source: &'a MqttSource,
    reporter: Reporter,
    /// Whether the broker has granted the subscriptions at any time.
    pub(super) has_ever_subscribed: bool,
    /// Whether the session has exactly the right subscriptions, if the broker still has it.
    is_subscribed: bool,
    /// The CONNACK of the current connection, as its flag Session Present.
    is_resumed: Option<bool>,
    /// The QoS that the broker has granted for each filter.
    granted: Vec<QoS>,
    pending_unsubscribes: usize,
}

impl<'a> Session<'a> {
    pub(super) fn new(source: &'a MqttSource, reporter: Reporter) -> Session<'a> {
        Session {
            source,
            reporter,
            has_ever_subscribed: false,
            is_subscribed: false,
            is_resumed: None,
            granted: Vec::new(),
            pending_unsubscribes: 0,
        }
    }

    /// Sends the requests that follow from `packet`. Fails if the broker refuses a filter.
    pub(super) async fn handle(
        &mut self,
        packet: Packet,
        client: &AsyncClient,
    ) -> anyhow::Result<()> {
        let filters = &self.source.filters;
        match packet {
            Packet::ConnAck(ack) => {
                self.is_resumed = Some(ack.session_present);
                self.is_subscribed &= ack.session_present;
                if self.is_subscribed {
                    // Subscribing again would deliver the retained messages again.
                    self.reporter
                        .report(&format!("reconnected to {}", self.source.url));
                } else {
                    let to_request =
                        |filter: &String| SubscribeFilter::new(filter.clone(), QoS::AtLeastOnce);
                    let requests: Vec<_> = filters.disjoint.iter().map(to_request).collect();
                    client.subscribe_many(requests).await?;
                }
            }
            Packet::SubAck(ack) => {
                self.granted.clear();
                for (filter, code) in filters.disjoint.iter().zip(ack.return_codes) {
                    let SubscribeReasonCode::Success(qos) = code else {
                        bail!(
                            "the broker refused the subscription to {}: allow that filter in its \
                             access control list, or change --topic",
                            filters.describe(filter)
                        );
                    };
                    self.granted.push(qos);
                }
                self.has_ever_subscribed = true;

                // An earlier run may have left them. They are removed last, so that no gap arises.
                self.pending_unsubscribes = 0;
                if self.is_resumed == Some(true) {
                    for filter in &filters.replaced {
                        client.unsubscribe(filter).await?;
                        self.pending_unsubscribes += 1;
                    }
                }
                self.confirm_if_complete();
            }
            Packet::UnsubAck(_) if self.pending_unsubscribes > 0 => {
                self.pending_unsubscribes -= 1;
                self.confirm_if_complete();
            }
            _ => {}
        }
        Ok(())
    }

    /// Records that `error` has ended the current connection.
    pub(super) fn record_failure(&mut self, error: &ConnectionError) {
        let is_refused = match error {
            ConnectionError::ConnectionRefused(_) => true,
            ConnectionError::Io(error) => error.kind() == io::ErrorKind::ConnectionRefused,
            _ => false,
        };
        // The lost CONNACK may have announced a new session.
        if self.is_resumed.take().is_none() && !is_refused {
            self.is_subscribed = false;
        }
    }

    fn confirm_if_complete(&mut self) {
        if self.pending_unsubscribes > 0 {
            return;
        }
        self.is_subscribed = true;
        let MqttSource { url, filters, .. } = self.source;
        for (filter, &qos) in filters.disjoint.iter().zip(&self.granted) {
            let filter = filters.describe(filter);
            let line = format!("subscribed to {filter} on {url} with QoS {}", qos as u8);
            self.reporter.report(&line);
        }
    }
}
