//! Tells what a change of settings or policies has done to kept messages, dead-letter targets and rate limits, by reading the queues around it.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};

use crate::client::Client;
use crate::error::{Error, Result};
use crate::queue_settings::QueueSettings;
use crate::stream::StreamInfo;

/// The streams and histories that are read at a time.
const READS_AT_A_TIME: usize = 16;

/// Retention spares a message for a second, and acts once a second.
const REMOVED_WITHIN: Duration = Duration::from_millis(2_200);

/// Something that a change has done besides what it names.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
#[cfg_attr(feature = "json", derive(serde::Serialize, utoipa::ToSchema))]
pub struct SideEffect {
    /// `history-removed`, `retention-shortened`, `retention-displaced`, `dead-letter-target-displaced`, `rate-limit-displaced`, or
    /// `unknown` if the queues could not be read. Later releases may add kinds.
    pub kind: String,
    /// The queue that it concerns. Empty for `unknown`.
    pub queue: String,
    /// For the first two kinds: the kept messages that are gone, if they could be counted.
    pub removed: Option<u64>,
    /// The same in a sentence.
    pub message: String,
}

/// What matters of a queue before or after a change.
struct Noted {
    settings: QueueSettings,
    policy: Option<String>,
    kept: Option<StreamInfo>,
}

type Queues = BTreeMap<String, Noted>;

/// The queues as [`Client::before_change`] has read them.
pub struct BeforeChange {
    client: Client,
    queue: Option<String>,
    queues: Result<Queues>,
}

impl BeforeChange {
    /// Reads the queues again, and tells what has happened to them.
    pub async fn side_effects(self) -> Vec<SideEffect> {
        Box::pin(self.client.compare_queues(self.queue.as_deref(), self.queues)).await
    }
}

impl Client {
    /// Awaits a change of one queue, or of the policies of the vhost if `queue` is `None`, and returns its side effects too. They come
    /// from reads before and after the change, so their counts include what other clients did meanwhile.
    ///
    /// # Errors
    ///
    /// Those of the change. [`Unreachable`](crate::Error::Unreachable) if the first read gets no response; the change is then not sent.
    pub async fn with_side_effects<T>(
        &self,
        queue: Option<&str>,
        change: impl Future<Output = Result<T>>,
    ) -> Result<(T, Vec<SideEffect>)> {
        let before = self.before_change(queue).await?;
        let changed = change.await?;
        Ok((changed, before.side_effects().await))
    }

    /// The first half of [`with_side_effects`](Self::with_side_effects), for a change that concerns the vhosts of several clients.
    ///
    /// # Errors
    ///
    /// [`Unreachable`](crate::Error::Unreachable) if no response arrives.
    pub async fn before_change(&self, queue: Option<&str>) -> Result<BeforeChange> {
        match Box::pin(self.note_queues(queue)).await {
            Err(error @ Error::Unreachable { .. }) => Err(error),
            queues => Ok(BeforeChange {
                client: self.clone(),
                queue: queue.map(str::to_owned),
                queues,
            }),
        }
    }

    async fn compare_queues(&self, queue: Option<&str>, before: Result<Queues>) -> Vec<SideEffect> {
        let compared = async {
            let mut before = before?;
            before.retain(|_, noted| {
                noted.keeps_messages()
                    || noted.dead_letter_target().is_some()
                    || noted.rate_limits().is_some()
            });
            let mut after = match before.is_empty() {
                true => Queues::new(),
                false => self.note_queues(queue).await?,
            };
            if (before.iter())
                .any(|(name, before)| after.get(name).is_some_and(|after| after.will_lose_more(before)))
            {
                tokio::time::sleep(REMOVED_WITHIN).await;
                after = self.note_queues(queue).await?;
            }
            let both = before
                .iter()
                .filter_map(|(name, before)| Some((name, before, after.get(name)?)));
            let effects = both.flat_map(|(name, before, after)| {
                [
                    of_kept_messages(name, before, after),
                    of_dead_letters(name, before, after),
                    of_rate_limits(name, before, after),
                ]
            });
            Ok::<_, Error>(effects.flatten().collect())
        };
        compared.await.unwrap_or_else(|error| {
            let message = format!(
                "Its effect on kept messages is unknown, because the queues could not be read: {error}."
            );
            vec![effect("unknown", "", None, message)]
        })
    }

    async fn note_queues(&self, queue: Option<&str>) -> Result<Queues> {
        let queues = match queue {
            Some(name) => {
                let details = self.queue_details(name).await?;
                vec![(name.to_owned(), details.settings, details.policies)]
            }
            None => {
                let listing = self.queue_listing();
                (listing
                    .map_ok(|queue| (queue.name, queue.settings, queue.policies))
                    .try_collect())
                .await?
            }
        };
        let reads = queues.into_iter().map(|(name, settings, policies)| {
            let (client, policy) = (self.clone(), policies.policy);
            async move {
                let mut noted = Noted {
                    settings,
                    policy,
                    kept: None,
                };
                if noted.keeps_messages() {
                    // Without an answer, the count of removed messages is unknown.
                    noted.kept = client.stream_info(&name).await.ok();
                }
                (name, noted)
            }
        });
        Ok(stream::iter(Vec::from_iter(reads))
            .buffer_unordered(READS_AT_A_TIME)
            .collect()
            .await)
    }
}

