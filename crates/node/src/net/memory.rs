//! The node's memory budget for client connections: partly received requests, parsed requests and unread output.
//!
//! Each socket has an [`Account`]. The first [`ALLOWANCE_BYTES`] of each [`Use`] are free, so small requests
//! and responses never wait. The rest draws on the one budget of the node:
//!
//! 1. An account may draw as many bytes as then remain free (a dynamic threshold, as in the shared buffers of
//!    a switch). A large account therefore always leaves space for smaller ones.
//! 2. The largest account is outside the budget, and may grow to 80 MiB. So one request can always be
//!    completed, and partly received requests cannot deadlock.
//! 3. Output may always be drawn while that of all accounts is less than a quarter of the budget. Requests that wait
//!    for the end of an alarm therefore cannot stop the deliveries that end it.
//! 4. Any other account waits. [`socket`](crate::socket) then closes the sockets that hold memory and are slow.
//! 5. A socket that still needs a login draws nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use parking_lot::Mutex;

use crate::error::BrokerError;

/// Bytes of each [`Use`] that a socket may hold without drawing on the budget.
pub const ALLOWANCE_BYTES: usize = 64 * 1024;
/// Bytes that the largest account may always reach. It holds the largest AMQP transaction.
const ACCOUNT_BYTES_MAX: usize = 80 << 20;
/// Output is guaranteed the budget divided by this. It is more than slow readers may keep in a shortage.
const OUTPUT_DIVISOR: usize = 4;
/// Bytes that a parsed field, list item or map entry counts for.
const FIELD_BYTES: usize = 112;
/// Maximum fields of one request, so that its parsed form fits into an account.
const FIELDS_MAX: usize = 500_000;

/// What memory is held for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Use {
    /// Requests that the client has not finished.
    Input,
    /// Responses and deliveries that the client has not read.
    Output,
    /// Complete requests, which wait for the node and not for the client.
    Work,
}

/// The memory that all sockets of a node share.
pub(crate) struct Budget {
    bytes: usize,
    /// Changed only under the lock of `shared`.
    drawn: AtomicUsize,
    shared: Mutex<Shared>,
    /// An account was refused, or made to wait, since [`take_shortage`](Self::take_shortage).
    was_short: AtomicBool,
    /// Whether authentication is enabled.
    requires_login: AtomicBool,
    next_id: AtomicU64,
}

#[derive(Default)]
struct Shared {
    /// The drawn bytes and the id of each account that draws any.
    holders: BTreeSet<(usize, u64)>,
    /// The part of all drawn bytes that is output.
    output: usize,
    /// By account id.
    waiters: BTreeMap<u64, Waiter>,
}

struct Waiter {
    drawn: usize,
    /// The least that one of its tasks waits for.
    more: usize,
    wants_output: bool,
    wakers: Vec<Waker>,
}

/// The memory that one socket holds.
pub struct Account {
    budget: Arc<Budget>,
    id: u64,
    /// Bytes by [`Use`]. Locked before the budget.
    held: Mutex<[usize; 3]>,
    /// The handles that act for a user on this socket.
    pub(crate) logins: AtomicUsize,
}

/// Bytes that count against an account until this is dropped.
pub struct Charge {
    account: Arc<Account>,
    purpose: Use,
    bytes: usize,
}

/// Memory that a socket holds for its client.
#[derive(Clone, Copy)]
pub(crate) struct Holding {
    pub(crate) bytes: usize,
    pub(crate) is_largest: bool,
    /// It waits for more memory, so its client cannot make progress.
    pub(crate) is_paused: bool,
}

struct ChargedBytes {
    bytes: Bytes,
    _charge: Charge,
}

impl Budget {
    pub(crate) fn new(bytes: usize) -> Arc<Self> {
        Arc::new(Self {
            bytes,
            drawn: AtomicUsize::new(0),
            shared: Mutex::default(),
            was_short: AtomicBool::new(false),
            requires_login: AtomicBool::new(false),
            next_id: AtomicU64::new(0),
        })
    }

