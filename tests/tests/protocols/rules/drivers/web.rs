//! HTTP calls, server-sent events and the WebSocket.

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};

use super::{Body, Caller, Driver, Leases, Operation, Refused, number};
use crate::protocols::{Socket, text_frame_head};

/// The end of a JSON publish.
const AFTER_BODY: &str = "\"}";

fn head(caller: &Caller, request: &str, bytes: usize) -> String {
    let login = caller
        .authorization()
        .map(|value| format!("Authorization: {value}\r\n"));
    let login = login.unwrap_or_default();
    format!("{request} HTTP/1.1\r\nHost: localhost\r\n{login}Content-Length: {bytes}\r\n\r\n")
}

async fn send(socket: &mut Socket, caller: &Caller, request: &str, body: Value) -> Result<()> {
    let body = body.to_string();
    socket.send(head(caller, request, body.len()) + &body).await
}

/// Null if the body is a stream.
async fn response(socket: &mut Socket) -> Result<Value> {
    let (status, headers) = (socket.line().await?, socket.headers().await?);
    let length = headers
        .lines()
        .find_map(|line| line.strip_prefix("content-length: "));
    let body = socket.bytes(length.unwrap_or("0").parse()?).await?;
    let json = serde_json::from_slice(&body).unwrap_or_default();
    ensure!(status.as_str() < "HTTP/1.1 300", refusal(&json));
    Ok(json)
}

fn refusal(problem: &Value) -> Refused {
    let reason = match (problem["status"].as_u64(), problem["reason"].as_str()) {
        (Some(503), Some("NO_LEADER")) => "NO_LEADER",
        (_, Some("NO_LEADER") | None) => "a malformed problem",
        (_, Some(reason)) => reason,
    };
    Refused(format!("{reason} {}", problem["detail"]))
}

pub(crate) struct HttpCalls {
    socket: Socket,
    has_delivery: bool,
}

impl Leases for HttpCalls {
    async fn lease(&mut self, caller: &Caller, wait_ms: u64) -> Result<()> {
        let request = format!("POST /api/v1/queues/{}/lease", caller.queue);
        send(&mut self.socket, caller, &request, json!({ "wait_ms": wait_ms })).await
    }

    async fn leased(&mut self) -> Result<bool> {
        Ok(response(&mut self.socket).await?["deliveries"][0].is_object())
    }

    fn has_delivery(&mut self) -> &mut bool {
        &mut self.has_delivery
    }
}

impl Driver for HttpCalls {
    const PORTS: [&str; 2] = ["web"; 2];
    /// One request, and a head that never ends.
    const NOISE: [&[u8]; 2] = [b"GET /healthz HTTP/1.1\r\n\r\nGET / HTTP/1.1\r\nCookie: ", b"x"];

    async fn open(caller: &Caller, port: &str) -> Result<Self> {
        let socket = caller.connect(port).await?;
        Ok(Self {
            socket,
            has_delivery: false,
        })
    }

    async fn publish(&mut self, caller: &Caller, body: Body) -> Result<()> {
        let start = format!(r#"{{"queue":"{}","body":""#, caller.queue);
        let head = head(
            caller,
            "POST /api/v1/publish",
            start.len() + body.len() + AFTER_BODY.len(),
        );
        body.send_between(&mut self.socket, head + &start, AFTER_BODY)
            .await?;
        response(&mut self.socket).await.map(drop)
    }

    async fn consume(&mut self, caller: &Caller) -> Result<()> {
        self.start_polling(caller).await
    }

    async fn receive(&mut self, caller: &Caller) -> Result<()> {
        self.poll_until_delivery(caller).await
    }

    async fn manage(caller: &Caller, operation: Operation) -> Result<String> {
        let (queue, none, change) = (&caller.queue, json!({}), json!({ "dedup_max_ids": 7 }));
        let (method, path, body) = match operation {
            Operation::Browse => ("GET", format!("queues/{queue}/messages"), none),
            Operation::Purge => ("POST", format!("queues/{queue}/purge"), none),
            Operation::Change => ("PATCH", format!("queues/{queue}"), change),
            Operation::Delete => ("DELETE", format!("queues/{queue}"), none),
            Operation::BindTo(source) => (
                "POST",
                format!("exchanges/{source}/bind"),
                json!({ "queue": queue }),
            ),
            Operation::BindExchanges(source, to) => (
                "POST",
                format!("exchanges/{source}/bind"),
                json!({ "exchange": to }),
            ),
            Operation::ChangeExchange(name) => ("PATCH", format!("exchanges/{name}"), change),
            Operation::DeleteExchange(name) => ("DELETE", format!("exchanges/{name}"), none),
            Operation::ShowExchange(name) => ("GET", format!("exchanges/{name}"), none),
            Operation::ListExchanges => ("GET", "exchanges".to_owned(), none),
        };
        let mut socket = caller.connect("web").await?;
        send(&mut socket, caller, &format!("{method} /api/v1/{path}"), body).await?;
        Ok(response(&mut socket).await?.to_string())
    }
}

/// Server-sent events. It publishes through `/topics`, which [`HttpCalls`] does not cover.
pub(crate) struct Events(Socket);

impl Driver for Events {
    const PORTS: [&str; 2] = ["web"; 2];
    const NOISE: [&[u8]; 2] = [b"", b"GET /api/v1/queues/a/events HTTP/1.1\r\n\r\n"];

