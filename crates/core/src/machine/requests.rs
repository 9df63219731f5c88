//! Request deduplication: the stored outcomes of executed requests.
//!
//! A client numbers its requests, and sends with each the lowest number for which it still awaits a response. The
//! broker keeps the outcomes from that number on, so a request that is retried, after a timeout or through another
//! node, gets its original outcome. Each outcome is stored with the entry that executed the request, because that entry
//! holds the change. For a waiting lease request this is the entry of the Lease command, not the later one that answers
//! it.
//!
//! An unknown client is accepted as new only if it still awaits the response to its first request. Any other unknown
//! client has been evicted together with its outcomes: it is rejected and must continue under a new id. One case goes
//! undetected: a client that was silent for [`CLIENT_TTL`] and whose first requests are all unanswered. It must not
//! retry them.
//!
//! With placements, a client's requests go to several brokers, so it is normal that one does not know it. Such a broker
//! accepts an unknown client at any sequence, and remembers the last sequences of evicted clients to refuse their late
//! retries.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::ids::{ClientId, RequestId, Timestamp};
use crate::limits::{CLIENT_SWEEP, CLIENT_TTL, CLIENTS_MAX, EVICTED_CLIENTS_MAX, OUTCOMES_PER_CLIENT_MAX};
use crate::outcome::{Outcome, Rejection, Reply};
use crate::queue::invalid;

/// The windows of all clients.
#[derive(Debug, Default)]
pub(crate) struct Requests {
    clients: BTreeMap<ClientId, Arc<Client>>,
    /// Index: clients by their last use, the longest silent first.
    by_use: BTreeMap<u64, ClientId>,
    uses: u64,
    /// The last sequence of each client that was evicted lately, oldest first. Set once unknown clients are accepted.
    pub(crate) evicted: Option<VecDeque<(ClientId, u64)>>,
}

/// The window of one client; shared with snapshots, copied on write.
#[derive(Clone, Debug, Default)]
pub(crate) struct Client {
    pub(crate) head: ClientHead,
    /// In the order of their sequences, none below the floor. Most enter at the back, all leave at the front.
    pub(crate) outcomes: VecDeque<(u64, Executed)>,
}

/// A request that was executed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Executed {
    pub(crate) outcome: Outcome,
    /// Index of the entry that executed it. A later response changes neither this nor the time.
    pub(crate) index: u64,
    /// Cluster time of that entry.
    pub(crate) at: Timestamp,
}

/// What is persisted of a client besides its outcomes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ClientHead {
    /// Sequences below are forgotten.
    floor: u64,
    /// Higher for a client that was used later.
    last_use: u64,
    last_used_at: Timestamp,
}

/// What to do with a request.
pub(crate) enum Admission {
    /// Execute it and store the outcome.
    New,
    /// It is a retry of an executed request.
    Repeated(Executed),
    /// Reject it and store nothing.
    Refused(Rejection),
}

impl Requests {
    /// Looks up a request and marks its client as active. Also returns the waiting requests that clients have
    /// abandoned.
    pub(crate) fn admit(&mut self, id: RequestId, now: Timestamp) -> (Admission, Vec<(ClientId, u64)>) {
        let mut given_up = Vec::new();
        (self.look_up(id, now, &mut given_up), given_up)
    }

    fn look_up(&mut self, id: RequestId, now: Timestamp, given_up: &mut Vec<(ClientId, u64)>) -> Admission {
        if let Err(rejection) = check(id) {
            return Admission::Refused(rejection);
        }
        match self.clients.get(&id.client) {
            Some(client) if id.sequence < client.head.floor => {
                return Admission::Refused(Rejection::RequestForgotten);
            }
            Some(_) => {}
            None => {
                let Some(floor) = self.floor_of_unknown(id).filter(|floor| id.sequence >= *floor) else {
                    return Admission::Refused(Rejection::RequestForgotten);
                };
                if self.clients.len() >= CLIENTS_MAX {
                    given_up.extend(self.forget_longest_silent());
                }
                let mut client = Client::default();
                client.head.floor = floor;
                self.clients.insert(id.client, Arc::new(client));
            }
        }
        let client = self.touch(id.client, now);
        client.raise_floor(id.oldest_unanswered, |sequence| {
            given_up.push((id.client, sequence));
        });
        if let Ok(at) = client.find(id.sequence) {
            return Admission::Repeated(client.outcomes[at].1.clone());
        }
        if client.outcomes.len() >= OUTCOMES_PER_CLIENT_MAX {
            return Admission::Refused(Rejection::LimitExceeded(format!(
                "the client has {OUTCOMES_PER_CLIENT_MAX} requests of which it does not say that it knows the answer"
            )));
        }
        Admission::New
    }

