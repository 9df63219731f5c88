//! Divides the process's file descriptors between its listeners and a reserve for the disk and the other nodes.

use nix::sys::resource::{Resource, getrlimit, setrlimit};

use crate::exit::{Exit, Fatal};

/// Enough for the files of a deep log and the connections of a large cluster.
const RESERVE: usize = 512;
const HTTP_MAX: usize = 256;

/// Maximum open connections per listener.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ConnectionLimits {
    pub(crate) client: usize,
    pub(crate) http: usize,
}

impl ConnectionLimits {
    /// Raises the soft limit of open files to the hard limit, and divides that.
    pub(crate) fn claim() -> Result<Self, Fatal> {
        let (soft, hard) = getrlimit(Resource::RLIMIT_NOFILE)
            .map_err(|error| Fatal::new(Exit::Node, format!("read the limit of open files: {error}")))?;
        // Some systems refuse an unlimited soft limit.
        let limit = setrlimit(Resource::RLIMIT_NOFILE, hard, hard).map_or(soft, |()| hard);
        Ok(Self::within(usize::try_from(limit).unwrap_or(usize::MAX)))
    }

    fn within(descriptors: usize) -> Self {
        let connections = descriptors - RESERVE.min(descriptors / 4 * 3);
        let http = HTTP_MAX.min(connections / 8);
        Self {
            client: connections - http,
            http,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reserve_stays_whatever_the_limit() {
        for (descriptors, client, http) in [(128, 28, 4), (1_024, 448, 64), (65_536, 64_768, 256)] {
            assert_eq!(
                ConnectionLimits::within(descriptors),
                ConnectionLimits { client, http }
            );
        }
    }
}
