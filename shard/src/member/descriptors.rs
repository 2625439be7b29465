//! Keeps clients from taking the file descriptors that the log, checkpoints, peers and admin requests need.
//!
//! The system gives each new file the lowest free number. So the number of a connection shows how many descriptors are
//! in use, whatever has opened them, and the numbers that no client may keep stay free for the member.

use rustix::process::{Resource, getrlimit};

use super::Member;

/// The member's reserve, and what each open shard adds to it.
const RESERVE: u64 = 384;
const RESERVE_OF_SHARD: u64 = 2;
/// A tenant gets another connection while it has fewer than this many for each descriptor that is left for clients. So
/// tenants with many always leave some for those with few.
const CONNECTIONS_PER_FREE: u64 = 8;

/// The number of a client's socket. The simulator has none, and uses the default.
#[derive(Clone, Copy, Debug, Default)]
pub struct Descriptor(u64);

impl Descriptor {
    /// The file descriptor of an open socket.
    #[cfg(not(madsim))]
    pub fn of(socket: &impl std::os::fd::AsRawFd) -> Self {
        Self(socket.as_raw_fd().unsigned_abs().into())
    }

    /// A simulated socket has no file descriptor, so this returns the default.
    #[cfg(madsim)]
    pub fn of<S>(_socket: &S) -> Self {
        Self::default()
    }
}

/// The open tenants and shards of a member.
#[derive(Clone, Copy)]
struct Owners {
    tenants: u64,
    shards: u64,
}

fn may_keep(Descriptor(number): Descriptor, connections: u64, limit: u64, owners: Owners) -> bool {
    let reserve = (RESERVE + RESERVE_OF_SHARD * owners.shards).min(limit / 2);
    let free = (limit - reserve).saturating_sub(number);
    free > 0 && (owners.tenants <= 1 || connections < CONNECTIONS_PER_FREE * free)
}

impl Member {
    /// Whether a tenant that has this many connections may keep another socket.
    pub fn may_keep(&self, descriptor: Descriptor, connections: usize) -> bool {
        let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
        if descriptor.0 < limit / 4 {
            return true;
        }

        let tenants = self.tenants.all();
        let shards = tenants.iter().map(|tenant| tenant.shards().len() as u64).sum();
        may_keep(descriptor, connections as u64, limit, Owners { tenants: tenants.len() as u64, shards })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The number of connections that a tenant gets, if `used` descriptors are open before.
    fn connect_all(used: u64, tenants: u64) -> u64 {
        let owners = Owners { tenants, shards: tenants };
        (0..4096).take_while(|own| may_keep(Descriptor(used + own), *own, 4096, owners)).count() as u64
    }

    #[test]
    fn each_greedy_tenant_leaves_a_part_for_the_next_and_none_takes_the_reserve() {
        assert!(connect_all(50, 1) >= 4096 - 512, "a single tenant reaches the maxclients that the limit allows");

        let mut used = 50;
        for least in [3200, 350, 35, 4] {
            let connections = connect_all(used, 4);
            assert!(connections >= least, "{connections}");
            used += connections;
        }
        assert!(used <= 4096 - RESERVE);
    }
}
