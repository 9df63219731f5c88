//! The commands that are served, and how many arguments they take.

use bytes::Bytes;

use crate::error::{Error, Result, shown};

/// Checks what Redis checks before it runs or queues a command. `name` is in upper case.
pub(crate) fn check(name: &[u8], arguments: &[Bytes]) -> Result<()> {
    let fits = match (name, arguments) {
        (b"CLIENT" | b"PUBSUB", [subcommand, rest @ ..]) => {
            return match (name, &subcommand.to_ascii_uppercase()[..], rest) {
                (b"CLIENT", b"ID" | b"GETNAME" | b"INFO", [])
                | (b"CLIENT", b"SETNAME", [_])
                | (b"CLIENT", b"SETINFO", [_, _])
                | (b"CLIENT", b"KILL", [_, ..])
                | (b"CLIENT", b"LIST", _)
                | (b"PUBSUB", b"NUMPAT", [])
                | (b"PUBSUB", b"CHANNELS" | b"SHARDCHANNELS" | b"NUMSUB" | b"SHARDNUMSUB", _) => Ok(()),
                _ => Err(Error::subcommand(name, subcommand)),
            };
        }
        (b"PUBLISH" | b"SPUBLISH", _) => arguments.len() == 2,
        (b"ECHO" | b"SELECT", _) => arguments.len() == 1,
        (b"SUBSCRIBE" | b"PSUBSCRIBE" | b"SSUBSCRIBE" | b"AUTH" | b"CLIENT" | b"PUBSUB", _) => {
            !arguments.is_empty()
        }
        (b"MULTI" | b"EXEC" | b"DISCARD" | b"RESET", _) => arguments.is_empty(),
        (
            b"UNSUBSCRIBE" | b"PUNSUBSCRIBE" | b"SUNSUBSCRIBE" | b"HELLO" | b"PING" | b"INFO" | b"FLUSHDB",
            _,
        ) => true,
        _ => {
            return Err(Error::new(format_args!(
                "unknown command '{}': Quorate serves only the pub/sub commands of Redis",
                shown(name)
            )));
        }
    };
    if fits { Ok(()) } else { Err(Error::arguments(name)) }
}
