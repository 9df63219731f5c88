//! Signal handling, and termination when the parent process dies.

use std::io;

use nix::sys::signal::Signal;
use nix::unistd::getppid;
use tokio::signal::unix::{self, SignalKind};

use crate::exit::{Exit, Fatal};

/// Listens for SIGINT and SIGTERM.
pub(crate) struct Signals {
    interrupt: unix::Signal,
    terminate: unix::Signal,
}

impl Signals {
    pub(crate) fn listen() -> Result<Self, Fatal> {
        Ok(Self {
            interrupt: listen(SignalKind::interrupt())?,
            terminate: listen(SignalKind::terminate())?,
        })
    }

    /// Waits for the next signal.
    pub(crate) async fn next(&mut self) -> Signal {
        tokio::select! {
            _ = self.interrupt.recv() => Signal::SIGINT,
            _ = self.terminate.recv() => Signal::SIGTERM,
        }
    }

    /// Waits for the next signal and returns it as a fatal error.
    pub(crate) async fn at_once(&mut self) -> Fatal {
        let signal = self.next().await;
        let exit = if signal == Signal::SIGINT {
            Exit::Interrupted
        } else {
            Exit::Terminated
        };
        Fatal::new(exit, format!("{signal}: stopped at once"))
    }
}

/// SIGHUP, which from now on never ends this process: the handler stays installed when its stream is dropped.
pub(crate) fn hangups() -> Result<unix::Signal, Fatal> {
    listen(SignalKind::hangup())
}

fn listen(kind: SignalKind) -> Result<unix::Signal, Fatal> {
    unix::signal(kind).map_err(|error| Fatal::new(Exit::Node, format!("signals: {error}")))
}

/// Ends this process when the process `parent`, which started it, ends.
pub(crate) fn die_with_parent(parent: u32) -> Result<(), Fatal> {
    let failed = |error| Fatal::new(Exit::Node, format!("follow the parent process: {error}"));
    kill_when_orphaned().map_err(failed)?;
    // It may have ended before that call.
    if u32::try_from(getppid().as_raw()) != Ok(parent) {
        return Err(Fatal::new(
            Exit::Node,
            format!("the parent process {parent} has ended"),
        ));
    }
    Ok(())
}

#[cfg(target_os = "linux")]
fn kill_when_orphaned() -> io::Result<()> {
    Ok(nix::sys::prctl::set_pdeathsig(Signal::SIGKILL)?)
}

/// Other systems have no parent-death signal, so a thread watches the id of the parent.
#[cfg(not(target_os = "linux"))]
fn kill_when_orphaned() -> io::Result<()> {
    let parent = getppid();
    let watch = move || {
        while getppid() == parent {
            std::thread::sleep(std::time::Duration::from_millis(100));
        }
        nix::sys::signal::raise(Signal::SIGKILL)
    };
    std::thread::Builder::new()
        .name("parent".to_owned())
        .spawn(watch)?;
    Ok(())
}
