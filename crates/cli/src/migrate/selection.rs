//! The queues and the definitions of RabbitMQ that `--vhost` and `--queue` select.

use regex_lite::Regex;
use serde::Deserialize;
use serde_json::Value;

use super::report::Report;
use super::source::Source;
use super::taken::Version;
use super::{MigrateArgs, dead_letters};
use crate::exit::Failure;

const QUEUES: &str = "queues?columns=vhost,name,type,exclusive,auto_delete,arguments,effective_policy_definition,\
                      messages,messages_ready,messages_unacknowledged,message_bytes,consumers,segments,messages_delayed,last_delayed_at";
const TOTALS: &str = "queues?disable_stats=true&enable_queue_totals=true&\
                      columns=vhost,name,type,messages,messages_ready,messages_unacknowledged";
const BINDINGS: &str = "bindings?columns=vhost,source,destination,destination_type";
const POLICY_NAMES: &str = "queues?disable_stats=true&columns=vhost,name,policy";
/// The keys of a policy that decide whether messages wait in a queue.
const DELAY_KEYS: [&str; 2] = ["message-ttl", "dead-letter-exchange"];

pub(super) struct Selection<'a> {
    args: &'a MigrateArgs,
    pub(super) source: &'a Source,
}

/// A name, or a regular expression as in a policy. A dot alone does not make an expression, because many names have one.
#[derive(Clone, Debug)]
pub(super) enum QueuePattern {
    Name(String),
    Expression(Regex),
}

/// A queue in RabbitMQ's listing. Its counts are a few seconds old, and a new queue has none.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Queue {
    pub(super) vhost: String,
    pub(super) name: String,
    #[serde(rename = "type")]
    pub(super) kind: String,
    pub(super) exclusive: bool,
    pub(super) auto_delete: bool,
    arguments: Value,
    effective_policy_definition: Value,
    /// The name of its regular policy.
    policy: Option<String>,
    /// `--restart-ttl` selects it.
    #[serde(skip)]
    pub(super) restarts_ttl: bool,
    /// It may have messages that RabbitMQ drops at any return, and a survey would return them.
    #[serde(skip)]
    pub(super) may_be_past_limit: bool,
    pub(super) messages: Option<u64>,
    pub(super) messages_ready: Option<u64>,
    pub(super) messages_unacknowledged: Option<u64>,
    /// Of the bodies.
    pub(super) message_bytes: Option<u64>,
    pub(super) consumers: Option<u64>,
    /// The files of a stream.
    pub(super) segments: Option<u64>,
    /// From RabbitMQ 4.3 on: those that wait for their delivery time or a retry, and when the last is due.
    pub(super) messages_delayed: Option<u64>,
    pub(super) last_delayed_at: Option<u64>,
}

impl<'a> Selection<'a> {
    pub(super) async fn new(args: &'a MigrateArgs, source: &'a Source) -> Result<Self, Failure> {
        let vhosts: Vec<Value> = source.get("vhosts?columns=name").await?;
        if let Some(vhost) = &args.options.vhost
            && !vhosts.iter().any(|it| it["name"] == *vhost)
        {
            let names = Vec::from_iter(vhosts.iter().filter_map(|it| it["name"].as_str()));
            return Err(Failure::NotFound {
                message: format!("RabbitMQ has no vhost '{vhost}'"),
                advice: format!("Its vhosts are: {}", names.join(", ")),
            });
        }
        Ok(Self { args, source })
    }

    /// Whether a definition or a connection belongs to a selected vhost, or to none.
    pub(super) fn includes(&self, item: &Value) -> bool {
        item["vhost"].as_str().is_none_or(|vhost| self.has_vhost(vhost))
    }

    fn has_vhost(&self, vhost: &str) -> bool {
        self.args.options.vhost.as_ref().is_none_or(|only| only == vhost)
    }

    fn has_queue(&self, queue: &Queue) -> bool {
        let patterns = &self.args.queue;
        patterns.is_empty() || patterns.iter().any(|pattern| pattern.matches(queue))
    }