    pub(crate) fn open_account(self: &Arc<Self>) -> Arc<Account> {
        Arc::new(Account {
            budget: self.clone(),
            id: self.next_id.fetch_add(1, Relaxed),
            held: Mutex::default(),
            logins: AtomicUsize::new(0),
        })
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn set_requires_login(&self, requires_login: bool) {
        self.requires_login.store(requires_login, Relaxed);
    }

    /// Whether memory is lacking, or was since the last call.
    pub(crate) fn take_shortage(&self) -> bool {
        let shared = &mut *self.shared.lock();
        // Tasks that still wait register again, and so report the shortage again.
        let waiters = std::mem::take(&mut shared.waiters);
        waiters
            .into_values()
            .flat_map(|waiter| waiter.wakers)
            .for_each(Waker::wake);
        self.was_short.swap(false, Relaxed) || self.drawn.load(Relaxed) - shared.largest() > self.bytes
    }

    /// Rules 1 and 2 for an account that has drawn `own` bytes. `largest` is the most that any account has drawn.
    fn admits(&self, largest: usize, own: usize, more: usize) -> bool {
        let (others, after) = (self.drawn.load(Relaxed) - own, own + more);
        let needed = match own >= largest {
            true => others,
            // If it overtakes the largest account, that one moves into the budget.
            false => others.saturating_sub(largest) + 2 * after.min(largest),
        };
        needed <= self.bytes && after <= ACCOUNT_BYTES_MAX
    }

    /// Rule 3.
    fn guarantees_output(&self, shared: &Shared) -> bool {
        shared.output < self.bytes / OUTPUT_DIVISOR
    }

    fn record(&self, shared: &mut Shared, id: u64, before: usize, after: usize) {
        shared.holders.remove(&(before, id));
        if after > 0 {
            shared.holders.insert((after, id));
        }
        self.drawn
            .store(self.drawn.load(Relaxed) - before + after, Relaxed);
        if after > before {
            return;
        }
        let (largest, guarantees_output) = (shared.largest(), self.guarantees_output(shared));
        shared.waiters.retain(|waiter_id, waiter| {
            let may_fit = *waiter_id == id
                || (waiter.wants_output && guarantees_output)
                || self.admits(largest, waiter.drawn, waiter.more);
            if may_fit {
                waiter.wakers.drain(..).for_each(Waker::wake);
            }
            !may_fit
        });
    }
}

impl Shared {
    fn largest(&self) -> usize {
        self.holders.last().map_or(0, |(bytes, _)| *bytes)
    }
}

impl Account {
    /// Counts bytes that are already in memory.
    #[must_use]
    pub fn charge(self: &Arc<Self>, purpose: Use, bytes: usize) -> Charge {
        let mut charge = Charge {
            account: self.clone(),
            purpose,
            bytes: 0,
        };
        charge.set(bytes);
        charge
    }

    /// Waits until the account may hold more bytes, and counts them. Cancel-safe.
    pub async fn reserve(self: &Arc<Self>, purpose: Use, bytes: usize) -> Charge {
        self.wait_for_space(purpose, bytes).await;
        self.charge(purpose, bytes)
    }

    /// [`reserve`](Self::reserve) without waiting.
    ///
    /// # Errors
    ///
    /// As overloaded, if the account may not hold them now.
    pub fn try_reserve(self: &Arc<Self>, purpose: Use, bytes: usize) -> Result<Charge, BrokerError> {
        match self.has_space(purpose, bytes) {
            true => Ok(self.charge(purpose, bytes)),
            false => Err(BrokerError::Overloaded),
        }
    }

    /// Counts the parsed form of a request with this many fields, list items and map entries. A gateway calls it
    /// before it parses, because a field of two bytes can take a hundred.
    ///
    /// # Errors
    ///
    /// If the request has too many.
    pub fn charge_fields(self: &Arc<Self>, fields: usize) -> Result<Charge, BrokerError> {
        if fields > FIELDS_MAX {
            return Err(BrokerError::Invalid {
                field: "request",
                problem: "it has too many fields and list items; send it in smaller parts".to_owned(),
            });
        }
        Ok(self.charge(Use::Work, fields * FIELD_BYTES))
    }

    /// Waits until the account has space for [`charge_fields`](Self::charge_fields), unless that refuses. Cancel-safe.
    pub async fn wait_for_fields(&self, fields: usize) {
        if fields <= FIELDS_MAX {
            self.wait_for_space(Use::Work, fields * FIELD_BYTES).await;
        }
    }

    /// Whether the account may hold more bytes now.
    #[must_use]
    pub fn has_space(&self, purpose: Use, bytes: usize) -> bool {
        self.check_space(purpose, bytes, None)
    }