impl Noted {
    fn keeps_messages(&self) -> bool {
        self.settings.is_stream() || self.settings.keeps_history()
    }

    /// The most milliseconds and bytes of its stream or history.
    fn retention(&self) -> [u128; 2] {
        let (age, bytes) = match self.settings.is_stream() {
            true => (self.settings.max_age, self.settings.max_bytes),
            false => (self.settings.keep_acked, self.settings.keep_bytes),
        };
        let limits = [age.as_ref().map(Duration::as_millis), bytes.map(u128::from)];
        limits.map(|limit| limit.filter(|limit| *limit != 0).unwrap_or(u128::MAX))
    }

    /// Whether it still has more bytes than a limit that the change has lowered.
    fn will_lose_more(&self, before: &Self) -> bool {
        let ([_, bytes_max], [_, former_max]) = (self.retention(), before.retention());
        bytes_max < former_max
            && self
                .kept
                .as_ref()
                .is_some_and(|kept| u128::from(kept.bytes) > bytes_max)
    }

    fn dead_letter_target(&self) -> Option<String> {
        let named = |kind, name: Option<String>| {
            name.filter(|name| !name.is_empty())
                .map(|name| format!("{kind} {name}"))
        };
        named("queue", self.settings.dead_letter_queue.clone())
            .or(named("exchange", self.settings.dead_letter_exchange.clone()))
    }

    fn rate_limits(&self) -> Option<String> {
        let limits = [
            (self.settings.rate_limit.clone(), ""),
            (self.settings.group_rate_limit.clone(), " for each group"),
        ];
        let limits = limits
            .into_iter()
            .filter_map(|(rate, scope)| Some(rate.filter(|rate| !rate.is_empty())? + scope));
        limits.reduce(|first, second| format!("{first} and {second}"))
    }

    /// Says which policy has gone, if another one applies afterwards or none.
    fn displaced_by(&self, after: &Self) -> Option<String> {
        let former = self.policy.as_ref().filter(|_| self.policy != after.policy)?;
        Some(match &after.policy {
            Some(policy) => format!("policy {policy} takes the place of policy {former}"),
            None => format!("policy {former} no longer applies to it"),
        })
    }
}

fn of_kept_messages(queue: &str, before: &Noted, after: &Noted) -> Option<SideEffect> {
    if !before.keeps_messages() {
        return None;
    }
    let displaced = before.displaced_by(after);
    let because = displaced
        .as_ref()
        .map_or(String::new(), |why| format!(", because {why}"));
    let count =
        |messages: Option<u64>| messages.map_or("an unknown number of".to_owned(), |count| count.to_string());
    let (had, both) = (
        before.kept.as_ref().map(|kept| kept.messages),
        before.kept.as_ref().zip(after.kept.as_ref()),
    );
    let is_shortened = after
        .retention()
        .into_iter()
        .zip(before.retention())
        .any(|(new, old)| new < old);
    let is_emptied = !before.settings.is_stream()
        && both.is_some_and(|(old, new)| {
            old.messages > 0 && new.oldest_at_ms.is_none_or(|at| Some(at) > old.newest_at_ms)
        });
    if !after.keeps_messages() || is_emptied {
        let message = format!(
            "The history of queue {queue} was removed, with {} acked messages{because}.",
            count(had)
        );
        Some(effect("history-removed", queue, had, message))
    } else if is_shortened {
        let removed = both.map(|(old, new)| old.messages.saturating_sub(new.messages));
        let message = format!(
            "Queue {queue} has a shorter retention{because}. So far that has removed {} of its {} kept messages.",
            count(removed),
            count(had)
        );
        Some(effect("retention-shortened", queue, removed, message))
    } else {
        let message = format!("Queue {queue} has a longer retention{because}.");
        (displaced.is_some() && after.retention() != before.retention())
            .then(|| effect("retention-displaced", queue, None, message))
    }
}

fn of_dead_letters(queue: &str, before: &Noted, after: &Noted) -> Option<SideEffect> {
    let (former, why) = (before.dead_letter_target()?, before.displaced_by(after)?);
    let message = format!("The dead letters of queue {queue} no longer go to {former}, because {why}.");
    (after.dead_letter_target() != Some(former))
        .then(|| effect("dead-letter-target-displaced", queue, None, message))
}

fn of_rate_limits(queue: &str, before: &Noted, after: &Noted) -> Option<SideEffect> {
    let (former, why) = (before.rate_limits()?, before.displaced_by(after)?);
    let message = format!("Queue {queue} is no longer limited to {former}, because {why}.");
    (after.rate_limits() != Some(former)).then(|| effect("rate-limit-displaced", queue, None, message))
}

fn effect(kind: &str, queue: &str, removed: Option<u64>, message: String) -> SideEffect {
    SideEffect {
        kind: kind.to_owned(),
        queue: queue.to_owned(),
        removed,
        message,
    }
}