    pub(super) async fn queues(&self) -> Result<Vec<Queue>, Failure> {
        let policies = self.source.read_policies().await?;
        let mut queues = self.list_vhosts(QUEUES).await?;
        self.add_delay_keys(&mut queues, policies).await?;
        let failing = Vec::from_iter(
            queues
                .iter()
                .filter(|queue| dead_letters::keep_attempts(queue, self.source)),
        );
        let bindings = match failing.is_empty() {
            true => Vec::new(),
            false => self.source.get(BINDINGS).await?,
        };
        let targets = dead_letters::targets(&failing, &bindings);
        queues.retain(|queue| self.has_queue(queue));
        for queue in &mut queues {
            queue.restarts_ttl = self.args.restart_ttl.iter().any(|it| it.matches(queue));
            queue.may_be_past_limit = queue.has_delivery_limit(self.source)
                && targets.contains(&(queue.vhost.clone(), queue.name.clone()));
        }
        Ok(queues)
    }

    /// The listing lacks the keys of a queue's policy for the first seconds, but RabbitMQ has the policy's name at once.
    async fn add_delay_keys(&self, queues: &mut [Queue], mut policies: Vec<Value>) -> Result<(), Failure> {
        policies.retain(|it| DELAY_KEYS.iter().any(|key| !it["definition"][key].is_null()));
        if policies.is_empty() {
            return Ok(());
        }
        for named in self.list_vhosts(POLICY_NAMES).await? {
            let is_its =
                |it: &&Value| it["vhost"] == named.vhost && it["name"].as_str() == named.policy.as_deref();
            if let Some(policy) = policies.iter().find(is_its)
                && let Ok(place) = queues.binary_search_by_key(&named.id(), Queue::id)
            {
                let effective = &mut queues[place].effective_policy_definition;
                let mut keys = effective.as_object().cloned().unwrap_or_default();
                for key in DELAY_KEYS {
                    keys.entry(key)
                        .or_insert_with(|| policy["definition"][key].clone());
                }
                *effective = keys.into();
            }
        }
        Ok(())
    }

    /// The exchanges of the selected vhosts that may route to a selected queue. One of the delayed-message plugin
    /// has the count `messages_delayed`.
    pub(super) async fn exchanges(&self) -> Result<Vec<Value>, Failure> {
        let path = "exchanges?columns=vhost,name,type,messages_delayed";
        let mut exchanges: Vec<Value> = self.source.get(path).await?;
        exchanges.retain(|it| self.includes(it));
        if self.args.queue.is_empty() {
            return Ok(exchanges);
        }
        let mut bindings: Vec<Value> = self.source.get(BINDINGS).await?;
        bindings.retain(|it| {
            let queue = Queue {
                name: it["destination"].as_str().unwrap_or_default().to_owned(),
                ..Queue::default()
            };
            it["destination_type"] != "queue" || self.has_queue(&queue)
        });
        exchanges.retain(|it| {
            (bindings.iter()).any(|by| by["vhost"] == it["vhost"] && by["source"] == it["name"])
        });
        Ok(exchanges)
    }

    /// The queues with only their counts, which RabbitMQ reads past its statistics. Those of classic queues are current.
    pub(super) async fn totals(&self) -> Result<Vec<Queue>, Failure> {
        let mut totals = self.list(TOTALS).await?;
        // Only the statistics tell the delayed ones.
        if totals.iter().any(|queue| queue.withheld_count() > Some(0)) {
            for listed in self.list(QUEUES).await? {
                if let Ok(place) = totals.binary_search_by_key(&listed.id(), Queue::id) {
                    totals[place].messages_delayed = listed.messages_delayed;
                    totals[place].last_delayed_at = listed.last_delayed_at;
                }
            }
        }
        Ok(totals)
    }

    async fn list(&self, path: &str) -> Result<Vec<Queue>, Failure> {
        let mut queues = self.list_vhosts(path).await?;
        queues.retain(|queue| self.has_queue(queue));
        Ok(queues)
    }

    /// All queues of the selected vhosts.
    async fn list_vhosts(&self, path: &str) -> Result<Vec<Queue>, Failure> {
        let mut queues: Vec<Queue> = self.source.get(path).await?;
        queues.retain(|queue| self.has_vhost(&queue.vhost));
        queues.sort_by(|one, other| one.id().cmp(&other.id()));
        Ok(queues)
    }

    /// A pattern without a match is probably mistyped.
    pub(super) fn check_found(&self, queues: &[Queue]) -> Result<(), Failure> {
        let is_unmatched = |pattern: &&QueuePattern| !queues.iter().any(|queue| pattern.matches(queue));
        let message = match self.args.queue.iter().find(is_unmatched) {
            Some(QueuePattern::Name(name)) => format!("RabbitMQ has no queue '{name}'"),
            Some(QueuePattern::Expression(expression)) => {
                format!("no queue of RabbitMQ matches {expression}")
            }
            None => return Ok(()),
        };
        let advice = "--queue takes a whole name, or a regular expression such as '^orders'.".to_owned();
        Err(Failure::NotFound { message, advice })
    }

