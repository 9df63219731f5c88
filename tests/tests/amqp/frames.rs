//! Raw AMQP frames that no client library would send.

use anyhow::Result;
use lapin::types::FieldTable;
use quorate_test_cluster::Cluster;
use quorate_tests::{rounds, seed};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::{AmqpCluster, PATIENCE, declare, publish, table};

/// Class, method and fields of what a client may send on a channel: `z` two zero bytes, `s` a short string, `t` a table,
/// `b` bits, and a digit for a number of so many bytes.
const METHODS: [(u16, u16, &str); 27] = [
    (20, 10, "s"),
    (20, 20, "b"),
    (20, 40, "2szz"),
    (20, 41, ""),
    (40, 10, "zssbt"),
    (40, 20, "zsb"),
    (40, 30, "zsssbt"),
    (40, 40, "zsssbt"),
    (50, 10, "zsbt"),
    (50, 20, "zsssbt"),
    (50, 30, "zsb"),
    (50, 40, "zsb"),
    (50, 50, "zssst"),
    (60, 10, "zz2b"),
    (60, 20, "zssbt"),
    (60, 30, "sb"),
    (60, 40, "zssb"),
    (60, 70, "zsb"),
    (60, 80, "8b"),
    (60, 90, "8b"),
    (60, 100, "b"),
    (60, 110, "b"),
    (60, 120, "8b"),
    (85, 10, "b"),
    (90, 10, ""),
    (90, 20, ""),
    (90, 30, ""),
];
const NAMES: [&str; 12] = [
    "",
    "",
    "a",
    "a",
    "b",
    "direct",
    "topic",
    "headers",
    "#",
    "amq.fanout",
    "amq.rabbitmq.reply-to",
    "\0\n",
];
const FIELDS: [&str; 18] = [
    "x-message-ttl",
    "x-expires",
    "x-max-length",
    "x-max-length-bytes",
    "x-max-priority",
    "x-delivery-limit",
    "x-dead-letter-exchange",
    "x-dead-letter-routing-key",
    "x-single-active-consumer",
    "x-consumer-timeout",
    "x-priority",
    "x-match",
    "alternate-exchange",
    "x-delay",
    "x-group",
    "x-dedup-id",
    "x-death",
    "CC",
];

