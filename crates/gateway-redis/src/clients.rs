//! `CLIENT`. A client sees, and can close, the Redis connections of its own user in its vhost on this node.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_node::connection::Client;
use quorate_node::types::{UserName, VhostName};
use tokio::sync::Notify;

use crate::connection::Connection;
use crate::error::{Error, Result, shown};

const NAME_BYTES_MAX: usize = 255;
/// Each filter of `CLIENT LIST` or `KILL` is a pass over the connections.
const FILTERS_MAX: usize = 16;

/// The connections of one port.
#[derive(Default)]
pub(crate) struct Clients {
    entries: Mutex<BTreeMap<usize, Entry>>,
    last_id: AtomicUsize,
}

#[derive(Clone)]
struct Entry {
    address: SocketAddr,
    owner: Option<(UserName, VhostName)>,
    name: String,
    /// The last one, for clients that look for a subscriber by it.
    command: String,
    is_subscribed: bool,
    kill: Arc<Notify>,
}

/// A connection is listed until this is dropped.
pub(crate) struct Listed {
    pub(crate) id: usize,
    clients: Arc<Clients>,
    kill: Arc<Notify>,
}

impl Clients {
    pub(crate) fn add(self: &Arc<Self>, address: SocketAddr) -> Listed {
        let (id, kill) = (
            self.last_id.fetch_add(1, Ordering::Relaxed) + 1,
            Arc::<Notify>::default(),
        );
        let entry = Entry {
            address,
            owner: None,
            name: String::new(),
            command: "NULL".to_owned(),
            is_subscribed: false,
            kill: kill.clone(),
        };
        self.entries.lock().insert(id, entry);
        Listed {
            id,
            clients: self.clone(),
            kill,
        }
    }
}

impl Listed {
    pub(crate) async fn killed(&self) {
        self.kill.notified().await;
    }

    pub(crate) fn set_owner(&self, client: &Client) {
        self.with(|entry| entry.owner = Some((client.user.clone(), client.vhost.clone())));
    }

    pub(crate) fn set_subscribed(&self, is_subscribed: bool) {
        self.with(|entry| entry.is_subscribed = is_subscribed);
    }

    pub(crate) fn set_command(&self, name: &[u8]) {
        self.with(|entry| {
            entry.command = shown(name).replace(|letter: char| !letter.is_ascii_graphic(), "?");
        });
    }

    pub(crate) fn set_name(&self, name: &[u8]) -> Result<()> {
        if name.len() > NAME_BYTES_MAX || !name.iter().all(u8::is_ascii_graphic) {
            return Err(Error::new(format_args!(
                "a client name has up to {NAME_BYTES_MAX} bytes, and no spaces or special characters"
            )));
        }
        self.with(|entry| entry.name = String::from_utf8_lossy(name).into_owned());
        Ok(())
    }

    pub(crate) fn reset(&self) {
        self.with(|entry| (entry.owner, entry.name, entry.is_subscribed) = Default::default());
    }

    fn with<T>(&self, change: impl FnOnce(&mut Entry) -> T) -> T {
        change(
            self.clients
                .entries
                .lock()
                .get_mut(&self.id)
                .expect("it is listed until it is dropped"),
        )
    }

    /// Those of its owner that pass all filters, which are pairs such as `TYPE pubsub`.
    fn find(&self, filters: &[Bytes], mut skips_own: bool) -> Result<Vec<(usize, Entry)>> {
        if filters.len() > 2 * FILTERS_MAX {
            return Err(Error::new(format_args!(
                "a command has at most {FILTERS_MAX} filters"
            )));
        }
        let owner = self.with(|entry| entry.owner.clone());
        let entries = self.clients.entries.lock();
        let mut found: Vec<_> = entries
            .iter()
            .filter(|(_, entry)| entry.owner == owner)
            .map(|(id, entry)| (*id, entry.clone()))
            .collect();
        drop(entries);
        for filter in filters.chunks(2) {
            let filter: Vec<String> = filter.iter().map(|word| shown(word)).collect();
            match filter.iter().map(String::as_str).collect::<Vec<_>>()[..] {
                ["id", wanted] => found.retain(|(id, _)| id.to_string() == wanted),
                ["addr", wanted] => found.retain(|(_, entry)| entry.address.to_string() == wanted),
                ["type", wanted] => {
                    found
                        .retain(|(_, entry)| wanted == if entry.is_subscribed { "pubsub" } else { "normal" });
                }
                ["skipme", answer] => skips_own = answer == "yes",
                _ => {
                    return Err(Error::new(
                        "syntax error; the filters are ID, ADDR, TYPE and SKIPME",
                    ));
                }
            }
        }
        found.retain(|(id, _)| !skips_own || *id != self.id);
        Ok(found)
    }
}

impl Drop for Listed {
    fn drop(&mut self) {
        self.clients.entries.lock().remove(&self.id);
    }
}

impl Connection {
    pub(crate) fn on_client(&mut self, action: &[u8], arguments: &[Bytes]) -> Result<()> {
        let id = self.listed.id;
        match (action, arguments) {
            (b"ID", []) => _ = self.reply().integer(id),
            (b"GETNAME", []) => {
                let name = self.listed.with(|entry| entry.name.clone());
                self.reply()
                    .optional(Some(name.as_bytes()).filter(|name| !name.is_empty()));
            }
            (b"SETNAME", [name]) => {
                self.listed.set_name(name)?;
                self.reply().simple("OK");
            }
            // Libraries tell their name and version, and need nothing done with them.
            (b"SETINFO", [_, _]) => self.reply().simple("OK"),
            (b"INFO", []) => {
                let own = self.listed.with(|entry| entry.clone());
                self.reply().bulk(lines(&[(id, own)]));
            }
            (b"LIST", filters) => {
                let found = self.listed.find(filters, false)?;
                self.reply().bulk(lines(&found));
            }
            (b"KILL", [address]) => {
                match kill(&self.listed.find(&["addr".into(), address.clone()], false)?) {
                    0 => return Err(Error::new("No such client")),
                    _ => self.reply().simple("OK"),
                }
            }
            (b"KILL", [_, ..]) => {
                let killed = kill(&self.listed.find(arguments, true)?);
                self.reply().integer(killed);
            }
            _ => return Err(Error::subcommand(b"CLIENT", action)),
        }
        Ok(())
    }
}

fn kill(found: &[(usize, Entry)]) -> usize {
    found.iter().for_each(|(_, entry)| entry.kill.notify_one());
    found.len()
}

fn lines(found: &[(usize, Entry)]) -> String {
    found.iter().fold(String::new(), |mut text, (id, entry)| {
        let flags = if entry.is_subscribed { 'P' } else { 'N' };
        #[expect(clippy::let_underscore_must_use, reason = "writing to memory cannot fail")]
        let _ = writeln!(
            text,
            "id={id} addr={} name={} flags={flags} db=0 cmd={}",
            entry.address, entry.name, entry.command
        );
        text
    })
}
