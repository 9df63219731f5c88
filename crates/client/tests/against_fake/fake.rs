//! A scripted fake broker.
//!
//! Unary publishes follow a script of [`Step`]s and are then applied. Streams are passed to the test, which
//! plays the broker's side. Other calls are recorded and get the responses that the test has prepared.

mod proxy;
mod service;

use std::any::Any;
use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate_client::{Builder, Client};
use quorate_proto::v1;
use quorate_proto::v1::broker_server::BrokerServer;
use quorate_proto::v1::cluster_server::ClusterServer;
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::{Code, Request, Response, Status, Streaming};

pub(crate) use self::proxy::Proxy;

/// State shared by the nodes of one fake cluster.
#[derive(Clone, Default)]
pub(crate) struct Replicated(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    /// Bodies in the order of their commit.
    log: Vec<String>,
    outcomes: BTreeMap<(u64, u64), v1::PublishResponse>,
}

impl Replicated {
    /// Applies a publish once, and returns the original response to a retry.
    pub(crate) fn publish(&self, request: &v1::PublishRequest) -> v1::PublishResponse {
        let mut state = self.0.lock().unwrap();
        let id = request.request_id.unwrap();
        if let Some(outcome) = state.outcomes.get(&(id.client, id.sequence)) {
            return outcome.clone();
        }
        let mut answer = v1::PublishResponse::default();
        for message in &request.messages {
            answer.message_ids.push(format!("{}-0", state.log.len()));
            state.log.push(String::from_utf8(message.body.to_vec()).unwrap());
        }
        state.outcomes.insert((id.client, id.sequence), answer.clone());
        answer
    }

    pub(crate) fn log(&self) -> Vec<String> {
        self.0.lock().unwrap().log.clone()
    }
}

/// How a node handles the next unary publish.
pub(crate) enum Step {
    /// Answers this.
    Answer(v1::PublishResponse),
    /// Answers an error.
    Fail(v1::ErrorDetail),
    /// Applies the publish, then fails the call instead of responding.
    LoseAnswer,
    /// Never responds.
    Hang,
}

/// The prepared result of the next call with this response type.
enum Prepared<A> {
    Answer(A),
    Fail(v1::ErrorDetail),
    LoseAnswer,
}

type Answer<T> = Result<Response<T>, Status>;

#[derive(Clone)]
pub(crate) struct Node {
    pub(crate) address: String,
    pub(crate) replicated: Replicated,
    inner: Arc<Inner>,
}

struct Inner {
    role: Mutex<Role>,
    script: Mutex<VecDeque<Step>>,
    seen: Mutex<Vec<v1::RequestId>>,
    settled: Mutex<Vec<v1::SettleRequest>>,
    heard: Mutex<Vec<Box<dyn Any + Send>>>,
    prepared: Mutex<Vec<Box<dyn Any + Send>>>,
    publish_streams: mpsc::UnboundedSender<PublishStream>,
    consume_streams: mpsc::UnboundedSender<ConsumeStream>,
}

#[derive(Clone)]
struct Role {
    leads: bool,
    term: u64,
    leader: Option<String>,
    members: Vec<String>,
    status_delay: Duration,
}

/// The broker's end of a publisher's stream.
pub(crate) struct PublishStream {
    pub(crate) requests: Streaming<v1::PublishStreamRequest>,
    pub(crate) answers: mpsc::Sender<Result<v1::PublishStreamResponse, Status>>,
}

/// The broker's end of a consumer's stream.
pub(crate) struct ConsumeStream {
    pub(crate) requests: Streaming<v1::ConsumeRequest>,
    pub(crate) answers: mpsc::Sender<Result<v1::ConsumeResponse, Status>>,
}

/// A node, and the streams that are opened on it.
pub(crate) struct Started {
    pub(crate) node: Node,
    pub(crate) publish_streams: mpsc::UnboundedReceiver<PublishStream>,
    pub(crate) consume_streams: mpsc::UnboundedReceiver<ConsumeStream>,
}

impl Node {
    /// A node that leads in term 1 until told otherwise.
    pub(crate) async fn start(replicated: &Replicated) -> Started {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let (publish_sender, publish_streams) = mpsc::unbounded_channel();
        let (consume_sender, consume_streams) = mpsc::unbounded_channel();
        let node = Node {
            address,
            replicated: replicated.clone(),
            inner: Arc::new(Inner {
                role: Mutex::new(Role {
                    leads: true,
                    term: 1,
                    leader: None,
                    members: Vec::new(),
                    status_delay: Duration::ZERO,
                }),
                script: Mutex::default(),
                seen: Mutex::default(),
                settled: Mutex::default(),
                heard: Mutex::default(),
                prepared: Mutex::default(),
                publish_streams: publish_sender,
                consume_streams: consume_sender,
            }),
        };
        let server = tonic::transport::Server::builder()
            .add_service(BrokerServer::new(node.clone()))
            .add_service(ClusterServer::new(node.clone()))
            .serve_with_incoming(TcpListenerStream::new(listener));
        tokio::spawn(server);
        Started {
            node,
            publish_streams,
            consume_streams,
        }
    }

    /// Its node id: the port where it listens.
    pub(crate) fn id(&self) -> u64 {
        self.address.rsplit_once(':').unwrap().1.parse().unwrap()
    }

    pub(crate) fn lead(&self, term: u64) {
        let mut role = self.inner.role.lock().unwrap();
        (role.leads, role.term) = (true, term);
    }