    /// The definitions of the selected vhosts, with the users who have permissions in them.
    pub(super) async fn definitions(&self, report: &mut Report) -> Result<Value, Failure> {
        let mut file = self.exported().await?;
        if self.args.options.vhost.is_some() {
            let permissions = file["permissions"].as_array().cloned().unwrap_or_default();
            retain(&mut file, "users", |user| {
                permissions.iter().any(|it| it["user"] == user["name"])
            });
            retain(&mut file, "global_parameters", |_| false);
        }
        // Another password or role would end this command's own login.
        if let Some(own) = &self.args.options.login.user {
            retain(&mut file, "users", |user| {
                let is_own = user["name"] == *own;
                if is_own {
                    report.note(format!(
                        "the user '{own}' runs this command, and keeps its password and role here"
                    ));
                }
                !is_own
            });
        }
        Ok(file)
    }

    /// The definitions that these queues need. Users and policies are left out, because an import would overwrite them.
    pub(super) async fn definitions_of(&self, queues: &[Queue]) -> Result<Value, Failure> {
        let mut file = self.exported().await?;
        let is_listed = |item: &Value, name: &str| {
            (queues.iter()).any(|queue| item["vhost"] == queue.vhost && item[name] == queue.name)
        };
        retain(&mut file, "queues", |queue| is_listed(queue, "name"));
        retain(&mut file, "bindings", |it| {
            it["destination_type"] == "queue" && is_listed(it, "destination")
        });
        // The version decides which rules a quorum queue gets.
        let keys = ["rabbit_version", "vhosts", "exchanges", "queues", "bindings"];
        Ok(Value::from_iter(keys.map(|key| (key, file[key].take()))))
    }

    async fn exported(&self) -> Result<Value, Failure> {
        let mut file: serde_json::Map<String, Value> = self.source.get("definitions").await?;
        // RabbitMQ leaves internal exchanges out of its export, but not their bindings.
        let columns = "exchanges?columns=vhost,name,type,durable,auto_delete,internal,arguments";
        let mut missing: Vec<Value> = self.source.get(columns).await?;
        if let Some(Value::Array(exported)) = file.get_mut("exchanges") {
            missing.retain(|it| {
                it["internal"] == true
                    && it["name"].as_str().is_some_and(|name| !name.starts_with("amq."))
                    && !exported
                        .iter()
                        .any(|other| other["vhost"] == it["vhost"] && other["name"] == it["name"])
            });
            exported.append(&mut missing);
        }
        for list in file.values_mut().filter_map(Value::as_array_mut) {
            list.retain(|item| self.includes(item));
        }
        let mut file = Value::Object(file);
        retain(&mut file, "vhosts", |it| {
            it["name"].as_str().is_none_or(|name| self.has_vhost(name))
        });
        Ok(file)
    }
}

fn retain(file: &mut Value, list: &str, is_kept: impl FnMut(&Value) -> bool) {
    if let Some(Value::Array(items)) = file.get_mut(list) {
        items.retain(is_kept);
    }
}

impl Queue {
    pub(super) fn id(&self) -> (&str, &str) {
        (&self.vhost, &self.name)
    }

    /// How a sentence names it.
    pub(super) fn label(&self) -> String {
        format!("queue '{}' in vhost '{}'", self.name, self.vhost)
    }

    pub(super) fn is_stream(&self) -> bool {
        self.kind == "stream"
    }

    pub(super) fn is_quorum(&self) -> bool {
        self.kind == "quorum"
    }

    pub(super) fn has_ttl(&self) -> bool {
        !self.is_stream() && self.limit("message-ttl").is_some()
    }

    pub(super) fn has_retention(&self) -> bool {
        let ages = [
            &self.arguments["x-max-age"],
            &self.effective_policy_definition["max-age"],
        ];
        self.is_stream()
            && (self.limit("max-length-bytes").is_some() || ages.into_iter().any(Value::is_string))
    }

    pub(super) fn has_dead_letter_exchange(&self) -> bool {
        !self.is_stream() && self.text("dead-letter-exchange").is_some()
    }

    /// Its argument `x-KEY`, or else its policy's `KEY`.
    pub(super) fn text(&self, key: &str) -> Option<&str> {
        (self.arguments[format!("x-{key}")].as_str()).or(self.effective_policy_definition[key].as_str())
    }

