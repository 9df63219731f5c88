//! The ready file, to which a started node writes its process id and listening addresses.

use std::fs;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use serde::Serialize;

/// How long a start waits for a file that only other programs need.
const WRITE_WITHIN: Duration = Duration::from_secs(3);

/// The JSON content of the ready file.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Ready {
    pub(crate) pid: u32,
    pub(crate) client: SocketAddr,
    pub(crate) peer: SocketAddr,
    pub(crate) http: SocketAddr,
    /// `amqp`, `web` and the others whose port is set.
    #[serde(flatten)]
    pub(crate) others: std::collections::BTreeMap<&'static str, SocketAddr>,
}

impl Ready {
    /// Writes to a temporary file and renames it, so that readers never see a partial file.
    pub(crate) fn write(&self, path: &Path) -> io::Result<()> {
        let mut part = path.as_os_str().to_owned();
        part.push(".part");
        let mut json = serde_json::to_vec_pretty(self)?;
        json.push(b'\n');
        fs::write(&part, json)?;
        fs::rename(&part, path)
    }
}

/// Writes a file that the node does not need, on a blocking thread. A write that takes too long goes on in the background.
pub(crate) async fn write_optional(
    path: &Path,
    write: impl FnOnce(&Path) -> io::Result<()> + Send + 'static,
) -> io::Result<()> {
    let own = path.to_owned();
    let writing = tokio::task::spawn_blocking(move || write(&own));
    let Ok(written) = tokio::time::timeout(WRITE_WITHIN, writing).await else {
        tracing::warn!(file = %path.display(), "the write of a file does not end; the node starts without it");
        return Ok(());
    };
    written?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_file_is_json_and_leaves_nothing_beside_it() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let path = directory.path().join("node.ready");
        let address = |port| SocketAddr::from(([127, 0, 0, 1], port));
        let ready = Ready {
            pid: 7,
            client: address(1),
            peer: address(2),
            http: address(3),
            others: Default::default(),
        };
        ready.write(&path).expect("a writable directory");
        let json: serde_json::Value =
            serde_json::from_slice(&fs::read(&path).expect("written")).expect("JSON");
        assert_eq!(json["peer"], "127.0.0.1:2");
        assert_eq!(fs::read_dir(directory.path()).expect("it exists").count(), 1);
    }
}
