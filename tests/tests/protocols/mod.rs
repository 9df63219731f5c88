//! HTTP, the line protocol, Redis and ZeroMQ against real nodes. `tests/interop` runs their usual clients.

mod access;
mod browsers;
#[cfg(target_os = "linux")]
mod budgets;
mod connections;
mod crossing;
mod definitions;
mod first_step;
mod http;
mod http_input;
mod http_issuers;
mod http_publish;
mod line;
mod listings;
mod management;
mod misuse;
mod monitoring;
mod moves;
mod placements;
mod policies;
mod rabbitmq_metrics;
mod redis;
mod released_json;
mod rules;
mod schedules;
mod streams;
mod websocket;
mod without_replica;

use anyhow::{Context, Result, ensure};
use futures_util::{SinkExt as _, StreamExt as _};
use quorate_test_cluster::{Builder, Cluster, free_port};
use serde_json::Value;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_tungstenite::WebSocketStream;

use crate::amqp::{AmqpCluster, PATIENCE};

const PORTS: [&str; 5] = ["web", "line", "redis", "zmq-in", "zmq-out"];

/// Nodes that serve every protocol.
struct Nodes {
    amqp: AmqpCluster,
    ports: Vec<[u16; PORTS.len()]>,
}

struct Socket(BufReader<TcpStream>);

struct WebSocket(WebSocketStream<TcpStream>);

struct Response {
    status: u16,
    /// In lower case.
    head: String,
    json: Value,
}

impl Nodes {
    async fn start(count: usize) -> Result<Self> {
        Self::of(Cluster::builder(count), count).await
    }

    async fn of(mut builder: Builder, count: usize) -> Result<Self> {
        let mut ports = vec![[0; PORTS.len()]; count];
        for (node, ports) in ports.iter_mut().enumerate() {
            for (name, port) in PORTS.iter().zip(ports) {
                *port = free_port()?;
                builder = builder.setting_of(node, &format!("{name}-port"), port.to_string());
            }
        }
        let nodes = Self {
            amqp: AmqpCluster::of(builder, count).await?,
            ports,
        };
        // A ready node may not have announced itself yet. It then accepts no connection once the majority is gone.
        for node in 0..count {
            let connect = async || nodes.websocket(node).await.ok();
            let mut websocket = nodes.cluster().wait_until("a first connection", connect).await?.0;
            websocket.close(None).await?;
            timeout(PATIENCE, websocket.count()).await?;
        }
        Ok(nodes)
    }

    /// Starts a node that waits for `cluster add`, and returns its number.
    async fn start_spare(&mut self) -> Result<usize> {
        let (node, mut ports) = (self.ports.len(), [0; PORTS.len()]);
        let cluster = &mut self.amqp.nodes;
        for (name, port) in PORTS.iter().zip(&mut ports) {
            *port = free_port()?;
            cluster.set_setting(node, &format!("{name}-port"), port.to_string());
        }
        self.ports.push(ports);
        self.amqp.ports.push(free_port()?);
        cluster.set_setting(node, "amqp-port", self.amqp.ports[node].to_string());
        cluster.start_spare().await
    }

    fn cluster(&self) -> &Cluster {
        &self.amqp.nodes
    }

    /// The port of the flag `--NAME-port`.
    fn port(&self, node: usize, name: &str) -> u16 {
        match name {
            "client" => self.cluster().ports(node).client,
            "http" => self.cluster().ports(node).http,
            "amqp" => self.amqp.ports[node],
            _ => {
                self.ports[node][PORTS
                    .iter()
                    .position(|port| *port == name)
                    .expect("a port's name")]
            }
        }
    }

    async fn connect(&self, node: usize, port: &str) -> Result<Socket> {
        Ok(Socket(BufReader::new(
            TcpStream::connect(("127.0.0.1", self.port(node, port))).await?,
        )))
    }

    /// `request` is a method and a path, and may go on with lines of headers.
    async fn http(&self, node: usize, request: &str, body: impl AsRef<[u8]>) -> Result<Response> {
        let (line, headers) = request
            .split_once('\n')
            .map_or((request, String::new()), |(line, headers)| {
                (line, headers.replace('\n', "\r\n") + "\r\n")
            });
        let host = if headers.contains("Host:") {
            ""
        } else {
            "Host: localhost\r\n"
        };
        let mut socket = self.connect(node, "web").await?;
        let head = format!(
            "{line} HTTP/1.1\r\n{host}{headers}Connection: close\r\nContent-Length: {}\r\n\r\n",
            body.as_ref().len()
        );
        socket.send([head.as_bytes(), body.as_ref()].concat()).await?;
        let answer = socket.rest().await?;
        let (head, body) = answer.split_once("\r\n\r\n").context("no answer")?;
        Ok(Response {
            status: head[9..12].parse()?,
            head: head.to_lowercase(),
            json: serde_json::from_str(body).unwrap_or_default(),
        })
    }

    async fn websocket(&self, node: usize) -> Result<WebSocket> {
        let socket = self.connect(node, "web").await?.0.into_inner();
        Ok(WebSocket(
            tokio_tungstenite::client_async("ws://localhost/api/v1/ws", socket)
                .await?
                .0,
        ))
    }

