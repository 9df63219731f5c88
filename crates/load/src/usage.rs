//! CPU time, memory and disk writes during a load, as the nodes report them.

use std::time::Duration;

use quorate_client::{Client, Cluster};
use serde::Serialize;

/// Request timeout, short so that an unreachable node does not delay a measurement.
const PATIENCE: Duration = Duration::from_secs(2);

/// What the nodes used between two points in time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct Usage {
    /// Processor time of all nodes together.
    pub cpu_seconds: f64,
    /// Written to disk by all nodes together.
    pub write_bytes: u64,
    /// Largest resident set that any one node ever had.
    pub rss_peak_bytes: u64,
}

/// Measures all members of a cluster from its creation on.
#[derive(Debug)]
pub struct Meter {
    cluster: Cluster,
    before: Option<Reading>,
}

/// The node id and resource use of each member.
type Reading = Vec<(u64, quorate_client::Usage)>;

impl Meter {
    /// Reads each member's current resource use as the baseline.
    pub async fn start(client: &Client) -> Self {
        let cluster = client.with_timeout(PATIENCE).cluster();
        let before = read(&cluster).await;
        Self { cluster, before }
    }

    /// Resource use since the start. `None` if a member does not respond or has restarted, as the sum would be too low.
    pub async fn usage(&self) -> Option<Usage> {
        between(self.before.as_ref()?, &read(&self.cluster).await?)
    }
}

async fn read(cluster: &Cluster) -> Option<Reading> {
    let mut reading = Vec::new();
    for member in cluster.status().await.ok()?.members {
        reading.push((
            member.node_id,
            cluster.usage_of(&member.client_address).await.ok()?,
        ));
    }
    Some(reading)
}

fn between(before: &Reading, after: &Reading) -> Option<Usage> {
    let mut usage = Usage::default();
    for (node, before) in before {
        let (_, now) = after.iter().find(|(other, _)| other == node)?;
        usage.cpu_seconds += now.cpu.checked_sub(before.cpu)?.as_secs_f64();
        usage.write_bytes += now.written_bytes.checked_sub(before.written_bytes)?;
        usage.rss_peak_bytes = usage.rss_peak_bytes.max(now.resident_peak_bytes);
    }
    Some(usage)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn used(amount: u64) -> quorate_client::Usage {
        let mut usage = quorate_client::Usage::default();
        usage.cpu = Duration::from_secs(amount);
        usage.written_bytes = amount * 10;
        usage.resident_peak_bytes = amount * 100;
        usage
    }

    #[test]
    fn usage_is_of_all_nodes_or_not_told() {
        let before = vec![(1, used(5)), (2, used(2))];
        let expected = Usage {
            cpu_seconds: 4.0,
            write_bytes: 40,
            rss_peak_bytes: 800,
        };
        assert_eq!(
            between(&before, &vec![(2, used(3)), (1, used(8))]),
            Some(expected)
        );
        assert_eq!(between(&before, &vec![(1, used(8))]), None, "one is gone");
        assert_eq!(
            between(&before, &vec![(1, used(1)), (2, used(9))]),
            None,
            "one has restarted"
        );
    }
}
