//! The accounting behind `slots`: which connection may open, authenticate or stay. Performs no I/O.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use prometheus_client::metrics::counter::Counter;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::connection_state::ConnectionState;

/// Time for which a new connection cannot be evicted. It covers a TLS handshake on a mobile link while a
/// whole fleet connects.
pub(super) const EVICTION_GRACE: Duration = Duration::from_secs(3);
/// The same during a flood, which would otherwise keep clients in the kernel's backlog.
const FLOOD_GRACE: Duration = Duration::from_millis(100);
/// A port is flooded while its recent evictions exceed its logins by this number.
const FLOOD_EVICTIONS: usize = 16;
/// Time without a request after which an HTTP connection can lose its slot. One that is in use would
/// send a request just as it is closed.
const MIN_IDLE_TIME: Duration = Duration::from_secs(1);
/// The part of the HTTP slots, as a divisor, that is left to connections that close after a request.
const TRANSIENT_DIVISOR: usize = 8;
/// Time for which such a connection is expected to close soon.
const TRANSIENT_TIME: Duration = Duration::from_secs(1);

/// The connections of all client ports.
#[derive(Debug)]
pub(super) struct SlotTable {
    /// Maximum number of authenticated connections on all ports together.
    limit: usize,
    /// Number of sockets that each port adds to the limits, for clients that have not authenticated.
    spare: usize,
    ports: Vec<Port>,
    connections: HashMap<u64, Connection>,
    next_id: u64,
}

/// Connection ids, ordered by [`Connection::since`].
type Queue = BTreeSet<(Instant, u64)>;

#[derive(Debug)]
struct Port {
    limit: usize,
    /// Maximum number of other connections, whose buffers no client can be charged for.
    max_unauthenticated: usize,
    evictions: Counter,
    /// Evictions less logins, from 0 to twice [`FLOOD_EVICTIONS`].
    excess_evictions: usize,
    /// One queue for each [`Class`].
    queues: [Queue; 5],
}

#[derive(Debug)]
struct Connection {
    port: usize,
    class: Class,
    /// The time at which it entered its class, or was last seen in use.
    since: Instant,
    /// Wakes its task.
    waker: Arc<Notify>,
    http: Option<Arc<ConnectionState>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Class {
    /// Not authenticated, or closing because it has lost its slot.
    Evictable,
    Evicted,
    /// An MQTT or PostgreSQL session, which never loses its slot.
    Session,
    /// An HTTP connection that keeps its slot while it is in use.
    KeptAlive,
    /// A new HTTP connection that closes after its request.
    Transient,
}

impl Port {
    fn queue(&self, class: Class) -> &Queue {
        &self.queues[class as usize]
    }

    fn sockets(&self) -> usize {
        self.queues.iter().map(Queue::len).sum()
    }

    fn authenticated(&self) -> usize {
        self.sockets() - self.queue(Class::Evictable).len() - self.queue(Class::Evicted).len()
    }

    fn eviction_grace(&self) -> Duration {
        if self.excess_evictions >= FLOOD_EVICTIONS {
            FLOOD_GRACE
        } else {
            EVICTION_GRACE
        }
    }

    fn record_eviction(&mut self) {
        self.evictions.inc();
        self.excess_evictions = (self.excess_evictions + 1).min(2 * FLOOD_EVICTIONS);
    }

    fn record_login(&mut self) {
        self.excess_evictions = self.excess_evictions.saturating_sub(1);
    }

    /// Returns whether a connection is expected to close soon.
    fn has_transient(&self, now: Instant) -> bool {
        let newest = self.queue(Class::Transient).last();
        newest.is_some_and(|(since, _)| now < *since + TRANSIENT_TIME)
    }
}

impl SlotTable {
    pub(super) fn new(limit: usize, spare: usize) -> SlotTable {
        SlotTable {
            limit,
            spare,
            ports: Vec::new(),
            connections: HashMap::new(),
            next_id: 0,
        }
    }

    /// Adds a port and returns its index.
    pub(super) fn add_port(
        &mut self,
        limit: u32,
        max_unauthenticated: u32,
        evictions: Counter,
    ) -> usize {
        self.ports.push(Port {
            limit: limit as usize,
            max_unauthenticated: max_unauthenticated as usize,
            evictions,
            excess_evictions: 0,
            queues: Default::default(),
        });
        self.ports.len() - 1
    }

    /// Returns the number of authenticated connections that `port` can have beside those of the others.
    pub(super) fn capacity(&self, port: usize) -> usize {
        let all: usize = self.ports.iter().map(Port::authenticated).sum();
        let others = all - self.ports[port].authenticated();
        self.ports[port].limit.min(self.limit - others)
    }

    pub(super) fn is_full(&self, port: usize) -> bool {
        self.ports[port].authenticated() >= self.capacity(port)
    }

