//! What a web page can make its visitor's browser send to each port, and requests that have come through a proxy.

use anyhow::Result;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use quorate_client::Role;
use quorate_test_cluster::{Cluster, free_port};
use serde_json::json;
use tokio::io::BufReader;
use tokio::net::TcpStream;
use tonic::codegen::{Service as _, http};
use tonic::transport::Endpoint;

use super::{Nodes, Socket};

const BROWSER: &str = "User-Agent: Mozilla/5.0\nAccept-Language: en";

/// The further headers of a `GET` that a foreign page has caused.
const FOREIGN: [&str; 10] = [
    "Sec-Fetch-Site: cross-site\nSec-Fetch-Mode: no-cors\nSec-Fetch-Dest: image\nReferer: http://page.example/",
    "Sec-Fetch-Site: cross-site\nSec-Fetch-Mode: navigate\nSec-Fetch-Dest: document\nSec-Fetch-User: ?1",
    "Sec-Fetch-Site: same-site\nSec-Fetch-Mode: navigate\nSec-Fetch-Dest: iframe\nReferer: http://localhost:3000/",
    // The same host with another scheme.
    "Sec-Fetch-Site: cross-site\nReferer: https://localhost/",
    "Sec-Fetch-Site: cross-site\nOrigin: https://localhost",
    // Over plain HTTP to another machine.
    "Referer: http://page.example/",
    "Referer: http://localhost:3000/",
    "Origin: null",
    "Accept: image/*",
    // Android's WebView adds this to every request.
    "X-Requested-With: com.example.app",
];

const TRUSTED: [&str; 5] = [
    "Sec-Fetch-Site: same-origin",
    "Referer: http://localhost/",
    "X-Requested-With: dashboard",
    "Sec-Fetch-Site: cross-site\nOrigin: https://app.example",
    "Sec-Fetch-Site: cross-site\nReferer: https://app.example/",
];