    pub(super) fn has_single_active_consumer(&self) -> bool {
        self.arguments["x-single-active-consumer"] == true
    }

    /// The messages that are neither ready nor delivered, such as dead letters that wait for their target.
    pub(super) fn withheld_count(&self) -> Option<u64> {
        Some(
            self.messages?
                .saturating_sub(self.messages_ready? + self.messages_unacknowledged?),
        )
    }

    /// Why its messages cannot be moved at all.
    pub(super) fn why_immovable(&self) -> Option<String> {
        match self.kind.as_str() {
            _ if self.exclusive => {
                Some("it is exclusive to a connection, whose client must declare it here".to_owned())
            }
            "classic" | "quorum" | "stream" | "" => None,
            kind => Some(format!("Quorate has no queues of the type {kind}")),
        }
    }

    /// The version of AMQP over which its messages are read. None if a survey must find it for each. RabbitMQ stores those of a stream as
    /// messages of 1.0.
    pub(super) fn version(&self, source: &Source) -> Option<Version> {
        source
            .published_over
            .or(self.is_stream().then_some(Version::Amqp1))
    }

    /// Whether a message that is returned without a failure waits for a retry.
    pub(super) fn delays_returns(&self) -> bool {
        let kinds = [
            &self.arguments["x-delayed-retry-type"],
            &self.effective_policy_definition["delayed-retry-type"],
        ];
        kinds.into_iter().any(|kind| kind == "all" || kind == "returned")
    }

    /// The lower of its argument `x-KEY` and its policy's `KEY`. A negative value is no limit, and yields `u64::MAX`.
    pub(super) fn limit(&self, key: &str) -> Option<u64> {
        let values = [
            &self.arguments[format!("x-{key}")],
            &self.effective_policy_definition[key],
        ];
        let limits = values.into_iter().filter_map(Value::as_i64);
        limits.map(|limit| limit.try_into().unwrap_or(u64::MAX)).min()
    }

    pub(super) fn has_delivery_limit(&self, source: &Source) -> bool {
        self.delivery_limit(source).is_some_and(|limit| limit < u64::MAX)
    }

    /// How often RabbitMQ takes a message back, at least, before it drops or dead-letters the message.
    pub(super) fn delivery_limit(&self, source: &Source) -> Option<u64> {
        let limit = self.limit("delivery-limit").or(source.default_delivery_limit());
        let limit = limit
            .into_iter()
            .chain(source.delivery_limit_of_policies(&self.vhost, &self.name))
            .min();
        limit.filter(|_| self.is_quorum())
    }
}

impl QueuePattern {
    fn matches(&self, queue: &Queue) -> bool {
        match self {
            Self::Name(name) => queue.name == *name,
            Self::Expression(expression) => {
                queue.name == expression.as_str() || expression.is_match(&queue.name)
            }
        }
    }
}

impl From<String> for QueuePattern {
    fn from(text: String) -> Self {
        match Regex::new(&text) {
            Ok(expression) if text.contains(['^', '$', '*', '+', '?', '|', '\\', '(', '[', '{']) => {
                Self::Expression(expression)
            }
            _ => Self::Name(text),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_name_selects_one_queue_and_an_expression_any_that_it_matches() {
        let selected = |pattern: &str| {
            let pattern = QueuePattern::from(pattern.to_owned());
            let queue = |name: &str| Queue::deserialize(json!({ "name": name })).unwrap();
            ["orders", "orders.dead", "a+b"].map(|name| pattern.matches(&queue(name)))
        };
        assert_eq!(selected("orders"), [true, false, false]);
        assert_eq!(selected("orders.dead"), [false, true, false]);
        assert_eq!(selected("^orders"), [true, true, false]);
        assert_eq!(selected("a+b"), [false, false, true]);
        assert_eq!(selected("*"), [false; 3]);
    }

    #[test]
    fn a_negative_limit_does_not_lift_another() {
        let limit = |argument: Value, policy: Value| {
            let fields =
                json!({ "arguments": { "x-n": argument }, "effective_policy_definition": { "n": policy } });
            Queue::deserialize(fields).unwrap().limit("n")
        };
        assert_eq!(limit(json!(5), json!(-1)), Some(5));
        assert_eq!(limit(json!(null), json!(-1)), Some(u64::MAX));
        assert_eq!(limit(json!(null), json!(null)), None);
    }
}