    /// Waits until the account may hold more bytes. Cancel-safe.
    pub async fn wait_for_space(&self, purpose: Use, bytes: usize) {
        poll_fn(|context| self.poll_space(context, purpose, bytes)).await;
    }

    /// [`wait_for_space`](Self::wait_for_space) for a `poll` function.
    pub fn poll_space(&self, context: &Context<'_>, purpose: Use, bytes: usize) -> Poll<()> {
        match self.check_space(purpose, bytes, Some(context.waker())) {
            true => Poll::Ready(()),
            false => Poll::Pending,
        }
    }

    /// Whether more than half of the budget is in use. Buffers that only add speed then stay within their allowance.
    #[must_use]
    pub fn is_budget_tight(&self) -> bool {
        self.budget.drawn.load(Relaxed) > self.budget.bytes / 2
    }

    /// Whether authentication is enabled and no user is logged in on this socket.
    #[must_use]
    pub fn needs_login(&self) -> bool {
        self.budget.requires_login.load(Relaxed) && self.logins.load(Relaxed) == 0
    }

    /// Counts a login, and wakes the tasks that waited for it.
    pub(crate) fn add_login(&self) {
        self.logins.fetch_add(1, Relaxed);
        let waiter = self.budget.shared.lock().waiters.remove(&self.id);
        waiter
            .into_iter()
            .flat_map(|waiter| waiter.wakers)
            .for_each(Waker::wake);
    }

    /// What the account draws from the budget, if part of it is unfinished input or unread output.
    pub(crate) fn holding(&self) -> Option<Holding> {
        let held = *self.held.lock();
        if drawn(&held[..Use::Work as usize]) == 0 {
            return None;
        }
        let (shared, bytes) = (self.budget.shared.lock(), drawn(&held));
        let is_largest = bytes >= shared.largest();
        Some(Holding {
            bytes,
            is_largest,
            is_paused: !is_largest && shared.waiters.contains_key(&self.id),
        })
    }

    fn check_space(&self, purpose: Use, bytes: usize, waker: Option<&Waker>) -> bool {
        let held = self.held.lock();
        let excess = (held[purpose as usize] + bytes).saturating_sub(ALLOWANCE_BYTES);
        if excess == 0 {
            return true;
        }
        let (own, more) = (drawn(&*held), excess.min(bytes));
        let mut shared = self.budget.shared.lock();
        if !self.needs_login() {
            let is_guaranteed = purpose == Use::Output && self.budget.guarantees_output(&shared);
            if is_guaranteed || self.budget.admits(shared.largest(), own, more) {
                return true;
            }
            self.budget.was_short.store(true, Relaxed);
        }
        if let Some(waker) = waker {
            let waiter = shared.waiters.entry(self.id).or_insert(Waiter {
                drawn: own,
                more,
                wants_output: false,
                wakers: Vec::new(),
            });
            waiter.more = waiter.more.min(more);
            waiter.wants_output |= purpose == Use::Output;
            if !waiter.wakers.iter().any(|known| known.will_wake(waker)) {
                waiter.wakers.push(waker.clone());
            }
        }
        false
    }

    fn change(&self, purpose: Use, from: usize, to: usize) {
        let mut held = self.held.lock();
        let before = drawn(&*held);
        held[purpose as usize] = held[purpose as usize] - from + to;
        let after = drawn(&*held);
        if after != before {
            let mut shared = self.budget.shared.lock();
            if purpose == Use::Output {
                shared.output = shared.output + after - before;
            }
            self.budget.record(&mut shared, self.id, before, after);
        }
    }
}

fn drawn(held: &[usize]) -> usize {
    held.iter()
        .map(|bytes| bytes.saturating_sub(ALLOWANCE_BYTES))
        .sum()
}

impl Charge {
    /// The bytes that it counts.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Changes the bytes that it counts, without waiting.
    pub fn set(&mut self, bytes: usize) {
        if bytes != self.bytes {
            self.account.change(self.purpose, self.bytes, bytes);
            self.bytes = bytes;
        }
    }

    /// Counts the same bytes for another use.
    #[must_use]
    pub fn used_for(self, purpose: Use) -> Self {
        self.account.charge(purpose, self.bytes)
    }