/// A node, and the port and the path of each kind of data that it serves.
async fn start() -> Result<(Nodes, [(u16, &'static str); 6])> {
    let metrics = free_port()?;
    let builder = Cluster::builder(1)
        .setting("web-origin", "https://app.example")
        .setting("rabbitmq-metrics-port", metrics.to_string());
    let nodes = Nodes::of(builder, 1).await?;
    let web = nodes.port(0, "web");
    let paths = [
        (web, "/api/v1/queues"),
        (web, "/api/queues"),
        (web, "/dashboard/nodes.json"),
        (nodes.port(0, "http"), "/metrics"),
        (metrics, "/metrics"),
        (metrics, "/metrics/per-object"),
    ];
    Ok((nodes, paths))
}

async fn open(port: u16) -> Result<Socket> {
    Ok(Socket(BufReader::new(
        TcpStream::connect(("127.0.0.1", port)).await?,
    )))
}

/// The status of a request on a socket. After a `HEAD`, the socket can take another.
async fn ask(socket: &mut Socket, request: &str, headers: &str) -> Result<u16> {
    let host = if headers.contains("Host:") {
        ""
    } else {
        "Host: localhost\n"
    };
    let head = format!("{request} HTTP/1.1\n{host}{headers}");
    socket
        .send(format!("{}\n\n", head.trim_end()).replace('\n', "\r\n"))
        .await?;
    Ok(socket.headers().await?[9..12].parse()?)
}

async fn get(port: u16, path: &str, headers: &str) -> Result<u16> {
    ask(&mut open(port).await?, &format!("GET {path}"), headers).await
}

fn basic(login: &str) -> String {
    format!("Authorization: Basic {}", STANDARD.encode(login))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_page_of_another_origin_gets_nothing() -> Result<()> {
    let nodes = Nodes::of(
        Cluster::builder(1).setting("web-origin", "https://app.example"),
        1,
    )
    .await?;
    for (request, status) in [
        ("POST /topics/a\nOrigin: http://localhost", 201),
        ("POST /topics/a\nOrigin: https://app.example", 201),
        ("OPTIONS /topics/a\nOrigin: https://app.example", 204),
        ("POST /topics/a\nOrigin: https://other.example", 403),
        ("POST /topics/a\nOrigin: null", 403),
        ("OPTIONS /topics/a\nOrigin: https://other.example", 403),
        ("GET /api/v1/ws\nOrigin: https://other.example", 403),
        ("GET /api/v1/queues\nHost: other.example", 403),
        (
            "GET /api/v1/queues/a/events\nUser-Agent: Mozilla/5.0\nAccept: text/event-stream",
            403,
        ),
    ] {
        let response = nodes.http(0, request, "").await?;
        assert_eq!(
            (response.status, response.head.contains("allow-origin")),
            (status, status != 403),
            "{request}"
        );
    }
    // A proxy has replaced `Host`.
    for (method, origin, header, status) in [
        ("GET", "mq:8080", "Sec-Fetch-Site: same-origin", 200),
        ("GET", "mq:8080", "X-Requested-With: dashboard", 200),
        ("GET", "mq:8080", "X-Forwarded-Host: mq:8080", 403),
        (
            "GET",
            "mq:8080",
            "X-Requested-With: dashboard\nSec-Fetch-Site: same-site",
            403,
        ),
        (
            "OPTIONS",
            "mq:8080",
            "Access-Control-Request-Headers: x-requested-with",
            403,
        ),
        ("GET", "other.example", "Sec-Fetch-Site: same-origin", 403),
        ("GET", "other.example", "X-Requested-With: dashboard", 403),
    ] {
        let request = format!("{method} /api/v1/queues\nOrigin: http://{origin}\n{header}");
        let response = nodes.http(0, &request, "").await?;
        assert_eq!(response.status, status, "{request}");
        assert!(!response.head.contains("allow-origin"), "{request}");
    }
    assert_eq!(
        nodes.http(0, "GET /api/v1/queues/a", "").await?.json["counts"]["published"],
        2
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn no_port_serves_a_foreign_page_even_with_a_cached_password() -> Result<()> {
    let (nodes, paths) = start().await?;
    let (client, web) = (nodes.cluster().client().await?, nodes.port(0, "web"));
    nodes
        .http(0, "PUT /api/v1/queues/events", r#"{"type":"stream"}"#)
        .await?;
    client.add_user("root", Some("secret"), Role::Admin).await?;
    for login in [String::new(), basic("root:secret")] {
        if !login.is_empty() {
            client.set_auth_enabled(true).await?;
        }
        let claim = (web, "/api/v1/queues/events/read?reader=billing");
        for (port, path) in paths.into_iter().chain([claim, (web, "/api/no/such/route")]) {
            for page in FOREIGN {
                let status = get(port, path, &format!("{BROWSER}\n{page}\n{login}")).await?;
                assert_eq!(status, 403, "{path}\n{page}");
            }
        }
        for (port, path) in paths {
            for page in TRUSTED {
                let status = get(port, path, &format!("{BROWSER}\n{page}\n{login}")).await?;
                assert_eq!(status, 200, "{path}\n{page}");
            }
        }
        for path in ["/", "/?code=1&state=2", "/dashboard/main.js", "/readyz"] {
            for page in FOREIGN {
                assert_eq!(
                    get(web, path, &format!("{BROWSER}\n{page}")).await?,
                    200,
                    "{path}\n{page}"
                );
            }
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rebound_name_gets_no_metrics_and_a_scraper_uses_any_name() -> Result<()> {
    let (nodes, paths) = start().await?;
    let host = "Host: mq.shop.svc:7480";
    for (port, path) in paths {
        for page in [
            BROWSER,
            "Referer: http://mq.shop.svc:7480/",
            "Sec-Fetch-Site: same-origin",
            // The page has replaced the headers that it can.
            "User-Agent: Prometheus/3.0\nAccept-Language:\nX-Requested-With: dashboard",
        ] {
            assert_eq!(
                get(port, path, &format!("{host}\n{page}")).await?,
                403,
                "{path}\n{page}"
            );
        }
    }
    let probes = ["web", "http"].map(|port| (nodes.port(0, port), "/readyz"));
    for &(port, path) in paths[3..].iter().chain(&probes) {
        for tool in [
            "User-Agent: Prometheus/3.0",
            "User-Agent: Mozilla/5.0 (Windows NT 10.0) PowerShell/7.5",
            "User-Agent: Mozilla/5.0 (compatible; UptimeRobot/2.0)",
            "User-Agent: node\nAccept-Language: *\nSec-Fetch-Mode: cors",
        ] {
            assert_eq!(
                get(port, path, &format!("{host}\n{tool}")).await?,
                200,
                "{path}\n{tool}"
            );
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_to_the_port_of_another_protocol_executes_nothing() -> Result<()> {
    let nodes = Nodes::start(1).await?;
    let mut subscriber = nodes.connect(0, "redis").await?;
    subscriber.send("SUBSCRIBE /a\r\n").await?;
    subscriber
        .expect("*3\r\n$9\r\nsubscribe\r\n$2\r\n/a\r\n:1\r\n")
        .await?;
    for port in ["line", "redis", "zmq-in", "zmq-out", "amqp"] {
        // After DNS rebinding, a page can choose the method.
        for method in ["POST", "PUBLISH", "SUBSCRIBE"] {
            let body = if port == "redis" {
                "PUBLISH /a page\r\n"
            } else {
                "PUBLISH a - 1\nx\n"
            };
            let mut socket = nodes.connect(0, port).await?;
            socket
                .send(format!("{method} /a HTTP/1.1\r\nHost: localhost\r\n\r\n{body}"))
                .await?;
            let answer = socket.rest().await?;
            if method == "POST" && ["line", "redis"].contains(&port) {
                assert!(answer.contains("this is HTTP; use the web port"), "{answer}");
            }
        }
    }
    nodes
        .connect(0, "redis")
        .await?
        .ask("PUBLISH /a last", ":1")
        .await?;
    subscriber
        .expect("*3\r\n$7\r\nmessage\r\n$2\r\n/a\r\n$4\r\nlast\r\n")
        .await?;
    assert_eq!(
        nodes.http(0, "GET /api/v1/queues", "").await?.json["queues"],
        json!([])
    );

    // Over TLS, a browser can reach gRPC.
    let form = [("content-type", "text/plain")];
    assert_eq!(call_grpc(&nodes, &[&form]).await?, [(415, Some("3".to_owned()))]);
    Ok(())
}

/// Lists the queues once for each set of headers, on one connection. Returns the HTTP status, and the code of a refusal.
async fn call_grpc(nodes: &Nodes, calls: &[&[(&str, &str)]]) -> Result<Vec<(u16, Option<String>)>> {
    let endpoint = Endpoint::from_shared(format!("http://127.0.0.1:{}", nodes.port(0, "client")))?;
    let (mut channel, mut answers) = (endpoint.connect().await?, Vec::new());
    for headers in calls {
        let call = http::Request::post("/quorate.v1.Broker/ListQueues");
        let call = headers
            .iter()
            .fold(call, |call, (name, value)| call.header(*name, *value));
        let empty_message = http_body_util::Full::new(bytes::Bytes::from_static(&[0; 5]));
        std::future::poll_fn(|context| channel.poll_ready(context)).await?;
        let answer = channel
            .call(call.body(tonic::body::Body::new(empty_message))?)
            .await?;
        let code = answer
            .headers()
            .get("grpc-status")
            .map(|code| code.to_str())
            .transpose()?;
        answers.push((answer.status().as_u16(), code.map(str::to_owned)));
    }
    Ok(answers)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_through_a_proxy_needs_a_login_unless_the_node_is_open() -> Result<()> {
    let (nodes, paths) = start().await?;
    let client = nodes.cluster().client().await?;
    client.add_user("root", Some("secret"), Role::Admin).await?;
    for (port, path) in paths
        .into_iter()
        .filter(|(_, path)| !path.starts_with("/dashboard"))
    {
        // The socket has cached each login when the proxy's header comes.
        let (mut socket, request) = (open(port).await?, format!("HEAD {path}"));
        for proxy in [
            "",
            "X-Forwarded-For: 192.0.2.1\n",
            "Forwarded: for=192.0.2.1\n",
            "",
        ] {
            let refusal = if proxy.is_empty() { 200 } else { 401 };
            for (login, status) in [
                (String::new(), refusal),
                (basic("guest:guest"), refusal),
                (basic("root:secret"), 200),
            ] {
                let headers = format!("{proxy}{login}");
                assert_eq!(
                    ask(&mut socket, &request, &headers).await?,
                    status,
                    "{path}\n{headers}"
                );
            }
        }
    }
    let proxy = "X-Forwarded-For: 192.0.2.1";
    assert_eq!(get(nodes.port(0, "http"), "/readyz", proxy).await?, 200);
    let direct = [("content-type", "application/grpc")];
    let proxied = [direct[0], ("x-forwarded-for", "192.0.2.1")];
    assert_eq!(
        call_grpc(&nodes, &[&direct, &proxied, &direct]).await?,
        [(200, None), (200, Some("16".to_owned())), (200, None)]
    );

    let opened = Nodes::of(Cluster::builder(1).setting("open", "true"), 1).await?;
    assert_eq!(get(opened.port(0, "web"), "/api/v1/queues", proxy).await?, 200);
    assert_eq!(get(opened.port(0, "http"), "/metrics", proxy).await?, 200);
    assert_eq!(call_grpc(&opened, &[&proxied]).await?, [(200, None)]);
    Ok(())
}

/// A foreign site's redirect of an address that the user has typed looks like the address bar.
#[tokio::test(flavor = "multi_thread")]
async fn the_address_bar_opens_only_the_metrics() -> Result<()> {
    let (_nodes, paths) = start().await?;
    for (port, path) in paths {
        let expected = if path.starts_with("/metrics") { 200 } else { 403 };
        assert_eq!(get(port, path, "Sec-Fetch-Site: none").await?, expected, "{path}");
        // As Deno's `fetch` sends it.
        assert_eq!(get(port, path, "Accept-Language: *").await?, 200, "{path}");
    }
    Ok(())
}