    /// Adds an unauthenticated connection and returns its id. If there is no room, evicts another one
    /// where possible, and returns the time of the next attempt unless a socket closes earlier.
    pub(super) fn open(
        &mut self,
        port: usize,
        waker: &Arc<Notify>,
        now: Instant,
    ) -> Result<u64, Instant> {
        self.limit_transient(port, now)?;
        if self.ports[port].queue(Class::Evictable).len() >= self.ports[port].max_unauthenticated {
            self.evict_oldest(port, now)?;
        }

        let crowded = if self.ports[port].sockets() >= self.ports[port].limit + self.spare {
            Some(port)
        } else if self.connections.len() >= self.limit + self.ports.len() * self.spare {
            // A flood of one port must not lock the clients of another out.
            (0..self.ports.len())
                .max_by_key(|&other| self.ports[other].queue(Class::Evictable).len())
        } else {
            None
        };
        if let Some(crowded) = crowded {
            self.evict_oldest(crowded, now)?;
            return Err(now + FLOOD_GRACE);
        }

        self.next_id += 1;
        self.insert(
            self.next_id,
            Connection {
                port,
                class: Class::Evictable,
                since: now,
                waker: waker.clone(),
                http: None,
            },
        );
        Ok(self.next_id)
    }

    /// Fails while half of the slots for transient connections are taken. A burst of devices then waits in
    /// the kernel's backlog instead of being rejected.
    fn limit_transient(&mut self, port: usize, now: Instant) -> Result<(), Instant> {
        let limit = self.capacity(port).div_ceil(2 * TRANSIENT_DIVISOR);
        while let Some(&(since, id)) = self.ports[port].queue(Class::Transient).first() {
            if since + TRANSIENT_TIME <= now {
                self.reclassify(id, Class::KeptAlive, since);
            } else if self.ports[port].queue(Class::Transient).len() >= limit {
                return Err(since + TRANSIENT_TIME);
            } else {
                break;
            }
        }
        Ok(())
    }

    /// Evicts the oldest evictable connection of `port`, or returns the time of the next attempt.
    pub(super) fn evict_oldest(&mut self, port: usize, now: Instant) -> Result<(), Instant> {
        let &(since, id) = self.ports[port]
            .queue(Class::Evictable)
            .first()
            .ok_or(now + FLOOD_GRACE)?;
        if now < since + self.ports[port].eviction_grace() {
            // A login makes room for an unauthenticated connection too, without closing a socket.
            return Err(now + FLOOD_GRACE);
        }
        self.reclassify(id, Class::Evicted, now);
        self.connections[&id].waker.notify_one();
        self.ports[port].record_eviction();
        Ok(())
    }

    /// Marks a connection as one of HTTP, which can be closed between requests.
    pub(super) fn set_http_state(&mut self, id: u64, state: Arc<ConnectionState>) {
        self.connections
            .get_mut(&id)
            .expect("the connection is open")
            .http = Some(state);
    }

    /// Counts a connection that is not authenticated as authenticated. Returns whether there was room.
    pub(super) fn promote(&mut self, id: u64, now: Instant) -> bool {
        let Some(&Connection { port, .. }) = self.connections.get(&id) else {
            return false;
        };
        if self.is_full(port) {
            // Waiting is safer than closing an idle connection, whose device may be about to send.
            if self.ports[port].has_transient(now) {
                return false;
            }
            let is_at_own_limit = self.ports[port].authenticated() >= self.ports[port].limit;
            let mut donors =
                (0..self.ports.len()).filter(|donor| *donor == port || !is_at_own_limit);
            if !donors.any(|donor| self.close_longest_idle(donor, now)) {
                return false;
            }
        }

        let capacity = self.capacity(port);
        let kept_alive = self.ports[port].queue(Class::KeptAlive).len();
        let class = match self.connections[&id].http {
            None => Class::Session,
            Some(_) if kept_alive + capacity.div_ceil(TRANSIENT_DIVISOR) < capacity => {
                Class::KeptAlive
            }
            Some(_) => {
                self.close_gracefully(id);
                Class::Transient
            }
        };
        self.reclassify(id, class, now);
        self.ports[port].record_login();
        true
    }

    /// Takes the slot of the HTTP connection that has been idle for longest. Returns whether there was one.
    ///
    /// Requests do not update the queue, so a connection that was used moves back when it is examined.
    fn close_longest_idle(&mut self, port: usize, now: Instant) -> bool {
        while let Some(&(since, id)) = self.ports[port].queue(Class::KeptAlive).first()
            && since + MIN_IDLE_TIME <= now
        {
            let last_use = self.idle_since(id).unwrap_or(now);
            if last_use <= since {
                self.close_gracefully(id);
                self.reclassify(id, Class::Evictable, now);
                return true;
            }
            self.reclassify(id, Class::KeptAlive, last_use);
        }
        false
    }

    fn close_gracefully(&self, id: u64) {
        let connection = &self.connections[&id];
        connection
            .http
            .as_ref()
            .expect("only HTTP connections are closed")
            .close();
        connection.waker.notify_one();
    }