    /// The lowest sequence of an unknown client that cannot have been executed here, if any.
    fn floor_of_unknown(&self, id: RequestId) -> Option<u64> {
        match &self.evicted {
            None => (id.oldest_unanswered <= 1).then_some(0),
            Some(evicted) => {
                let last = evicted.iter().rev().find(|(client, _)| *client == id.client);
                last.map_or(Some(0), |(_, sequence)| sequence.checked_add(1))
            }
        }
    }

    pub(crate) fn accept_unknown_clients(&mut self) {
        self.evicted.get_or_insert_default();
    }

    /// Of a request that was admitted as new.
    pub(crate) fn remember(&mut self, id: RequestId, executed: Executed) {
        let client = self
            .clients
            .get_mut(&id.client)
            .expect("a request was admitted, so its client is known");
        Arc::make_mut(client).remember(id.sequence, executed);
    }

    /// Replaces the outcome of a waiting request with its response.
    pub(crate) fn replace(&mut self, client: ClientId, sequence: u64, outcome: Outcome) {
        let Some(client) = self.clients.get_mut(&client) else {
            return;
        };
        if let Ok(at) = client.find(sequence) {
            Arc::make_mut(client).outcomes[at].1.outcome = outcome;
        }
    }

    /// When the least recently active client is evicted. Rounded up, so that an idle cluster evicts many clients per
    /// entry.
    pub(crate) fn next_deadline(&self) -> Option<Timestamp> {
        let (_, id) = self.by_use.first_key_value()?;
        let silent = self.clients[id].head.last_used_at.after(CLIENT_TTL);
        Some(silent.rounded_up(CLIENT_SWEEP))
    }

    /// Evicts the least recently active client, and returns its waiting requests.
    pub(crate) fn forget_longest_silent(&mut self) -> Vec<(ClientId, u64)> {
        let Some((_, id)) = self.by_use.pop_first() else {
            return Vec::new();
        };
        let client = self
            .clients
            .remove(&id)
            .expect("every client in the order of use is known");
        if let Some(evicted) = &mut self.evicted {
            if evicted.len() == EVICTED_CLIENTS_MAX {
                evicted.pop_front();
            }
            let last = client.outcomes.back().map(|(sequence, _)| *sequence);
            evicted.push_back((id, last.unwrap_or(client.head.floor.saturating_sub(1))));
        }
        client.waiting().map(|sequence| (id, sequence)).collect()
    }

    /// Whether a request of a known client was executed, or is too old to tell.
    pub(crate) fn knows(&self, id: RequestId) -> bool {
        let client = self.clients.get(&id.client);
        client.is_some_and(|client| id.sequence < client.head.floor || client.find(id.sequence).is_ok())
    }

    /// The remembered requests of this client and of later ones, in order.
    pub(crate) fn executed_from(&self, first: ClientId) -> impl Iterator<Item = (RequestId, &Outcome)> {
        self.clients.range(first..).flat_map(|(id, client)| {
            client.outcomes.iter().map(|(sequence, executed)| {
                let id = RequestId {
                    client: *id,
                    sequence: *sequence,
                    oldest_unanswered: client.head.floor.max(1),
                };
                (id, &executed.outcome)
            })
        })
    }

    pub(crate) fn clients(&self) -> &BTreeMap<ClientId, Arc<Client>> {
        &self.clients
    }

    /// The counter of uses, for snapshots.
    pub(crate) fn uses(&self) -> u64 {
        self.uses
    }

