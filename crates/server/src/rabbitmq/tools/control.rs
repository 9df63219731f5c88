//! The file through which the tools find their node, and their requests to its management API.

use std::fs::{File, Permissions};
use std::io::{self, Write as _};
use std::net::SocketAddr;
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::Path;
use std::time::Duration;

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use quorate_tls::http;
use reqwest::header::CONTENT_TYPE;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{Failure, Result, data_dir};
use crate::exit::{Exit, Fatal};
use crate::ready_file::write_optional;

const FILE: &str = "CONTROL";

pub(super) type Fields = serde_json::Map<String, Value>;

/// A running node writes it into its data directory, readable only by its own user.
#[derive(Serialize, Deserialize)]
pub(crate) struct Control {
    pub(crate) pid: u32,
    /// A web listener on the loopback address, without TLS.
    pub(crate) address: SocketAddr,
    /// It has all rights, until the node stops.
    pub(crate) token: String,
}

/// A client of the node.
pub(super) struct Api {
    pub(super) control: Control,
    timeout: Duration,
}

impl Control {
    /// Also writes the process id to the file that `RABBITMQ_PID_FILE` names.
    pub(crate) async fn write(&self, data: &Path, pid_file: Option<&Path>) -> std::result::Result<(), Fatal> {
        let pid = self.pid.to_string();
        if let Some(path) = pid_file
            && let Err(error) = write_optional(path, |path| std::fs::write(path, pid)).await
        {
            tracing::warn!("RABBITMQ_PID_FILE is ignored: {}: {error}", path.display());
        }
        let path = data.join(FILE);
        write_private(&path, self)
            .map_err(|error| Fatal::new(Exit::Storage, format!("write {}: {error}", path.display())))
    }
}

/// Writes JSON into a file that only its owner can read, unless it is a device or belongs to another user.
pub(super) fn write_private(path: &Path, content: &impl Serialize) -> io::Result<()> {
    let mut options = File::options();
    let options = options.write(true).create(true).truncate(true).mode(0o600);
    let mut file = options.open(path)?;
    if file.metadata()?.is_file() {
        // The mode above applies only to a new file. One of another user keeps its mode.
        let _ = file.set_permissions(Permissions::from_mode(0o600));
    }
    file.write_all(&serde_json::to_vec(content)?)
}

impl Api {
    pub(super) fn new(timeout: Duration) -> Result<Self> {
        let path = data_dir()?.join(FILE);
        let control = std::fs::read(&path).and_then(|json| Ok(serde_json::from_slice(&json)?));
        let control = control.map_err(|error| {
            Failure::Unavailable(format!(
                "no node runs here, or it is another user's: {}: {error}",
                path.display()
            ))
        })?;
        Ok(Self { control, timeout })
    }

    /// None if the object does not exist.
    pub(super) fn find(&self, path: &str, fields: &Fields) -> Result<Option<Value>> {
        match self.exchange("GET", path, fields)? {
            (404, _) => Ok(None),
            answer => accepted(answer).map(Some),
        }
    }

    /// Each segment `:name` of the path is taken from `fields`, which are also the body.
    pub(super) fn send(&self, method: &str, path: &str, fields: &Fields) -> Result<Value> {
        accepted(self.exchange(method, path, fields)?)
    }

    fn exchange(&self, method: &str, path: &str, fields: &Fields) -> Result<(u16, Value)> {
        let segment = |segment: &str| {
            let Some(name) = segment.strip_prefix(':') else {
                return Ok(segment.to_owned());
            };
            let value = fields
                .get(name)
                .and_then(Value::as_str)
                .filter(|it| !it.is_empty());
            let value = value.ok_or_else(|| Failure::Usage(format!("the {name} is missing")))?;
            // A URL resolves these segments even if they are encoded, and would then name another object.
            if matches!(value, "." | "..") {
                return Err(Failure::Usage(format!(
                    "the {name} '{value}' cannot be named here; use `quorate`"
                )));
            }
            Ok(utf8_percent_encode(value, NON_ALPHANUMERIC).to_string())
        };
        let path = path
            .split('/')
            .map(segment)
            .collect::<Result<Vec<_>>>()?
            .join("/");
        let body = matches!(method, "PUT" | "POST").then(|| Value::from(fields.clone()).to_string());
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(|error| Failure::Unavailable(format!("start a runtime: {error}")))?;
        let answer = runtime.block_on(self.request(method, &path, body.unwrap_or_default()));
        let (status, body) = answer.map_err(|error| match error.is_connect() {
            true => Failure::Unavailable(format!("the node does not run: {}", http::cause(error))),
            false => incomplete(&http::cause(error)),
        })?;
        match body.as_str() {
            "" => Ok((status, Value::Null)),
            json => Ok((
                status,
                serde_json::from_str(json).map_err(|error| incomplete(&error))?,
            )),
        }
    }

    async fn request(&self, method: &str, path: &str, body: String) -> reqwest::Result<(u16, String)> {
        let Control { address, token, .. } = &self.control;
        let client = http::plain_client()
            .connect_timeout(self.timeout)
            .read_timeout(self.timeout);
        let method = method.parse().expect("the tables have valid methods");
        let request = client
            .build()?
            .request(method, format!("http://{address}/api/{path}"));
        let request = request
            .bearer_auth(token)
            .header(CONTENT_TYPE, "application/json");
        let response = request.body(body).send().await?;
        Ok((response.status().as_u16(), response.text().await?))
    }
}

fn incomplete(cause: &dyn std::error::Error) -> Failure {
    Failure::Unknown(format!(
        "the node gave no complete answer, so the outcome is unknown: {cause}"
    ))
}

fn accepted((status, body): (u16, Value)) -> Result<Value> {
    let reason = || {
        body["reason"]
            .as_str()
            .or(body["detail"].as_str())
            .unwrap_or("it was refused")
            .to_owned()
    };
    match status {
        200..300 => Ok(body),
        404 => Err(Failure::Refused(format!(
            "the vhost, the user or the object does not exist ({})",
            reason()
        ))),
        503 => Err(Failure::Unavailable(reason())),
        504 => Err(Failure::Unknown(reason())),
        _ => Err(Failure::Refused(reason())),
    }
}
