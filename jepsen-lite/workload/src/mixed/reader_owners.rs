//! I56: two users who may only read the stream race for the same names, and each name serves only one of them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context as _, Result};
use quorate_client::{Client, Permissions, Role, StreamStart};
use rand::RngExt as _;
use tokio::time::{Instant, timeout};

use super::plan::STREAM;
use super::{CALL_LIMIT, Feature, Mixed};
use crate::participant::Participant;

const USERS: [&str; 2] = ["ann", "bob"];

/// Both users begin with a new name at this interval, so that they race for it.
const NEW_NAME_EVERY: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub(super) struct Owners {
    /// The API token of each of the [`USERS`].
    tokens: Vec<String>,
    /// By name: the users who have claimed or reset it.
    users: BTreeMap<String, BTreeSet<&'static str>>,
}

impl Mixed {
    pub(super) fn has_reader_owners(&self) -> bool {
        self.has(Feature::Streams) && self.has(Feature::ReaderOwners)
    }

    pub(super) async fn add_reading_users(&self, caretaker: &Participant) -> Result<()> {
        let operator = caretaker.operator();
        let client = operator.client();
        for user in USERS.into_iter().filter(|_| self.has_reader_owners()) {
            let permissions = Permissions {
                read: format!("^{STREAM}$"),
                ..Permissions::default()
            };
            client.add_user(user, None, Role::User).await?;
            client.set_permissions(user, "/", Some(permissions)).await?;
            let token = client.create_token(user, "reader", None).await;
            let token = token.with_context(|| format!("create a token for {user}"))?;
            self.shared().owners.tokens.push(token);
        }
        Ok(())
    }

    /// Tries the newest name, or an earlier one, whose owner may have been through a move or a snapshot since.
    pub(super) async fn keep_taking_names(self, me: Participant) {
        let place = me.post().place as usize;
        let token = self.shared().owners.tokens[place].clone();
        let client = me
            .access()
            .beginning_with(place)
            .client_with_token(CALL_LIMIT, &token);
        let mut rng = me.rng();
        let began = Instant::now();
        while me.is_running() {
            let newest = began.elapsed().as_secs() / NEW_NAME_EVERY.as_secs();
            let number = match rng.random_bool(0.5) {
                true => newest,
                false => rng.random_range(0..=newest),
            };
            let name = format!("owned-{number}");
            let taken = timeout(CALL_LIMIT, Box::pin(take(&client, &name, rng.random()))).await;
            if let Ok(Ok(())) = taken {
                self.shared()
                    .owners
                    .users
                    .entry(name)
                    .or_default()
                    .insert(USERS[place]);
            }
            me.rest(Duration::from_millis(rng.random_range(0..400))).await;
        }
    }

    pub(super) fn names_of_several_users(&self) -> Vec<String> {
        let shared = self.shared();
        let of_several = shared.owners.users.iter().filter(|(_, users)| users.len() > 1);
        Vec::from_iter(of_several.map(|(name, users)| format!("the name {name} has served {users:?}")))
    }
}

async fn take(client: &Client, name: &str, resets: bool) -> Result<()> {
    if resets {
        client.reset_reader(STREAM, name, StreamStart::First).await?;
        return Ok(());
    }
    let read = client.read_stream(STREAM).reader(name).from(StreamStart::First);
    let mut reader = read.until_end().open().await?;
    // A reader that waits for its turn has claimed nothing.
    reader.next().await.context("the stream is empty")??;
    Ok(())
}