    async fn open(caller: &Caller, port: &str) -> Result<Self> {
        caller.connect(port).await.map(Self)
    }

    async fn publish(&mut self, caller: &Caller, body: Body) -> Result<()> {
        let head = head(caller, &format!("POST /topics/{}", caller.queue), body.len());
        body.send_between(&mut self.0, head, "").await?;
        response(&mut self.0).await.map(drop)
    }

    async fn consume(&mut self, caller: &Caller) -> Result<()> {
        let request = format!("GET /api/v1/queues/{}/events?prefetch=9", caller.queue);
        self.0.send(head(caller, &request, 0)).await?;
        response(&mut self.0).await.map(drop)
    }

    async fn receive(&mut self, _: &Caller) -> Result<()> {
        loop {
            let line = self.0.line().await?;
            ensure!(line != "0", "the stream has ended");
            if let Some(data) = line.strip_prefix("data: ") {
                let event: Value = serde_json::from_str(data)?;
                ensure!(event["token"].is_string(), refusal(&event));
                return Ok(());
            }
        }
    }
}

/// It logs in with a message, as a page does, and answers pings only while it waits for the node.
pub(crate) struct WebSocket(Socket);

impl WebSocket {
    async fn ask(&mut self, request: Value) -> Result<()> {
        self.ask_with_text(&request.to_string()).await
    }

    pub(crate) async fn ask_with_text(&mut self, text: &str) -> Result<()> {
        self.0
            .send([text_frame_head(text.len()), text.into()].concat())
            .await?;
        self.until("result").await
    }

    async fn until(&mut self, field: &str) -> Result<()> {
        loop {
            let opcode = number(&mut self.0, 1).await? & 0xf;
            let length = match number(&mut self.0, 1).await? {
                126 => number(&mut self.0, 2).await?,
                127 => number(&mut self.0, 8).await?,
                length => length,
            };
            let payload = self.0.bytes(length).await?;
            ensure!(opcode != 8, "closed with {}", payload.escape_ascii());
            if opcode == 9 {
                self.0
                    .send([&[0x8a], &text_frame_head(length)[1..], &payload].concat())
                    .await?;
                continue;
            }
            let message: Value = serde_json::from_slice(&payload).context("a message")?;
            ensure!(message["problem"].is_null(), refusal(&message["problem"]));
            if message.get(field).is_some() {
                return Ok(());
            }
        }
    }
}

impl Driver for WebSocket {
    const PORTS: [&str; 2] = ["web"; 2];
    /// The upgrade, then a ping and a request.
    const NOISE: [&[u8]; 2] = [
        b"GET /api/v1/ws HTTP/1.1\r\nHost: localhost\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\
          Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n",
        b"\x89\x80\0\0\0\0\x81\x82\0\0\0\0{}",
    ];

    async fn open(caller: &Caller, port: &str) -> Result<Self> {
        let mut websocket = Self(caller.connect(port).await?);
        websocket.0.send(Self::NOISE[0]).await?;
        response(&mut websocket.0).await?;
        if let Some(secret) = &caller.secret {
            websocket
                .ask(json!({ "op": "login", "user": caller.user, "password": secret }))
                .await?;
        }
        Ok(websocket)
    }

    async fn publish(&mut self, caller: &Caller, body: Body) -> Result<()> {
        let start = format!(r#"{{"op":"publish","queue":"{}","body":""#, caller.queue);
        let head = [
            text_frame_head(start.len() + body.len() + AFTER_BODY.len()),
            start.into(),
        ];
        body.send_between(&mut self.0, head.concat(), AFTER_BODY).await?;
        self.until("result").await
    }

    async fn consume(&mut self, caller: &Caller) -> Result<()> {
        self.ask(json!({ "op": "subscribe", "queue": caller.queue, "prefetch": 9 }))
            .await
    }

    async fn receive(&mut self, _: &Caller) -> Result<()> {
        self.until("delivery").await
    }

    async fn keep_alive(&mut self) {
        let _ = self.0.send(b"\x8a\x80\0\0\0\0").await;
    }
}