    /// A ZeroMQ socket of the type `PUB` or `SUB`. A `SUB` is subscribed to everything when this returns.
    async fn zeromq(&self, node: usize, kind: &str) -> Result<Socket> {
        let mut socket = self
            .connect(node, if kind == "PUB" { "zmq-in" } else { "zmq-out" })
            .await?;
        let greeting = [&b"\xff\0\0\0\0\0\0\0\0\x7f\x03\0NULL"[..], &[0; 48]].concat();
        let ready = [b"\x04\x19\x05READY\x0bSocket-Type\0\0\0\x03", kind.as_bytes()].concat();
        let (subscribe_to_all, ping) = (&b"\0\x01\x01"[..], &b"\x04\x07\x04PING\0\0"[..]);
        let (sent, received) = if kind == "PUB" {
            (&[][..], subscribe_to_all)
        } else {
            (subscribe_to_all, &[][..])
        };
        socket.send([&greeting, &ready, sent, ping].concat()).await?;
        socket.bytes(greeting.len() + ready.len()).await?;
        socket.expect([received, b"\x04\x05\x04PONG"].concat()).await?;
        Ok(socket)
    }
}

impl Socket {
    async fn send(&mut self, bytes: impl AsRef<[u8]>) -> Result<()> {
        Ok(self.0.write_all(bytes.as_ref()).await?)
    }

    async fn bytes(&mut self, count: usize) -> Result<Vec<u8>> {
        let mut bytes = vec![0; count];
        timeout(PATIENCE, self.0.read_exact(&mut bytes)).await??;
        Ok(bytes)
    }

    async fn line(&mut self) -> Result<String> {
        let mut line = String::new();
        ensure!(
            timeout(PATIENCE, self.0.read_line(&mut line)).await?? > 0,
            "the connection was closed"
        );
        Ok(line.trim_end().to_owned())
    }

    /// The header lines of an HTTP response, in lower case.
    async fn headers(&mut self) -> Result<String> {
        Ok(self.paragraph().await?.to_lowercase())
    }

    /// The lines up to an empty one.
    async fn paragraph(&mut self) -> Result<String> {
        let mut lines = String::new();
        while !lines.ends_with("\n\n") {
            lines += &(self.line().await? + "\n");
        }
        Ok(lines)
    }

    /// The next server-sent event.
    async fn event(&mut self) -> Result<Value> {
        loop {
            if let Some(data) = self.line().await?.strip_prefix("data: ") {
                return Ok(serde_json::from_str(data)?);
            }
        }
    }

    /// Until the node closes the connection.
    async fn rest(&mut self) -> Result<String> {
        let mut bytes = Vec::new();
        timeout(PATIENCE, self.0.read_to_end(&mut bytes)).await??;
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    }

    async fn expect(&mut self, expected: impl AsRef<[u8]>) -> Result<()> {
        let expected = expected.as_ref();
        let bytes = self
            .bytes(expected.len())
            .await
            .with_context(|| format!("expected {}", expected.escape_ascii()))?;
        ensure!(
            bytes == expected,
            "expected {}, got {}",
            expected.escape_ascii(),
            bytes.escape_ascii()
        );
        Ok(())
    }

    /// Sends a request, and checks how the next line begins.
    async fn ask(&mut self, request: &str, start: &str) -> Result<()> {
        self.send(format!("{request}\r\n")).await?;
        let line = self.line().await?;
        ensure!(line.starts_with(start), "{request}: expected {start}, got {line}");
        Ok(())
    }
}

impl WebSocket {
    async fn ask(&mut self, request: Value) -> Result<Value> {
        self.0.send(request.to_string().into()).await?;
        self.next().await
    }

    async fn next(&mut self) -> Result<Value> {
        loop {
            let message = timeout(PATIENCE, self.0.next())
                .await?
                .context("it was closed")??;
            if message.is_text() {
                return Ok(serde_json::from_slice(&message.into_data())?);
            }
        }
    }
}

/// The start of a client's WebSocket text frame. Its mask is zero, so the text follows unchanged.
fn text_frame_head(bytes: usize) -> Vec<u8> {
    let length = match u16::try_from(bytes) {
        Ok(short @ ..126) => vec![0x80 | short as u8],
        Ok(medium) => [&[0xfe][..], &medium.to_be_bytes()].concat(),
        Err(_) => [&[0xff][..], &(bytes as u64).to_be_bytes()].concat(),
    };
    [&[0x81][..], &length, &[0; 4]].concat()
}

/// A command, or a push in RESP2.
fn resp(parts: &[&[u8]]) -> Vec<u8> {
    let bulks = parts
        .iter()
        .flat_map(|part| [format!("${}\r\n", part.len()).as_bytes(), part, b"\r\n"].concat());
    format!("*{}\r\n", parts.len()).bytes().chain(bulks).collect()
}

async fn subscribe(socket: &mut Socket, channel: &str) -> Result<()> {
    socket.send(format!("SUBSCRIBE {channel}\r\n")).await?;
    socket
        .expect(format!(
            "*3\r\n$9\r\nsubscribe\r\n${}\r\n{channel}\r\n:1\r\n",
            channel.len()
        ))
        .await
}
