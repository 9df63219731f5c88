//! The node's memory budget for client connections: partly received requests, decoded requests and unread output.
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
//! 4. Any other account waits. [`socket`](crate::socket) then takes memory from the sockets that are slow.
//! 5. A socket that still needs a login draws nothing for input or output.
//! 6. The largest account may always decode one request, even beyond 80 MiB. So requests that are complete and wait to be
//!    decoded cannot deadlock.
//! 7. One [urgent](Decoding::urgent) request at a time is decoded whatever the others hold, because they may wait for it.
//!
//! A reservation checks these rules and counts its bytes under one lock. [`Account::has_space`] and
//! [`Account::wait_for_space`] reserve nothing, so they only pause work whose size is bounded otherwise.

use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use parking_lot::Mutex;

pub use super::decoding::Decoding;
use crate::common::error::BrokerError;

/// Bytes of each [`Use`] that a socket may hold without drawing on the budget.
pub const ALLOWANCE_BYTES: usize = 64 * 1024;
/// Bytes that the largest account may always reach. It holds the largest AMQP transaction.
const ACCOUNT_BYTES_MAX: usize = 80 << 20;
/// Output is guaranteed the budget divided by this. It is more than slow readers may keep in a shortage.
const OUTPUT_DIVISOR: usize = 4;
/// A decoding of up to this many bytes never waits. The state of its call takes about as much.
const UNCHECKED_BYTES_MAX: usize = 4096;
/// For rule 6, other decoded requests of the account do not count while they hold less than the new one divided by this.
/// Otherwise a steady flow of small requests would keep a large one waiting.
const NEGLIGIBLE_DIVISOR: usize = 8;

/// What memory is held for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Use {
    /// Requests that the client has not finished.
    Input,
    /// Responses and deliveries that the client has not read.
    Output,
    /// Complete requests, which wait for the node and not for the client.
    Work,
    /// Their decoded values, and the copies of those.
    Decoded,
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
    /// A charge exists that only rule 7 has admitted.
    is_overdrawn: bool,
    /// By account id.
    waiters: BTreeMap<u64, Waiter>,
}

struct Waiter {
    drawn: usize,
    /// The least that one of its tasks waits for.
    more: usize,
    wants_output: bool,
    wants_decoded: bool,
    wakers: Vec<Waker>,
}

/// Bytes by [`Use`].
type Held = [usize; 4];

/// A request for more bytes.
#[derive(Clone, Copy)]
struct Demand {
    purpose: Use,
    bytes: usize,
    is_urgent: bool,
    /// Whether the bytes count once they are admitted.
    reserves: bool,
}

enum Admitted {
    Normally,
    /// By rule 7.
    AsOverdraft,
}

/// The memory that one socket holds.
pub struct Account {
    budget: Arc<Budget>,
    id: u64,
    /// Locked before the budget.
    held: Mutex<Held>,
    /// The handles that act for a user on this socket.
    pub(crate) logins: AtomicUsize,
}

/// Bytes that count against an account until this is dropped.
pub struct Charge {
    account: Arc<Account>,
    purpose: Use,
    bytes: usize,
    is_overdraft: bool,
}

