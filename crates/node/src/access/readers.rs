//! Who may use the name of a stream's reader: its owner, and a caller who may configure the stream. Both must be able to read it.
//!
//! The check here refuses early. The command carries its caller, so apply decides a race for a new name by the same rule.

use quorate_core::command::Command;
use quorate_core::ids::QueueName;
use quorate_core::schedule::Owner;
use quorate_core::stream::{ReaderCaller, ReaderChange};

use super::login::Login;
use super::rights::{Action, Checked, Rights};
use crate::common::error::BrokerError;

impl Login {
    /// The command for a change of a name, under the machine version in force.
    pub(crate) fn reader_command(
        &self,
        queue: QueueName,
        reader: String,
        change: ReaderChange,
        caller: ReaderCaller,
    ) -> Command {
        let caller = Box::new(caller);
        Command::ChangeReaderAs {
            queue,
            reader,
            change,
            caller,
        }
        .under(self.root().machine_version())
    }
}

impl Rights<'_> {
    /// The caller of a change to a name of this stream.
    pub(crate) fn reader_caller(&self, stream: &QueueName) -> ReaderCaller {
        ReaderCaller {
            user: self.reader_user(),
            may_configure: !self.is_limited() || self.allows(Action::Configure, stream),
        }
    }

    /// Checks a change of a name. Locks the state.
    pub(super) fn reader_change(&self, stream: &QueueName, name: &str, change: ReaderChange) -> Checked {
        self.check(Action::Read, stream)?;
        let user = self.reader_user();
        if !self.look(|state| state.is_foreign_reader(stream, name, change, user.as_ref())) {
            return Ok(());
        }
        self.check(Action::Configure, stream).map_err(|refused| {
            BrokerError::AccessRefused(format!("{refused}, and does not own its reader '{name}'"))
        })
    }

    /// A name outlives the password or token that it was used with. The subject of an identity provider can own one too, because
    /// all its tokens give the same key.
    fn reader_user(&self) -> Option<Owner> {
        let user = (self.caller.user.as_ref()).filter(|user| self.access.is_owner(&user.name))?;
        Some(Owner {
            name: user.name.clone(),
            key: user.key,
        })
    }
}
