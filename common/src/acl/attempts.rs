//! Slows down clients that guess passwords.
//!
//! Each attempt costs its network [`INTERVAL`], and a correct password costs nothing. A network may fail [`FREE`] times
//! in a row. After that, its attempts are queued. Repeating the same wrong password costs nothing either: guessing
//! needs new passwords, and a client with an outdated one must not lock out others behind the same address.

use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_raft::network_of;
use sha2::{Digest, Sha256};
use tokio::time::{Instant, sleep};

const INTERVAL: Duration = Duration::from_millis(50);
const FREE: u32 = 20;
/// Maximum time that an attempt waits.
const LONGEST: Duration = Duration::from_secs(5);
/// Maximum number of networks to remember.
const NETWORKS: usize = 4096;
/// Number of wrong passwords to remember for each.
const WRONG: usize = 8;

/// Too many attempts from the same network are queued. The password was not checked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TooManyAttempts;

/// The attempts of all networks.
#[derive(Debug, Default)]
pub struct Attempts(Mutex<BTreeMap<IpAddr, Used>>);

#[derive(Debug)]
struct Used {
    /// Until when the network's attempts have used the time.
    until: Instant,
    /// The digests of its last wrong passwords.
    wrong: VecDeque<[u8; 32]>,
}

/// Permission to check a password now.
#[derive(Debug)]
pub struct Attempt<'a> {
    attempts: &'a Attempts,
    network: IpAddr,
    /// The digest of the password; `None` if it was wrong before, so that the attempt costs nothing.
    charged: Option<[u8; 32]>,
}

impl Attempts {
    /// Waits until this password from this address may be checked.
    pub async fn begin(&self, address: IpAddr, password: &[u8]) -> Result<Attempt<'_>, TooManyAttempts> {
        let (network, digest) = (network_of(address), Sha256::digest(password).into());
        if self.0.lock().get(&network).is_some_and(|used| used.wrong.contains(&digest)) {
            // The password may have been changed to this one since, so check it again.
            return Ok(Attempt { attempts: self, network, charged: None });
        }
        let delay = self.charge(network, Instant::now())?;
        if !delay.is_zero() {
            sleep(delay).await;
        }
        Ok(Attempt { attempts: self, network, charged: Some(digest) })
    }

    fn charge(&self, network: IpAddr, now: Instant) -> Result<Duration, TooManyAttempts> {
        let mut used = self.0.lock();
        let until = used.get(&network).map_or(now, |used| now.max(used.until)) + INTERVAL;
        let delay = until.duration_since(now).saturating_sub(INTERVAL * FREE);
        if delay > LONGEST {
            return Err(TooManyAttempts);
        }
        if used.len() >= NETWORKS && !used.contains_key(&network) {
            used.retain(|_, used| used.until > now);
            if used.len() >= NETWORKS
                && let Some(least) = used.iter().min_by_key(|(_, used)| used.until).map(|(network, _)| *network)
            {
                used.remove(&least);
            }
        }
        used.entry(network).or_insert_with(|| Used { until, wrong: VecDeque::new() }).until = until;
        Ok(delay)
    }
}

impl Attempt<'_> {
    /// The password was correct.
    pub fn succeeded(self) {
        if self.charged.is_some()
            && let Some(used) = self.attempts.0.lock().get_mut(&self.network)
        {
            used.until -= INTERVAL;
        }
    }

    /// The password was wrong.
    pub fn failed(self) {
        if let Some(digest) = self.charged
            && let Some(used) = self.attempts.0.lock().get_mut(&self.network)
            && !used.wrong.contains(&digest)
        {
            used.wrong.truncate(WRONG - 1);
            used.wrong.push_front(digest);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(number: u32) -> IpAddr {
        std::net::Ipv4Addr::from_bits(number).into()
    }

    #[test]
    fn failures_delay_further_attempts_from_their_network_only() {
        let (attempts, now) = (Attempts::default(), Instant::now());
        let charge = |network, now| attempts.charge(address(network), now);
        for _ in 0..FREE {
            assert_eq!(charge(1, now), Ok(Duration::ZERO));
        }
        assert_eq!(
            (charge(1, now), charge(1, now), charge(2, now)),
            (Ok(INTERVAL), Ok(2 * INTERVAL), Ok(Duration::ZERO))
        );
        while let Ok(delay) = charge(1, now) {
            assert!(delay <= LONGEST);
        }
        assert_eq!(charge(2, now), Ok(Duration::ZERO));
        let later = now + 2 * LONGEST;
        assert_eq!(charge(1, later), Ok(Duration::ZERO));
    }

    #[tokio::test]
    async fn correct_passwords_cost_nothing() {
        let attempts = Attempts::default();
        for _ in 0..1000 {
            attempts.begin(address(1), b"right").await.unwrap().succeeded();
        }
        let now = Instant::now();
        assert_eq!(attempts.charge(address(1), now), Ok(Duration::ZERO));
    }

    #[tokio::test]
    async fn only_new_wrong_passwords_cost_time() {
        let attempts = Attempts::default();
        let charged = |attempt: &Attempt<'_>| attempt.charged.is_some();
        for round in 0..1000 {
            let attempt = attempts.begin(address(1), b"old").await.unwrap();
            assert_eq!(charged(&attempt), round == 0);
            attempt.failed();
        }
        assert!(charged(&attempts.begin(address(2), b"old").await.unwrap()), "another network");
        for new in 0..WRONG as u8 {
            attempts.begin(address(1), &[new]).await.unwrap().failed();
        }
        assert_eq!(attempts.0.lock()[&address(1)].wrong.len(), WRONG);
        assert!(charged(&attempts.begin(address(1), b"old").await.unwrap()), "it is forgotten");
    }

    #[test]
    fn the_networks_that_failed_least_are_forgotten() {
        let (attempts, now) = (Attempts::default(), Instant::now());
        for _ in 0..=FREE {
            attempts.charge(address(0), now).unwrap();
        }
        for number in 1..3 * NETWORKS as u32 {
            attempts.charge(address(number), now).unwrap();
        }
        assert_eq!(attempts.0.lock().len(), NETWORKS);
        assert_eq!(attempts.charge(address(0), now), Ok(2 * INTERVAL));
    }
}