    pub(crate) fn restore(&mut self, uses: u64, clients: BTreeMap<ClientId, Arc<Client>>) {
        self.by_use = clients
            .iter()
            .map(|(id, client)| (client.head.last_use, *id))
            .collect();
        (self.clients, self.uses) = (clients, uses);
    }

    /// Whether the LRU index agrees with the clients.
    pub(crate) fn is_consistent(&self) -> bool {
        self.by_use.len() == self.clients.len()
            && self.clients.iter().all(|(id, client)| {
                client.head.last_use <= self.uses && self.by_use.get(&client.head.last_use) == Some(id)
            })
    }

    fn touch(&mut self, id: ClientId, now: Timestamp) -> &mut Client {
        let client = Arc::make_mut(self.clients.get_mut(&id).expect("the caller saw or inserted it"));
        // The requests of a client come in runs.
        if self.by_use.last_key_value().is_none_or(|(_, last)| *last != id) {
            self.uses += 1;
            self.by_use.remove(&client.head.last_use);
            self.by_use.insert(self.uses, id);
            client.head.last_use = self.uses;
        }
        client.head.last_used_at = now;
        client
    }
}

impl Client {
    /// Where the outcome of a request is, or would be.
    fn find(&self, sequence: u64) -> Result<usize, usize> {
        match self.outcomes.back() {
            Some((last, _)) if *last < sequence => Err(self.outcomes.len()),
            _ => self.outcomes.binary_search_by_key(&sequence, |(known, _)| *known),
        }
    }

    /// False if the request has an outcome already, which stays.
    pub(crate) fn remember(&mut self, sequence: u64, executed: Executed) -> bool {
        let Err(at) = self.find(sequence) else {
            return false;
        };
        self.outcomes.insert(at, (sequence, executed));
        true
    }

    fn raise_floor(&mut self, floor: u64, mut given_up: impl FnMut(u64)) {
        if floor <= self.head.floor {
            return;
        }
        self.head.floor = floor;
        // Keep capacity for a window like the current one, but not for an old burst.
        self.outcomes
            .shrink_to(4 * self.outcomes.len().next_power_of_two());
        let below = self
            .outcomes
            .iter()
            .take_while(|(sequence, _)| *sequence < floor)
            .count();
        for (sequence, executed) in self.outcomes.drain(..below) {
            if matches!(executed.outcome, Ok(Reply::Waiting)) {
                given_up(sequence);
            }
        }
    }

    /// Sequences of the requests that wait.
    pub(crate) fn waiting(&self) -> impl Iterator<Item = u64> {
        let waiting = self
            .outcomes
            .iter()
            .filter(|(_, executed)| executed.outcome == Ok(Reply::Waiting));
        waiting.map(|(sequence, _)| *sequence)
    }

    /// No outcome is below the floor, none too many.
    pub(crate) fn is_bounded(&self) -> bool {
        self.outcomes
            .iter()
            .all(|(sequence, _)| *sequence >= self.head.floor)
            && self.outcomes.len() <= OUTCOMES_PER_CLIENT_MAX
    }

    /// Nothing was executed after that entry.
    pub(crate) fn is_no_later_than(&self, index: u64, at: Timestamp) -> bool {
        let mut executed = self.outcomes.iter();
        executed.all(|(_, executed)| executed.index <= index && executed.at <= at)
    }
}

