//! Connections that have not authenticated yet.
//!
//! A server bounds their number. If there are too many, it closes the oldest one from the network that has the most, so
//! that any number of silent or slow connections cannot block clients from other networks.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Notify;

type Close = Box<dyn FnOnce() + Send>;

/// See the module's documentation.
#[derive(Default)]
pub struct Unauthenticated(Mutex<Open>);

#[derive(Default)]
struct Open {
    last_id: u64,
    count: usize,
    /// By network, oldest first.
    connections: BTreeMap<IpAddr, BTreeMap<u64, Close>>,
}

impl Open {
    fn remove(&mut self, network: IpAddr, id: u64) -> Option<Close> {
        let connections = self.connections.get_mut(&network)?;
        let close = connections.remove(&id)?;
        if connections.is_empty() {
            self.connections.remove(&network);
        }
        self.count -= 1;
        Some(close)
    }

    fn next_to_close(&self) -> Option<(IpAddr, u64)> {
        let oldest =
            self.connections.iter().filter_map(|(network, open)| Some((network, open.len(), open.keys().next()?)));
        oldest.max_by_key(|(_, count, id)| (*count, Reverse(*id))).map(|(network, _, id)| (*network, *id))
    }
}

impl fmt::Debug for Unauthenticated {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Unauthenticated").field("count", &self.count()).finish_non_exhaustive()
    }
}

/// Drop it when the connection has authenticated or ended.
#[derive(Debug)]
pub struct Pending {
    all: Arc<Unauthenticated>,
    network: IpAddr,
    id: u64,
}

impl Drop for Pending {
    fn drop(&mut self) {
        self.all.0.lock().remove(self.network, self.id);
    }
}

impl Unauthenticated {
    /// The number of connections.
    pub fn count(&self) -> usize {
        self.0.lock().count
    }

    /// Adds a connection. `close` is called if it has to make room for another one.
    pub fn add(self: &Arc<Self>, address: IpAddr, close: impl FnOnce() + Send + 'static) -> Pending {
        let (network, mut open) = (network_of(address), self.0.lock());
        open.last_id += 1;
        open.count += 1;
        let id = open.last_id;
        open.connections.entry(network).or_default().insert(id, Box::new(close));
        Pending { all: self.clone(), network, id }
    }

    /// Closes a connection. Returns false if there is none.
    pub fn close_one(&self) -> bool {
        let close = {
            let mut open = self.0.lock();
            open.next_to_close().and_then(|(network, id)| open.remove(network, id))
        };
        close.map(|close| close()).is_some()
    }

    /// Adds a connection, and closes another one if there are `limit` already. The future ends when the new one has to
    /// close.
    pub fn enter(
        self: &Arc<Self>,
        address: IpAddr,
        limit: usize,
    ) -> (Pending, impl Future<Output = ()> + Send + use<>) {
        if self.count() >= limit {
            self.close_one();
        }
        let closed = Arc::new(Notify::new());
        let notify = closed.clone();
        (self.add(address, move || notify.notify_one()), async move { closed.notified().await })
    }
}

/// The network that an address stands for when clients are counted: for IPv6 the first 64 bits, because one machine
/// usually has all addresses that share them.
pub fn network_of(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
        address => address,
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn the_oldest_of_the_busiest_network_makes_room() {
        let (all, closed) = (Arc::new(Unauthenticated::default()), Arc::new(Mutex::new(Vec::new())));
        let add = |address: &str, name: &'static str| {
            let closed = closed.clone();
            all.add(address.parse().unwrap(), move || closed.lock().push(name))
        };
        let _open =
            [add("10.0.0.1", "a1"), add("2001:db8::1", "b1"), add("2001:db8::ffff:2", "b2"), add("10.0.0.2", "c1")];
        let authenticated = add("2001:db8::3", "b3");
        drop(authenticated);
        while all.close_one() {}
        assert_eq!(*closed.lock(), ["b1", "a1", "b2", "c1"]);
        assert_eq!(all.count(), 0);
    }

    #[test]
    fn a_flood_from_one_address_closes_only_its_own_connections() {
        let all = Arc::new(Unauthenticated::default());
        let (_peer, peer_closed) = all.enter("10.0.0.1".parse().unwrap(), 8);
        let flood: Vec<_> = (0..100).map(|_| all.enter("10.0.0.2".parse().unwrap(), 8)).collect();
        assert_eq!(all.count(), 8);
        let mut closed = 0;
        for (pending, end) in flood {
            closed += usize::from(end.now_or_never().is_some());
            drop(pending);
        }
        assert_eq!((closed, all.count()), (93, 1));
        assert!(peer_closed.now_or_never().is_none());
    }
}