    /// Returns the time since which an HTTP connection has been idle, if it is.
    pub(super) fn idle_since(&self, id: u64) -> Option<Instant> {
        self.connections[&id].http.as_ref()?.idle_since()
    }

    pub(super) fn is_open(&self, id: u64) -> bool {
        self.connections.contains_key(&id)
    }

    pub(super) fn is_evicted(&self, id: u64) -> bool {
        self.connections[&id].class == Class::Evicted
    }

    /// Reverses [`promote`](Self::promote).
    pub(super) fn demote(&mut self, id: u64, now: Instant) {
        self.reclassify(id, Class::Evictable, now);
    }

    /// Removes a connection whose socket has been closed.
    pub(super) fn close(&mut self, id: u64) {
        self.remove(id);
    }

    fn reclassify(&mut self, id: u64, class: Class, since: Instant) {
        if let Some(connection) = self.remove(id) {
            self.insert(
                id,
                Connection {
                    class,
                    since,
                    ..connection
                },
            );
        }
    }

    fn insert(&mut self, id: u64, connection: Connection) {
        self.ports[connection.port].queues[connection.class as usize]
            .insert((connection.since, id));
        self.connections.insert(id, connection);
    }

    fn remove(&mut self, id: u64) -> Option<Connection> {
        let connection = self.connections.remove(&id)?;
        self.ports[connection.port].queues[connection.class as usize]
            .remove(&(connection.since, id));
        Some(connection)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HTTP: usize = 0;
    const MQTT: usize = 1;

    fn two_ports(limit: u32) -> SlotTable {
        let mut table = SlotTable::new(limit as usize, 2);
        for _ in [HTTP, MQTT] {
            table.add_port(limit, u32::MAX, Counter::default());
        }
        table
    }

    fn connect_http(table: &mut SlotTable, now: Instant) -> (u64, Arc<ConnectionState>) {
        let id = table.open(HTTP, &Arc::default(), now).unwrap();
        let state = Arc::new(ConnectionState::new(now));
        table.set_http_state(id, state.clone());
        assert!(table.promote(id, now));
        (id, state)
    }

    #[test]
    fn last_http_slots_serve_one_request_each_and_a_burst_waits() {
        let mut table = two_ports(8);
        let now = Instant::now();
        let kept = [(); 7].map(|()| connect_http(&mut table, now).1);
        for _ in 0..100 {
            let (id, state) = connect_http(&mut table, now);
            assert!(state.is_closing());
            assert_eq!(
                table.open(HTTP, &Arc::default(), now),
                Err(now + TRANSIENT_TIME)
            );
            table.close(id);
        }
        assert!(!kept.iter().any(|state| state.is_closing()));
    }

    #[test]
    fn sessions_take_the_slots_of_the_longest_idle_http_connections() {
        let mut table = two_ports(4);
        let start = Instant::now();
        let http = [0, 1, 2].map(|n| connect_http(&mut table, start + n * MIN_IDLE_TIME).1);
        let _request = http[0].begin_request(false);

        let now = start + 3 * MIN_IDLE_TIME;
        let mut log_in = || {
            let id = table.open(MQTT, &Arc::default(), now).unwrap();
            (
                table.promote(id, now),
                http.each_ref().map(|state| state.is_closing()),
            )
        };
        assert_eq!(log_in(), (true, [false, false, false]));
        assert_eq!(log_in(), (true, [false, true, false]));
        assert_eq!(log_in(), (true, [false, true, true]));
        assert_eq!(log_in(), (false, [false, true, true]));
    }

    #[test]
    fn slow_clients_are_evicted_early_only_during_a_flood() {
        let mut table = two_ports(8);
        let mut now = Instant::now();
        let evicts_after = |table: &mut SlotTable, now: Instant, age: Duration| {
            let id = table.open(HTTP, &Arc::default(), now).unwrap();
            let is_evicted = table.evict_oldest(HTTP, now + age).is_ok();
            table.close(id);
            is_evicted
        };

        for _ in 0..FLOOD_EVICTIONS {
            assert!(!evicts_after(&mut table, now, EVICTION_GRACE / 2));
            assert!(evicts_after(&mut table, now, EVICTION_GRACE));
            now += EVICTION_GRACE;
        }
        assert!(evicts_after(&mut table, now, FLOOD_GRACE));

        for _ in 0..2 {
            let (id, _) = connect_http(&mut table, now);
            table.close(id);
        }
        assert!(!evicts_after(&mut table, now, FLOOD_GRACE));
    }

    #[test]
    fn flood_of_one_port_is_evicted_for_another() {
        let mut table = two_ports(8);
        let now = Instant::now();
        let flood: Vec<u64> =
            std::iter::from_fn(|| table.open(MQTT, &Arc::default(), now).ok()).collect();
        while table
            .open(HTTP, &Arc::default(), now + EVICTION_GRACE)
            .is_ok()
        {}

        assert!(table.is_evicted(flood[0]));
        table.close(flood[0]);
        connect_http(&mut table, now + EVICTION_GRACE);
    }
}