/// Memory that a socket holds for its client.
#[derive(Clone, Copy)]
pub(crate) struct Holding {
    pub(crate) bytes: usize,
    /// The part that is unfinished requests.
    pub(crate) input_bytes: usize,
    /// The part that is unread output.
    pub(crate) output_bytes: usize,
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
        let shared = self.shared.lock();
        self.was_short.swap(false, Relaxed) || self.drawn.load(Relaxed) - shared.largest() > self.bytes
    }

    /// Tasks that still lack memory register again, and so report the shortage again. Until then, no account
    /// [is paused](Holding::is_paused).
    pub(crate) fn wake_waiters(&self) {
        self.shared.lock().wake_all();
    }

    /// Rules 1 and 2 for an account that has drawn `own` bytes. `largest` is the most that any account has drawn.
    fn admits(&self, largest: usize, own: usize, more: usize) -> bool {
        self.fits(largest, own, more) && own + more <= ACCOUNT_BYTES_MAX
    }

    /// Rule 6.
    fn admits_one_decoding(&self, largest: usize, own: usize, more: usize) -> bool {
        own >= largest || self.fits(largest, own, more)
    }

    /// Whether all accounts but the largest would be within the budget.
    fn fits(&self, largest: usize, own: usize, more: usize) -> bool {
        let (others, after) = (self.drawn.load(Relaxed).saturating_sub(own), own + more);
        let needed = match own >= largest {
            true => others,
            // If it overtakes the largest account, that one moves into the budget.
            false => others.saturating_sub(largest) + 2 * after.min(largest),
        };
        needed <= self.bytes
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
                || (waiter.wants_decoded && self.admits_one_decoding(largest, waiter.drawn, waiter.more))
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

    fn wake_all(&mut self) {
        let waiters = std::mem::take(&mut self.waiters).into_values();
        waiters.flat_map(|waiter| waiter.wakers).for_each(Waker::wake);
    }

    fn add_waiter(&mut self, id: u64, drawn: usize, more: usize, purpose: Use, waker: &Waker) {
        let waiter = self.waiters.entry(id).or_insert(Waiter {
            drawn,
            more,
            wants_output: false,
            wants_decoded: false,
            wakers: Vec::new(),
        });
        (waiter.drawn, waiter.more) = (drawn, waiter.more.min(more));
        waiter.wants_output |= purpose == Use::Output;
        waiter.wants_decoded |= purpose == Use::Decoded;
        if !waiter.wakers.iter().any(|known| known.will_wake(waker)) {
            waiter.wakers.push(waker.clone());
        }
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
            is_overdraft: false,
        };
        charge.set(bytes);
        charge
    }

    /// Waits until the account may hold more bytes, and counts them. Cancel-safe.
    pub async fn reserve(self: &Arc<Self>, purpose: Use, bytes: usize) -> Charge {
        let mut charge = self.charge(purpose, 0);
        charge.grow(bytes).await;
        charge
    }

    /// [`reserve`](Self::reserve) without waiting.
    ///
    /// # Errors
    ///
    /// As overloaded, if the account may not hold them now.
    pub fn try_reserve(self: &Arc<Self>, purpose: Use, bytes: usize) -> Result<Charge, BrokerError> {
        let mut charge = self.charge(purpose, 0);
        match charge.try_grow(bytes) {
            true => Ok(charge),
            false => Err(BrokerError::Overloaded),
        }
    }

    /// Waits until a request may be decoded, and counts its decoded form. A gateway calls it before it decodes, and holds
    /// the charge while the decoded values and their copies live. Meanwhile the request's own bytes must count as
    /// [`Use::Work`], or its client looks slow. Cancel-safe.
    ///
    /// # Errors
    ///
    /// If the request has too many fields.
    pub async fn reserve_decoded(self: &Arc<Self>, decoding: Decoding) -> Result<Charge, BrokerError> {
        decoding.check_fields(self.needs_login(), self.budget.bytes)?;
        if decoding.bytes <= UNCHECKED_BYTES_MAX {
            return Ok(self.charge(Use::Decoded, decoding.bytes));
        }
        let mut charge = self.charge(Use::Decoded, 0);
        poll_fn(|context| charge.poll_grow(decoding.bytes, decoding.is_urgent, Some(context.waker()))).await;
        Ok(charge)
    }

    /// Counts a decoded form without waiting, for work that goes on when its request, and so its reservation, has ended.
    #[must_use]
    pub fn charge_decoded(self: &Arc<Self>, decoding: Decoding) -> Charge {
        self.charge(Use::Decoded, decoding.bytes)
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

    /// The bytes of the budget that no account draws.
    #[must_use]
    pub fn free_budget(&self) -> usize {
        self.budget.bytes.saturating_sub(self.budget.drawn.load(Relaxed))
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
        // Decoded values wait for the node, so the client need not move any part of them.
        let bytes = drawn(&held[..Use::Decoded as usize]);
        let shared = self.budget.shared.lock();
        let is_largest = bytes >= shared.largest();
        Some(Holding {
            bytes,
            input_bytes: drawn(&[held[Use::Input as usize]]),
            output_bytes: drawn(&[held[Use::Output as usize]]),
            is_largest,
            is_paused: !is_largest && shared.waiters.contains_key(&self.id),
        })
    }

    fn check_space(&self, purpose: Use, bytes: usize, waker: Option<&Waker>) -> bool {
        let demand = Demand {
            purpose,
            bytes,
            is_urgent: false,
            reserves: false,
        };
        self.admit(demand, waker).is_some()
    }

    /// Applies the rules. If they refuse, `waker` is woken when that may have changed.
    fn admit(&self, demand: Demand, waker: Option<&Waker>) -> Option<Admitted> {
        let Demand { purpose, bytes, .. } = demand;
        let mut held = self.held.lock();
        let before = held[purpose as usize];
        let more = (before + bytes).saturating_sub(ALLOWANCE_BYTES).min(bytes);
        if before + bytes <= ALLOWANCE_BYTES {
            held[purpose as usize] += if demand.reserves { bytes } else { 0 };
            return Some(Admitted::Normally);
        }
        let (budget, shared) = (&self.budget, &mut *self.budget.shared.lock());
        let (largest, own) = (shared.largest(), drawn(&*held));
        let may_draw = purpose == Use::Decoded || !self.needs_login();
        let fits = match purpose {
            Use::Output if budget.guarantees_output(shared) => true,
            Use::Decoded if before <= ALLOWANCE_BYTES + bytes / NEGLIGIBLE_DIVISOR => {
                budget.admits_one_decoding(largest, own, more)
            }
            _ => budget.admits(largest, own, more),
        };
        let admitted = if may_draw && fits {
            Admitted::Normally
        } else if demand.is_urgent && !shared.is_overdrawn {
            shared.is_overdrawn = true;
            Admitted::AsOverdraft
        } else {
            budget.was_short.fetch_or(may_draw, Relaxed);
            shared.add_waiter(self.id, own, more, purpose, waker?);
            return None;
        };
        if demand.reserves {
            held[purpose as usize] += bytes;
            self.record(shared, purpose, own, own + more);
        }
        Some(admitted)
    }

    fn change(&self, purpose: Use, from: usize, to: usize) {
        let mut held = self.held.lock();
        let before = drawn(&*held);
        held[purpose as usize] = held[purpose as usize] - from + to;
        let after = drawn(&*held);
        if after != before {
            self.record(&mut self.budget.shared.lock(), purpose, before, after);
        }
    }

    fn record(&self, shared: &mut Shared, purpose: Use, before: usize, after: usize) {
        if purpose == Use::Output {
            shared.output = shared.output + after - before;
        }
        self.budget.record(shared, self.id, before, after);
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

    /// Waits until the account may hold more bytes, and counts them. Cancel-safe.
    pub async fn grow(&mut self, bytes: usize) {
        poll_fn(|context| self.poll_grow(bytes, false, Some(context.waker()))).await;
    }

    /// [`grow`](Self::grow) without waiting. False if the account may not hold them now.
    #[must_use]
    pub fn try_grow(&mut self, bytes: usize) -> bool {
        self.poll_grow(bytes, false, None).is_ready()
    }

    /// Frees what it counts beyond these bytes, once the size of a decoded value is known.
    pub fn shrink_to(&mut self, bytes: usize) {
        self.set(self.bytes.min(bytes));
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

    fn poll_grow(&mut self, bytes: usize, is_urgent: bool, waker: Option<&Waker>) -> Poll<()> {
        let demand = Demand {
            purpose: self.purpose,
            bytes,
            is_urgent,
            reserves: true,
        };
        let Some(admitted) = self.account.admit(demand, waker) else {
            return Poll::Pending;
        };
        self.bytes += bytes;
        self.is_overdraft |= matches!(admitted, Admitted::AsOverdraft);
        Poll::Ready(())
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.set(0);
        if self.is_overdraft {
            let mut shared = self.account.budget.shared.lock();
            shared.is_overdrawn = false;
            shared.wake_all();
        }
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

    #[test]
    fn an_account_that_waits_is_still_paused_when_the_shortage_is_read() {
        let budget = Budget::new(8 * MIB);
        let (largest, waiting) = (budget.open_account(), budget.open_account());
        let _held = [
            largest.charge(Use::Input, 16 * MIB),
            waiting.charge(Use::Input, MIB),
        ];
        assert!(
            waiting
                .wait_for_space(Use::Input, 6 * MIB)
                .now_or_never()
                .is_none()
        );
        assert!(budget.take_shortage());
        assert!(waiting.holding().unwrap().is_paused);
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
    fn threads_that_reserve_at_once_stay_within_the_budget() {
        let budget = Budget::new(8 * MIB);
        std::thread::scope(|threads| {
            for _ in 0..8 {
                threads.spawn(|| {
                    let account = budget.open_account();
                    for _ in 0..20_000 {
                        let _held = account.try_reserve(Use::Work, 6 * MIB);
                        assert!(budget.drawn.load(Relaxed) <= 6 * MIB);
                    }
                });
            }
        });
    }

    #[test]
    fn the_largest_account_and_an_urgent_request_each_decode_one_request() {
        let budget = Budget::new(8 * MIB);
        let (largest, other) = (budget.open_account(), budget.open_account());
        let _received = [
            largest.charge(Use::Work, 80 * MIB),
            other.charge(Use::Work, 8 * MIB),
        ];
        let decode = |account: &Arc<Account>, is_urgent| {
            let decoding = Decoding::bytes(100 * MIB).urgent(is_urgent);
            account.reserve_decoded(decoding).now_or_never()
        };
        assert!(decode(&other, false).is_none());
        let held = [decode(&largest, false).unwrap(), decode(&other, true).unwrap()];
        assert!(decode(&largest, false).is_none() && decode(&other, true).is_none());
        drop(held);
        assert!(decode(&other, true).is_some() && decode(&largest, false).is_some());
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