    pub(crate) fn follow(&self, leader: Option<&str>) {
        let mut role = self.inner.role.lock().unwrap();
        (role.leads, role.leader) = (false, leader.map(str::to_owned));
    }

    /// Sets the members that this node reports in its status.
    pub(crate) fn knows(&self, members: &[&str]) {
        self.inner.role.lock().unwrap().members = members.iter().map(|&member| member.to_owned()).collect();
    }

    /// Makes this node take this long to answer a status request.
    pub(crate) fn delay_status(&self, delay: Duration) {
        self.inner.role.lock().unwrap().status_delay = delay;
    }

    pub(crate) fn script(&self, steps: impl IntoIterator<Item = Step>) {
        self.inner.script.lock().unwrap().extend(steps);
    }

    /// Request ids of the unary publishes that reached this node.
    pub(crate) fn seen(&self) -> Vec<v1::RequestId> {
        self.inner.seen.lock().unwrap().clone()
    }

    /// Unary settles that reached this node.
    pub(crate) fn settled(&self) -> Vec<v1::SettleRequest> {
        self.inner.settled.lock().unwrap().clone()
    }

    /// Prepares the answer to the next call that has this type of answer.
    pub(crate) fn will_answer<A: Any + Send>(&self, answer: A) {
        self.prepare(Prepared::Answer(answer));
    }

    /// Prepares an error for the next call that has this type of answer.
    pub(crate) fn will_refuse<A: Any + Send>(&self, detail: v1::ErrorDetail) {
        self.prepare(Prepared::<A>::Fail(detail));
    }

    /// Interrupts the next call with this response type.
    pub(crate) fn will_break_off<A: Any + Send>(&self) {
        self.prepare(Prepared::<A>::LoseAnswer);
    }

    fn prepare<A: Any + Send>(&self, prepared: Prepared<A>) {
        self.inner.prepared.lock().unwrap().push(Box::new(prepared));
    }

    /// The recorded calls of this type. Only calls that take prepared responses are recorded.
    pub(crate) fn heard<Q: Any + Clone>(&self) -> Vec<Q> {
        let heard = self.inner.heard.lock().unwrap();
        heard
            .iter()
            .filter_map(|request| request.downcast_ref::<Q>().cloned())
            .collect()
    }

    /// Records a call and returns its prepared response, or an empty one.
    fn reply<Q: Any + Send, A: Any + Default>(&self, request: Request<Q>) -> Answer<A> {
        self.inner
            .heard
            .lock()
            .unwrap()
            .push(Box::new(request.into_inner()));
        let mut prepared = self.inner.prepared.lock().unwrap();
        let Some(place) = prepared.iter().position(|prepared| prepared.is::<Prepared<A>>()) else {
            return Ok(Response::new(A::default()));
        };
        match *prepared.remove(place).downcast().unwrap() {
            Prepared::Answer(answer) => Ok(Response::new(answer)),
            Prepared::Fail(detail) => Err(status(detail)),
            Prepared::LoseAnswer => Err(Status::unavailable("broken off")),
        }
    }

    fn check_leads(&self) -> Result<(), Status> {
        let role = self.inner.role.lock().unwrap().clone();
        if role.leads {
            return Ok(());
        }
        Err(status(not_leader(role.leader.as_deref())))
    }
}

pub(crate) fn detail(reason: v1::Reason) -> v1::ErrorDetail {
    v1::ErrorDetail {
        reason: reason.into(),
        message: reason.as_str_name().to_owned(),
        ..Default::default()
    }
}

pub(crate) fn not_leader(leader: Option<&str>) -> v1::ErrorDetail {
    let reason = if leader.is_some() {
        v1::Reason::NotLeader
    } else {
        v1::Reason::NoLeader
    };
    v1::ErrorDetail {
        retryable: true,
        leader: leader.map(|address| v1::NodeAddress {
            node_id: 0,
            client_address: address.to_owned(),
        }),
        ..detail(reason)
    }
}

/// An error as the broker puts it on the wire.
pub(crate) fn status(detail: v1::ErrorDetail) -> Status {
    detail.to_status(Code::FailedPrecondition)
}

/// A client builder for these nodes. It repeats no attempt when the test stalls, so a test can count requests.
pub(crate) fn builder(addresses: &[&str]) -> Builder {
    const TIMEOUT: Duration = Duration::from_secs(10);
    Client::builder()
        .endpoints(addresses.iter().copied())
        .timeout(TIMEOUT)
        .attempt_timeout(TIMEOUT)
        .probe_timeout(TIMEOUT)
        .keepalive(TIMEOUT, TIMEOUT)
}

/// A client builder that soon gives up on a node that does not answer.
pub(crate) fn impatient(addresses: &[&str]) -> Builder {
    builder(addresses)
        .attempt_timeout(Duration::from_millis(300))
        .probe_timeout(Duration::from_millis(300))
        .keepalive(Duration::from_millis(150), Duration::from_millis(250))
}

pub(crate) fn client(addresses: &[&str]) -> Client {
    builder(addresses).connect_lazy().unwrap()
}

/// An address with no listener.
pub(crate) async fn nobody() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    listener.local_addr().unwrap().to_string()
}

/// The lease number `fence`, with token `t<fence>`.
pub(crate) fn delivery(fence: u64) -> v1::Delivery {
    v1::Delivery {
        message_id: format!("m{fence}"),
        token: format!("t{fence}"),
        queue: "jobs".to_owned(),
        fence,
        attempt: 1,
        ..Default::default()
    }
}