#[tokio::test(flavor = "multi_thread")]
async fn a_malformed_frame_closes_its_connection_alone_and_says_why() -> Result<()> {
    let cluster = AmqpCluster::start(1).await?;
    let (_connection, channel) = cluster.channel(0).await?;
    let nested = (0..5_000).fold(Vec::new(), |inner, _| {
        [b"\x01nF".to_vec(), sized(&inner)].concat()
    });
    let cases = [
        (vec![1, 0, 1, 0, 0, 0, 0, 0x55], "FRAME_ERROR"),
        (vec![1, 0, 1, 0xff, 0xff, 0xff, 0xff], "FRAME_ERROR"),
        (frame(9, 1, b""), "FRAME_ERROR"),
        (frame(3, 1, b"a body from nowhere"), "UNEXPECTED_FRAME"),
        (method(7, (90, 10), b""), "CHANNEL_ERROR"),
        (
            method(1, (50, 10), &[b"\0\0\x01a\0".to_vec(), sized(&nested)].concat()),
            "_ERROR",
        ),
    ];
    for (bytes, reason) in cases {
        let answer = exchange(cluster.ports[0], &[opening(), bytes].concat()).await?;
        assert!(answer.contains(reason), "no {reason} in {answer:?}");
    }
    for (bytes, logged) in [
        (&b"GET / HTTP/1.1\r\n\r\n"[..], "an HTTP request"),
        (b"\x16\x03\x01\x02\x00\x01\x00\x01", "a TLS handshake"),
    ] {
        assert_eq!(exchange(cluster.ports[0], bytes).await?, "AMQP\0\0\x09\x01");
        let is_logged = async || {
            let log = std::fs::read_to_string(cluster.nodes.log_file(0)).ok()?;
            log.contains(logged).then_some(())
        };
        cluster.nodes.wait_until(logged, is_logged).await?;
    }
    declare(&channel, "jobs", table([])).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_upload_that_began_before_an_alarm_waits_for_its_end() -> Result<()> {
    let builder = Cluster::builder(3).setting_of(2, "disk-free-min", "1000000GiB");
    let AmqpCluster { mut nodes, ports } = AmqpCluster::of(builder, 3).await?;
    let client = nodes.client().await?;
    client.declare_queue("jobs").send().await?;
    let ready = async || Some(client.describe_queue("jobs").await.ok()?.counts.ready);
    let body = frame(3, 1, &vec![7; 100_000]);
    let header = frame(
        2,
        1,
        &[&[0, 60, 0, 0][..], &100_000_u64.to_be_bytes(), &[0, 0]].concat(),
    );
    let start = [method(1, (60, 40), b"\0\0\0\x04jobs\0"), header].concat();
    let mut socket = TcpStream::connect(("127.0.0.1", ports[0])).await?;
    socket
        .write_all(&[opening(), start.clone(), body.clone(), start].concat())
        .await?;
    nodes
        .wait_until("the first message", async || {
            ready().await.filter(|count| *count == 1)
        })
        .await?;

    nodes.kill(1).await?;
    let alarm = async || {
        nodes
            .http(0, "/metrics")
            .await
            .ok()
            .filter(|(_, text)| text.contains("\nquorate_watermark_alarm 1"))
    };
    nodes.wait_until("the alarm", alarm).await?;
    socket.write_all(&body).await?;
    // Each of these commits takes as long as that of the message would.
    for round in 0..20 {
        client.declare_queue(format!("other-{round}")).send().await?;
    }
    assert_eq!(ready().await, Some(1));
    nodes.restart(1).await?;
    nodes
        .wait_until("the second message", async || {
            ready().await.filter(|count| *count == 2)
        })
        .await?;
    Ok(())
}

/// Each round is one connection: well-formed methods in any order, and in every third some damaged bytes.
#[tokio::test(flavor = "multi_thread")]
async fn random_frames_break_nothing() -> Result<()> {
    let mut rng = StdRng::seed_from_u64(seed("random_frames_break_nothing"));
    let cluster = AmqpCluster::start(1).await?;
    for _ in 0..rounds(300) {
        let mut bytes = opening();
        for _ in 0..rng.random_range(1..60) {
            bytes.extend(random_method(&mut rng));
        }
        for _ in 0..*[0, 0, 4].choose(&mut rng).unwrap() {
            let place = rng.random_range(0..bytes.len());
            bytes[place] = rng.random();
        }
        exchange(cluster.ports[0], &bytes).await?;
    }
    let (_connection, channel) = cluster.channel(0).await?;
    declare(&channel, "afterwards", table([])).await?;
    publish(&channel, "afterwards", "it serves", FieldTable::default()).await?;
    let log = std::fs::read_to_string(cluster.nodes.log_file(0))?;
    let faults: Vec<_> = log
        .lines()
        .filter(|line| line.contains("panicked") || line.contains(" ERROR "))
        .collect();
    assert!(faults.is_empty(), "{faults:#?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reply_repeats_a_tag_with_a_zero_byte() -> Result<()> {
    let cluster = AmqpCluster::start(1).await?;
    let bytes = [
        opening(),
        method(1, (50, 10), b"\0\0\x01q\0\0\0\0\0"),
        method(1, (60, 20), b"\0\0\x01q\x08zero\0tag\0\0\0\0\0"),
    ];
    let answer = exchange(cluster.ports[0], &bytes.concat()).await?;
    assert!(answer.contains("zero\0tag"), "{answer:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn channel_max_limits_how_many_channels_are_open_and_not_their_numbers() -> Result<()> {
    let cluster = AmqpCluster::start(1).await?;
    // The handshake asks for 9 channels, and opens the first.
    let open = |count: u16| (0..count).flat_map(|less| method(u16::MAX - less, (20, 10), b"\0"));
    let on_last = |id, fields: &[u8]| method(u16::MAX, id, fields);
    let bytes = [
        opening(),
        open(8).collect(),
        on_last((60, 10), b"\0\0\0\0\0\x01\x01"),
        on_last((50, 10), b"\0\0\x01q\0\0\0\0\0"),
        on_last((60, 20), b"\0\0\x01q\x08last-tag\0\0\0\0\0"),
        method(2, (20, 10), b"\0"),
    ];
    let answer = exchange(cluster.ports[0], &bytes.concat()).await?;
    for part in ["last-tag", "number of channels opened (9)"] {
        assert!(answer.contains(part), "no {part} in {answer:?}");
    }
    Ok(())
}

/// Sends bytes and no more, and returns all that the broker sends until it closes the connection.
pub(super) async fn exchange(port: u16, bytes: &[u8]) -> Result<String> {
    let mut socket = TcpStream::connect(("127.0.0.1", port)).await?;
    let mut answer = Vec::new();
    // The broker may close before it has read everything.
    let _ = tokio::time::timeout(PATIENCE, async {
        socket.write_all(bytes).await?;
        socket.shutdown().await?;
        socket.read_to_end(&mut answer).await
    })
    .await?;
    Ok(String::from_utf8_lossy_owned(answer))
}

/// The handshake, and the opening of channel 1.
pub(super) fn opening() -> Vec<u8> {
    let login = [
        sized(b""),
        short("PLAIN"),
        sized(b"\0guest\0guest"),
        short("en_US"),
    ]
    .concat();
    [
        b"AMQP\0\0\x09\x01".to_vec(),
        method(0, (10, 11), &login),
        method(0, (10, 31), &[0, 9, 0, 2, 0, 0, 0, 0]),
        method(0, (10, 40), b"\x01/\0\0"),
        method(1, (20, 10), b"\0"),
    ]
    .concat()
}

fn random_method(rng: &mut StdRng) -> Vec<u8> {
    let (class, id, fields) = if rng.random_ratio(1, 4) {
        METHODS[16]
    } else {
        *METHODS.choose(rng).unwrap()
    };
    let field = |kind: char| match kind {
        'z' => vec![0, 0],
        's' => short(NAMES.choose(rng).unwrap()),
        't' => random_table(rng),
        'b' if (class, id) == (60, 40) => vec![rng.random_range(0..2)],
        'b' => vec![rng.random::<u8>() & rng.random::<u8>()],
        digit => {
            rng.random_range(0..3_u64).to_be_bytes()[8 - digit.to_digit(10).unwrap() as usize..].to_vec()
        }
    };
    let mut bytes = method(
        1,
        (class, id),
        &fields.chars().flat_map(field).collect::<Vec<_>>(),
    );
    if (class, id) == (60, 40) {
        let header = [
            &[0, 60, 0, 0][..],
            &1_u64.to_be_bytes(),
            &[0x20, 0],
            &random_table(rng),
        ]
        .concat();
        bytes.extend([frame(2, 1, &header), frame(3, 1, b"x")].concat());
    }
    // Most refusals close the channel; it is opened again, so that the methods that follow are looked at.
    if rng.random_ratio(1, 3) {
        bytes.extend([method(1, (20, 40), &[0; 7]), method(1, (20, 10), b"\0")].concat());
    }
    bytes
}

fn random_table(rng: &mut StdRng) -> Vec<u8> {
    let fields = (0..rng.random_range(0..3))
        .flat_map(|_| [short(FIELDS.choose(rng).unwrap()), random_value(rng)].concat());
    sized(&fields.collect::<Vec<_>>())
}

fn random_value(rng: &mut StdRng) -> Vec<u8> {
    let (tag, value) = match rng.random_range(0..9) {
        0..4 => (
            b'l',
            [0, 1, 2, -1, 1 << 32, i64::MAX, i64::MIN]
                .choose(rng)
                .unwrap()
                .to_be_bytes()
                .to_vec(),
        ),
        4 | 5 => (b'S', sized(NAMES.choose(rng).unwrap().as_bytes())),
        6 => (b't', vec![1]),
        7 => (b'A', sized(&random_value(rng))),
        _ => (b'F', random_table(rng)),
    };
    [vec![tag], value].concat()
}

pub(crate) fn method(channel: u16, (class, id): (u16, u16), fields: &[u8]) -> Vec<u8> {
    frame(
        1,
        channel,
        &[&class.to_be_bytes(), &id.to_be_bytes(), fields].concat(),
    )
}

pub(crate) fn frame(kind: u8, channel: u16, payload: &[u8]) -> Vec<u8> {
    [&[kind][..], &channel.to_be_bytes(), &sized(payload), &[0xce]].concat()
}

pub(crate) fn sized(bytes: &[u8]) -> Vec<u8> {
    [&u32::try_from(bytes.len()).unwrap().to_be_bytes(), bytes].concat()
}

pub(crate) fn short(text: &str) -> Vec<u8> {
    [&[u8::try_from(text.len()).unwrap()], text.as_bytes()].concat()
}
