//! Caps on a tenant's requests and written bytes per second. A client above a cap waits, and gets no error.
//!
//! A request runs once all earlier ones are paid for, so one that exceeds a whole second's allowance delays only the
//! later ones.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_raft::Signal;
use tokio::time::{Instant, timeout};

/// Clients may be ahead of a cap by the allowance of this time.
const BURST: Duration = Duration::from_millis(100);

/// The caps of a tenant on one member.
#[derive(Debug, Default)]
pub struct RateCaps {
    /// On commands.
    pub requests: RateCap,
    /// On the size of write commands.
    pub written_bytes: RateCap,
}

impl RateCaps {
    /// Whether the tenant has any.
    #[inline]
    pub fn are_set(&self) -> bool {
        self.requests.per_second() | self.written_bytes.per_second() != 0
    }

    /// Takes both amounts if the caps admit them at once, and otherwise neither. Returns whether it did. It never
    /// overtakes a client that waits.
    #[doc(hidden)]
    pub fn try_take(&self, requests: usize, written_bytes: usize) -> bool {
        let now = Instant::now();
        let mut of_requests = self.requests.account.lock();
        let mut of_bytes = self.written_bytes.account.lock();

        let Some(request_debt) = of_requests.debt_at_once(requests, self.requests.per_second(), now) else {
            return false;
        };
        let Some(byte_debt) = of_bytes.debt_at_once(written_bytes, self.written_bytes.per_second(), now) else {
            return false;
        };

        of_requests.debt = request_debt;
        of_bytes.debt = byte_debt;
        true
    }

    /// The time that clients have waited together.
    pub fn delay(&self) -> Duration {
        Duration::from_micros(self.requests.delay_us.load(Relaxed) + self.written_bytes.delay_us.load(Relaxed))
    }
}

/// One cap.
#[derive(Debug, Default)]
pub struct RateCap {
    per_second: AtomicU64,
    account: Mutex<Account>,
    /// The clients that have to wait queue for this lock.
    queue: tokio::sync::Mutex<()>,
    changed: Signal,
    delay_us: AtomicU64,
}

/// What the clients of a cap owe, and how many of them wait.
#[derive(Debug, Default)]
struct Account {
    debt: Option<Debt>,
    waiters: usize,
}

impl Account {
    /// The value of `debt` after an amount is admitted now. `None` if the amount has to wait.
    fn debt_at_once(&self, amount: usize, per_second: u64, now: Instant) -> Option<Option<Debt>> {
        if amount == 0 || per_second == 0 {
            return Some(self.debt);
        }
        if self.waiters > 0 {
            return None;
        }
        Debt::add(self.debt, amount, per_second, now).ok().map(Some)
    }
}

/// Counts a client as waiting, until this is dropped.
struct Waiter<'a>(&'a Mutex<Account>);

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        self.0.lock().waiters -= 1;
    }
}

/// When the admitted requests are paid for, at the rate that they were admitted under.
#[derive(Clone, Copy, Debug)]
struct Debt {
    paid_at: Instant,
    per_second: u64,
}

impl Debt {
    /// The debt after an amount is admitted, or the time to wait for that. A debt ends with its cap.
    fn add(before: Option<Self>, amount: usize, per_second: u64, now: Instant) -> Result<Self, Duration> {
        let paid_at = before.filter(|debt| debt.per_second == per_second).map_or(now, |debt| debt.paid_at.max(now));
        if paid_at > now + BURST {
            return Err(paid_at - now - BURST);
        }
        let price = if per_second == 0 { 0.0 } else { amount as f64 / per_second as f64 };
        Ok(Self { paid_at: paid_at + Duration::from_secs_f64(price), per_second })
    }
}

impl RateCap {
    /// The cap; 0: none.
    #[inline]
    pub fn per_second(&self) -> u64 {
        self.per_second.load(Relaxed)
    }

    /// Changes the cap, also for the clients that wait.
    pub fn set(&self, per_second: u64) {
        if self.per_second.swap(per_second, Relaxed) != per_second {
            self.changed.notify();
        }
    }

    /// The most that a client should take at once, so that others get their turns in between.
    pub fn portion(&self) -> usize {
        match self.per_second() {
            0 => usize::MAX,
            rate => (rate as f64 * BURST.as_secs_f64()).max(1.0) as usize,
        }
    }

    /// Waits until the cap admits more, and takes this amount. If the future is dropped, nothing is taken.
    pub async fn take(&self, amount: usize) {
        if amount == 0 || self.per_second() == 0 {
            return;
        }

        let began = Instant::now();
        let Some(_waiter) = self.take_or_join_waiters(amount, began) else { return };

        let _first_in_queue = self.queue.lock().await;
        loop {
            let changed = self.changed.next();
            let Err(wait) = self.take_as_first(amount) else { break };
            let _ = timeout(wait, changed).await;
        }
        self.delay_us.fetch_add(began.elapsed().as_micros() as u64, Relaxed);
    }

    /// Takes an amount if it need not wait, and then returns `None`.
    fn take_or_join_waiters(&self, amount: usize, now: Instant) -> Option<Waiter<'_>> {
        let mut account = self.account.lock();
        if let Some(debt) = account.debt_at_once(amount, self.per_second(), now) {
            account.debt = debt;
            return None;
        }

        account.waiters += 1;
        Some(Waiter(&self.account))
    }

    /// Takes the amount of the client that has waited longest, or returns how long it must still wait.
    fn take_as_first(&self, amount: usize) -> Result<(), Duration> {
        let mut account = self.account.lock();
        account.debt = Some(Debt::add(account.debt, amount, self.per_second(), Instant::now())?);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_get_the_rate_after_a_short_burst() {
        let began = Instant::now();
        let (mut now, mut debt, mut admitted) = (began, None, 0);
        while now < began + Duration::from_millis(3005) {
            match Debt::add(debt, 10, 1000, now) {
                Ok(more) => (debt, admitted) = (Some(more), admitted + 10),
                Err(wait) => now += wait,
            }
        }
        assert_eq!(admitted, 3110);
    }

    #[test]
    fn a_pool_pays_both_caps_or_neither() {
        let caps = RateCaps::default();
        caps.requests.set(1);
        caps.written_bytes.set(1);
        assert!(caps.try_take(0, 1 << 20));

        assert!(!caps.try_take(1 << 20, 1), "the bytes must wait");
        assert!(caps.try_take(1 << 20, 0), "the refused requests were not paid, and reads write no bytes");
        assert!(!caps.try_take(1, 0));
    }

    #[test]
    fn a_pool_does_not_overtake_a_client_that_waits() {
        let caps = RateCaps::default();
        caps.requests.set(1);
        assert!(caps.try_take(1 << 20, 0));
        let waiter = caps.requests.take_or_join_waiters(1, Instant::now());

        // The debt ends with its cap.
        caps.requests.set(2);
        assert!(!caps.try_take(1, 0));
        drop(waiter);
        assert!(caps.try_take(1, 0));
    }

    #[test]
    fn a_large_request_delays_the_next_until_the_cap_changes() {
        let now = Instant::now();
        let debt = Debt::add(None, 1000, 10, now).ok();
        assert_eq!(Debt::add(debt, 1, 10, now).err(), Some(Duration::from_secs(100).saturating_sub(BURST)));
        assert!(Debt::add(debt, 1, 20, now).is_ok() && Debt::add(debt, 1, 0, now).is_ok());
    }
}