fn check(id: RequestId) -> Result<(), Rejection> {
    let RequestId {
        client,
        sequence,
        oldest_unanswered,
    } = id;
    if client.0 == 0 {
        return Err(invalid(
            "request_id.client",
            "a random number, never zero".to_owned(),
        ));
    }
    if sequence == 0 {
        return Err(invalid("request_id.sequence", "counts from 1".to_owned()));
    }
    if oldest_unanswered == 0 || oldest_unanswered > sequence {
        let problem = format!("1 to the sequence of the request ({sequence}), not {oldest_unanswered}");
        return Err(invalid("request_id.oldest_unanswered", problem));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    fn id(client: u64, sequence: u64, oldest_unanswered: u64) -> RequestId {
        RequestId {
            client: ClientId(client),
            sequence,
            oldest_unanswered,
        }
    }

    fn executed(outcome: Outcome) -> Executed {
        Executed {
            outcome,
            index: 5,
            at: Timestamp(50),
        }
    }

    /// Admits a request, and remembers it as done if it is new.
    fn ask(requests: &mut Requests, id: RequestId) -> Result<&'static str, Rejection> {
        match requests.admit(id, Timestamp(0)).0 {
            Admission::New => {
                requests.remember(id, executed(Ok(Reply::Done)));
                Ok("new")
            }
            Admission::Repeated(_) => Ok("repeated"),
            Admission::Refused(rejection) => Err(rejection),
        }
    }

    #[test]
    fn a_client_that_never_says_what_it_knows_is_stopped() {
        let mut requests = Requests::default();
        let max = OUTCOMES_PER_CLIENT_MAX as u64;
        for sequence in 1..=max {
            assert_eq!(ask(&mut requests, id(7, sequence, 1)), Ok("new"));
        }
        assert_matches!(
            ask(&mut requests, id(7, max + 1, 1)),
            Err(Rejection::LimitExceeded(_))
        );
        // What it asked before is still known, and others are not concerned.
        assert_eq!(ask(&mut requests, id(7, 1, 1)), Ok("repeated"));
        assert_eq!(ask(&mut requests, id(8, 1, 1)), Ok("new"));
        // It goes on where it says what it knows.
        assert_eq!(ask(&mut requests, id(7, max + 1, 2)), Ok("new"));
        assert_eq!(ask(&mut requests, id(7, 1, 1)), Err(Rejection::RequestForgotten));
        assert!(requests.is_consistent());
    }

    #[test]
    fn one_client_too_many_evicts_the_longest_silent() {
        let mut requests = Requests::default();
        for client in 1..=CLIENTS_MAX as u64 {
            assert_eq!(ask(&mut requests, id(client, 1, 1)), Ok("new"));
        }
        assert_eq!(ask(&mut requests, id(1, 2, 2)), Ok("new"));
        assert_eq!(ask(&mut requests, id(u64::MAX, 1, 1)), Ok("new"));
        assert_eq!(requests.clients().len(), CLIENTS_MAX);
        assert_eq!(ask(&mut requests, id(2, 2, 2)), Err(Rejection::RequestForgotten));
        assert_eq!(ask(&mut requests, id(1, 3, 3)), Ok("new"));
        assert!(requests.is_consistent());
    }

    #[test]
    fn requests_that_overtake_each_other_are_each_done_once() {
        let mut requests = Requests::default();
        for answer in ["new", "repeated"] {
            for sequence in [4, 1, 6, 3, 2] {
                assert_eq!(ask(&mut requests, id(7, sequence, 1)), Ok(answer));
            }
        }
        assert_eq!(ask(&mut requests, id(7, 5, 4)), Ok("new"));
        assert_eq!(ask(&mut requests, id(7, 4, 1)), Ok("repeated"));
        assert_eq!(ask(&mut requests, id(7, 3, 1)), Err(Rejection::RequestForgotten));
        assert!(requests.clients()[&ClientId(7)].is_bounded());
    }

    #[test]
    fn giving_up_a_wait_is_told() {
        let mut requests = Requests::default();
        requests.admit(id(7, 1, 1), Timestamp(0));
        requests.remember(id(7, 1, 1), executed(Ok(Reply::Waiting)));
        assert_eq!(requests.admit(id(7, 2, 1), Timestamp(0)).1, []);
        assert_eq!(requests.admit(id(7, 3, 2), Timestamp(0)).1, [(ClientId(7), 1)]);
    }

    #[test]
    fn an_answer_that_comes_later_does_not_move_its_request() {
        let mut requests = Requests::default();
        requests.admit(id(7, 1, 1), Timestamp(0));
        requests.remember(id(7, 1, 1), executed(Ok(Reply::Waiting)));
        requests.replace(ClientId(7), 1, Ok(Reply::Leased(Vec::new())));
        let Admission::Repeated(again) = requests.admit(id(7, 1, 1), Timestamp(90)).0 else {
            panic!("it is remembered");
        };
        assert_eq!(again, executed(Ok(Reply::Leased(Vec::new()))));
    }
}
