//! Clients that stall mid-request, announce oversized input, or stay idle.

use anyhow::Result;

use super::{Nodes, resp, subscribe};

#[tokio::test(flavor = "multi_thread")]
async fn others_are_served_beside_clients_that_misbehave() -> Result<()> {
    let mut nodes = Nodes::start(1).await?;
    let mut waiting = Vec::new();
    // `QUORATE_ROUNDS=400` makes 2,000 of them, and needs as many open files.
    for _ in 0..std::env::var("QUORATE_ROUNDS").map_or(Ok(20), |rounds| rounds.parse())? {
        for (port, half) in [
            ("line", "PUBLISH q - 16000000\nab"),
            ("redis", "*3\r\n$7\r\nPUBLISH\r\n$1\r\nq\r\n$16000000\r\nab"),
            (
                "web",
                "POST /topics/q HTTP/1.1\r\nContent-Length: 16000000\r\n\r\nab",
            ),
            ("line", ""),
            ("zmq-in", ""),
        ] {
            let mut socket = nodes.connect(0, port).await?;
            socket.send(half).await?;
            waiting.push(socket);
        }
    }
    for (port, request, answer) in [
        ("line", "PUBLISH q - 99999999999", "ERR MESSAGE_TOO_LARGE"),
        ("redis", "*1\r\n$99999999999", "-ERR Protocol error"),
        (
            "web",
            "POST /topics/q HTTP/1.1\r\nContent-Length: 99999999999\r\n",
            "HTTP/1.1 413",
        ),
    ] {
        nodes.connect(0, port).await?.ask(request, answer).await?;
    }
    let mut zeromq = nodes.zeromq(0, "PUB").await?;
    zeromq.send(b"\x02\xff\xff\xff\xff\xff\xff\xff\xff").await?;
    assert_eq!(zeromq.rest().await?, "");

    let mut subscriber = nodes.connect(0, "redis").await?;
    subscribe(&mut subscriber, "q").await?;
    nodes
        .connect(0, "redis")
        .await?
        .ask("PUBLISH q whole", ":1")
        .await?;
    subscriber.expect(resp(&[b"message", b"q", b"whole"])).await?;
    nodes
        .connect(0, "line")
        .await?
        .ask("PUBLISH q 1 1\na", "OK 1")
        .await?;
    assert_eq!(
        nodes.http(0, "GET /api/v1/queues/q", "").await?.json["counts"]["published"],
        1
    );
    assert!(
        nodes.amqp.nodes.terminate(0).await?.success(),
        "{}",
        nodes.cluster().logs()
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_command_at_the_port_of_another_protocol_names_the_client_port() -> Result<()> {
    let nodes = Nodes::start(1).await?;
    for name in ["amqp", "line", "redis"] {
        let endpoint = format!("127.0.0.1:{}", nodes.port(0, name));
        let told = quorate_tests::program::at(&endpoint, &["queue", "list", "--timeout", "2s"])?;
        assert!(told.error.contains("not the client port"), "{name}: {told:?}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_duration_that_overflows_is_refused() -> Result<()> {
    let nodes = Nodes::start(1).await?;
    let parse = async |text| {
        nodes
            .http(0, &format!("GET /dashboard/parse?kind=duration&text={text}"), "")
            .await
    };
    assert_eq!(parse("18446744073709551615s+1000000000ns").await?.status, 400);
    assert_eq!(parse("7+days").await?.json, 604_800_000);
    Ok(())
}
