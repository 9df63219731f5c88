//! Reads the cluster secret, for a node and for the commands that log in with it.

use std::env::{self, VarError};
use std::fs::File;
use std::io::{self, Read as _};
use std::path::Path;

use quorate_tls::ClusterSecret;
use quorate_values::text;

/// No flag takes the value, because other users of the machine can see flags.
const VARIABLE: &str = "QUORATE_CLUSTER_SECRET";

/// A longer file is something else.
const FILE_BYTES_MAX: u64 = 4096;

/// The secret in this file, or without one in `QUORATE_CLUSTER_SECRET`. None if neither is given.
///
/// # Errors
///
/// If it cannot be read, or is no secret. The error names the file or the variable.
pub fn cluster_secret(file: Option<&Path>) -> Result<Option<ClusterSecret>, String> {
    let (source, text) = match (file, env::var(VARIABLE)) {
        (Some(file), _) => (file.display().to_string(), read(file)),
        (None, Err(VarError::NotPresent)) => return Ok(None),
        (None, Ok(text)) if text.is_empty() => return Ok(None),
        (None, text) => (VARIABLE.to_owned(), text.map_err(|_| NOT_A_SECRET.to_owned())),
    };
    let secret = text.and_then(|text| text.parse());
    secret.map(Some).map_err(|problem| format!("{source}: {problem}"))
}

const NOT_A_SECRET: &str =
    "the cluster secret must be one line of text; `quorate secret new FILE` writes one";

fn read(file: &Path) -> Result<String, String> {
    let decoded = File::open(file).map(text::decode);
    match decoded.and_then(|text| io::read_to_string(text.take(FILE_BYTES_MAX + 1))) {
        Ok(text) if text.len() as u64 <= FILE_BYTES_MAX => Ok(text),
        Ok(_) => Err(NOT_A_SECRET.to_owned()),
        Err(error) if error.kind() == io::ErrorKind::InvalidData => Err(format!("{error} ({NOT_A_SECRET})")),
        Err(error) => Err(format!("cannot read the cluster secret: {error}")),
    }
}
