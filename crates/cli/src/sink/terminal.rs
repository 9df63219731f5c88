//! Keeps Ctrl-C from discarding the output that a terminal has not shown yet, which is its default.

use std::io;

use nix::errno::Errno;
use nix::sys::termios::{LocalFlags, SetArg, tcdrain, tcgetattr, tcsetattr};
use nix::unistd::{getpgrp, tcgetpgrp};

/// Standard output, with the flag `NOFLSH` until this is dropped.
pub(super) struct Terminal {
    has_set_flag: bool,
}

impl Terminal {
    pub(super) fn open() -> Self {
        Self {
            has_set_flag: change_flag(true),
        }
    }

    /// Blocks until the output is transmitted.
    pub(super) fn drain(&self) -> io::Result<()> {
        // A background job would be stopped by the call.
        while is_in_foreground() {
            match tcdrain(io::stdout()) {
                Err(Errno::EINTR) => {}
                drained => return Ok(drained?),
            }
        }
        Ok(())
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        if self.has_set_flag {
            change_flag(false);
        }
    }
}

/// Returns whether the flag has changed. Only the foreground job may change it.
fn change_flag(is_set: bool) -> bool {
    match tcgetattr(io::stdout()) {
        Ok(mut modes) if is_in_foreground() && modes.local_flags.contains(LocalFlags::NOFLSH) != is_set => {
            modes.local_flags.set(LocalFlags::NOFLSH, is_set);
            tcsetattr(io::stdout(), SetArg::TCSANOW, &modes).is_ok()
        }
        _ => false,
    }
}

fn is_in_foreground() -> bool {
    tcgetpgrp(io::stdout()) == Ok(getpgrp())
}
