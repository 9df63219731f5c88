//! Runs the command of `consume --exec` for one message.

use std::io;
use std::process::{ExitStatus, Stdio};

use quorate_client::Delivery;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _};
use tokio::process::{Child, Command};

use crate::exit::Failure;
use crate::json;

/// Bytes kept from the end of the command's standard error: the limit of a nack reason, less space for the exit status.
const TAIL_BYTES: usize = 900;

/// The result of running the command.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    Done,
    /// The exit status and the end of standard error.
    Failed(String),
    /// The shell could not find or execute it, which is not the message's fault.
    NotRun(String),
}

/// Refuses a command that the shell cannot parse. Its exit status would look like a failed job.
pub(crate) async fn check_syntax(command: &str) -> Result<(), Failure> {
    let parsed = Command::new("sh")
        .args(["-n", "-c", command])
        .stdin(Stdio::null())
        .output()
        .await;
    let parsed = parsed.map_err(Failure::io("start sh"))?;
    if parsed.status.success() {
        return Ok(());
    }
    let problem = String::from_utf8_lossy(&parsed.stderr);
    Err(Failure::Usage(format!("--exec: {}", problem.trim())))
}

/// Kills the process group of a program, unless that has ended by itself.
struct Group(Option<u32>);

impl Drop for Group {
    fn drop(&mut self) {
        #[cfg(unix)]
        if let Some(id) = self.0.and_then(|id| i32::try_from(id).ok()) {
            // An error means that all of them have ended.
            let _ = nix::sys::signal::killpg(nix::unistd::Pid::from_raw(id), nix::sys::signal::SIGKILL);
        }
    }
}

/// Runs `command` in a shell with the body on standard input, and everything
/// else in the environment. Dropping the future kills the program and its children.
pub(crate) async fn run(command: &str, delivery: &Delivery, vhost: Option<&str>) -> Outcome {
    match spawn(command, delivery, vhost) {
        Ok(child) => {
            let mut group = Group(child.id());
            let outcome = attend(child, delivery.body()).await;
            group.0.take();
            outcome
        }
        Err(error) => Outcome::Failed(format!("start `{command}`: {error}")),
    }
}

fn spawn(command: &str, delivery: &Delivery, vhost: Option<&str>) -> io::Result<Child> {
    let mut shell = Command::new("sh");
    shell
        .arg("-c")
        .arg(command)
        .envs(environment(delivery))
        .envs(vhost.map(|vhost| ("QUORATE_VHOST", vhost)))
        .stdin(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true);
    // A separate process group keeps Ctrl-C from the command, so that it can finish.
    #[cfg(unix)]
    shell.process_group(0);
    shell.spawn()
}

fn environment(delivery: &Delivery) -> [(&'static str, String); 17] {
    let headers = serde_json::to_string(delivery.headers()).unwrap_or_default();
    let mut properties = delivery
        .properties_json()
        .and_then(json::Properties::parse)
        .unwrap_or_default();
    // The message's own headers have their variable, and would count twice against the size limit of the environment.
    if let Some(headers) = &mut properties.headers {
        headers.retain(|name, _| name.contains("-death"));
    }
    // A variable ends at the first zero byte.
    let text = |text: Option<&str>| text.unwrap_or_default().replace('\0', "");
    [
        ("QUORATE_MESSAGE_ID", delivery.message_id().to_owned()),
        ("QUORATE_PUBLISH_STAMP", delivery.publish_stamp().to_string()),
        ("QUORATE_QUEUE", delivery.queue().to_owned()),
        ("QUORATE_TOKEN", delivery.token().to_owned()),
        ("QUORATE_FENCE", delivery.fence().to_string()),
        ("QUORATE_ATTEMPT", delivery.attempt().to_string()),
        ("QUORATE_REDELIVERED", delivery.redelivered().to_string()),
        ("QUORATE_PUBLISHED_AT_MS", delivery.published_at_ms().to_string()),
        ("QUORATE_LEASED_UNTIL_MS", delivery.leased_until_ms().to_string()),
        ("QUORATE_LAST_ERROR", text(delivery.last_error())),
        ("QUORATE_HEADERS", headers),
        (
            "QUORATE_PROPERTIES",
            serde_json::to_string(&properties).unwrap_or_default(),
        ),
        ("QUORATE_EXCHANGE", text(delivery.exchange())),
        ("QUORATE_ROUTING_KEY", text(delivery.routing_key())),
        ("QUORATE_PRIORITY", delivery.priority().to_string()),
        ("QUORATE_GROUP", text(delivery.group())),
        ("QUORATE_DEDUP_ID", text(delivery.dedup_id())),
    ]
}

async fn attend(mut child: Child, body: &[u8]) -> Outcome {
    let (stdin, stderr) = (child.stdin.take(), child.stderr.take());
    let feed = async {
        if let Some(mut stdin) = stdin {
            // A program may end, or close its input, without reading all of it.
            let _ = stdin.write_all(body).await;
        }
    };
    let (status, tail, ()) = tokio::join!(child.wait(), tail_of(stderr, io::stderr()), feed);
    match status {
        Ok(status) if status.success() => Outcome::Done,
        Ok(status) if matches!(status.code(), Some(126 | 127)) => Outcome::NotRun(status.to_string()),
        Ok(status) => Outcome::Failed(reason(status, &tail)),
        Err(error) => Outcome::Failed(format!("wait for the program: {error}")),
    }
}

/// Forwards standard error and returns its last [`TAIL_BYTES`].
async fn tail_of(stderr: Option<impl AsyncRead + Unpin>, mut onward: impl io::Write) -> Vec<u8> {
    let mut tail = Vec::new();
    let Some(mut stderr) = stderr else { return tail };
    let mut buffer = vec![0; 8 << 10];
    while let Ok(count @ 1..) = stderr.read(&mut buffer).await {
        // Our own standard error may be closed.
        let _ = onward.write_all(&buffer[..count]);
        tail.extend_from_slice(&buffer[..count]);
        let surplus = tail.len().saturating_sub(TAIL_BYTES);
        tail.drain(..surplus);
    }
    tail
}

fn reason(status: ExitStatus, tail: &[u8]) -> String {
    let tail = String::from_utf8_lossy(tail);
    let tail = tail.trim();
    let mut reason = if tail.is_empty() {
        status.to_string()
    } else {
        format!("{status}: {tail}")
    };
    // Replacement characters for invalid UTF-8 may have made the text longer.
    while reason.len() > 1_024 {
        reason.pop();
    }
    reason
}

/// The line printed to standard error when the command fails for a message.
pub(crate) fn failed_line(delivery: &Delivery, why: &str, json: bool) -> String {
    if json {
        let mut value = json::delivery(delivery);
        value["failed"] = why.into();
        return json::text(&value);
    }
    format!("quorate: {} failed: {why}", delivery.message_id())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_end_of_standard_error_is_the_reason() {
        let script = "head -c 5000 /dev/zero | tr '\\0' x >&2; echo ' the end' >&2; exit 3";
        let mut child = Command::new("sh")
            .args(["-c", script])
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let mut onward = Vec::new();
        let tail = tail_of(child.stderr.take(), &mut onward).await;
        let reason = reason(child.wait().await.unwrap(), &tail);
        assert!(reason.starts_with("exit status: 3: xxx"), "{reason}");
        assert!(
            reason.ends_with("xxx the end") && reason.len() <= 1_024,
            "{reason}"
        );
        assert_eq!(onward.len(), 5_009, "all of it was passed on");
    }
}
