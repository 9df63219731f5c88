//! Carries streams, a history and an issuer through an upgrade.

use anyhow::{Result, ensure};
use quorate_client::IssuerSettings;
use quorate_test_cluster::Cluster;
use quorate_tests::program;
use serde_json::json;

use crate::placements;
use crate::provider::{ALL_SCOPES, AUDIENCE, HOUR, Key, after};

const STREAMS: [&str; 2] = ["events", "placed-events"];
/// The messages of a round fill a block, and leave some over.
const ROUND_MESSAGES: usize = 40;
const BODY_BYTES: usize = 7_000;

pub(super) struct Streams {
    /// Every command logs in with it.
    token: String,
    rounds: usize,
}

impl Streams {
    pub(super) async fn declare(cluster: &Cluster) -> Result<Self> {
        let (client, key) = (cluster.client().await?, Key::new("main")?);
        let mut issuer = IssuerSettings::default();
        issuer.audience = AUDIENCE.to_owned();
        issuer.keys.insert(key.id.clone(), key.public_pem.clone());
        client.set_issuer("corp", issuer, false).await?;
        let claims = json!({ "aud": AUDIENCE, "sub": "ann", "scope": ALL_SCOPES, "exp": after(HOUR) });
        let mut streams = Self {
            token: key.sign(&claims),
            rounds: 0,
        };

        client.cluster().create_placement("one", 1).await?;
        placements::settled(cluster).await?;
        for queue in [
            "events --type stream",
            "placed-events --type stream --placement one",
            "replayed --type stream",
            "kept --keep-acked 1day --keep-bytes 1GiB",
        ] {
            streams.run(cluster, &format!("queue declare {queue}"))?;
        }
        streams.append_and_read(cluster)?;
        Ok(streams)
    }

    /// Adds a round of messages to each stream and to the history, and reads all rounds of the streams.
    pub(super) fn append_and_read(&mut self, cluster: &Cluster) -> Result<()> {
        let messages = format!("--count {ROUND_MESSAGES} --body {}", body(self.rounds));
        for queue in STREAMS.into_iter().chain(["kept"]) {
            self.run(cluster, &format!("publish {queue} {messages}"))?;
        }
        self.run(cluster, &format!("consume kept --count {ROUND_MESSAGES}"))?;
        self.rounds += 1;
        STREAMS
            .into_iter()
            .try_for_each(|stream| self.has_all_rounds(cluster, stream))
    }

    pub(super) fn finish(mut self, cluster: &Cluster) -> Result<()> {
        self.append_and_read(cluster)?;
        self.run(cluster, "replay kept --to replayed")?;
        self.has_all_rounds(cluster, "replayed")
    }

    fn has_all_rounds(&self, cluster: &Cluster, stream: &str) -> Result<()> {
        let read = self.run(cluster, &format!("read {stream}"))?;
        let published = (0..self.rounds * ROUND_MESSAGES).map(|offset| body(offset / ROUND_MESSAGES));
        ensure!(
            read.lines().eq(published),
            "{stream} differs after {} rounds",
            self.rounds
        );
        Ok(())
    }

    fn run(&self, cluster: &Cluster, command: &str) -> Result<String> {
        let login = ["--api-token", &self.token];
        let arguments = Vec::from_iter(command.split(' ').chain(login).chain(["--timeout", "60s"]));
        Ok(program::run(cluster, &arguments)?.exits(0)?.output)
    }
}

fn body(round: usize) -> String {
    format!("{round:0BODY_BYTES$}")
}
