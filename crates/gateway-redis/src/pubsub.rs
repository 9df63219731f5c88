//! Publishing, subscribing, deliveries, and `PUBSUB`.

use bytes::Bytes;
use quorate_node::pubsub::{Amount, Delivery, Kind, Message, Names, PubSub};

use crate::connection::Connection;
use crate::error::{Error, Result};
use crate::resp::Writer;

impl Connection {
    pub(crate) fn is_subscribed(&self) -> bool {
        self.handle
            .as_ref()
            .is_some_and(|handle| count(handle, Kind::Channel) + count(handle, Kind::Shard) > 0)
    }

    /// Whether only a few commands are allowed, because in RESP2 a reply could not be told from a message.
    pub(crate) fn is_restricted(&self) -> bool {
        !self.is_resp3 && self.is_subscribed()
    }

    pub(crate) async fn publish(&mut self, frames: Vec<Bytes>, is_sharded: bool) -> Result<()> {
        let handle = self.handle.as_ref().expect("the command has logged in");
        let receivers = self
            .socket
            .during(handle.publish(Message { frames, is_sharded }))
            .await?;
        self.reply().integer(receivers);
        Ok(())
    }

    pub(crate) fn subscribe(&mut self, kind: Kind, command: &[u8], names: &[Bytes]) -> Result<()> {
        for name in names {
            self.logged_in().subscribe(kind, name)?;
            self.confirm(kind, command, Some(name));
        }
        Ok(())
    }

    /// Without names, from all of the kind.
    pub(crate) fn unsubscribe(&mut self, kind: Kind, command: &[u8], mut names: Vec<Bytes>) -> Result<()> {
        if names.is_empty() {
            names.extend(self.logged_in().subscribed(kind).iter().cloned());
        }
        if names.is_empty() {
            self.confirm(kind, command, None);
        }
        for name in &names {
            self.logged_in().unsubscribe(kind, name);
            // No message of a subscription follows its end.
            self.deliver(true)?;
            self.confirm(kind, command, Some(name));
        }
        Ok(())
    }

    fn confirm(&mut self, kind: Kind, command: &[u8], name: Option<&[u8]>) {
        let (count, is_subscribed) = (count(self.logged_in(), kind), self.is_subscribed());
        self.listed.set_subscribed(is_subscribed);
        self.reply()
            .push(3)
            .bulk(command.to_ascii_lowercase())
            .optional(name)
            .integer(count);
    }

    /// Writes what waits: all of it, or as much as the client keeps up with. An error ends the connection.
    pub(crate) fn deliver(&mut self, all: bool) -> Result<()> {
        let Some(handle) = &self.handle else { return Ok(()) };
        if let Some(why) = handle.closed() {
            return Err(Error::new(why));
        }
        let amount = match (all, self.socket.can_deliver()) {
            (true, _) => Amount::All,
            (false, true) => Amount::Batch,
            (false, false) => Amount::Nothing,
        };
        let mut writer = Writer {
            output: &mut self.socket.output,
            is_resp3: self.is_resp3,
        };
        for Delivery { message, pattern } in handle.take(amount).map_err(Error::new)? {
            match pattern {
                Some(pattern) => writer.push(4).bulk("pmessage").bulk(pattern),
                None if message.is_sharded => writer.push(3).bulk("smessage"),
                None => writer.push(3).bulk("message"),
            };
            match &message.frames[..] {
                [channel, body] => writer.bulk(channel).bulk(body),
                _ => writer.bulk(message.channel()).bulk(message.body()),
            };
        }
        Ok(())
    }

    pub(crate) async fn on_pubsub(&mut self, question: &[u8], arguments: &[Bytes]) -> Result<()> {
        let (kind, names) = match (question, arguments) {
            (b"NUMPAT", []) => (Kind::Pattern, Names::All),
            (b"CHANNELS", []) => (Kind::Channel, Names::All),
            (b"CHANNELS", [pattern]) => (Kind::Channel, Names::Matching(pattern)),
            (b"NUMSUB", channels) => (Kind::Channel, Names::Listed(channels)),
            (b"SHARDCHANNELS", []) => (Kind::Shard, Names::All),
            (b"SHARDCHANNELS", [pattern]) => (Kind::Shard, Names::Matching(pattern)),
            (b"SHARDNUMSUB", channels) => (Kind::Shard, Names::Listed(channels)),
            _ => return Err(Error::subcommand(b"PUBSUB", question)),
        };
        let handle = self.handle.as_ref().expect("the command has logged in");
        let subscribers = self.socket.during(handle.subscribers(kind, names)).await?;
        let mut reply = self.reply();
        if let Names::Listed(channels) = names {
            reply.array(2 * channels.len());
            for channel in channels {
                reply
                    .bulk(channel)
                    .integer(subscribers.get(channel).copied().unwrap_or(0));
            }
        } else if kind == Kind::Pattern {
            reply.integer(subscribers.len());
        } else {
            subscribers
                .keys()
                .fold(reply.array(subscribers.len()), Writer::bulk);
        }
        Ok(())
    }

    pub(crate) fn logged_in(&mut self) -> &mut PubSub {
        self.handle.as_mut().expect("the command has logged in")
    }
}

/// As Redis counts: channels and patterns together, and sharded channels apart.
fn count(handle: &PubSub, kind: Kind) -> usize {
    match kind {
        Kind::Shard => handle.subscribed(kind).len(),
        _ => handle.subscribed(Kind::Channel).len() + handle.subscribed(Kind::Pattern).len(),
    }
}