    /// Keeps the charge until `bytes` and all its slices are dropped.
    #[must_use]
    pub fn attached_to(self, bytes: Bytes) -> Bytes {
        Bytes::from_owner(ChargedBytes { bytes, _charge: self })
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.set(0);
    }
}

impl AsRef<[u8]> for ChargedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use rand::rngs::StdRng;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;

    const MIB: usize = 1 << 20;

    #[test]
    fn greedy_accounts_leave_space_for_a_smaller_one() {
        let budget = Budget::new(64 * MIB);
        let greedy: Vec<_> = (0..8).map(|_| budget.open_account()).collect();
        let mut held = Vec::new();
        for _ in 0..5 * 16 {
            let parts = greedy
                .iter()
                .map(|account| account.try_reserve(Use::Input, MIB / 16));
            held.extend(parts.map(Result::unwrap));
        }
        assert!(!budget.take_shortage());
        let _largest = greedy[0].try_reserve(Use::Input, 16 * MIB).unwrap();
        assert!(!greedy[1].has_space(Use::Input, 13 * MIB));
        assert!(budget.take_shortage());
        assert!(budget.open_account().has_space(Use::Input, 13 * MIB));
    }

    #[test]
    fn the_allowance_is_free_and_is_all_that_a_socket_gets_before_its_login() {
        let budget = Budget::new(MIB);
        let _all = budget.open_account().charge(Use::Output, 100 * MIB);
        assert!(budget.open_account().has_space(Use::Input, ALLOWANCE_BYTES));

        let budget = Budget::new(100 * MIB);
        budget.set_requires_login(true);
        let account = budget.open_account();
        assert!(!account.has_space(Use::Input, ALLOWANCE_BYTES + 1));
        assert!(!budget.take_shortage());
        account.add_login();
        assert!(account.has_space(Use::Input, MIB));
    }

    #[tokio::test]
    async fn a_waiting_account_continues_when_memory_is_freed() {
        let budget = Budget::new(8 * MIB);
        let (first, second) = (budget.open_account(), budget.open_account());
        let held = first
            .charge(Use::Input, 16 * MIB)
            .attached_to(Bytes::from_static(b"x"));
        let waiting = tokio::spawn(async move { second.reserve(Use::Input, 6 * MIB).await.bytes() });
        tokio::task::yield_now().await;
        assert!(!waiting.is_finished());
        assert_eq!(first.holding().unwrap().bytes, 16 * MIB - ALLOWANCE_BYTES);
        drop(held);
        assert_eq!(waiting.await.unwrap(), 6 * MIB);
        assert_eq!(budget.drawn.load(Relaxed), 0);
    }

    #[tokio::test]
    async fn requests_that_hold_the_whole_budget_do_not_stop_deliveries() {
        let budget = Budget::new(8 * MIB);
        let _uploads = [(); 10].map(|()| budget.open_account().charge(Use::Work, MIB));
        let (first, second) = (budget.open_account(), budget.open_account());
        let delivery = first.try_reserve(Use::Output, 7 * MIB).unwrap();
        let waiting = tokio::spawn(async move { second.reserve(Use::Output, MIB).await.bytes() });
        tokio::task::yield_now().await;
        assert!(!waiting.is_finished());
        drop(delivery);
        assert_eq!(waiting.await.unwrap(), MIB);
    }

    #[test]
    fn interleaved_requests_stay_bounded_and_all_complete() {
        for seed in 0..50 {
            let mut random = StdRng::seed_from_u64(seed);
            let budget = Budget::new(random.random_range(1..64) * MIB);
            let mut requests: Vec<_> = (0..40)
                .map(|_| {
                    let charge = budget.open_account().charge(Use::Input, 0);
                    (charge, random.random_range(1..=24 * MIB))
                })
                .collect();
            while !requests.is_empty() {
                let mut has_progress = false;
                requests.retain_mut(|(charge, size)| {
                    let part = random.random_range(1..MIB);
                    if charge
                        .account
                        .wait_for_space(Use::Input, part)
                        .now_or_never()
                        .is_some()
                    {
                        charge.set(charge.bytes() + part);
                        has_progress = true;
                    }
                    assert!(
                        budget.drawn.load(Relaxed) <= budget.bytes + 25 * MIB,
                        "seed {seed}"
                    );
                    charge.bytes() < *size
                });
                assert!(has_progress, "seed {seed}");
            }
        }
    }
}
